"""Checks at startup that peers can connect to the address that this node advertises.

    node ─── test with `dial_back` ──▶ a member or seed
         ◀── test, to the advertised address ──┘

The node asks on a connection that it opens itself, so the check works even if the wrong address
keeps it from joining. A successful dial-back ends the check.

A failure is logged but doesn't affect readiness. A load balancer or a Kubernetes service forwards
the advertised address only to a ready node, so that waiting for the dial-back would deadlock.
"""

import msgspec
import trio

from microos._base.telemetry.log_record import log_event
from microos._base.timing.clock import next_second
from microos._base.types import Address, NodeId, is_loopback
from microos._kernel.kernel import Kernel
from microos._kernel.net.handshake import Hello, PathRequest
from microos._kernel.net.reachability import TcpResult, check_tcp
from microos.gossip.members import MemberState

DIAL_BACK_TIMEOUT = 1.5
"""Seconds that a peer allows for the dial-back, which covers one retransmitted SYN."""

REQUEST_TIMEOUT = 3.5
"""Seconds that a node waits for a peer's verdict."""

RETRY_INTERVAL = 5.0
"""Seconds between checks, until one succeeds."""

PEERS_ASKED = 3
"""The number of peers that are asked after the first one has failed."""


FAILURES_MAX = 64
FAILURE_TTL = 15.0
"""Seconds for which a peer remembers a failed dial-back, so that `doctor` can report the node."""

_SYMPTOMS = {
    "dropped": "the connection timed out",
    "refused": "the connection was refused",
    "unroutable": "there is no route to it",
    "reset": "the connection was closed",
    "secret": "a different process responded",
    "other_node": "a different process responded",
}
"""The conclusive failures. A stalled handshake isn't one, because this node may just be busy."""


class FailedDialBack(msgspec.Struct, frozen=True):
    """A node that asked for a dial-back in vain. It may not have been able to join."""

    hello: Hello
    source: str
    """The host that the request came from."""
    time: float


def is_translated(advertised: str, source: str) -> bool:
    """Return whether a connection from `source` suggests that its sender is behind NAT.

    Loopback sources and those of the other address family say nothing about the advertised host.
    """
    is_comparable = bool(source) and (":" in source) == (":" in advertised)
    return is_comparable and source != advertised and not is_loopback(f"{source}:0")


class DialBack:
    """Asks peers to dial this node, and dials the peers that ask."""

    def __init__(self, kernel: Kernel) -> None:
        self._kernel = kernel
        self._clock = kernel.runtime.clock
        self._links = kernel.transport.links
        self._failures: dict[NodeId, FailedDialBack] = {}
        """The nodes whose latest dial-back failed, oldest first."""

    async def check(self) -> None:
        """Ask for dial-backs until one from another host succeeds."""
        own = self._kernel.local.address
        is_reachable_locally = False
        while not self._kernel.members.is_departing:
            peers = self._choose_peers()
            # A peer on this host bypasses the firewall and NAT, so its success proves little.
            if remote := [peer for peer in peers if peer.host != own.host]:
                if await self._verify_and_report(remote):
                    return
            elif peers and not is_reachable_locally:
                is_reachable_locally = await self._verify_and_report(peers)
            await self._clock.sleep_until(next_second(self._clock.now() + RETRY_INTERVAL))

    async def _verify_and_report(self, peers: list[Address]) -> bool:
        """Return whether one of the peers can dial this node, and report any change."""
        # One peer is enough if all is well. A failure may be that peer's fault, so ask more.
        results = await self._ask(peers[:1])
        if results[0].dial_back != "ok":
            results = await self._ask(peers[:PEERS_ASKED])

        if any(result.dial_back == "ok" for result in results):
            self._report_reachable()
            return True

        # Some results prove nothing, such as that of a peer which didn't try to dial us.
        failures = [result for result in results if result.dial_back in _SYMPTOMS]
        if failures and not self._kernel.members.is_departing:
            self._report_unreachable(failures[0])
        return False

    def _report_reachable(self) -> None:
        """Withdraw the report that this node is unreachable, if there is one."""
        kernel = self._kernel
        if kernel.readiness.unreachable:
            kernel.readiness.unreachable = ""
            log_event(kernel.telemetry.emit, "info", "node.reachable", address=kernel.local.address)

    def _report_unreachable(self, failure: TcpResult) -> None:
        """Record and log why this node is unreachable, unless that has been reported already."""
        kernel = self._kernel
        if not kernel.readiness.unreachable:
            reason = self._explain(failure)
            kernel.readiness.unreachable = reason
            log_event(kernel.telemetry.emit, "warning", "node.unreachable", reason=reason)

    def _choose_peers(self) -> list[Address]:
        """Return the addresses to ask, starting with those most likely to respond."""
        kernel = self._kernel
        local = self._kernel.local
        members = {
            member.address
            for member in kernel.members.all()
            if member.state is MemberState.ALIVE and not member.is_leaf
        }
        # The members' own addresses may be just as wrong as ours, so prefer the seeds.
        seeds = kernel.finder.seeds.addresses()
        missing = kernel.members.gossip.core.seeds_missing()
        failing = {seed for seed, attempt in missing.items() if attempt.outcome != "ok"}
        peers = sorted({*members, *seeds} - {local.address, local.listeners[0].address})
        kernel.runtime.random("dial_back").shuffle(peers)
        return sorted(peers, key=lambda peer: (peer in failing, peer not in seeds))

    async def _ask(self, peers: list[Address]) -> list[TcpResult]:
        results: list[TcpResult] = []

        async def ask(peer: Address) -> None:
            request = PathRequest(dial_back=True)
            results.append(await check_tcp(self._links, peer, None, request, REQUEST_TIMEOUT))

        async with trio.open_nursery() as nursery:
            for peer in peers:
                nursery.start_soon(ask, peer)
        return results

    def _explain(self, failure: TcpResult) -> str:
        address = self._kernel.local.address
        problem = (
            f"other nodes cannot connect to this node at {address}: {_SYMPTOMS[failure.dial_back]}"
        )
        if is_translated(address.host, failure.source):
            return (
                f"{problem}, and they see its connections coming from {failure.source}; set "
                "`advertise` (MICROOS_ADVERTISE) to an address that they can reach, and behind "
                "NAT, forward its port to the one in `bind`"
            )
        return (
            f"{problem}; open TCP port {address.port} in the firewall or forward it to the port in "
            "`bind`, or set `advertise` (MICROOS_ADVERTISE) to an address that they can reach"
        )

    async def serve(self, hello: Hello, source: str) -> str:
        """Dial the node that sent `hello` from `source`, and return `PathResponse.dial_back`."""
        node_id = hello.node_id
        result = await check_tcp(
            self._links, hello.address, node_id, PathRequest(), DIAL_BACK_TIMEOUT
        )
        # Forget any earlier failure. A new one is then inserted last, as the most recent.
        self._failures.pop(node_id, None)
        if result.outcome == "ok":
            return "ok"

        # Remember the failure for `doctor`.
        self._failures[node_id] = FailedDialBack(hello, source, self._clock.now())
        if len(self._failures) > FAILURES_MAX:
            oldest = next(iter(self._failures))
            del self._failures[oldest]
        return result.outcome

    def failures(self) -> list[FailedDialBack]:
        """Return the nodes whose latest dial-back failed recently."""
        since = self._clock.now() - FAILURE_TTL
        return [failure for failure in self._failures.values() if failure.time > since]
