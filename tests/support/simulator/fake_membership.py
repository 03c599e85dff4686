"""A slow, unreliable failure detector for `cores` runs that don't use gossip.

Every node checks every other node four times a second. An unreachable node becomes `suspect` and
then `dead`, and a restart is detected at the next check. Until the quiet tail, a live node is also
occasionally reported `dead`.
"""

from collections.abc import Sequence

from microos._base.types import BootId, Incarnation
from microos.ring.reports import RingMemberView
from microos.testing._sim.simulation import SECOND, Simulation
from tests.support.simulator.host import Host
from tests.support.simulator.swarm import StoreWorkloadConfig

CHECK_EVERY = SECOND // 4
PPM = 1_000_000


class _PeerView:
    __slots__ = ("boot", "in_sync_epoch", "reached_ns", "since", "state")

    def __init__(self) -> None:
        self.boot = 0
        self.state = ""
        self.since = 0.0
        self.reached_ns = 0
        self.in_sync_epoch = 0


class FakeMembership:
    """Each node's view of every other node.

    Args:
        store: Determines the detection delay and the false positive rate.
        tail_ns: Start of the quiet tail, after which there are no false positives.
    """

    def __init__(
        self, sim: Simulation, hosts: Sequence[Host], store: StoreWorkloadConfig, tail_ns: int
    ) -> None:
        self._sim = sim
        self._hosts = hosts
        self._dead_after = store.dead_after_ns
        self._wrong = store.wrong_ppm
        self._tail = tail_ns
        self._chance = sim.random("membership")
        self._beliefs: dict[tuple[int, int], _PeerView] = {}
        self._in_sync_epochs: dict[BootId, int] = {}
        """The latest ring epoch for which each process reported its replicas in sync."""
        sim.after(CHECK_EVERY, self._check_all)

    def forget(self, number: int) -> None:
        """Reset the view of a restarted node to what it can reach now."""
        for other in self._hosts:
            self._beliefs[number, other.number] = _PeerView()
            self._check(self._hosts[number], other)

    def report_in_sync(self, host: Host, epoch: int) -> None:
        """Record that a node's replicas are in sync. Others see this at their next check."""
        self._in_sync_epochs[host.boot_id] = epoch

    def views(self, number: int) -> tuple[RingMemberView, ...]:
        """Return the state of all nodes that one observer has ever seen."""
        found = []
        for host in self._hosts:
            belief = self._beliefs.get((number, host.number))
            if belief is not None and belief.state:
                boot, incarnation = BootId(belief.boot), Incarnation(belief.boot & 0xFFFF)
                found.append(
                    RingMemberView(
                        host.id,
                        boot,
                        incarnation,
                        belief.state,  # type: ignore[arg-type]
                        belief.since,
                        zone=host.cluster.config.zone(host.number),
                        in_sync_epoch=belief.in_sync_epoch,
                    )
                )
        return tuple(found)

    def _check_all(self) -> None:
        for observer in self._hosts:
            if not observer.gate.dead and not observer.gate.paused:
                for other in self._hosts:
                    self._check(observer, other)
        self._sim.after(CHECK_EVERY, self._check_all)

    def _check(self, observer: Host, other: Host) -> None:
        belief = self._beliefs[observer.number, other.number]
        if self._can_reach(observer, other):
            belief.reached_ns = self._sim.now
            belief.boot = other.boot_id
            belief.in_sync_epoch = self._in_sync_epochs.get(belief.boot, 0)
            state = "alive"
            if observer is not other and self._wrong and self._sim.now < self._tail:
                state = "dead" if self._chance.randrange(PPM) < self._wrong else "alive"
        elif not belief.state:
            return
        else:
            silent = self._sim.now - belief.reached_ns
            if silent >= self._dead_after:
                state = "dead"
            else:
                state = "suspect" if 4 * silent >= self._dead_after else belief.state
        if state != belief.state:
            belief.state, belief.since = state, observer.machine_clock.now()

    def _can_reach(self, observer: Host, other: Host) -> bool:
        if observer is other:
            return True
        network = observer.cluster.network
        cut = network.is_cut(observer.name, other.name) or network.is_cut(other.name, observer.name)
        return not (cut or other.gate.dead or other.gate.paused)
