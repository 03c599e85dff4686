"""A tunnel never delivers a corrupted stream, whatever its mediator loses or repeats."""

import pytest
import trio

from microos._base.types import Address, NodeId
from microos._kernel.transport.nat_traversal import WINDOW, RendezvousFrame, RendezvousKind, Tunnel


@pytest.mark.parametrize(
    ("offset", "data"),
    [(6, b"later"), (0, b"first"), (5, bytes(WINDOW))],
    ids=["gap", "repeat", "beyond the window"],
)
async def test_a_tunnel_is_reset_by_an_unexpected_frame(offset: int, data: bytes) -> None:
    tunnel = Tunnel(Address("10.0.0.1", 7946), send=lambda *_: True, forget=lambda: None)
    tunnel.receive(RendezvousFrame(RendezvousKind.DATA, NodeId("peer"), 1, 0, b"first"))
    tunnel.receive(RendezvousFrame(RendezvousKind.DATA, NodeId("peer"), 1, offset, data))

    assert await tunnel.receive_some(2 * WINDOW) == b"first"
    with pytest.raises(trio.BrokenResourceError):
        await tunnel.receive_some(1)
