"""Serving incoming calls: handler context, errors and middleware."""

from typing import Any

import msgspec
import pytest
import trio

from microos._base import limits
from microos._kernel.execution.current_node import current_node
from microos._kernel.execution.handle import current_deadline
from microos.errors import ConflictError, NoQuorumError, RejectedError, RemoteError
from microos.service._current import Call, current_call
from microos.service._middleware import HandlerCall, Middleware, Proceed
from microos.service._service import Service
from tests.support.log_events import is_logged
from tests.unit.service.nodes import Node, Sent

shop = Service("shop")
seen: list[Any] = []


class Broken(Exception):
    """An exception whose `__str__` raises."""

    def __str__(self) -> str:
        raise ValueError


ERRORS: dict[str, BaseException] = {
    "value": ValueError("no such card"),
    "long": RuntimeError("x" * 100_000),
    "half": OSError("\udc80"),
    "broken": Broken(),
    "type": TypeError("inside"),
    "conflict": ConflictError("taken", reason="exists", key="k"),
    "quorum": NoQuorumError("2 of 5", retry_after=1.5),
    "remote": RemoteError("further down", id="abc"),
    "group": ExceptionGroup("two", [ValueError("a"), KeyError("b")]),
    "exit": SystemExit(3),
}


@shop.rpc
async def echo(text: str, times: int = 2) -> str:
    deadline = current_deadline.get()
    assert deadline is not None
    seen.append((current_node(), current_call(), deadline.deadline))
    return text * times


@shop.rpc
async def fail(how: str) -> None:
    raise ERRORS[how]


@shop.rpc
async def buy() -> None:
    async with trio.open_nursery():
        raise RejectedError("sold out")


@shop.rpc
async def lie() -> int:
    return "text"  # type: ignore[return-value]


@shop.rpc
async def sleep() -> None:
    await trio.sleep_forever()


@pytest.fixture(autouse=True)
def _forget() -> None:
    seen.clear()


def sent(endpoint: str, *arguments: object, **facts: Any) -> Sent:
    facts["source"] = facts.get("caller", "ca11e4")
    return Sent(endpoint, msgspec.msgpack.encode(arguments), **facts)


# Handler context.


async def test_a_handler_has_a_current_node_call_and_deadline() -> None:
    node, other = Node(shop), Node(shop)
    facts = {"caller": "b", "deadline": 7.5, "attempt": 2, "metadata": {"tenant": "t"}}

    body = await node.send(sent("shop.echo", "ab", **facts))
    await other.send(sent("shop.echo", "ab"))

    assert msgspec.msgpack.decode(body) == "abab"
    assert seen[0] == (node, Call("b", 7.5, {"tenant": "t"}, 2, "shop.echo", node="b"), 7.5)
    assert seen[1][0] is other


@pytest.mark.parametrize("endpoint", ["shop.echo", "shop.fail"])
async def test_the_context_of_a_handler_ends_with_it(endpoint: str) -> None:
    try:
        await Node(shop).send(sent(endpoint, "value"))
    except RemoteError:
        pass

    assert current_deadline.get() is None
    with pytest.raises(RuntimeError):
        current_call()
    with pytest.raises(RuntimeError):
        current_node()


async def test_concurrent_calls_each_have_their_own_context() -> None:
    service = Service("both")
    found: dict[str, str] = {}

    @service.rpc
    async def wait(name: str) -> None:
        await trio.testing.wait_all_tasks_blocked()
        found[name] = current_call().caller

    node = Node(service)
    async with trio.open_nursery() as nursery:
        for name in "ab":
            nursery.start_soon(node.send, sent("both.wait", name, caller=name))

    assert found == {"a": "a", "b": "b"}


async def test_a_handler_is_not_called_with_wrong_arguments() -> None:
    node = Node(shop)

    with pytest.raises(RejectedError) as caught:
        await node.send(sent("shop.echo", 1))

    assert (caught.value.reason, caught.value.facts["path"]) == ("bad_request", "$[0]")
    assert seen == node.diagnostics == []


# Handler errors.


async def test_a_rejection_is_sent_unchanged() -> None:
    node = Node(shop)

    with pytest.raises(ConflictError) as caught:
        await node.send(sent("shop.fail", "conflict"))

    assert caught.value is ERRORS["conflict"]
    assert node.diagnostics == []


@pytest.mark.parametrize("how", ["quorum", "remote"])
async def test_another_microos_error_is_logged_and_becomes_the_cause(how: str) -> None:
    node = Node(shop)

    with pytest.raises(RemoteError) as caught:
        await node.send(sent("shop.fail", how))

    assert caught.value.__cause__ is ERRORS[how]
    assert len(node.diagnostics) == 1


@pytest.mark.guarantee("calls", "Tracebacks")
@pytest.mark.parametrize(
    ("how", "kind", "text"),
    [
        ("value", "builtins.ValueError", "ValueError: no such card"),
        ("type", "builtins.TypeError", "TypeError: inside"),
        (
            "broken",
            "tests.unit.service.test_serving.Broken",
            "Broken: <unprintable Broken: ValueError>",
        ),
        ("group", "builtins.ExceptionGroup", "ExceptionGroup: two (2 sub-exceptions)"),
        ("half", "builtins.OSError", r"OSError: \udc80"),
    ],
)
async def test_other_exceptions_become_remote_errors_with_a_logged_id(
    how: str, kind: str, text: str
) -> None:
    node = Node(shop)

    with pytest.raises(RemoteError) as caught:
        await node.send(sent("shop.fail", how))

    assert str(caught.value) == f"shop.fail: the handler raised {text}"
    assert caught.value.reason == "handler"
    assert caught.value.facts == {"type": kind, "id": "000000000001"}
    assert caught.value.__cause__ is ERRORS[how]
    (diagnostic,) = node.diagnostics
    assert is_logged(diagnostic, "service.handler_failed")
    assert (diagnostic.fields["endpoint"], diagnostic.fields["id"], diagnostic.fields["error"]) == (
        "shop.fail",
        "000000000001",
        text,
    )
    assert "in fail" in diagnostic.fields["traceback"]


async def test_each_failure_has_its_own_id() -> None:
    node = Node(shop)
    ids = []

    for _ in range(2):
        with pytest.raises(RemoteError) as caught:
            await node.send(sent("shop.fail", "value"))
        ids.append(caught.value.facts["id"])

    assert ids == ["000000000001", "000000000002"]


@pytest.mark.guarantee("calls", "Tracebacks")
async def test_the_traceback_is_sent_if_remote_traceback_is_on() -> None:
    with pytest.raises(RemoteError) as caught:
        await Node(shop, remote_traceback=True).send(sent("shop.fail", "value"))

    assert "raise ERRORS[how]" in str(caught.value.facts["traceback"])


async def test_the_strings_of_a_remote_error_are_bounded() -> None:
    node = Node(shop, remote_traceback=True)

    with pytest.raises(RemoteError) as caught:
        await node.send(sent("shop.fail", "long"))

    assert len(str(caught.value)) < limits.HANDLER_ERROR_LENGTH + 100
    traceback = str(caught.value.facts["traceback"])
    assert len(traceback) <= limits.TRACEBACK_LENGTH
    assert "raise ERRORS[how]" in traceback, "the long message displaced the frames"


async def test_a_result_of_another_type_is_a_remote_error() -> None:
    node = Node(shop)

    with pytest.raises(RemoteError, match="return value does not match its declared type int"):
        await node.call(lie)

    assert len(node.diagnostics) == 1


@pytest.mark.parametrize("middleware", [(), (lambda call, proceed: proceed(call),)])
async def test_a_handler_can_be_cancelled_but_cannot_exit_the_process(
    middleware: tuple[Middleware, ...],
) -> None:
    node = Node(shop, middleware=middleware)

    with trio.CancelScope() as scope:
        scope.cancel()
        await node.send(sent("shop.sleep"))
    assert scope.cancelled_caught
    assert node.diagnostics == []

    with pytest.raises(RemoteError, match="SystemExit"):
        await node.send(sent("shop.fail", "exit"))


async def test_a_rejection_in_a_nursery_of_the_handler_reaches_the_caller() -> None:
    with pytest.raises(RejectedError, match="sold out"):
        await Node(shop).send(sent("shop.buy"))


# Middleware.


def recording(name: str) -> Middleware:
    async def middleware(call: HandlerCall, proceed: Proceed) -> Any:
        seen.append(f"{name} in")
        result = await proceed(call)
        seen.append(f"{name} out")
        return result

    return middleware


async def test_the_first_middleware_is_the_outermost() -> None:
    node = Node(shop, middleware=(recording("a"), recording("b")))

    await node.call(echo, "ab", 1)

    assert [*seen[:2], *seen[3:]] == ["a in", "b in", "b out", "a out"]


async def test_middleware_sees_the_call_and_may_change_it() -> None:
    async def change(call: HandlerCall, proceed: Proceed) -> Any:
        assert (call.endpoint, call.arguments, call.caller) == ("shop.echo", ("ab",), "b")
        assert (dict(call.metadata), call.deadline, call.attempt) == ({"tenant": "t"}, 9.0, 3)
        call.arguments = ("cd", 1)
        call.metadata["user"] = "u"
        call.deadline = 4.0
        return await proceed(call)

    node = Node(shop, middleware=(change,))
    metadata = {"tenant": "t"}

    body = await node.send(
        sent("shop.echo", "ab", caller="b", deadline=9.0, attempt=3, metadata=metadata)
    )

    assert msgspec.msgpack.decode(body) == "cd"
    changed = Call("b", 4.0, {"tenant": "t", "user": "u"}, 3, "shop.echo", node="b")
    assert seen == [(node, changed, 4.0)]
    assert metadata == {"tenant": "t"}


async def test_middleware_may_return_raise_or_proceed_twice() -> None:
    async def short_circuit(call: HandlerCall, proceed: Proceed) -> Any:
        match call.arguments[0]:
            case "cached":
                return "from cache"
            case "refused":
                raise RejectedError("not today")
            case "broken":
                raise KeyError("not there")
        await proceed(call)
        return await proceed(call)

    node = Node(shop, middleware=(short_circuit,))

    assert await node.call(echo, "cached", 1) == "from cache"
    with pytest.raises(RejectedError, match="not today"):
        await node.call(echo, "refused", 1)
    with pytest.raises(RemoteError, match="KeyError: 'not there'"):
        await node.call(echo, "broken", 1)
    assert seen == []
    assert await node.call(echo, "ab", 1) == "ab"
    assert len(seen) == 2


async def test_the_chain_is_composed_when_the_node_opens() -> None:
    middleware = [recording("a")]
    node = Node(shop, middleware=middleware)
    middleware.clear()

    await node.call(echo, "ab", 1)

    assert seen[0] == "a in"


def test_two_services_of_one_name_are_rejected() -> None:
    with pytest.raises(ValueError, match="duplicate service name 'shop'"):
        Node(shop, Service("shop"))
