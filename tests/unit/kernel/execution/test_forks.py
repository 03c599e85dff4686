"""A forked child unwinds its parent's context managers and exits without affecting the parent."""

import pytest

from tests.support.scripts import run

pytestmark = [pytest.mark.slow, pytest.mark.proc]

SCRIPT = """
import asyncio, atexit, multiprocessing, os, signal, sys, tempfile, warnings
import trio, microos, microos.aio, microos.blocking
from microos._kernel.net.local import sockets

warnings.simplefilter("ignore", DeprecationWarning)  # About forking a process that has threads.
folder = tempfile.TemporaryDirectory()
folder._finalizer.detach()  # Otherwise the child would delete it.
settings = microos.Settings.local(data_dir=folder.name)

def fork():
    child = os.fork()
    if not child:
        signal.alarm(20)
        atexit.register(print, "child exits")
        sys.exit(3)
    print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
    process = multiprocessing.get_context("fork").Process(target=int)
    process.start()
    process.join()
    assert process.exitcode == 0

async def main(front_end):
    async with front_end.open(settings=settings) as node:
        await node.wait_ready()
        async with node.sync.lock("ledger") as lease, node.config.watch("limit") as limits:
            await anext(limits)
            fork()
            await node.config.set("limit", 5)
            await anext(limits)
            lease.check()
            assert node.sync.owner("ledger") and sockets(settings.cluster, node.address)
            async with front_end.open(seeds=[node.address], client=True) as client:
                await client.wait_ready()
    folder.cleanup()
    print("parent exits")
"""

THREADS = SCRIPT.replace("async ", "").replace("await ", "").replace("anext", "next")


@pytest.mark.guarantee("context-and-cancellation", "Forks")
@pytest.mark.parametrize(
    "script",
    [
        pytest.param(THREADS + "main(microos.blocking)", id="threads"),
        # Even without microos, asyncio loses the SystemExit of a child that a task has forked.
        pytest.param(SCRIPT + "trio.run(main, microos)", id="trio"),
    ],
)
def test_a_child_exits_from_inside_its_parents_blocks(script: str) -> None:
    assert run(script).splitlines() == ["child exits", "3", "parent exits"]


IN_CALLBACKS = """
import asyncio, os, signal, sys, warnings
import anyio, trio, microos, microos.aio

warnings.simplefilter("ignore", DeprecationWarning)  # About forking a process that has threads.
shop, statuses = microos.Service("shop"), {}

def fork(place, ending="exit"):
    if child := os.fork():
        statuses[place, ending] = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        return
    signal.alarm(5)
    sys.excepthook = lambda *_: None
    if ending != "return":
        raise SystemExit(3) if ending == "exit" else ValueError()

@shop.rpc
def in_thread(ending: str) -> None:
    fork("thread", ending)

@shop.rpc
async def in_loop(ending: str) -> None:
    fork("loop", ending)

@shop.on("sold")
async def subscriber(item: int) -> None:
    fork("subscriber")

@shop.leader_task
async def lead() -> None:
    fork("leader")
    await anyio.sleep_forever()

@shop.rpc
async def bystander() -> None:
    try:
        while len(statuses) < 8:
            await anyio.sleep(0.01)
    finally:
        os.write(1, b"only in the parent\\n")

async def main(front_end):
    async with front_end.open(shop, settings=microos.Settings.local(rpc={"timeout": 25})) as node:
        await node.wait_ready()
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(node.call, bystander)
            await node.publish("sold", 1)
            for ending in ("exit", "return", "raise"):
                await node.call(in_thread, ending)
                await node.call(in_loop, ending)
    print(sorted({(ending, status) for (_, ending), status in statuses.items()}))
"""


@pytest.mark.guarantee("context-and-cancellation", "Forks")
@pytest.mark.parametrize("start", ["asyncio.run(main(microos.aio))", "trio.run(main, microos)"])
def test_a_child_exits_when_it_leaves_the_callback_that_forked_it(start: str) -> None:
    assert run(IN_CALLBACKS + start).splitlines() == [
        "only in the parent",
        "[('exit', 3), ('raise', 1), ('return', 0)]",
    ]
