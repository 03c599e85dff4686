"""Runs a scripted scenario on a simulated cluster, checking protocol invariants throughout."""

from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Sequence
from itertools import product
from math import ceil, log2, log10
from typing import Any, Literal

import msgspec

from microos._base.encoding.hashing import label_hash
from microos._base.types import parse_address, region_of
from microos._kernel.net import wire
from microos._kernel.net.diagnostics import LinkLost
from microos._kernel.net.network import ByteStream
from microos.gossip.suspicion import SUSPICION_CEILING_FACTOR
from microos.service._service import Service
from microos.settings import GossipSettings, Settings
from microos.testing._sim import cluster as simulated
from microos.testing._sim.cluster import SCENARIO_TIMEOUT
from microos.testing._sim.machine import PORT
from microos.testing._sim.memory_network import Bottleneck, MemoryHost
from microos.testing._sim.network import FaultProfile
from tests.support.seeds import current_seed
from tests.support.simulator.checkers.cluster import ClusterChecks, ObservedEvent
from tests.support.simulator.packets import Captured, kinds_in
from tests.support.simulator.rings import sharing_placement

__all__ = ["Bounds", "Cluster", "FaultProfile", "run_cluster"]


class Bounds(msgspec.Struct, frozen=True):
    """The time bounds of `docs/guarantees.md` for this cluster, in seconds."""

    T: float
    """Probe interval."""
    S: float
    """Longest time that a member stays suspect."""
    E: float
    """Maximum election timeout."""
    G: float
    """Time for gossip to reach all members."""
    tick: float = 0.01


class Cluster(simulated.Cluster):
    """A simulated cluster that fails its scenario when a node breaks an invariant.

    Args:
        seed: Defaults to the seed of the running test.
        data_paths: Whether calls and store operations use a data path, as they do under asyncio.
    """

    def __init__(
        self, nodes: int, *, seed: int | None = None, data_paths: bool = False, **options: Any
    ) -> None:
        super().__init__(nodes, seed=current_seed() if seed is None else seed, **options)
        for machine in self._machines:
            machine.has_data_path = data_paths
        self.sim, self.machines, self.departed = self._sim, self._machines, self._departed
        self.rules, self.hub, self.seeds = self._rules, self._hub, self._seeds
        self.zones, self.has_converged = self._zones, self._has_converged
        self.notes: list[ObservedEvent] = []
        self.checks = ClusterChecks(self.sim, self.settings.gossip, self.machines, self.departed)

    @property
    def bounds(self) -> Bounds:
        """The time bounds of this cluster."""
        gossip: GossipSettings = self.settings.gossip
        n = len(self.machines)
        interval = gossip.probe_interval
        base = gossip.suspicion_factor * max(1.0, log10(n)) * interval
        return Bounds(
            T=interval,
            S=SUSPICION_CEILING_FACTOR * base,
            E=self.settings.raft.election_timeout_max,
            G=ceil(log2(n) + 2) * gossip.gossip_interval,
        )

    def regions(self) -> dict[str, list[int]]:
        """Return the numbers of the machines in each region."""
        found: dict[str, list[int]] = {}
        for number, zone in enumerate(self.zones):
            found.setdefault(region_of(zone), []).append(number)
        return found

    def address_of(self, number: int) -> str:
        """Return the `HOST:PORT` on which a machine's node listens, even before it has started."""
        return f"{self.machines[number].ip}:{PORT}"

    def outside_host(self, name: str = "client") -> MemoryHost:
        """Return a network host that is not a member of the cluster."""
        return self.hub.host(name, ip="10.0.9.9")

    async def dial_control(self, number: int) -> ByteStream:
        """Open an unencrypted control connection to a node, for a client that misbehaves."""
        stream = await self.outside_host().dial(parse_address(self[number].address))
        label = label_hash(self.settings.cluster)
        await stream.send_all(wire.pack_preface(label, wire.FLAG_CONTROL))
        return stream

    def check_invariants(self) -> None:
        """Let the parts of every running node assert their own invariants."""
        for node in self.nodes:
            node._kernel.calls.check()
            node.router._routing.check()
            node.config._state_machine.audit.check()
            node.tasks._store.state_machine.check()

    def block_udp(self, senders: Iterable[int], receivers: Iterable[int]) -> None:
        """Drop the datagrams from `senders` to `receivers`, until `hub.udp_blocked` is cleared."""
        self.hub.udp_blocked.update((f"n{a}", f"n{b}") for a, b in product(senders, receivers))

    def deny_inbound(self, number: int, how: Literal["drop", "reject"] = "drop") -> None:
        """Put a machine behind NAT or a default-deny firewall. Open connections survive."""
        self.hub.inbound_denied[f"n{number}"] = how

    def throttle(self, number: int, rate: int) -> None:
        """Limit the streams into a machine to a total of `rate` bytes per second."""
        self.hub.bottlenecks.setdefault(f"n{number}", Bottleneck(self.rules, rate)).rate = rate

    def count_frames(self) -> Counter[tuple[str, str]]:
        """Return a counter of the frames that arrive from now on, by (sender, kind)."""
        frames: Counter[tuple[str, str]] = Counter()

        def count(kind: str, sender: str, receiver: str, data: bytes) -> None:
            frames.update((sender, frame) for frame in kinds_in(kind, data))

        self.rules.taps["count"] = count
        return frames

    def lost_links(self) -> list[tuple[int, str]]:
        """Return (machine number, peer's node ID) for every link that has ended, even cleanly."""
        return [
            (note.node, note.what.node_id) for note in self.notes if isinstance(note.what, LinkLost)
        ]

    def capture(self) -> list[Captured]:
        """Return a list that receives every packet from now on, in order of arrival."""
        packets: list[Captured] = []
        self.rules.taps["capture"] = lambda *packet: packets.append(Captured(*packet))
        return packets

    def _record(self, number: int, boot: int, source: str, what: object) -> None:
        note = ObservedEvent(self.now, number, boot, source, what)
        self.notes.append(note)
        self.checks.note(note)

    def run(
        self,
        scenario: Callable[[Any], Awaitable[None]],
        within: float = SCENARIO_TIMEOUT,
    ) -> None:
        async def checked(cluster: simulated.Cluster) -> None:
            await scenario(cluster)
            self.checks.end()

        with sharing_placement():
            self._run(checked, within)


def run_cluster(
    scenario: Callable[[Cluster], Awaitable[None]],
    nodes: int = 5,
    *,
    seed: int | None = None,
    settings: Settings | None = None,
    seeds: int = 3,
    fault_profile: FaultProfile | None = None,
    first: int | None = None,
    services: Callable[[int], Sequence[Service]] = lambda _: (),
    middleware: Sequence[Callable[..., Any]] = (),
    platform_events: bool = False,
    zones: Sequence[str] = (),
    within: float = SCENARIO_TIMEOUT,
    data_paths: bool = False,
) -> Cluster:
    """Run a scenario in a new cluster, and return the cluster with its diagnostic events.

    The arguments are passed on to `Cluster` and `Cluster.run`.
    """
    cluster = Cluster(
        nodes,
        seed=seed,
        settings=settings,
        seeds=seeds,
        fault_profile=fault_profile,
        first=first,
        services=services,
        middleware=middleware,
        platform_events=platform_events,
        zones=zones,
        data_paths=data_paths,
    )
    cluster.run(scenario, within)
    return cluster
