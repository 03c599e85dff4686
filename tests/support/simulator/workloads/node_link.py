"""The `node` layer's workload for runs in which one link is broken and the members are healthy.

Other workloads tolerate errors, because their faults may take away a majority. Here every node
still reaches one, so any error is a failure.

| invariant | meaning |
|---|---|
| link.lease | a node that keeps running never loses a lease |
| link.incr | every `incr` succeeds |
| link.incr_once | no `incr` counts twice or is lost |
| link.commit | a client can change config, unless slow responses have postponed its failover |
| link.stale | within `STALE_AFTER` of a change, a node has it or reports its config as stale |
"""

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from itertools import cycle

import trio

from microos._base.timing.duration import DerivedTimeouts
from microos._kernel.consensus.client.group import FRESHNESS_INTERVAL
from microos._kernel.consensus.feed.protocol import CONFIRMATION_AGE
from microos._node.node import Node
from microos.errors import MicroosError, NoQuorumError, UncertainError
from microos.testing._sim.process import SimulatedProcess
from microos.testing._sim.simulation import SECOND, Simulation

KEYS = [f"k{number}" for number in range(6)]
TTL = 3.0
INTERVAL = 0.4
"""Seconds between two operations of one kind."""

STALE_AFTER = CONFIRMATION_AGE + FRESHNESS_INTERVAL + DerivedTimeouts().failover
INCR_TIMEOUT = 3.0
COMMIT_TIMEOUT = 6.0
FAILOVER = 5.0
"""Seconds within which a client fails over if the cluster isn't slow (`docs/guarantees.md`)."""
DRIFT = 1.05
"""The largest ratio of simulated time to the time on a node's clock."""


class LinkChecker:
    """The operations of all nodes."""

    def __init__(self, sim: Simulation) -> None:
        self._sim = sim
        self.begun: Counter[str] = Counter()
        """The number of `incr` calls, by key."""
        self._counted: set[tuple[str, int]] = set()
        self._changes: list[tuple[int, int]] = []
        """The time in nanoseconds and the version of each acknowledged config change."""

    def counted(self, key: str, value: int) -> None:
        """Check the result of an `incr`."""
        if value > self.begun[key] or (key, value) in self._counted:
            detail = f"{key} became {value} after {self.begun[key]} calls"
            self._sim.fail("safety", "link.incr_once", detail)
        self._counted.add((key, value))

    def changed(self, version: int) -> None:
        """Record an acknowledged config change."""
        self._changes.append((self._sim.now, version))

    def read(self, name: str, version: int) -> None:
        """Check a version that a node has read without a warning that it is stale."""
        limit = self._sim.now - STALE_AFTER * DRIFT * SECOND
        due = max((changed for at, changed in self._changes if at < limit), default=0)
        if version < due:
            self._sim.fail("liveness", "link.stale", f"{name} has version {version}, not {due}")


class LinkUsers:
    """The simulated users of one process.

    Args:
        is_over: Returns whether the link has been repaired or the process is asked to stop.
    """

    def __init__(
        self,
        node: Node,
        process: SimulatedProcess,
        checker: LinkChecker,
        is_over: Callable[[], bool],
    ) -> None:
        self._node = node
        self._process = process
        self._checker = checker
        self._is_over = is_over

    async def run(self) -> None:
        """Wait until the node is ready, and then use it until `is_over`."""
        with suppress(MicroosError):  # The node may be stopped first.
            await self._node.wait_ready(60.0)
        async with trio.open_nursery() as nursery:
            for user in (self._hold, self._count, self._change, self._read):
                nursery.start_soon(user)

    async def _hold(self) -> None:
        # A member that can't reach the leader keeps its leases, but can't acquire new ones.
        name, lease = f"link {self._process.name}.{self._process.boot}", None
        while await self._continues():
            try:
                async with self._node.sync.lock(name, ttl=TTL) as lease:
                    self._process.sim.sometimes("link.lease")
                    while await self._continues():
                        pass
            except MicroosError as error:
                if lease is not None:
                    self._fail("link.lease", error)

    async def _count(self) -> None:
        bucket, keys = self._node.kv.bucket("link", int), cycle(KEYS)
        while await self._continues():
            key = next(keys)
            self._checker.begun[key] += 1
            # A client can be ready before the ring has formed. If the member that it follows then
            # loses the leader, the first ring epoch arrives only once the client has failed over.
            timeout = (
                INCR_TIMEOUT
                if self._node._kernel.ring.current()[0].revision
                else INCR_TIMEOUT + STALE_AFTER
            )
            with self._required("link.incr"):
                self._checker.counted(key, await bucket.incr(key, timeout=timeout))

    async def _change(self) -> None:
        kernel = self._node._kernel
        while kernel.settings.client and await self._continues():
            try:
                version = await self._node.config.set(
                    "link", self._process.sim.now, timeout=COMMIT_TIMEOUT
                )
            except MicroosError as error:
                # Lost packets can make the last responses slow. The client then waits up to four
                # times as long before it fails over, which is longer than the link stays broken.
                is_postponed = FAILOVER * kernel.members.patience.factor > COMMIT_TIMEOUT
                if not (is_postponed and isinstance(error, NoQuorumError | UncertainError)):
                    self._fail("link.commit", error)
            else:
                self._checker.changed(version)

    async def _read(self) -> None:
        while await self._continues():
            try:
                state = self._node.config.read("link")
            except NoQuorumError:  # The node doesn't have the config yet.
                continue
            if not state.is_stale:
                self._checker.read(self._process.name, state.version)

    async def _continues(self) -> bool:
        clock = self._process.clock
        await clock.sleep_until(clock.now() + INTERVAL)
        return not self._is_over()

    @contextmanager
    def _required(self, invariant: str) -> Iterator[None]:
        try:
            yield
        except MicroosError as error:
            self._fail(invariant, error)

    def _fail(self, invariant: str, error: MicroosError) -> None:
        if not (self._is_over() or self._process.gate.dead):
            self._process.sim.fail("liveness", invariant, f"{self._process.name}: {error!r}")
