"""Draws the configuration and fault plan of a simulation run from its seed.

This is swarm testing (Groce et al., ISSTA 2012): each seed first selects which kinds of fault
occur, and then their rates and durations. A run with slow disks and no partitions finds different
bugs than a run with every fault enabled. `Config` and the plan record every drawn value, so they
reproduce the run even after this module has changed.
"""

from math import ceil
from random import Random

import msgspec

from microos._base.types import LEAP_INTERVAL, region_of
from microos._kernel.net.resumption import KEEPALIVE_WAIT
from microos.settings import GossipSettings, KvSettings, RaftSettings, RingSettings
from microos.testing._sim.network import BREAKAGES, FaultProfile
from microos.testing._sim.simulation import MILLISECOND, SECOND, exponential
from tests.support.simulator.application import FrontEnd
from tests.support.simulator.knobs import draw_gossip, draw_kv, draw_raft, draw_ring, log_uniform

MICROSECOND = MILLISECOND // 1000
TAIL_MIN = 10 * SECOND
"""Minimum length in nanoseconds of the quiet tail, which is normally the last third of a run."""

KINDS = (
    *("cut", "partition", "isolate", "bridge", "clog"),
    *("crash", "pause", "slow", "wall"),
    *("stall", "full", "sync_error"),
    *("transfer", "change"),
)
"""All fault kinds except `stop`, `leave`, `link`, `forget`, `hang`, `fuzz`, `reboot`, `operator`,
`rollout` and the `RELEASES`, which are drawn separately.
"""

RELEASES = ("raising", "contract", "critical", "zero_share", "bad_canary", "good_canary", "mixed")
"""The kinds of fault in which some nodes run a new version of a service.

| kind | the new version |
|---|---|
| raising | raises immediately, in calls and tasks |
| contract | returns results of the wrong type |
| critical | fails a critical health check |
| zero_share | has a share of 0 in a traffic split |
| bad_canary | has a share, and raises or returns the wrong type |
| good_canary | has a share, and fails as often as the old version |
| mixed | adds a parameter to a task, and publishes events that the old version can't decode |

A run has at most one. Unlike other faults, it lasts through the quiet tail.
"""

RELEASING = 0.25
"""Fraction of `node` runs, other than rollouts, with one of the `RELEASES`."""

SYNC_RARE_FACTOR = 50

OPERATED = 0.2
"""Fraction of `node` runs in which an operator's actions are the only disruption."""

ROLLOUTS = 0.4
"""Fraction of operator runs in which a rollout replaces every node."""

LONG_ROLLOUTS = 0.1
"""Fraction of rollouts in which the store takes up to three minutes to transfer, not seconds.

Only these outlast the timeouts of a handover, but each costs as much CPU time as seven other runs.
"""

BALLAST_VALUE_BYTES = 32 * 1024
ROLLOUT_TRANSFER_RATE = 64 * 1024
"""The minimum rate in bytes per second, at which a few megabytes take minutes to transfer."""

ROLLOUT_TAIL = 30
"""Seconds of quiet tail after a rollout."""

SHUTDOWNS = 0.1
"""Fraction of the remaining `node` runs in which all machines stop and return, without faults.

Of the runs that remain then, the same fraction restarts all machines amid its other faults.
"""

ONE_LINK = 0.3
"""Fraction of the remaining runs with clients in which one link breaks between healthy nodes."""

REGIONAL = 0.25
"""Fraction of runs with two regions."""

SHARING = 0.3
"""Fraction of the remaining `node` runs in which workers share directories."""

PLATFORM_EVENTS = 0.25
"""Fraction of `node` runs, other than rollouts, with platform events."""

LEADER = -1
"""Used as a fault's target to select whichever node is leader at the time."""

FOLLOWED = -2
"""As the `peer` of a `link` fault, selects the member that the node follows, or else the leader."""


class Fault(msgspec.Struct, frozen=True, array_like=True):
    """One entry of a fault plan.

    Every fault carries its own duration (`for_ns`), so any subset of a plan is a valid plan and no
    fault extends into the quiet tail.
    """

    at_ns: int
    kind: str
    what: dict[str, int | list[int]] = {}

    def number(self, name: str, default: int = 0) -> int:
        value = self.what.get(name, default)
        assert isinstance(value, int)
        return value

    def numbers(self, name: str) -> list[int]:
        value = self.what.get(name, [])
        assert isinstance(value, list)
        return value


class StoreWorkloadConfig(msgspec.Struct, kw_only=True):
    """The drawn settings of the KV and RPC workload."""

    keys: int
    """Number of keys of each kind, kept small so that the checks cover only a few slots."""
    clients: int
    """Number of clients per node."""
    think_ns: int
    """Mean think time of a client."""
    call_ns: int
    """Mean interval between a node's calls, or 0 for no calls."""
    ring: RingSettings
    kv: KvSettings
    dead_after_ns: int
    """How long a node must be unreachable to be reported dead, in runs without gossip."""
    wrong_ppm: int
    """The false positive rate per check, in runs without gossip."""


class EventWorkloadConfig(msgspec.Struct, kw_only=True):
    """The drawn settings of the durable event workload."""

    keys: int
    think_ns: int
    """Mean think time of a publisher."""
    attempts: int
    """Number of attempts before an event becomes a dead letter."""
    keep_seconds: int
    """The retention period, which also determines how soon a chunk is closed."""
    keep_bytes: int


class Config(msgspec.Struct, kw_only=True):
    """All drawn values of one run, except for its fault plan."""

    seed: int
    nodes: int
    seconds: int
    layer: str
    fault_profile: FaultProfile
    raft: RaftSettings
    gossip: GossipSettings
    ppm: list[int]
    """Clock drift of each node."""
    offsets_ns: list[int]
    """Each node's monotonic clock reading at the start of the run."""
    sync_ns: int
    """Mean duration of an fsync."""
    sync_rare: bool
    """Whether one fsync in 256 takes 50 times as long."""
    turn_ns: int
    """How long a node collects messages before it processes them."""
    segment_bytes: int
    triggers_ppm: int
    """Probability of a crash at each fsync, response and applied entry."""
    clients: int
    """Number of clients per node."""
    keys: int
    locks: int
    think_ns: int
    """Mean think time of a client."""
    ttl: float
    """TTL of the clients' sessions, in seconds."""
    members: int = 0
    """Size of the gossip group including `nodes`, or 0 to run without gossip."""

    store: StoreWorkloadConfig | None = None

    client_nodes: int = 0
    """How many nodes, counting from the last, run in client mode, with no log and no keys."""

    without_udp: list[int] = []
    """The nodes that receive no datagrams."""

    are_clients_behind_nat: bool = False
    """Whether the nodes that run in client mode serve no calls, and nobody can dial them."""

    has_one_broken_link: bool = False
    """Whether the only faults are one broken link and clients being stopped or killed."""

    shares_locks: bool = False
    """Whether the workload includes shared locks, semaphores and leader elections."""

    events: EventWorkloadConfig | None = None

    has_features: bool = False
    """Whether the workload in `tests/support/simulator/workloads/node_feature.py` runs too."""

    logins_ns: int = 0
    """Mean think time of the login workload, or 0 to disable it."""

    interventions_ns: int = 0
    """Mean time between a node's retries and skips, and its forced releases, or 0 for none."""

    tasks_ns: int = 0
    """Mean think time of the workload of tasks, cron and delayed events, or 0 to disable it."""
    sagas_ns: int = 0
    """Likewise for sagas, which only run beside that workload."""

    impatience: float = 0.0
    """The fraction of operations with a very short timeout. Unless it is 0, slow updates run."""

    data_paths: list[int] = []
    """The nodes whose calls and store operations use a data path, as they do under asyncio."""
    front_ends: list[FrontEnd] = []
    """The front end of each node. If empty, all of them use trio."""
    slow_ns: int = 0
    """How long a slow event handler, or a slow step of a leader task, takes."""
    grace_period: float = 25.0

    zones: list[str] = []
    """The zone of each node. If empty, all nodes are in one region."""
    distance_ns: int = 0
    """Extra latency between regions."""

    ballast: int = 0
    """The number of large values that a rollout must preserve, or 0 if there is no rollout."""

    hosts: list[int] = []
    """The host of each node that isn't a client. If empty, no directory is shared."""

    has_platform_events: bool = False

    overtime: int = 0
    """Seconds by which the quiet tail is extended, which leaves the faults as they are."""

    def zone(self, node: int) -> str:
        return self.zones[node] if self.zones else ""

    @property
    def end_ns(self) -> int:
        return (self.seconds + self.overtime) * SECOND

    @property
    def tail_ns(self) -> int:
        """When the quiet tail starts."""
        planned = self.seconds * SECOND
        if self.ballast:
            return planned - ROLLOUT_TAIL * SECOND
        return planned - max(planned // 3, min(TAIL_MIN, planned))

    def sync_time(self, bits: int, now: int) -> int:
        """Turn 64 random bits into the duration, in nanoseconds, of an fsync starting now."""
        delay = self.sync_ns // 4 + exponential(bits, self.sync_ns)
        if self.sync_rare and bits & 255 == 0:
            delay *= SYNC_RARE_FACTOR
        return min(delay, self.tail_ns - now) if now < self.tail_ns else delay


def draw(
    seed: int,
    nodes: int,
    seconds: int,
    layer: str,
    *,
    regional: float = REGIONAL,
    client_faults: bool = True,
    sharing: float = SHARING,
    releasing: float = RELEASING,
    shutdowns: float = SHUTDOWNS,
) -> tuple[Config, list[Fault]]:
    """Deterministically derive a configuration and a fault plan from a seed.

    Args:
        regional: Fraction of runs with two regions.
        client_faults: Whether `node` runs get extra clients, and faults that target them.
        sharing: See `SHARING`.
        releasing: See `RELEASING`.
        shutdowns: See `SHUTDOWNS`.
    """
    chance = Random(f"{seed}/{nodes}/{seconds}/{layer}/swarm")
    config = _config(chance, seed, nodes, seconds, layer)
    plan = _plan(chance, config)
    # A separate random stream keeps the other drawn values independent of the store's.
    config.store = _store(Random(f"{seed}/{nodes}/{seconds}/{layer}/store"))
    chance = Random(f"{seed}/{nodes}/{seconds}/{layer}/client")
    config.client_nodes = int(layer != "cores" and nodes > 3 and chance.random() < 0.3)
    chance = Random(f"{seed}/{nodes}/{seconds}/{layer}/learners")
    if layer == "node" and chance.random() < 0.3:
        # Most clusters would otherwise be too small to have observers.
        few = {"voters": chance.choice((1, 3)), "learners": 1}
        config.raft = msgspec.structs.replace(config.raft, **few)
    chance = Random(f"{seed}/{nodes}/{seconds}/{layer}/shared")
    config.shares_locks = layer == "node" and chance.random() < 0.5
    chance = Random(f"{seed}/{nodes}/{seconds}/{layer}/features")
    config.has_features = layer == "node" and chance.random() < 0.5
    if layer != "streams":
        config.events = _events(Random(f"{seed}/{nodes}/{seconds}/{layer}/events"))
    if layer == "node":
        chance = Random(f"{seed}/{nodes}/{seconds}/{layer}/logins")
        config.logins_ns = chance.choice((0, _log_uniform(chance, 50 * MILLISECOND, SECOND)))
        chance = Random(f"{seed}/{nodes}/{seconds}/{layer}/interventions")
        config.interventions_ns = chance.choice((0, _log_uniform(chance, SECOND // 5, 2 * SECOND)))
        chance = Random(f"{seed}/{nodes}/{seconds}/{layer}/tasks")
        config.tasks_ns = chance.choice((0, _log_uniform(chance, SECOND // 4, 2 * SECOND)))
        config.sagas_ns = chance.choice((0, _log_uniform(chance, SECOND // 2, 2 * SECOND)))
    chance = Random(f"{seed}/{nodes}/{seconds}/{layer}/impatience")
    config.impatience = chance.choice((0.0, 0.2, 0.6))
    chance = Random(f"{seed}/{nodes}/{seconds}/{layer}/regions")
    cuts = _regions(chance, config) if nodes > 2 and chance.random() < regional else []
    chance = Random(f"{seed}/{nodes}/{seconds}/{layer}/applications")
    if layer == "node" and chance.random() < 0.5:
        plan += _applications(chance, config)
    chance = Random(f"{seed}/{nodes}/{seconds}/{layer}/data paths")
    if layer != "cores" and chance.random() < 0.7:
        config.data_paths = [node for node in range(nodes) if chance.random() < 0.75]
    chance = Random(f"{seed}/{nodes}/{seconds}/{layer}/udp")
    if layer == "node" and chance.random() < 0.1:
        config.without_udp = sorted(chance.sample(range(nodes), chance.choice((1, nodes))))
    config.are_clients_behind_nat = layer == "node" and client_faults and chance.random() < 0.5
    chance = Random(f"{seed}/{nodes}/{seconds}/{layer}/platform events")
    config.has_platform_events = layer == "node" and chance.random() < PLATFORM_EVENTS
    if config.has_platform_events:  # Each config write also costs an event and its delivery.
        config.think_ns = max(config.think_ns, SECOND // 4)
    release = _release(Random(f"{seed}/{nodes}/{seconds}/{layer}/release"), config, releasing)
    chance = Random(f"{seed}/{nodes}/{seconds}/{layer}/operator")
    if layer == "node" and chance.random() < OPERATED:
        fault = Fault(SECOND, "operator", {"number": chance.randrange(1 << 30)})
        if chance.random() < ROLLOUTS:
            shortest, longest = (12, 190) if chance.random() < LONG_ROLLOUTS else (3, 12)
            move_ns = _log_uniform(chance, shortest * SECOND, longest * SECOND)
            return with_rollout(config, move_ns // SECOND), [Fault(SECOND, "rollout", fault.what)]
        return _operated(config), [fault, *release]
    if layer == "node" and nodes >= 3 and chance.random() < shutdowns:
        fault = Fault(SECOND, "shutdown", {"number": chance.randrange(1 << 30)})
        return with_shutdown(config), [fault]
    chance = Random(f"{seed}/{nodes}/{seconds}/{layer}/client faults")
    if layer == "node" and client_faults and nodes > 3 and config.tail_ns > 4 * SECOND:
        config.client_nodes = min(nodes - 3, max(config.client_nodes, chance.choice((0, 1, 1, 2))))
        if config.client_nodes and chance.random() < ONE_LINK:
            config = msgspec.structs.replace(_operated(config), has_one_broken_link=True)
            at = chance.randrange(2 * SECOND, 4 * SECOND)
            link = _broken_link(chance, config, at, config.tail_ns - at)
            return config, [link, *_client_restarts(chance, config), *release]
        for _ in range(chance.randrange(3) if config.client_nodes else 0):
            at = chance.randrange(config.tail_ns)
            plan.append(_broken_link(chance, config, at, 1 + chance.randrange(config.tail_ns - at)))
        plan += _client_restarts(chance, config)
    plan += _restart_without_quorum(Random(f"{seed}/{nodes}/{seconds}/{layer}/outage"), config)
    chance = Random(f"{seed}/{nodes}/{seconds}/{layer}/restart")
    if layer == "node" and chance.random() < shutdowns:
        plan += _restart_of_all(chance, config)
    plan += cuts
    plan += _dropped_connections(Random(f"{seed}/{nodes}/{seconds}/{layer}/forget"), config)
    plan += _departures(Random(f"{seed}/{nodes}/{seconds}/{layer}/leave"), config)
    plan += _fuzz_faults(Random(f"{seed}/{nodes}/{seconds}/{layer}/fuzz"), config)
    chance = Random(f"{seed}/{nodes}/{seconds}/{layer}/workers")
    if layer == "node" and config.tail_ns and chance.random() < sharing:
        plan = _share_directories(chance, config, plan)
        if any(config.hosts.count(node) > 1 for each in release for node in each.numbers("nodes")):
            release = []  # An agent has no application code to release.
    config.overtime = overtime_for(config, plan)
    return config, plan + release


def overtime_for(config: Config, plan: list[Fault]) -> int:
    """Return the seconds by which the recovery from these faults may outlast the usual tail."""
    kinds = {fault.kind for fault in plan}
    seconds = 0.0

    # Siblings take each other's silence for load, and may wait 16 s before they redial. Requests
    # must succeed from 5.5 s into the shortest tail, so this leaves them 1.5 s after the redial.
    if config.hosts and "forget" in kinds:
        seconds += 12
    # Other nodes wait before they redial if either end has recently been short of CPU time.
    elif "forget" in kinds and kinds & {"pause", "slow"}:
        seconds += KEEPALIVE_WAIT

    # A faulty member can raise the others' incarnations and version clocks by one leap per
    # `LEAP_INTERVAL`. A node that restarts has to catch up at that same pace, and until it has, the
    # others may take it for departed, or it may reject their store requests. So the damage can
    # last as long again as the forging did.
    fuzzing = [fault for fault in plan if fault.kind == "fuzz"]
    if fuzzing:
        start = min(fault.at_ns for fault in fuzzing)
        end = min(config.tail_ns, max(fault.at_ns + fault.number("for_ns") for fault in fuzzing))
        seconds += (end - start) / SECOND + LEAP_INTERVAL

    # If a node leaves while the others are down, they only know that it is silent. It may hold the
    # last replica of their keys, so the store waits `replace_after` for it. The drawn values of
    # that setting fit into the tail, but the default doesn't.
    if config.has_features and config.store is None and "leave" in kinds:
        seconds += RingSettings().replace_after

    return ceil(seconds)


def _release(chance: Random, config: Config, fraction: float) -> list[Fault]:
    """In a fraction of the runs, return a fault that puts a new version on some or all nodes."""
    if config.layer != "node" or not config.tail_ns or chance.random() >= fraction:
        return []
    kind = chance.choice(RELEASES)
    count = chance.choice((1, chance.randint(1, config.nodes)))
    what: dict[str, int | list[int]] = {
        "nodes": sorted(chance.sample(range(config.nodes), count)),
        "from_ns": chance.choice((0, chance.randrange(config.tail_ns))),
    }
    if kind == "zero_share":
        what["percent"] = 0
    elif kind.endswith("_canary"):
        what["percent"] = chance.choice((10, 25, 50))
        what["raises"] = chance.randrange(2)
    return [Fault(0, kind, what)]


def _share_directories(chance: Random, config: Config, plan: list[Fault]) -> list[Fault]:
    """Make the nodes agents and workers of one or three hosts, and add faults for them."""
    workers = config.nodes - config.client_nodes
    hosts = chance.choice((1, 3, 3)) if workers > 3 else 1
    config.hosts = [n if n < hosts else chance.randrange(hosts) for n in range(workers)]
    for node, host in enumerate(config.hosts if config.zones else ()):
        config.zones[node] = config.zones[host]
    # A worker can't leave on its own behalf, and no process survives its host's failed fsync here.
    plan = [
        Fault(fault.at_ns, "stop", fault.what) if fault.kind == "leave" else fault
        for fault in plan
        if fault.kind != "sync_error"
    ]
    for _ in range(chance.choice((1, 2, 6))):
        at = chance.randrange(config.tail_ns)
        what: dict[str, int | list[int]] = {
            "node": chance.choice((LEADER, *range(workers))),
            "power": chance.randrange(2),
            "for_ns": 1 + chance.randrange(min(3 * SECOND, config.tail_ns - at)),
        }
        plan.append(Fault(at, chance.choice(("crash", "crash", "pause", "stop", "reboot")), what))
    return plan


def _operated(config: Config) -> Config:
    """Adapt a configuration for a run with an operator.

    Under harsher conditions the operator would spend most of the run waiting. Shorter timeouts and
    think times would only add heartbeats and writes, which dominate the CPU time.
    """
    raft = config.raft
    timeout = max(raft.election_timeout_max, (config.end_ns - config.tail_ns) / SECOND / 40)
    config = msgspec.structs.replace(
        with_quiet_tail(config, int(timeout * SECOND)),
        fault_profile=tail_fault_profile(int(timeout * SECOND)),
        triggers_ppm=0,
        ttl=config.ttl * timeout / raft.election_timeout_max,
        think_ns=SECOND,
        logins_ns=config.logins_ns and SECOND,
        store=config.store and msgspec.structs.replace(config.store, think_ns=SECOND),
        events=config.events and msgspec.structs.replace(config.events, think_ns=SECOND),
        raft=msgspec.structs.replace(
            raft,
            election_timeout_max=timeout,
            dead_after=12 * timeout,
            heartbeat_interval=timeout / 8,
        ),
    )
    config.fault_profile.loss_ppm = 10_000
    return config


def with_rollout(config: Config, move_seconds: int) -> Config:
    """Adapt a configuration for a rollout in which the store takes `move_seconds` to transfer.

    The run lasts as long as the rollout may need, regardless of the requested duration. It uses
    slow timers and few operations, because minutes of heartbeats would dominate the CPU time.
    """
    pause = 4 * SECOND
    store = config.store or StoreWorkloadConfig(
        keys=1,
        clients=1,
        think_ns=0,
        call_ns=0,
        ring=RingSettings(),
        kv=KvSettings(),
        dead_after_ns=0,
        wrong_ppm=0,
    )
    # Replacing a node moves its share of the replicas twice: to the other nodes, and back.
    seconds = 20 + 5 * move_seconds + 12 * config.nodes + ROLLOUT_TAIL
    return msgspec.structs.replace(
        with_quiet_tail(config, SECOND),
        seconds=seconds,
        ballast=move_seconds * ROLLOUT_TRANSFER_RATE // BALLAST_VALUE_BYTES,
        fault_profile=tail_fault_profile(SECOND),
        triggers_ppm=0,
        raft=msgspec.structs.replace(
            config.raft,
            election_timeout_max=2.0,
            heartbeat_interval=0.25,
            dead_after=24.0,
            snapshot_after_entries=min(64, config.raft.snapshot_after_entries),
            trailing_bytes=min(1000, config.raft.trailing_bytes),
        ),
        gossip=GossipSettings(),
        ttl=16.0,
        think_ns=pause,
        logins_ns=0,
        interventions_ns=0,
        tasks_ns=0,
        impatience=0.0,
        has_features=False,
        has_platform_events=False,
        # Chunks close during the run and outlast it, so new nodes get snapshots that name them.
        events=config.events
        and msgspec.structs.replace(
            config.events, think_ns=pause, keep_seconds=seconds, keep_bytes=1 << 30
        ),
        store=msgspec.structs.replace(
            store,
            think_ns=pause,
            call_ns=store.call_ns and pause,
            kv=KvSettings(transfer_rate=ROLLOUT_TRANSFER_RATE),
        ),
    )


def with_shutdown(config: Config) -> Config:
    """Adapt a configuration for a shutdown of all machines, which takes as long as a rollout."""
    config = with_rollout(config, 2)
    if config.raft.voters == 1:  # A sole voter can't be missing.
        config.raft = msgspec.structs.replace(config.raft, voters=3)
    return config


def has_fault(kind: str, seed: int, nodes: int, seconds: int, layer: str) -> bool:
    """Return whether a seed's plan contains a fault of this kind."""
    return any(fault.kind == kind for fault in draw(seed, nodes, seconds, layer)[1])


def tail_fault_profile(timeout: int) -> FaultProfile:
    """Return the quiet tail's network conditions for an election timeout in nanoseconds.

    Messages arrive in order, because a reordered burst of small appends would keep being rejected
    and retransmitted.
    """
    return FaultProfile(
        latency_min_ns=timeout // 400,
        latency_mean_ns=timeout // 400,
        rare=False,
        bias=False,
        in_order=True,
    )


def with_quiet_tail(config: Config, timeout: int) -> Config:
    """Return the configuration of the quiet tail, with fast disks and short turns."""
    return msgspec.structs.replace(
        config,
        sync_ns=max(1, timeout // 80),
        sync_rare=False,
        turn_ns=min(config.turn_ns, MILLISECOND),
    )


def _config(chance: Random, seed: int, nodes: int, seconds: int, layer: str) -> Config:
    tail = max(seconds * SECOND // 3, TAIL_MIN)
    drifting = chance.choice((0, 0, 10_000, 45_000))
    raft = draw_raft(chance, tail)
    return Config(
        seed=seed,
        nodes=nodes,
        seconds=seconds,
        layer=layer,
        fault_profile=FaultProfile(
            latency_mean_ns=_log_uniform(chance, 200 * MICROSECOND, 100 * MILLISECOND),
            loss_ppm=chance.choice((0, 0, 10_000, 50_000, 200_000, 350_000)),
            duplication_ppm=chance.choice((0, 10_000, 200_000, 500_000)),
            corruption_ppm=chance.choice((0, 0, 1_000, 50_000)),
        ),
        raft=raft,
        gossip=draw_gossip(chance, tail),
        ppm=[chance.randrange(-drifting, drifting + 1) for _ in range(nodes)],
        offsets_ns=[chance.randrange(10 * SECOND) for _ in range(nodes)],
        sync_ns=_log_uniform(chance, 200 * MICROSECOND, 200 * MILLISECOND),
        sync_rare=chance.random() < 0.5,
        turn_ns=chance.choice((0, 0, _log_uniform(chance, 1 * MICROSECOND, 5 * MILLISECOND))),
        segment_bytes=chance.choice((1 << 14, 1 << 16, 1 << 18)),
        triggers_ppm=chance.choice((0, 0, 1_000, 10_000)),
        clients=chance.choice((1, 1, 2)),
        keys=chance.choice((1, 4, 16)),
        locks=chance.choice((1, 2, 4)),
        think_ns=_log_uniform(chance, 50 * MILLISECOND, SECOND),
        ttl=raft.election_timeout_max * chance.choice((4, 8, 12)),
        members=chance.choice((0, 0, nodes, nodes + 1, 8)),
    )


def _store(chance: Random) -> StoreWorkloadConfig | None:
    if chance.random() < 0.2:
        return None
    return StoreWorkloadConfig(
        keys=chance.choice((1, 1, 2, 4)),
        clients=chance.choice((1, 1, 2)),
        think_ns=_log_uniform(chance, 50 * MILLISECOND, SECOND),
        call_ns=chance.choice((0, 1)) * _log_uniform(chance, 50 * MILLISECOND, SECOND),
        ring=draw_ring(chance),
        kv=draw_kv(chance),
        dead_after_ns=_log_uniform(chance, 500 * MILLISECOND, 4 * SECOND),
        wrong_ppm=chance.choice((0, 0, 1_000, 10_000)),
    )


def _events(chance: Random) -> EventWorkloadConfig | None:
    if chance.random() < 0.5:
        return None
    return EventWorkloadConfig(
        # Few enough events per key that their handlers can keep up.
        keys=chance.choice((4, 16)),
        think_ns=_log_uniform(chance, 200 * MILLISECOND, SECOND),
        attempts=chance.choice((2, 3)),
        keep_seconds=chance.choice((12, 48, 24 * 3600)),
        keep_bytes=chance.choice((20_000, 1 << 30, 1 << 30)),
    )


def _plan(chance: Random, config: Config) -> list[Fault]:
    kinds = [kind for kind in KINDS if chance.random() < 0.5]
    if not kinds:
        return []
    interval = _log_uniform(chance, 100 * MILLISECOND, 8 * SECOND)
    mean = _log_uniform(chance, 2 * MILLISECOND, 8 * SECOND)
    plan: list[Fault] = []
    at = exponential(chance.getrandbits(64), interval)
    while at < config.tail_ns:
        kind = chance.choice(kinds)
        duration = 1 + min(exponential(chance.getrandbits(64), mean), config.tail_ns - at)
        plan.extend(_faults(chance, config, kind, at, duration))
        at += 1 + exponential(chance.getrandbits(64), interval)
    return plan


def _departures(chance: Random, config: Config) -> list[Fault]:
    """Return faults that stop nodes temporarily or make them leave permanently."""
    # In the `cores` layer, a leaving node does not hand over its replicas.
    if config.tail_ns < SECOND or (config.layer == "cores" and config.store is not None):
        return []
    kinds = ("leave",) if config.layer == "cores" else ("stop", "leave")
    plan = []
    for node in chance.sample(range(config.nodes), chance.randrange(config.nodes)):
        at = chance.randrange(SECOND, config.tail_ns + 1)
        plan.append(Fault(at, chance.choice(kinds), {"node": node}))
    return plan


def _restart_of_all(chance: Random, config: Config) -> list[Fault]:
    """Return faults that stop every node gracefully, before the first has started again."""
    if config.tail_ns <= 4 * SECOND:
        return []
    at = chance.randrange(2 * SECOND, config.tail_ns - 2 * SECOND)
    spread = chance.choice((1, 100 * MILLISECOND, SECOND))
    return [Fault(at + chance.randrange(spread), "stop", {"node": n}) for n in range(config.nodes)]


def _restart_without_quorum(chance: Random, config: Config) -> list[Fault]:
    """Return faults that take down most members, and meanwhile restart one of the other nodes."""
    outage = 3 * SECOND
    if config.layer != "node" or config.nodes < 3 or config.tail_ns <= 2 * outage:
        return []
    if chance.random() >= 0.25:
        return []
    members = config.nodes - config.client_nodes
    down = chance.sample(range(members), members // 2 + 1)
    restarted = chance.choice([node for node in range(config.nodes) if node not in down])
    at = chance.randrange(outage, config.tail_ns - outage)
    plan = [Fault(at, "crash", {"node": node, "for_ns": outage}) for node in down]
    return [*plan, Fault(at, "crash", {"node": restarted, "for_ns": SECOND // 10})]


def _broken_link(chance: Random, config: Config, at: int, duration: int) -> Fault:
    """Return a fault that breaks the link between a node, usually a client, and a member."""
    members = config.nodes - config.client_nodes
    what: dict[str, int | list[int]] = {
        "node": chance.randrange(chance.choice((0, members, members)), config.nodes),
        "peer": chance.choice((LEADER, FOLLOWED, chance.randrange(members))),
        "how": chance.randrange(len(BREAKAGES)),
        "for_ns": duration,
    }
    return Fault(at, "link", what)


def _dropped_connections(chance: Random, config: Config) -> list[Fault]:
    """In half of the runs, return faults that silently drop all open connections of a node."""
    if config.layer != "node" or not config.tail_ns or chance.random() < 0.5:
        return []
    return [
        Fault(
            chance.randrange(config.tail_ns),
            "forget",
            {
                "node": chance.choice((LEADER, *range(config.nodes))),
                "one_way": chance.choice((0, 0, 1, 2)),
                "acknowledged": chance.randrange(2),
            },
        )
        for _ in range(chance.choice((1, 3, 20)))
    ]


def _client_restarts(chance: Random, config: Config) -> list[Fault]:
    """Return faults that stop and kill clients, as a server does with its workers."""
    plan = []
    for node in range(config.nodes - config.client_nodes, config.nodes):
        for _ in range(chance.choice((0, 0, 1, 3))):
            at, kind = chance.randrange(config.tail_ns), chance.choice(("stop", "crash"))
            duration = 1 + chance.randrange(min(SECOND, config.tail_ns - at))
            silent = chance.randrange(2)
            plan.append(Fault(at, kind, {"node": node, "silent": silent, "for_ns": duration}))
    return plan


def _applications(chance: Random, config: Config) -> list[Fault]:
    """Draw front ends and slow code, and return hangs of the asyncio event loops.

    The slow code may outlast the grace period, and a hang may outlast the TTL.
    """
    front_ends: tuple[FrontEnd, ...] = ("trio", "threads", "asyncio")
    config.front_ends = [chance.choice(front_ends) for _ in range(config.nodes)]
    config.slow_ns = _log_uniform(chance, 200 * MILLISECOND, 2 * SECOND)
    config.grace_period = chance.choice((0.0, 0.5, 25.0, 25.0))
    hangs = []
    for node, front_end in enumerate(config.front_ends):
        for _ in range(chance.randrange(3) if front_end == "asyncio" and config.tail_ns else 0):
            at = chance.randrange(config.tail_ns)
            duration = min(1 + chance.randrange(int(3 * config.ttl * SECOND)), config.tail_ns - at)
            hangs.append(Fault(at, "hang", {"node": node, "for_ns": duration}))
    return hangs


def _regions(chance: Random, config: Config) -> list[Fault]:
    """Divide the nodes into two regions, and return partitions between them.

    As in the `wan` preset, all timeouts are much longer than the inter-region latency.
    """
    config.zones = [chance.choice(("eu/a", "eu/b", "us/a", "us/b")) for _ in range(config.nodes)]
    timeouts = [config.raft.election_timeout_max, config.gossip.probe_interval]
    if config.store is not None:
        timeouts.append(config.store.kv.timeout)
    config.distance_ns = int(min(timeouts) * SECOND) // 20
    # With few appends in flight, a distant member could never catch up.
    config.raft = msgspec.structs.replace(config.raft, inflight_max=RaftSettings().inflight_max)
    side = [node for node, zone in enumerate(config.zones) if region_of(zone) == "eu"]
    cuts = []
    for _ in range(chance.randrange(3) if config.tail_ns else 0):
        at, duration = chance.randrange(config.tail_ns), _log_uniform(chance, SECOND, 16 * SECOND)
        duration = min(duration, config.tail_ns - at)
        cuts.append(Fault(at, "partition", {"side": list(side), "for_ns": duration}))
    return cuts


def _fuzz_faults(chance: Random, config: Config) -> list[Fault]:
    """In a quarter of the runs, return faults that make one member send random messages."""
    if config.layer == "streams" or config.nodes < 3 or not config.tail_ns:
        return []
    if chance.random() < 0.75:
        return []
    node = chance.randrange(config.nodes)
    return [
        Fault(
            chance.randrange(config.tail_ns),
            "fuzz",
            {
                "node": node,
                "pause_ns": _log_uniform(chance, MILLISECOND, 30 * MILLISECOND),
                "for_ns": _log_uniform(chance, SECOND, 8 * SECOND),
            },
        )
        for _ in range(chance.randrange(1, 4))
    ]


def _faults(chance: Random, config: Config, kind: str, at: int, duration: int) -> list[Fault]:
    nodes = config.nodes
    node = chance.choice((LEADER, *range(nodes)))
    match kind:
        case "cut":
            a, b = chance.sample(range(nodes), 2) if nodes > 1 else (0, 0)
            return [Fault(at, kind, {"from": a, "to": b, "for_ns": duration})]
        case "partition":
            side = sorted(chance.sample(range(nodes), chance.randrange(1, max(2, nodes))))
            return [Fault(at, kind, {"side": list(side), "for_ns": duration})]
        case "isolate":
            way = chance.choice((0, 0, 1, 2))
            return [Fault(at, kind, {"node": node, "one_way": way, "for_ns": duration})]
        case "bridge":
            order = chance.sample(range(nodes), nodes)
            half = sorted(order[1 : 1 + nodes // 2])
            return [Fault(at, kind, {"node": order[0], "side": list(half), "for_ns": duration})]
        case "crash":
            return _crashes(chance, nodes, node, at, duration)
        case "slow":
            delay = _log_uniform(chance, MILLISECOND, 200 * MILLISECOND)
            return [Fault(at, kind, {"node": node, "delay_ns": delay, "for_ns": duration})]
        case "wall":
            jump = chance.randrange(-30, 31) * SECOND
            return [Fault(at, kind, {"node": node, "jump_ns": jump})]
        case "transfer":
            return [Fault(at, kind, {"to": chance.randrange(nodes)})]
        case "change":
            number = chance.randrange(1 << 30)
            return [Fault(at, kind, {"node": LEADER, "number": number})]
        case _:
            return [Fault(at, kind, {"node": node, "for_ns": duration})]


def _crashes(chance: Random, nodes: int, node: int, at: int, duration: int) -> list[Fault]:
    """Return crashes of one node, of two nodes, or of all nodes within 20 ms."""
    many = chance.choice((0, 0, 0, 0, 2, nodes))
    silent = chance.randrange(2)
    if many == 0:
        return [Fault(at, "crash", {"node": node, "silent": silent, "for_ns": duration})]
    hit = chance.sample(range(nodes), min(many, nodes))
    return [
        Fault(
            at + chance.randrange(20 * MILLISECOND),
            "crash",
            {"node": one, "silent": silent, "for_ns": duration + chance.randrange(duration + 1)},
        )
        for one in hit
    ]


def _log_uniform(chance: Random, low: int, high: int) -> int:
    return log_uniform(chance.getrandbits(64), low, high)
