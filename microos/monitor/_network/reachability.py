"""Measures which nodes this one can reach, for the health evaluator (`monitor/_rules/network.py`).

    evaluator ─▶ every node ─┬─▶ TCP tests (`_kernel/net/reachability.py`) ─▶ ReachabilityReport
                             └─▶ small and large UDP echoes ────────┘

A node chooses its own targets, so a request can't direct tests at an address. Concurrent requests
share one round of tests, and rounds are spaced apart.
"""

from collections.abc import Container, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Annotated, Literal

import msgspec
import trio

from microos._base import limits
from microos._base.encoding.codec import Decoder
from microos._base.types import Address, NodeId
from microos._kernel.kernel import Kernel
from microos._kernel.membership.driver import ECHO_PREFIX
from microos._kernel.membership.health import health_of
from microos._kernel.net.handshake import HandshakeConnection, Hello, PathRequest
from microos._kernel.net.reachability import LARGE_FRAME, TcpResult, check_tcp, serve_test
from microos.discovery._record import services_of
from microos.errors import RemoteProtocolError
from microos.gossip.members import GossipMember, MemberState
from microos.monitor._network.dial_back import DialBack, FailedDialBack
from microos.router._routing import Routing

NETWORK_TEST_TIMEOUT = 2.0
"""Seconds allowed for all tests of one target."""

ROUND_SPACING = 0.5
"""The minimum number of seconds between the starts of two rounds."""

STAGGER_PER_NODE = 0.0025
"""Seconds of random delay per member, so that members don't all dial a target concurrently."""

ECHO_INTERVAL = 0.2
"""Seconds between echo requests. Repeating them keeps packet loss from looking like a firewall."""

TARGETS_PER_KIND = 8
"""The number of members, and of clients, that a node tests without a specific reason."""

TARGETS_MAX = 32

MISSING_WINDOW = 60.0
"""Seconds for which a call that found no instance is reported, unless one appears."""

_REQUEST = ECHO_PREFIX + b"?"
_RESPONSE = ECHO_PREFIX + b"!"
_NONCE_SIZE = 8
_UNPADDED = 0
"""The size to request for the small echo, which then consists of only its prefix and nonce."""

_ServiceName = Annotated[str, msgspec.Meta(max_length=limits.SERVICE_NAME_LENGTH)]

UdpOutcome = Literal["ok", "dropped", "mtu", "untested"]


class PathResult(msgspec.Struct, frozen=True, array_like=True):
    """The result of testing one node."""

    name: str
    address: Address
    tcp: TcpResult
    udp: UdpOutcome = "untested"
    """`mtu` means that only small datagrams passed."""
    is_called: bool = False
    """Whether the target runs an instance of a service that the tester calls."""
    seen_from: str = ""
    """The host that the target connects from, if it has asked the tester for a dial-back."""


class ReachabilityReport(msgspec.Struct, frozen=True, array_like=True):
    """What one node found out about its paths to others."""

    paths: Annotated[tuple[PathResult, ...], msgspec.Meta(max_length=TARGETS_MAX)] = ()
    missing: Annotated[tuple[_ServiceName, ...], msgspec.Meta(max_length=TARGETS_PER_KIND)] = ()
    """The services that this node is trying to call, but for which it knows no instance."""


_decode_report: Decoder[ReachabilityReport] = Decoder(ReachabilityReport)


def read_reports(
    encoded: Mapping[str, bytes], members: Sequence[GossipMember]
) -> dict[str, ReachabilityReport]:
    """Decode the nodes' reports, skipping any that are malformed."""
    reports = {}
    for name, body in encoded.items():
        with suppress(RemoteProtocolError):  # The node is reported as untested.
            reports[name] = _decode_report(body)
    return current_reports(reports, members)


def current_reports(
    reports: Mapping[str, ReachabilityReport], members: Sequence[GossipMember]
) -> dict[str, ReachabilityReport]:
    """Omit the paths to nodes that have begun to shut down, and can exit before a tester knows."""
    by_age = sorted(members, key=lambda m: (m.state <= MemberState.SUSPECT, m.since))
    # Several processes may have had the same name. The last one wins, preferably a live one.
    newest_by_name = {member.name: member for member in by_age}
    departing = {
        name
        for name, newest in newest_by_name.items()
        if newest.state is MemberState.LEFT or health_of(newest).phase == "draining"
    }
    return without_targets(reports, departing)


def without_targets(
    reports: Mapping[str, ReachabilityReport], names: set[str]
) -> dict[str, ReachabilityReport]:
    """Omit the paths to some nodes."""
    return {
        name: msgspec.structs.replace(
            report, paths=tuple(path for path in report.paths if path.name not in names)
        )
        for name, report in reports.items()
    }


def _lost_host(service: str, members: Iterable[GossipMember]) -> list[GossipMember]:
    """Return the node that was the last to run a service, unless it shut down gracefully."""
    hosts = sorted((m for m in members if service in services_of(m)), key=lambda m: m.since)
    return [member for member in hosts[-1:] if member.state is MemberState.DEAD]


def _troubled(
    peers: list[GossipMember],
    failing: Container[str],
    unheard: Container[str],
    failed_dial_backs: Container[str],
) -> list[GossipMember]:
    """Return the live peers whose path seems to be broken. A peer may be listed twice.

    Args:
        failing: The IDs of the nodes with an instance that the router suspects.
        unheard: The names of the members that gossip has trouble with.
        failed_dial_backs: The IDs of the nodes that this node couldn't dial back.
    """
    troubled = [peer for peer in peers if peer.node_id in failing or peer.name in unheard]
    return troubled + [peer for peer in peers if peer.node_id in failed_dial_backs]


class ReachabilityTester:
    """Sends and serves a node's reachability tests."""

    def __init__(self, kernel: Kernel, routing: Routing) -> None:
        self._kernel = kernel
        self._routing = routing
        self._clock = kernel.runtime.clock
        self._links = kernel.transport.links
        self._random = kernel.runtime.random("reachability")
        self._echoes: dict[bytes, trio.Event] = {}
        self._round: trio.Event | None = None
        """Set when the running round of tests ends."""
        self._next_round = 0.0
        self._report = ReachabilityReport()
        self.dial_back = DialBack(kernel)

    async def serve_test(self, connection: HandshakeConnection) -> None:
        await serve_test(self._links, connection, self.dial_back.serve)

    def receive_echo(self, payload: bytes, source: Address) -> None:
        """Handle an authenticated echo request or response. Both have the same size."""
        body = payload[len(_REQUEST) :]
        if payload.startswith(_REQUEST):
            self._kernel.members.gossip.send_datagram(_RESPONSE + body, source)
        elif (echoed := self._echoes.get(body[:_NONCE_SIZE])) is not None:
            echoed.set()

    async def report(self, unheard: tuple[str, ...]) -> ReachabilityReport:
        """Run a round of tests, or wait for the one that is running.

        Args:
            unheard: The names of the members that gossip has trouble with.
        """
        if self._round is None:
            self._round = trio.Event()
            # The round has a task of its own, so that it survives this caller's cancellation.
            self._kernel.tasks.spawn(lambda: self._run_round(unheard))
        await self._round.wait()
        return self._report

    async def _run_round(self, unheard: tuple[str, ...]) -> None:
        stagger = min(ROUND_SPACING, STAGGER_PER_NODE * self._kernel.members.count_live())
        start = max(self._next_round, self._clock.now() + stagger * self._random.random())
        self._next_round = start + ROUND_SPACING
        await self._clock.sleep_until(start)
        results: list[PathResult] = []
        missing = self._routing.missing_services(start - MISSING_WINDOW)[:TARGETS_PER_KIND]

        async def test_path(node_id: NodeId, path: PathResult) -> None:
            results.append(await self._test_path(node_id, path))

        targets = list(self._targets(unheard, missing).items())
        async with trio.open_nursery() as nursery:
            for node_id, path in targets[:TARGETS_MAX]:
                nursery.start_soon(test_path, node_id, path)
        self._report = ReachabilityReport(tuple(results), tuple(missing))
        assert self._round is not None
        self._round.set()
        self._round = None

    def _targets(self, unheard: tuple[str, ...], missing: list[str]) -> dict[NodeId, PathResult]:
        """Return a blank result for each node that is worth testing, the most suspicious first.

        Args:
            unheard: The names of the members that gossip has trouble with.
            missing: The services for which this node's calls have found no instance.
        """
        members = self._kernel.members.all()
        instances = self._routing.statistics().instances
        called = {instance.node for instance in instances}
        failed_dial_backs = {each.hello.node_id: each for each in self.dial_back.failures()}

        # An instance that is cut off entirely is declared dead, and disappears from the router.
        lost: list[GossipMember] = []
        for service in missing:
            lost += _lost_host(service, members)

        candidates = self._candidates(called)
        failing = {instance.node for instance in instances if instance.suspect}

        # The order matters, because the caller only tests the first `TARGETS_MAX`.
        nodes: list[Hello | GossipMember] = [
            *self._undialable(failed_dial_backs.values())[:TARGETS_PER_KIND],
            *lost,
            *_troubled(candidates, failing, unheard, failed_dial_backs),
            *self._routine_sample(candidates, called),
        ]

        # A node that is listed for several reasons keeps its first position.
        lost_ids = {member.node_id for member in lost}
        targets = {}
        for node in nodes:
            failure = failed_dial_backs.get(node.node_id)
            targets[node.node_id] = PathResult(
                node.name,
                node.address,
                TcpResult("ok"),  # A placeholder, which `_test_path` replaces.
                is_called=node.node_id in called or node.node_id in lost_ids,
                seen_from=failure.source if failure else "",
            )
        return targets

    def _live_peers(self) -> list[GossipMember]:
        return [
            member
            for member in self._kernel.members.all()
            if member.state <= MemberState.SUSPECT and member.node_id != self._kernel.node_id
        ]

    def _candidates(self, called: Container[str]) -> list[GossipMember]:
        """Return the live peers that this node should be able to dial."""
        candidates = [
            member
            for member in self._live_peers()
            if (member.node_id in called or not member.is_leaf)
            and health_of(member).phase != "draining"
        ]
        # Every node samples its successors by ID, so that the samples cover the whole cluster.
        own_id = self._kernel.node_id
        return sorted(candidates, key=lambda member: (member.node_id < own_id, member.node_id))

    def _routine_sample(
        self, candidates: list[GossipMember], called: Container[str]
    ) -> list[GossipMember]:
        """Return the candidates to test even if nothing suggests a problem."""
        sample = [each for each in candidates if not each.is_client][:TARGETS_PER_KIND]
        sample += [each for each in candidates if each.node_id in called]
        if not self._kernel.settings.client:
            sample += [each for each in candidates if each.is_client][:TARGETS_PER_KIND]
        return sample

    def _undialable(self, failures: Iterable[FailedDialBack]) -> list[Hello]:
        """Return the nodes that failed a dial-back, and are listed as dead or not at all."""
        live_names = {member.name for member in self._live_peers()}
        members = self._kernel.members.all()
        departed_ids = {member.node_id for member in members if member.state is MemberState.LEFT}
        return [
            failure.hello
            for failure in failures
            if failure.hello.node_id not in departed_ids and failure.hello.name not in live_names
        ]

    async def _test_path(self, node_id: NodeId, path: PathResult) -> PathResult:
        """Fill in a blank result. Both protocols also send a large message, to test the MTU."""
        request = PathRequest(padding=bytes(LARGE_FRAME))
        # A leaf doesn't gossip over UDP, so UDP doesn't have to work for it.
        uses_udp = not self._kernel.members.address_book.is_leaf(self._kernel.node_id)
        datagram_size = self._kernel.settings.gossip.datagram_size
        large_size = datagram_size - limits.DATAGRAM_HEADER - limits.DATAGRAM_TAG
        echoed_sizes: list[int] = []  # The payload sizes that have made the round trip.

        async def echo(size: int) -> None:
            if await self._echo(path.address, size):
                echoed_sizes.append(size)

        async with trio.open_nursery() as nursery:
            if uses_udp:
                nursery.start_soon(echo, _UNPADDED)
                nursery.start_soon(echo, large_size)
            tcp = await check_tcp(self._links, path.address, node_id, request, NETWORK_TEST_TIMEOUT)
            # If TCP works or merely stalls, the echoes add to the diagnosis. After any other
            # failure, the finding about TCP will cover UDP as well, so stop waiting for them.
            are_echoes_relevant = tcp.outcome in ("ok", "mtu", "stalled")
            if not are_echoes_relevant:
                nursery.cancel_scope.cancel()

        udp: UdpOutcome
        if not uses_udp or not are_echoes_relevant:
            udp = "untested"
        elif large_size in echoed_sizes:
            udp = "ok"
        elif _UNPADDED in echoed_sizes:
            udp = "mtu"
        else:
            udp = "dropped"
        return msgspec.structs.replace(path, tcp=tcp, udp=udp)

    async def _echo(self, address: Address, size: int) -> bool:
        """Return whether a datagram with a payload of at least `size` bytes makes a round trip."""
        nonce = self._random.getrandbits(8 * _NONCE_SIZE).to_bytes(_NONCE_SIZE)
        echoed = self._echoes[nonce] = trio.Event()
        try:
            with self._clock.timeout(NETWORK_TEST_TIMEOUT):
                while not echoed.is_set():
                    payload = (_REQUEST + nonce).ljust(size, b"\0")
                    self._kernel.members.gossip.send_datagram(payload, address)
                    with self._clock.timeout(ECHO_INTERVAL):
                        await echoed.wait()
        finally:
            del self._echoes[nonce]
        return echoed.is_set()
