"""Tests the TCP path to another node on a connection of its own, which never becomes a link.

    tester                                        target
      connect, authenticate ────────────────────▶
      preface with FLAG_REACHABILITY, Hello ────▶
                          ◀────────────────────── preface, Hello    (or Bye)
      PathRequest, padded ──────────────────────▶ may dial the address in the tester's Hello
                          ◀────────────────────── PathResponse, with the same padding

The step at which a test fails points to the cause (`TcpOutcome`). The target authenticates the
tester as it would for a link, and its response is about as large as the request.

Source: the dial-back follows libp2p's AutoNAT, including its rule that a stranger can't choose whom
a node dials.
"""

from collections.abc import Awaitable, Callable
from typing import Annotated, Literal

import msgspec
import trio

from microos._base.security.keyring import DecryptionError
from microos._base.types import Address, NodeId
from microos._kernel.net import wire
from microos._kernel.net.diagnostics import TlsError
from microos._kernel.net.handshake import (
    HOST_LENGTH,
    Bye,
    HandshakeConnection,
    Hello,
    PathRequest,
    PathResponse,
    exchange_hellos,
    link_frame,
)
from microos._kernel.net.links import MUTUAL_REJECTIONS, LinkManager
from microos.errors import RemoteProtocolError

LARGE_FRAME = 10_000
"""Bytes of padding that fill at least one segment, even on an interface with jumbo frames."""

SERVE_TIMEOUT = 5.0
"""Seconds for which the target keeps a test's connection open."""

TcpOutcome = Literal[
    "ok",
    "dropped",
    "refused",
    "unroutable",
    "reset",
    "stalled",
    "mtu",
    "slow",
    "secret",
    "other_node",
]
"""How a test ended.

- `dropped`, `refused`, `unroutable`: the TCP handshake timed out, was refused, or had no route.
- `reset`, `stalled`: the connection was closed, or went silent, during the handshake.
- `mtu`: small frames passed, but a large one didn't.
- `slow`: the small frames took so long that too little time was left for the large one.
- `secret`: authentication failed.
- `other_node`: something other than the expected node responded.
"""

_AUTHENTICATION_FAILURES = ("plain", "other_user", "identity")


class TcpResult(msgspec.Struct, frozen=True, array_like=True):
    """The result of testing one address."""

    outcome: TcpOutcome
    source: Annotated[str, msgspec.Meta(max_length=HOST_LENGTH)] = ""
    """The host from which the target saw the test arrive."""
    dial_back: Annotated[str, msgspec.Meta(max_length=32)] = ""
    """See `PathResponse.dial_back`."""


async def check_tcp(
    links: LinkManager,
    address: Address,
    node_id: NodeId | None,
    request: PathRequest,
    timeout: float,
) -> TcpResult:
    """Test an address, at which `node_id` is expected to listen unless it is None."""
    return await _TcpTest(links, node_id, request, timeout).run(address)


class _TcpTest:
    """The tester's side of one test."""

    def __init__(
        self, links: LinkManager, node_id: NodeId | None, request: PathRequest, timeout: float
    ) -> None:
        self._links = links
        self._node_id = node_id
        self._request = request
        self._timeout = timeout
        self._started_at = links.clock.now()
        self._outcome_on_timeout: TcpOutcome = "dropped"
        """What a timeout would mean at the current step."""

    async def run(self, address: Address) -> TcpResult:
        """Run the test, and turn each way in which it can fail into an outcome."""
        try:
            with self._links.clock.timeout_at(self._started_at + self._timeout):
                connection = HandshakeConnection(await self._links.network.dial(address))
                try:
                    return await self._converse(connection)
                finally:
                    connection.stream.abort()
        # The order matters: `TlsError` is a `BrokenResourceError`, `DecryptionError` is a
        # `RemoteProtocolError`, and both connection errors are `OSError`s.
        except ConnectionRefusedError:
            return TcpResult("refused")
        except TlsError, DecryptionError:
            return TcpResult("secret")
        except ConnectionResetError, trio.BrokenResourceError, trio.ClosedResourceError:
            return TcpResult("reset")
        except OSError:
            return TcpResult("unroutable")
        except RemoteProtocolError:
            return TcpResult("other_node")

        # Only a timeout gets here, and its meaning depends on the step that it interrupted.
        return TcpResult(self._outcome_on_timeout)

    async def _converse(self, connection: HandshakeConnection) -> TcpResult:
        """Authenticate the target, and then exchange the padded request and response."""
        links = self._links
        self._outcome_on_timeout = "stalled"
        await connection.secure_outbound(links.tls_factory, links.clock)
        greeting = await exchange_hellos(
            connection, links.label, links.me(), links.user_credential, wire.FLAG_REACHABILITY
        )

        if isinstance(greeting, Bye):
            return TcpResult("secret" if greeting.reason in _AUTHENTICATION_FAILURES else "reset")
        is_expected = self._node_id is None or self._node_id == greeting.node_id
        if not is_expected or links.screen_hello(greeting, connection):
            return TcpResult("other_node")

        if self._request.padding:
            # Small frames have passed, so a timeout from here on suggests that the network drops
            # large packets, provided that the large frame gets more time than they needed.
            small_frames_took = links.clock.now() - self._started_at
            has_enough_time = small_frames_took < self._timeout / 2
            self._outcome_on_timeout = "mtu" if has_enough_time else "slow"
        await connection.stream.send_all(link_frame(self._request))
        response = await connection.message()
        if not isinstance(response, PathResponse):
            return TcpResult("other_node")
        return TcpResult("ok", response.source, response.dial_back)


async def serve_test(
    links: LinkManager,
    connection: HandshakeConnection,
    dial_back: Callable[[Hello, str], Awaitable[str]],
) -> None:
    """Respond to a test whose preface has been read.

    Args:
        dial_back: Given the tester's `Hello` and source host, returns `PathResponse.dial_back`.
    """
    try:
        with links.clock.timeout(SERVE_TIMEOUT):
            await _respond_to_tester(links, connection, dial_back)
    except RemoteProtocolError:
        links.reports.foreign(connection.stream.peer, "malformed")


async def _respond_to_tester(
    links: LinkManager,
    connection: HandshakeConnection,
    dial_back: Callable[[Hello, str], Awaitable[str]],
) -> None:
    """Perform the target's side of the exchange in the module docstring."""
    preface = wire.pack_preface(links.label)
    # A dual-stack socket reports an IPv4 peer with this prefix.
    source = connection.stream.peer.host.removeprefix("::ffff:")

    # Admit the tester exactly as we would for a link.
    hello = await connection.message()
    if not isinstance(hello, Hello):
        raise RemoteProtocolError(f"expected Hello, got {type(hello).__name__}")
    rejection = links.screen_hello(hello, connection)
    if rejection:
        # For a mutual rejection, the tester finds the reason in our own `Hello`.
        reply = links.me() if rejection in MUTUAL_REJECTIONS else Bye(rejection)
        await connection.send_and_close(preface + link_frame(reply))
        return
    await connection.stream.send_all(preface + link_frame(links.me()))

    request = await connection.message()
    if not isinstance(request, PathRequest):
        raise RemoteProtocolError(f"expected PathRequest, got {type(request).__name__}")
    outcome = await dial_back(hello, source) if request.dial_back else ""
    # Echo the padding, so that a large frame is tested in both directions.
    response = PathResponse(source=source, dial_back=outcome, padding=request.padding)
    await connection.send_and_close(link_frame(response))
