"""One declaration provides an admin operation's validation, socket endpoint, command and schema."""

import pkgutil
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from functools import partial
from typing import Annotated, Any, get_args, get_origin

import msgspec
import pytest
import trio

from microos._admin import registry
from microos._admin.operations import operations
from microos._admin.registry import operation
from microos._base.types import NodeId
from microos._kernel.net.system import SystemNetwork
from microos.errors import RejectedError, UnauthorizedError
from microos.rpc.messages import COMMAND
from tests.support import terminal
from tests.support.scenarios.clients import start_client
from tests.support.simulator.scenario import Cluster, run_cluster
from tests.unit.admin.nodes import FakeNode, serving
from tests.unit.admin.served_node import against


class Greeting(msgspec.Struct):
    sender: str
    text: str


@pytest.fixture
def greet() -> Iterator[None]:
    """Declare two operations in the way that a file in `operations/` would."""

    @operation("greet.once", scope="greet:read")
    async def once(
        node: Any, name: str, *, times: Annotated[int, msgspec.Meta(ge=1)] = 1, loud: bool = False
    ) -> Greeting:
        """Greet NAME.

        Args:
            times: How often to say hello.
        """
        text = "hello " * times + name
        return Greeting(node.name, text.upper() if loud else text)

    @operation("greet.each", scope="greet:read", show="{text}")
    async def each(node: Any, names: tuple[str, ...]) -> AsyncIterator[Greeting]:
        """Greet all NAMES."""
        for name in names:
            yield Greeting(node.name, f"hello {name}")

    yield
    del registry.DECLARED["greet.once"], registry.DECLARED["greet.each"]


@pytest.mark.usefixtures("greet")
async def test_a_declared_operation_is_served_validated_and_authorized() -> None:
    node = FakeNode()

    result = await against(node, lambda client: client.call("greet.once", name="ann", times=2))
    assert result == {"sender": "a", "text": "hello hello ann"}
    with pytest.raises(RejectedError, match=r"Expected `int` >= 1 - at `\$.times`"):
        await against(node, lambda client: client.call("greet.once", name="ann", times=0))
    node.access.replace([], "enforce")
    with pytest.raises(UnauthorizedError, match=r"microos\.greet\.once"):
        await against(node, lambda client: client.call("greet.once", name="ann"))
    assert operations()["greet.once"].http is None


@pytest.mark.usefixtures("greet")
async def test_a_declared_operation_has_a_command() -> None:
    async with serving(FakeNode(), SystemNetwork()) as address:

        async def run(line: str) -> subprocess.CompletedProcess[str]:
            command = partial(terminal.microos, *line.split(), MICROOS_NODE=str(address))
            return await trio.to_thread.run_sync(command)

        table = await run("greet once ann --loud")
        as_json = await run("greet once ann --times 2 --json")
        stream = await run("greet each ann bob")
        wrong = await run("greet once ann --times 0")
        described = await run("greet once --help")

    assert table.stdout.split() == ["NAME", "VALUE", "sender", "a", "text", "HELLO", "ANN"]
    assert as_json.stdout == '{"sender":"a","text":"hello hello ann"}\n'
    assert stream.stdout == "hello ann\nhello bob\n"
    assert wrong.returncode == 2
    assert "'--times': (not shown) is not in the range" in wrong.stderr
    assert "Greet NAME." in described.stdout
    assert "How often to say hello. Default: 1." in " ".join(described.stdout.split())


@pytest.mark.sim
@pytest.mark.slow
def test_neither_a_member_nor_a_client_can_reach_an_operation_with_an_ordinary_call() -> None:
    body = msgspec.msgpack.encode({"path": "limits", "value": 1})

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        for caller in (cluster[1], await start_client(cluster, 3)):
            kernel = caller._kernel
            for endpoint in ("config.set", "microos.config.set"):
                # This bypasses the router, which would reject the name before sending anything.
                deadline = kernel.runtime.clock.now() + 5.0
                with pytest.raises(RejectedError) as caught:
                    await kernel.calls.attempt(
                        NodeId(cluster[0].id), endpoint, body, deadline, flags=COMMAND
                    )
                assert caught.value.reason == "unknown_endpoint"
        assert cluster[0].config.paths() == ()

    run_cluster(scenario, 4, first=3)


def test_a_name_cannot_be_declared_twice() -> None:
    with pytest.raises(ValueError, match="declared twice"):
        operation("kv.put", scope="")(operations()["kv.put"].function)


def test_every_module_of_operations_is_imported_by_its_package() -> None:
    package = sys.modules[operations.__module__]

    modules = {each.name for each in pkgutil.iter_modules(package.__path__)}

    assert modules - vars(package).keys() == set()


def test_every_operation_is_documented_and_typed() -> None:
    def is_untyped(result: Any) -> bool:
        if get_origin(result) in (list, dict, tuple):
            return any(map(is_untyped, get_args(result)))
        return result in (Any, list, dict)

    for each in operations().values():
        assert each.description, each.name
        msgspec.json.schema_components([each.arguments, each.result])
    # These return what an application has declared: results of its endpoints, and their schemas.
    untyped = {name for name, each in operations().items() if is_untyped(each.result)}
    assert untyped == {"call", "schema"}


@pytest.mark.slow
def test_building_all_commands_imports_no_slow_packages() -> None:
    code = """if True:
        import sys
        from microos._cli.commands import cli

        def build(command):
            for each in getattr(command, "commands", {}).values():
                build(each)

        build(cli)
        print(sorted({"trio", "asyncio", "ssl", "cryptography", "rich"} & set(sys.modules)))
    """

    ended = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True)

    assert ended.stdout.strip() == "[]", ended.stderr
