"""The scenarios that expose the planted bugs. Each function runs a small simulation from a seed.

`planted_bugs.py` imports this module only after installing its import hook, which could not
otherwise patch the modules imported here.
"""

import fnmatch
import random

import msgspec
import pytest
import trio
from msgspec.structs import replace

from microos._kernel.storage.files import TEMPORARY_SUFFIX, CorruptionError
from microos._kernel.storage.memory import MemoryDisk
from microos._kernel.storage.recovery import SUFFIX
from microos._kernel.storage.wal import WriteAheadLog
from microos.raft.composite import ApplyResult
from microos.raft.core import Raft
from microos.raft.election import ElectionRole
from microos.raft.entry import ConfigurationChange, RaftEntry
from microos.ring.placement import placement_table
from microos.ring.ring import ReplicaSet
from microos.settings import GossipSettings, KvSettings, RaftSettings, RingSettings
from microos.testing._sim.network import FaultProfile
from microos.testing._sim.simulation import MILLISECOND, SECOND
from tests.support.log_history import IDENTITY, ME, SEGMENT, entry, persist
from tests.support.simulator import swarm as swarms
from tests.support.simulator.cores import CoresSimulation
from tests.support.simulator.disk_faults import corrupt
from tests.support.simulator.host import node_id
from tests.support.simulator.layer import Layer
from tests.support.simulator.nodes import NodesSimulation
from tests.support.simulator.streams import StreamsSimulation
from tests.support.simulator.swarm import (
    FOLLOWED,
    LEADER,
    Config,
    EventWorkloadConfig,
    Fault,
    StoreWorkloadConfig,
)
from tests.support.simulator.workloads.store_history import place_of


class Outcome(msgspec.Struct, frozen=True):
    """The result of one run."""

    number: int
    cause: str = ""
    """Kind and invariant of the failure; empty if the run passed."""
    detail: str = ""
    trace: str = ""
    """The trace hash."""


def draw(seed: int, nodes: int, seconds: int, layer: str) -> tuple[Config, list[Fault]]:
    """Draw a run with no regions, events, logins, features, slow code or faulty members."""
    config, plan = swarms.draw(
        seed,
        nodes,
        seconds,
        layer,
        regional=0.0,
        client_faults=False,
        sharing=0.0,
        shutdowns=0.0,
        releasing=0.0,
    )
    config.interventions_ns = 0  # Skips and forced releases could hide a planted bug.
    config.events, config.logins_ns, config.has_features = None, 0, False
    config.front_ends, config.slow_ns, config.grace_period = [], 0, 25.0
    config.data_paths, config.tasks_ns, config.sagas_ns = [], 0, 0
    config.impatience = 0.0
    config.has_platform_events = False
    config.overtime = 0  # It was only for the faulty members and the features.
    return config, [fault for fault in plan if fault.kind not in ("fuzz", "hang")]


def _cores(config: Config, plan: list[Fault]) -> Outcome:
    sim = CoresSimulation(config, plan)
    sim.run()
    return _outcome(config.seed, sim)


def _nodes(config: Config, plan: list[Fault]) -> Outcome:
    sim = NodesSimulation(config, plan)
    sim.run()
    return _outcome(config.seed, sim)


def _outcome(number: int, sim: Layer) -> Outcome:
    failure = sim.sim.failure
    trace = sim.sim.trace_hash()
    if failure is None:
        return Outcome(number, trace=trace)
    return Outcome(number, f"{failure.kind} {failure.invariant}", failure.detail, trace)


def swarm(number: int) -> Outcome:
    """Run a random `cores` simulation without a KV store."""
    config, plan = draw(number, 3 + number % 2 * 2, 20, "cores")
    config.store = None
    return _cores(config, plan)


def nodes(number: int) -> Outcome:
    """Run a random `node` simulation."""
    return _nodes(*draw(number, 3, 16, "node"))


def nodes_with_a_client(number: int) -> Outcome:
    """Run a random `node` simulation with three members and a client."""
    config, plan = draw(number, 4, 16, "node")
    config.client_nodes = 1
    return _nodes(config, plan)


def rollout(number: int) -> Outcome:
    """Replace four members in random order, with a store that takes 80 s to transfer."""
    config, _ = draw(number, 4, 16, "node")
    config.client_nodes, config.events = 0, None
    return _nodes(swarms.with_rollout(config, 80), [Fault(SECOND, "rollout", {"number": number})])


def full_shutdown(number: int) -> Outcome:
    """Stop three members gracefully, and start two of them again."""
    config, _ = draw(number, 3, 16, "node")
    return _nodes(swarms.with_shutdown(config), [Fault(SECOND, "shutdown", {"number": number})])


def event_rollout(number: int) -> Outcome:
    """Replace four members that publish events, with a store that transfers quickly."""
    config, _ = draw(number, 4, 16, "node")
    config.client_nodes = 0
    config.events = EventWorkloadConfig(
        keys=4, think_ns=SECOND, attempts=2, keep_seconds=48, keep_bytes=1 << 30
    )
    return _nodes(swarms.with_rollout(config, 1), [Fault(SECOND, "rollout", {"number": number})])


def release(number: int) -> Outcome:
    """Run a new version on one of three nodes. The seed selects one of the `RELEASES` in turn."""
    config, _ = draw(number, 3, 12, "node")
    config = _without_random_faults(config, timeout=1.0)
    config.gossip = GossipSettings()
    config.think_ns = SECOND
    config.ttl = 8.0
    kind = swarms.RELEASES[number % len(swarms.RELEASES)]
    what: dict[str, int | list[int]] = {"nodes": [2]}
    if kind in ("zero_share", "bad_canary", "good_canary"):
        what["percent"] = 0 if kind == "zero_share" else 25
    return _nodes(config, [Fault(0, kind, what)])


def shared_locks(number: int) -> Outcome:
    """Have users contend for one lock in exclusive, shared and semaphore mode."""
    config, _ = draw(number, 3, 16, "node")
    config = msgspec.structs.replace(
        _without_random_faults(config, timeout=0.5),
        clients=4,
        locks=1,
        think_ns=200 * MILLISECOND,
        ttl=2.0,
    )
    config.shares_locks = True
    return _nodes(config, [])


def impatient(number: int) -> Outcome:
    """Give most operations a very short timeout, in a cluster without faults."""
    config, _ = draw(number, 3, 16, "node")
    config = _without_random_faults(config, timeout=0.5)
    config.impatience = 0.6
    return _nodes(config, [])


def broken_link(number: int) -> Outcome:
    """Break the link from a client to the leader or to the member it follows."""
    config, _ = draw(number, 4, 21, "node")
    config = msgspec.structs.replace(
        _without_random_faults(config, timeout=0.5),
        raft=RaftSettings(),
        gossip=GossipSettings(),
        store=None,
        think_ns=SECOND,
        client_nodes=1,
        has_one_broken_link=True,
        ttl=max(config.ttl, 2 * RaftSettings().election_timeout_max),
    )
    what: dict[str, int | list[int]] = {
        "node": 3,
        "peer": (LEADER, FOLLOWED)[number % 2],
        "for_ns": 8 * SECOND,
    }
    return _nodes(config, [Fault(3 * SECOND, "link", what)])


def streams(number: int) -> Outcome:
    """Run a random `streams` simulation."""
    sim = StreamsSimulation(*draw(number, 3, 16, "streams"))
    sim.run()
    return _outcome(number, sim)


def diverging_logs(number: int) -> Outcome:
    """Repeatedly isolate or crash the leader and other members.

    Each append carries a single entry, so the members' logs diverge.
    """
    chance = random.Random(f"quarrel/{number}")
    config, _ = draw(number, 3, 18, "cores")
    timeout = 0.2
    config = msgspec.structs.replace(
        config,
        fault_profile=FaultProfile(
            latency_mean_ns=chance.choice((1, 10)) * MILLISECOND, bias=False
        ),
        raft=replace(
            config.raft,
            election_timeout_max=timeout,
            heartbeat_interval=timeout / 8,
            append_entries_max=1,
            inflight_max=chance.choice((1, 8)),
            snapshot_after_entries=1000,
        ),
        sync_ns=MILLISECOND,
        sync_rare=False,
        turn_ns=0,
        clients=2,
        keys=1,
        think_ns=30 * MILLISECOND,
        ttl=1.0,
        triggers_ppm=0,
        store=None,
    )
    plan: list[Fault] = []
    at = SECOND
    while at < config.tail_ns:
        duration = chance.randrange(50, 600) * MILLISECOND
        one_way = chance.choice((0, 0, 1))
        what: dict[str, int | list[int]] = {
            "node": chance.choice((LEADER, 0, 1, 2)),
            "for_ns": duration,
        }
        kind = chance.choice(("isolate", "isolate", "crash"))
        plan.append(Fault(at, kind, {**what, "one_way": one_way} if kind == "isolate" else what))
        at += chance.randrange(20, 400) * MILLISECOND
    return _cores(config, plan)


def repeated_crashes(number: int) -> Outcome:
    """Repeatedly crash nodes that have slow disks and are under load."""
    config, _ = draw(number, 3, 16, "node")
    config = msgspec.structs.replace(
        _without_random_faults(config, timeout=0.5),
        sync_ns=30 * MILLISECOND,
        clients=4,
        think_ns=20 * MILLISECOND,
    )
    chance = random.Random(f"restless/{number}")
    plan: list[Fault] = []
    at = 3 * SECOND
    while at < config.tail_ns:
        what: dict[str, int | list[int]] = {"node": chance.choice((LEADER, 0, 1, 2))}
        plan.append(Fault(at, "crash", {**what, "for_ns": 50 * MILLISECOND}))
        at += chance.randrange(200, 900) * MILLISECOND
    return _nodes(config, plan)


def isolated_lock_owners(number: int) -> Outcome:
    """Isolate nodes in turn while they hold locks with short leases."""
    timeout = 0.5
    config, _ = draw(number, 3, 18, "node")
    config = msgspec.structs.replace(
        _without_random_faults(config, timeout=timeout),
        ppm=[45_000, -45_000, 0],
        clients=2,
        locks=1,
        ttl=2 * timeout,
        think_ns=SECOND,
    )
    chance = random.Random(f"parted/{number}")
    plan: list[Fault] = []
    at = 2 * SECOND
    while at < config.tail_ns:
        duration = chance.randrange(1000, 2500) * MILLISECOND
        kind, where = chance.choice((("isolate", LEADER), ("isolate", 0), ("isolate", 1)))
        plan.append(Fault(at, kind, {"node": where, "for_ns": duration}))
        at += duration + chance.randrange(200, 900) * MILLISECOND
    return _nodes(config, plan)


def _without_random_faults(config: Config, *, timeout: float) -> Config:
    """Disable random faults, leaving only those in the plan."""
    raft = RaftSettings(
        election_timeout_max=timeout,
        heartbeat_interval=timeout / 8,
        dead_after=12 * timeout,
        quiet=0.5,
    )
    return msgspec.structs.replace(
        config,
        fault_profile=FaultProfile(rare=False, bias=False),
        raft=raft,
        sync_ns=MILLISECOND,
        sync_rare=False,
        turn_ns=0,
        triggers_ppm=0,
        store=None,
    )


class _Figure8(CoresSimulation):
    """Reproduces figure 8 of the Raft paper with three members, by cutting links at the right time.

        A  ... k(t)          is leader of term t, and isolated with an entry that only it has
        B  ...               votes for both
        C  ... k(t+1)        is leader of term t + 1, and isolated before its entry reaches B

    A is elected again with the vote of B and replicates k(t) to B. This entry of an old term is
    now on a majority. Before A replicates an entry of its new term, A is isolated and C returns.
    The log of C is more up to date, so C wins the next election and overwrites k(t).
    """

    TICK = MILLISECOND // 5
    act = 0
    a = b = c = 0
    known = 0
    """Last index of B before A replicates to it."""
    acted_ns = 0
    """Start of the current step."""

    def direct(self) -> None:
        """Advance to the next step once the members are in the required state."""
        if self.sim.now >= self.config.tail_ns:
            return
        self.sim.after(self.TICK, self.direct)
        cores = [member.raft for member in self._members if member is not None]
        if len(cores) < 3 or None in cores:
            return
        if self.act and self.sim.now > self.acted_ns + 4 * SECOND:
            self._next(0)  # The run has gone off script, so start over.
            self.network._cuts.clear()
        getattr(self, f"_act{self.act}")(cores)

    def _next(self, act: int) -> None:
        self.act, self.acted_ns = act, self.sim.now

    def _act0(self, cores: list[Raft]) -> None:
        leader = self.leader()
        if leader is not None and self.sim.now > 2 * SECOND and cores[leader].own_term_committed:
            self.a = leader
            for other in _others(leader):
                self._cut(leader, other)
                self._cut(other, leader)
            self._next(1)

    def _act1(self, cores: list[Raft]) -> None:
        """Once B has voted for C, cut the link from C to B. The vote still reaches C."""
        for c in _others(self.a):
            b = 3 - self.a - c
            core, voter = cores[c], cores[b]
            if core.role is ElectionRole.CANDIDATE and voter.vote == node_id(c):
                self.b, self.c, self.known = b, c, voter.log.last_index
                self._cut(c, b)
                longer = cores[self.a].log.last_index > voter.log.last_index
                self._next(2 if longer else 9)

    def _act2(self, cores: list[Raft]) -> None:
        if cores[self.c].role is ElectionRole.LEADER:
            self._cut(self.b, self.c)
            self.network.restore(f"n{self.a}", f"n{self.b}")
            self.network.restore(f"n{self.b}", f"n{self.a}")
            self._next(3)

    def _act3(self, cores: list[Raft]) -> None:
        a, b = cores[self.a], cores[self.b]
        old = b.log.last_term < a.term
        if a.role is ElectionRole.LEADER and b.log.last_index > self.known and old:
            self._cut(self.a, self.b)
            self._next(4)

    def _act4(self, cores: list[Raft]) -> None:
        if self.sim.now > self.acted_ns + SECOND // 4:
            self.sim.sometimes("figure 8")
            self._cut(self.b, self.a)
            self.network.restore(f"n{self.b}", f"n{self.c}")
            self.network.restore(f"n{self.c}", f"n{self.b}")
            self._next(5)

    def _act5(self, cores: list[Raft]) -> None:
        """C is elected without k(t). A leader that counts old terms has committed k(t)."""

    _act9 = _act5

    def _cut(self, sender: int, receiver: int) -> None:
        self.network.cut(f"n{sender}", f"n{receiver}")


def _others(node: int) -> list[int]:
    return [n for n in range(3) if n != node]


def figure_8(number: int) -> Outcome:
    """Reproduce figure 8 of the Raft paper."""
    config, _ = draw(number, 3, 30, "cores")
    config = msgspec.structs.replace(
        _without_random_faults(config, timeout=0.5),
        fault_profile=FaultProfile(latency_min_ns=5 * MILLISECOND, rare=False, bias=False),
        clients=4,
        # A follower gets one entry per round trip, and can only catch up if the clients write less.
        think_ns=80 * MILLISECOND,
        ttl=4.0,
    )
    raft = replace(config.raft, append_entries_max=1, inflight_max=1)
    sim = _Figure8(msgspec.structs.replace(config, raft=raft), [])
    sim.sim.call_at(0, sim.direct)
    sim.run()
    assert sim.sim.failure or sim.sim.counts.get("figure 8"), "the scenario did not occur"
    return _outcome(number, sim)


class _DeposedLeader(NodesSimulation):
    """Transfers leadership away from a lock owner and isolates it before it finds out."""

    def direct(self) -> None:
        if self.sim.now >= self.config.tail_ns:
            return
        old = self.leader()
        holds = old is not None and any(
            h.process is self.machines[old].process for h in self._holdings.values()
        )
        if old is None or not holds:
            self.sim.after(20 * MILLISECOND, self.direct)
            return
        self.transfer(_others(old)[self.sim.now % 2])
        duration = int(4 * self.config.raft.election_timeout_max * SECOND)
        what: dict[str, int | list[int]] = {"node": old, "for_ns": duration}
        self.plan([Fault(self.sim.now + MILLISECOND // 10, "isolate", what)])
        self.sim.after(duration + SECOND, self.direct)


def deposed_leader(number: int) -> Outcome:
    """Depose a leader without its knowledge while it holds a lock."""
    timeout = 0.5
    config, _ = draw(number, 3, 24, "node")
    config = msgspec.structs.replace(
        _without_random_faults(config, timeout=timeout),
        clients=3,
        locks=1,
        ttl=2 * timeout,
        think_ns=2 * SECOND,
    )
    sim = _DeposedLeader(config, [])
    sim.sim.call_at(3 * SECOND, sim.direct)
    sim.run()
    return _outcome(number, sim)


def paused_leader(number: int) -> Outcome:
    """Isolate and pause each leader, and resume it after a new one is elected."""
    config, _ = draw(number, 3, 18, "cores")
    config = msgspec.structs.replace(
        _without_random_faults(config, timeout=0.2),
        clients=2,
        keys=1,
        think_ns=20 * MILLISECOND,
        ttl=4.0,
    )
    chance = random.Random(f"slumber/{number}")
    plan: list[Fault] = []
    at = SECOND
    while at < config.tail_ns:
        duration = chance.randrange(200, 600) * MILLISECOND
        what: dict[str, int | list[int]] = {"node": LEADER}
        plan.append(Fault(at, "isolate", {**what, "for_ns": duration + 300 * MILLISECOND}))
        plan.append(Fault(at, "pause", {**what, "for_ns": duration}))
        at += SECOND
    return _cores(config, plan)


def departing_leaders(number: int) -> Outcome:
    """Remove successive leaders on a lossy network until only one member remains."""
    config, _ = draw(number, 3, 18, "cores")
    config = msgspec.structs.replace(
        _without_random_faults(config, timeout=0.2),
        fault_profile=FaultProfile(loss_ppm=300_000, rare=False, bias=False),
        clients=2,
        keys=1,
        think_ns=20 * MILLISECOND,
        ttl=4.0,
    )
    return _cores(config, [Fault(at * SECOND, "leave", {"node": LEADER}) for at in (2, 3, 4, 5)])


def failing_fsync(number: int) -> Outcome:
    """Make fsync fail occasionally. The member repairs its log, and loses power soon after."""
    config, _ = draw(number, 3, 18, "cores")
    config = msgspec.structs.replace(
        _without_random_faults(config, timeout=0.2),
        clients=2,
        keys=1,
        think_ns=20 * MILLISECOND,
        ttl=4.0,
    )
    chance = random.Random(f"worn/{number}")
    plan: list[Fault] = []
    at = SECOND
    while at < config.tail_ns:
        node = chance.randrange(3)
        plan.append(Fault(at, "sync_error", {"node": node, "for_ns": 1}))
        down: dict[str, int | list[int]] = {"node": node, "for_ns": 100 * MILLISECOND}
        plan.append(Fault(at + chance.randrange(100) * MILLISECOND, "crash", down))
        at += SECOND
    return _cores(config, plan)


def bit_rot(number: int) -> Outcome:
    """Open a multi-segment log in which one bit has been flipped."""
    return trio.run(_bit_rot, number)


async def _bit_rot(number: int) -> Outcome:
    chance = random.Random(f"rotten/{number}")
    memory_disk = MemoryDisk()
    disk = memory_disk.attach()
    wal, _ = await WriteAheadLog.open(disk, IDENTITY, segment_bytes=SEGMENT)
    written = [entry(1, index, chance.randbytes(99)) for index in range(1, 30)]
    for item in written:
        await wal.write([persist(item, term=1, vote=ME, commit=item.index - 1)])
    await disk.close()
    name = chance.choice([name for name in memory_disk.seen() if name.endswith(SUFFIX)])
    data = memory_disk.seen()[name]
    offset = chance.randrange(len(data.rstrip(b"\0")))
    corrupt(memory_disk, name, offset, data[offset] ^ 1 << chance.randrange(8))

    try:
        _, loaded = await WriteAheadLog.open(memory_disk.attach(), IDENTITY, segment_bytes=SEGMENT)
    except CorruptionError:
        return Outcome(number)
    if list(loaded.entries) == written or list(loaded.entries) == written[:-1]:
        return Outcome(number)
    return Outcome(
        number,
        "safety storage.rot",
        f"{name} at {offset}: recovered entries that were never written",
    )


def ring_churn(number: int) -> Outcome:
    """Run a busy KV store whose ring keeps changing as nodes are isolated or crash.

    Crashes are far enough apart for lost replicas to be restored, so no acknowledged write may be
    lost.
    """
    chance = random.Random(f"moving/{number}")
    return _cores(*_ring_churn(number, chance))


def _ring_churn(number: int, chance: random.Random) -> tuple[Config, list[Fault]]:
    config, _ = draw(number, 5, 20, "cores")
    config = _without_random_faults(config, timeout=0.2)
    config = msgspec.structs.replace(
        config,
        fault_profile=FaultProfile(
            latency_mean_ns=chance.choice((1, 5, 20)) * MILLISECOND, bias=True
        ),
        clients=1,
        think_ns=SECOND,
        ttl=4.0,
        members=0,
        store=StoreWorkloadConfig(
            keys=1,
            clients=2,
            think_ns=20 * MILLISECOND,
            call_ns=0,
            ring=RingSettings(batch_window=0.1, batch_window_max=0.1, replace_after=0.5),
            kv=KvSettings(compare_interval=chance.choice((0.5, 5.0)), drop_grace=0.2),
            dead_after_ns=300 * MILLISECOND,
            wrong_ppm=chance.choice((0, 20_000, 100_000)),
        ),
    )
    plan: list[Fault] = []
    at, restart_at = SECOND, 3 * SECOND
    while at < config.tail_ns - SECOND:
        duration = chance.randrange(100, 2500) * MILLISECOND
        node = chance.randrange(5)
        kind = chance.choice(("isolate", "isolate", "partition", "change", "crash", "pause"))
        if kind == "crash" and at < restart_at:
            kind = "isolate"
        if kind == "crash":
            restart_at = at + 5 * SECOND
        what: dict[str, int | list[int]] = {"node": node, "for_ns": duration}
        if kind == "partition":
            what = {"side": sorted(chance.sample(range(5), 2)), "for_ns": duration}
        elif kind == "change":
            what = {"node": LEADER, "number": chance.randrange(1 << 20)}
        plan.append(Fault(at, kind, what))
        at += chance.randrange(200, 1500) * MILLISECOND
    return config, plan


def contended(number: int) -> Outcome:
    """Like `ring_churn`, but with more clients, whose conditional writes race across
    coordinators.
    """
    chance = random.Random(f"contended/{number}")
    config, plan = _ring_churn(number, chance)
    assert config.store is not None
    config.store.clients, config.store.think_ns = 3, 10 * MILLISECOND
    config.store.wrong_ppm = 200_000
    return _cores(config, plan)


def purged(number: int) -> Outcome:
    """Isolate a replica owner, undetected, while the other owners delete its keys."""
    chance = random.Random(f"purged/{number}")
    config = _with_early_purge(number, chance)
    plan: list[Fault] = []
    at = 2 * SECOND
    while at < config.tail_ns:
        plan.append(Fault(at, "isolate", {"node": chance.randrange(5), "for_ns": 4 * SECOND}))
        at += 5 * SECOND
    return _cores(config, plan)


class _DelayedWrites(CoresSimulation):
    """Stalls one link after another in one direction, for seconds at a time."""

    def direct(self) -> None:
        chance = self.sim.random(f"belated/{self.sim.now}")
        if self.sim.now < self.config.tail_ns:
            sender, receiver = chance.sample([machine.name for machine in self.machines], 2)
            self.network.clog(sender, receiver, self.sim.now + chance.randrange(1, 4) * SECOND)
            self.sim.after(SECOND // 2, self.direct)


def delayed_writes(number: int) -> Outcome:
    """Delay writes until after the tombstone for their key has been purged."""
    config = _with_early_purge(number, random.Random(f"belated/{number}"))
    assert config.store is not None
    # Use many keys, because a late write is harmful only if the key wasn't rewritten since.
    config.store.keys, config.store.think_ns = 80, 15 * MILLISECOND
    sim = _DelayedWrites(config, [])
    sim.sim.call_at(2 * SECOND, sim.direct)
    sim.run()
    return _outcome(number, sim)


def _with_early_purge(number: int, chance: random.Random) -> Config:
    """Return a configuration that purges tombstones early and never detects a dead node."""
    config, _ = _ring_churn(number, chance)
    assert config.store is not None
    store = config.store
    store.dead_after_ns, store.wrong_ppm = 20 * SECOND, 0
    store.keys, store.think_ns = 4, SECOND
    store.kv = replace(store.kv, compare_interval=0.5, tombstone_window=0.3)
    return config


class _Staged(CoresSimulation):
    """A scripted scenario involving the owners of a key. Its steps are `_act0`, `_act1`, …"""

    TICK = 5 * MILLISECOND
    act = 0

    def direct(self) -> None:
        """Run the current step, which advances to the next once its condition holds."""
        if self.sim.now >= self.config.tail_ns - 3 * SECOND:
            return
        self.sim.after(self.TICK, self.direct)
        leader = self.leader()
        if leader is not None and self.sim.now > 2 * SECOND:
            getattr(self, f"_act{self.act}")(leader)

    def _has_converged(self, leader: int) -> bool:
        state = self._ring.state
        return len(self._inside(leader)) == len(state.members) == 5 and not state.joint()

    def _inside(self, leader: int) -> list[int]:
        member = self._members[leader]
        assert member is not None
        return [n for n in range(5) if node_id(n) in member.state_machines.configuration.voters]

    def _propose(self, leader: int, change: ConfigurationChange) -> None:
        member = self._members[leader]
        assert member is not None and member.raft is not None
        member.raft.change(change, member.host.machine_clock.now())
        member.soon()


class _StaleOwners(_Staged):
    """Removes two owners of a key, and isolates them the moment the slot settles.

    current  a b c ── joint, known to all ──▶ settled ─┬─ c d e: get new writes
    next     c d e                                     └─ a b: still on the old ring, serve reads
    """

    removed: tuple[int, int] = (0, 0)
    until_ns = 0
    slot = place_of(b"p0")[0]

    def _act0(self, leader: int) -> None:
        if self._has_converged(leader):
            owners = _numbers(self._ring.state.current[self.slot])
            a, b = [n for n in owners if n != leader][:2]
            self.removed, self.act = (a, b), 1

    def _act1(self, leader: int) -> None:
        left = [n for n in self.removed if n in self._inside(leader)]
        if left and leader not in left:
            self._propose(leader, ConfigurationChange(remove=(node_id(left[0]),)))
        elif not left:
            self.act = 2

    def _act2(self, leader: int) -> None:
        """Wait until the slot is joint and its next replica set excludes both nodes."""
        after = _numbers(self._ring.state.next[self.slot])
        if after and not {*self.removed} & {*after}:
            self.act = 3

    def _committed(self, entry: RaftEntry, done: ApplyResult) -> None:
        super()._committed(entry, done)
        if self.act == 3 and not self._ring.state.next[self.slot]:
            self.sim.sometimes("staged")
            what: dict[str, int | list[int]] = {"side": [*self.removed], "for_ns": SECOND}
            self.plan([Fault(self.sim.now, "partition", what)])
            self.until_ns, self.act = self.sim.now + 3 * SECOND // 2, 4

    def _act3(self, leader: int) -> None:
        """Wait for `_committed` to see the slot settle."""

    def _act4(self, leader: int) -> None:
        """Add both as voters again, then start over."""
        if self.sim.now > self.until_ns:
            back = tuple(node_id(n) for n in self.removed if n not in self._inside(leader))
            if back:
                self._propose(leader, ConfigurationChange(add_voters=back))
            else:
                self.act = 0


class _Bridged(_Staged):
    """Restricts a new owner to reaching one old owner, which lacks the latest writes.

    a b ── e ── c d      a and b acknowledge writes that c does not get
                         the leader e removes a; d replaces it and can reach only c
    """

    part: tuple[int, int, int, int, int] = (0, 0, 0, 0, 0)
    """The nodes a, b, c, d and e."""
    until_ns = 0

    def _act0(self, leader: int) -> None:
        if not self._has_converged(leader):
            return
        self.part = self._cast()
        if leader != self.part[4]:
            self.transfer(self.part[4])
            return
        what: dict[str, int | list[int]] = {
            "node": leader,
            "side": sorted(self.part[:2]),
            "for_ns": 4 * SECOND,
        }
        self.plan([Fault(self.sim.now, "bridge", what)])
        self.until_ns, self.act = self.sim.now + SECOND // 2, 1

    def _cast(self) -> tuple[int, int, int, int, int]:
        """Return the nodes a, b, c, d and e for one of the keys in use."""
        state = self._ring.state
        for key in (b"p0", b"a0"):
            owners = _numbers(state.current[place_of(key)[0]])
            for a in owners:
                members = tuple(m for m in state.members if m.node_id != node_id(a))
                row = placement_table(members, 3)[place_of(key)[0]]
                by_id = {member.node_id: member.owner for member in members}
                after = _numbers(tuple(by_id[each] for each in row))
                d = [n for n in after if n not in owners]
                b, c = [n for n in owners if n != a]
                if len(d) == 1:
                    return a, b, c, d[0], 10 - a - b - c - d[0]
        raise AssertionError("no key has suitable owners")

    def _act1(self, leader: int) -> None:
        if self.sim.now > self.until_ns:
            if self.part[0] in self._inside(leader):
                self._propose(leader, ConfigurationChange(remove=(node_id(self.part[0]),)))
            else:
                self.sim.sometimes("staged")
                self.until_ns, self.act = self.sim.now + 5 * SECOND, 2

    def _act2(self, leader: int) -> None:
        """Add the removed node as a voter again, then start over."""
        if self.sim.now > self.until_ns:
            if self.part[0] not in self._inside(leader):
                self._propose(leader, ConfigurationChange(add_voters=(node_id(self.part[0]),)))
            else:
                self.act = 0


def _numbers(row: ReplicaSet) -> list[int]:
    return [int(owner.node_id, 16) for owner in row]


def _staged(number: int, scenario: type[_Staged], chance: random.Random) -> Outcome:
    config, _ = _ring_churn(number, chance)
    assert config.store is not None
    config.store.wrong_ppm = 0
    config.store.kv = replace(config.store.kv, compare_interval=60.0)
    sim = scenario(config, [])
    sim.sim.call_at(0, sim.direct)
    sim.run()
    assert sim.sim.failure or sim.sim.counts.get("staged"), "the scenario did not occur"
    return _outcome(number, sim)


def stale_owners(number: int) -> Outcome:
    """Keep former owners unaware that their slot has moved."""
    return _staged(number, _StaleOwners, random.Random(f"emptied/{number}"))


def bridged(number: int) -> Outcome:
    """Restrict a new owner to reaching one old owner that lacks the latest writes."""
    return _staged(number, _Bridged, random.Random(f"bridged/{number}"))


def short_timeouts(number: int) -> Outcome:
    """Make frequent calls, many of which time out before the response arrives."""
    config, plan = _ring_churn(number, random.Random(f"hasty/{number}"))
    assert config.store is not None
    config.store.clients, config.store.call_ns = 1, 20 * MILLISECOND
    return _cores(config, plan)


def paused_nodes(number: int) -> Outcome:
    """Pause each node for long enough to be declared dead."""
    config, _ = draw(number, 3, 20, "node")
    config = _without_random_faults(config, timeout=0.5)
    gossip = GossipSettings(probe_interval=0.2, probe_timeout_max=0.1, gossip_interval=0.04)
    plan = [
        Fault((4 + 2 * node) * SECOND, "pause", {"node": node, "for_ns": 3 * SECOND // 2})
        for node in (0, 1, 2)
    ]
    return _nodes(msgspec.structs.replace(config, gossip=gossip), plan)


def raced(number: int) -> Outcome:
    """Have many clients read and write one key under highly variable latency."""
    config, _ = _ring_churn(number, random.Random(f"raced/{number}"))
    assert config.store is not None
    config.store.clients, config.store.think_ns, config.store.wrong_ppm = 5, 10 * MILLISECOND, 0
    config.fault_profile.latency_mean_ns = 20 * MILLISECOND
    return _cores(config, [])


def _with_events(config: Config, *, keep_seconds: int = 3600) -> Config:
    """Enable a busy event workload and disable the KV store."""
    config.store = None
    config.events = EventWorkloadConfig(
        keys=4,
        think_ns=200 * MILLISECOND,
        attempts=3,
        keep_seconds=keep_seconds,
        keep_bytes=1 << 30,
    )
    return config


def events(number: int) -> Outcome:
    """Run a random `cores` simulation with a consumer group."""
    config, plan = draw(number, 3, 20, "cores")
    return _cores(_with_events(config), plan)


def short_retention(number: int) -> Outcome:
    """Run nodes with skewed clocks and an event retention of a few seconds."""
    config, _ = draw(number, 3, 16, "node")
    config = _with_events(_without_random_faults(config, timeout=0.5), keep_seconds=4)
    plan = [Fault(5 * SECOND, "wall", {"node": node, "jump_ns": node * SECOND}) for node in (1, 2)]
    return _nodes(config, plan)


class _InterruptedChunks(NodesSimulation):
    """Crashes a node during its first attempt to write each chunk of events to a file.

    The file is lost, which is harmless only if no snapshot refers to it yet.
    """

    def __init__(self, config: Config) -> None:
        super().__init__(config, [])
        self._interrupted: set[str] = set()

    def trigger(self, node: int, point: str) -> None:
        files = self.machines[node].memory_disk.seen()
        unfinished = set(fnmatch.filter(files, f"events-*{TEMPORARY_SUFFIX}"))
        if unfinished - self._interrupted:
            self._interrupted |= unfinished
            self.plan([Fault(self.sim.now, "crash", {"node": node, "for_ns": 50 * MILLISECOND})])


def stored_events(number: int) -> Outcome:
    """Crash a single node, which snapshots often, whenever it saves a new chunk of events."""
    config, _ = draw(number, 1, 16, "node")
    # A chunk closes every second, and none expires before the run ends.
    config = _with_events(_without_random_faults(config, timeout=0.2), keep_seconds=24)
    config.raft = replace(config.raft, snapshot_after_entries=4)
    sim = _InterruptedChunks(config)
    sim.run()
    assert sim.sim.failure or sim.faults, "the scenario did not occur"
    return _outcome(number, sim)


def logins(number: int) -> Outcome:
    """Log users in and out while nodes crash and restore from frequent snapshots."""
    config, _ = draw(number, 3, 16, "node")
    config = _without_random_faults(config, timeout=0.5)
    config.store, config.logins_ns = None, 100 * MILLISECOND
    config.raft = replace(config.raft, snapshot_after_entries=8)
    plan = [Fault((4 + n) * SECOND, "crash", {"node": n, "for_ns": SECOND // 2}) for n in range(3)]
    return _nodes(config, plan)


def features(number: int) -> Outcome:
    """Run nodes that share leader tasks, rates, caches and documents.

    One node crashes. The others, one of which then runs the leader task, are isolated in turn.
    """
    config, _ = draw(number, 3, 22, "node")
    config = _without_random_faults(config, timeout=0.5)
    config.has_features, config.ttl = True, 2.0
    plan = [
        Fault(3 * SECOND, "crash", {"node": 0, "for_ns": SECOND // 2}),
        Fault(4 * SECOND, "isolate", {"node": 1, "for_ns": 3 * SECOND}),
        Fault(7 * SECOND, "isolate", {"node": 2, "for_ns": 3 * SECOND}),
        Fault(11 * SECOND, "crash", {"node": 0, "for_ns": SECOND // 2}),
    ]
    return _nodes(config, plan)


def tasks(number: int) -> Outcome:
    """Run tasks, cron and delayed events through a failover, a partition and a blackout."""
    config, _ = draw(number, 3, 22, "node")
    config = _without_random_faults(config, timeout=0.5)
    config.store, config.tasks_ns, config.ttl = None, SECOND // 4, 2.0
    plan = [
        Fault(3 * SECOND, "crash", {"node": LEADER, "for_ns": SECOND}),
        Fault(6 * SECOND, "isolate", {"node": LEADER, "for_ns": 3 * SECOND}),
        *(Fault(10 * SECOND, "crash", {"node": node, "for_ns": SECOND}) for node in range(3)),
    ]
    return _nodes(config, plan)


def sagas(number: int) -> Outcome:
    """Run steps and compensations through a partition and a blackout."""
    config, _ = draw(number, 3, 18, "node")
    config = _without_random_faults(config, timeout=0.5)
    config.events, config.has_features, config.think_ns = None, False, SECOND
    config.tasks_ns, config.sagas_ns, config.ttl = 10 * SECOND, SECOND // 2, 2.0
    plan = [
        Fault(3 * SECOND, "isolate", {"node": LEADER, "for_ns": 3 * SECOND}),
        *(Fault(7 * SECOND, "crash", {"node": node, "for_ns": SECOND}) for node in range(3)),
    ]
    return _nodes(config, plan)


def shared_directory(number: int) -> Outcome:
    """Kill a worker, then the agent, and then all of a directory's processes together."""
    config, _ = draw(number, 3, 18, "node")
    config = _without_random_faults(config, timeout=0.5)
    config.store = None
    config.ttl = 2.0
    config.hosts = [0, 0, 0]
    plan = [
        Fault(2 * SECOND, "crash", {"node": 2, "for_ns": SECOND}),
        Fault(4 * SECOND, "crash", {"node": LEADER, "for_ns": SECOND}),
        Fault(6 * SECOND, "reboot", {"node": 0, "for_ns": SECOND}),
    ]
    return _nodes(config, plan)


def platform_events(number: int) -> Outcome:
    """Replace the leader twice while the config changes and locks are lost."""
    config, _ = draw(number, 3, 18, "node")
    config = _without_random_faults(config, timeout=0.5)
    config.store = None
    config.ttl = 2.0
    config.think_ns = SECOND // 10
    config.has_platform_events = True
    plan = [
        Fault(3 * SECOND, "isolate", {"node": LEADER, "for_ns": 2 * SECOND}),
        Fault(6 * SECOND, "crash", {"node": LEADER, "for_ns": SECOND}),
    ]
    return _nodes(config, plan)


def near_cached(number: int) -> Outcome:
    """Isolate one node and pause another, while the others overwrite keys that they have cached."""
    config, chance = draw(number, 3, 22, "node")[0], random.Random(number)
    config = _without_random_faults(config, timeout=0.5)
    config.events, config.has_features, config.logins_ns, config.ttl = None, False, 0, 2.0
    while config.store is None:
        config.store = swarms._store(chance)
    config.store = msgspec.structs.replace(config.store, keys=1, think_ns=SECOND, call_ns=0)
    config.gossip = GossipSettings()  # Fast failure detection would drop the keys by itself.
    plan = [
        Fault(5 * SECOND, "isolate", {"node": 1, "for_ns": 3 * SECOND}),
        Fault(9 * SECOND, "pause", {"node": 2, "for_ns": 2 * SECOND}),
    ]
    return _nodes(config, plan)


def deployed(number: int) -> Outcome:
    """Restart each node in turn while threads run slow leader tasks and event handlers."""
    config, _ = draw(number, 3, 22, "node")
    config = _with_events(_without_random_faults(config, timeout=0.5))
    config.has_features, config.ttl = True, 2.0
    config.front_ends, config.slow_ns = ["threads"] * 3, SECOND
    return _nodes(config, [Fault((3 + 3 * n) * SECOND, "stop", {"node": n}) for n in range(3)])


def hung(number: int) -> Outcome:
    """Block the event loop of each node in turn, for longer than the TTL."""
    config, _ = draw(number, 3, 22, "node")
    config = _with_events(_without_random_faults(config, timeout=0.5))
    config.has_features, config.ttl = True, 2.0
    config.front_ends = ["asyncio"] * 3
    plan = [
        Fault((2 + 3 * node) * SECOND, "hang", {"node": node, "for_ns": 3 * SECOND})
        for node in range(3)
    ]
    return _nodes(config, plan)


class _Failures:
    """A pytest plugin that records what tests raise, but not what fixtures or imports do."""

    def __init__(self) -> None:
        self.errors: list[BaseException] = []

    def pytest_exception_interact(self, call: pytest.CallInfo[object]) -> None:
        if call.when == "call" and call.excinfo is not None:
            self.errors.append(call.excinfo.value)


def run_test(test: str, number: int) -> Outcome:
    """Run a test, given by its pytest node ID. The cause of a failure is the exception's type.

    Raises:
        RuntimeError: The test could not be collected or set up.
    """
    failures = _Failures()
    options = ["-qx", "--tb=native", "-p", "no:cacheprovider", "--seed", str(number)]
    # pytest would otherwise complain that it's too late to rewrite the assertions in microos.
    options += ["--assert=plain"]
    # Simulations run at the lowest priority, where no limit on real time is long enough.
    options += ["-o", "faulthandler_timeout=0"]
    status = pytest.main([test, *options], plugins=[failures])
    if status == pytest.ExitCode.OK:
        return Outcome(number)
    if not failures.errors:
        raise RuntimeError(f"pytest could not run {test}")

    error = failures.errors[0]
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return Outcome(number, f"test {type(error).__name__}", str(error))
