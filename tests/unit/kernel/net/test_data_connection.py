"""Data connections depend on their link, and only its own peer can resume either of them."""

from collections.abc import Sequence
from contextlib import ExitStack

import pytest
import trio
from trio.testing import MockClock

from microos._base.concurrency.callbacks import do_nothing
from microos._base.timing.clock import SystemClock
from microos._kernel.execution.scheduler import Scheduler, TrioScheduler
from microos._kernel.net.data_connection import DataConnection
from microos._kernel.net.handshake import (
    Bye,
    LinkMessage,
    ResumeRequest,
    ResumeResponse,
    UseData,
    link_frame,
)
from microos._kernel.net.resumption import dial_beside_link
from tests.unit.kernel.net.nodes import Node, Simulation, until


@pytest.fixture
def keys() -> Sequence[bytes]:
    return (b"a" * 32,)


class Driver:
    """Reads the data connections that it is given, and ignores their frames."""

    loop_endpoints = ()

    def __init__(self, nursery: trio.Nursery) -> None:
        scheduler = TrioScheduler(SystemClock())
        nursery.start_soon(scheduler.run)
        self.scheduler: Scheduler = scheduler

    def attach(self, connection: DataConnection) -> None:
        connection.start(
            on_frames=do_nothing,
            on_store_frames=do_nothing,
            on_drained=do_nothing,
            on_lost=do_nothing,
            has_calls=lambda: False,
        )


async def connect(sim: Simulation, nursery: trio.Nursery) -> tuple[Node, Node, DataConnection]:
    """Return a dialer, an acceptor and the data connection beside their link."""
    a, b = await sim.node("a", 1), await sim.node("b", 2)
    driver = Driver(nursery)
    b.links.data.serve_in_node(driver)
    await a.links.dial(b.address, b.node, 1.0)
    await until(lambda: bool(b.ups))
    dialed = await a.links.data.dial(b.node, "orders.create", driver.scheduler)
    assert dialed is not None
    connection, _ = dialed
    driver.attach(connection)
    return a, b, connection


async def ask(dialer: Node, acceptor: Node, request: LinkMessage) -> LinkMessage:
    """Send a request on a new, authenticated connection, and return the response."""
    with ExitStack() as cleanup:
        new, _ = await dial_beside_link(dialer.links, acceptor.node, acceptor.address, cleanup)
        await new.stream.send_all(link_frame(request))
        return await new.message()


@pytest.mark.repetitive
@pytest.mark.parametrize("kind", ["link", "data"])
@pytest.mark.parametrize(("name", "boot"), [("c", 1), ("a", 3)], ids=["other node", "other boot"])
async def test_an_authenticated_peer_cannot_resume_the_connection_of_another(
    sim: Simulation,
    autojump_clock: MockClock,
    nursery: trio.Nursery,
    kind: str,
    name: str,
    boot: int,
) -> None:
    a, b, data = await connect(sim, nursery)
    [link] = a.open_links
    replay = link.replay if kind == "link" else data.replay
    thief = await sim.node(name, boot, network=sim.network.host("thief"))
    await trio.sleep(2.0)
    # The claim that a byte is missing makes the silent connection look dropped.
    request = ResumeRequest(
        id=replay.id,
        generation=0,
        start=0,
        sent=replay.sent + 1,
        received=replay.received,
        is_receiving=False,
    )

    to_thief = await ask(thief, b, request)
    to_owner = await ask(a, b, request)

    assert to_thief == ResumeResponse("unknown")
    assert isinstance(to_owner, ResumeResponse)
    assert to_owner.verdict == "resume"


@pytest.mark.parametrize(("name", "boot"), [("c", 1), ("a", 3)], ids=["other node", "other boot"])
async def test_a_process_without_a_link_gets_no_data_connection(
    sim: Simulation, autojump_clock: MockClock, nursery: trio.Nursery, name: str, boot: int
) -> None:
    _, b, _ = await connect(sim, nursery)
    stranger = await sim.node(name, boot, network=sim.network.host("stranger"))

    assert await ask(stranger, b, UseData("orders.create")) == Bye("busy")


@pytest.mark.parametrize("ending", ["broken", "replaced"])
async def test_a_data_connection_closes_with_its_link(
    sim: Simulation, autojump_clock: MockClock, nursery: trio.Nursery, ending: str
) -> None:
    a, b, _ = await connect(sim, nursery)
    assert len(b.links.data) == 1
    # A hostile peer would keep its end open.
    a.links.data.link_lost = lambda node_id, *, linger: None  # type: ignore[method-assign]

    if ending == "broken":
        [link] = b.open_links
        link.abort()
    else:
        restarted = await sim.node("a", 3, network=sim.network.host("restarted"))
        await restarted.links.dial(b.address, b.node, 1.0)
    await trio.sleep(0.1)

    assert len(b.links.data) == 0
