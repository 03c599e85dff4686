"""Budgets for the work that each operation causes, counted across a whole simulated cluster.

Timings are too noisy to test, but these counts are the same on every run, and they are what the
time is spent on. A change that exceeds a budget has made an operation more expensive. If that is
intended, raise the budget and say why in the commit message; after a saving, lower it. Run this
file with `-s` to see the current counts.

| column | what is counted |
|---|---|
| writes | writes to TCP sockets, each of which may carry several frames |
| commits | entries in the Raft log |
| fsyncs | fsyncs, on all disks together |
| tasks | trio tasks spawned |
| steps | the times that any trio task was resumed |

The left half of the table is for one operation at a time, and the right half for a whole burst of
64 concurrent operations on different keys. The budgets leave a little room for background work,
such as heartbeats. These tests aren't marked `slow`, so that `make test` runs them.
"""

import cProfile
from collections import Counter
from collections.abc import Awaitable, Callable
from functools import partial
from itertools import count

import pytest
import trio

import microos
from microos import Service, Settings
from microos.testing._sim.network import FaultProfile
from tests.support.simulator.scenario import Cluster
from tests.support.workers import Site

pytestmark = pytest.mark.sim

BUDGETS = {
    # Three workers share a data directory, and are clients of its agent.
    "embedded": """
    operation      | writes commits fsyncs tasks steps | writes commits fsyncs tasks steps
    put            |    2.5       0      0   0.5     5 |     10       0      0     3   185
    delete         |    2.5       0      0   0.5     5 |     10       0      0     3   185
    put if absent  |    2.5       0      0   0.5     5 |     10       0      0     3   177
    get            |    2.5       0      0   0.5     5 |     10       0      0     3   177
    incr           |    2.5       0      0   0.5     5 |     10       0      0     3   177
    durable put    |    2.5     1.1    1.1   0.5     8 |      8      75      2     3   170
    durable incr   |    2.5     1.1    1.1   0.5     8 |      8      75      2     3   170
    durable update |    4.5     1.1    1.1   0.5    13 |     19      75      2     3   250
    lock           |      5     2.1    2.1   0.5    13 |     15     148      3     3   250
    remote call    |      3       0      0   0.5     6 |     16       0      0     3   177
    local call     |    0.5       0      0   0.5     4 |     20       0      0     3   184
    publish        |    2.5     1.1    1.1   0.5     7 |      6       3      3     4   175
    task           |      9     2.1    2.1   1.5    29 |     13       3      3     5   287
    three steps    |     15     5.1    5.1   1.5    49 |     20       6      6     6   600
    """,
    # The caller and a second application are clients of three daemons.
    "client": """
    operation      | writes commits fsyncs tasks steps | writes commits fsyncs tasks steps
    put            |   10.5       0      0   0.5    15 |     36       0      0     3   195
    delete         |   10.5       0      0   0.5    15 |     36       0      0     3   195
    put if absent  |      9       0      0   0.5    13 |    152       0      0     3   266
    get            |      4       0      0   0.5     7 |     18       0      0     3   182
    incr           |      9       0      0   0.5    13 |    152       0      0     3   266
    durable put    |      9     1.1    3.1   0.5    20 |     16      75      4     3   185
    durable incr   |      9     1.1    3.1   0.5    20 |     16      75      4     3   185
    durable update |      9     1.1    3.1   0.5    22 |     24      75      4     3   260
    lock           |   13.5     2.1    6.1   0.5    32 |     26     148      8     3   270
    remote call    |      3       0      0   0.5     6 |     16       0      0     3   177
    local call     |    0.5       0      0   0.5     4 |     12       0      0     3   179
    publish        |    9.5     1.1    3.1   0.5    19 |     21       3      7     4   195
    task           |     23     2.1    6.1   1.5    51 |     28       3      8     5   314
    three steps    |     53     5.1   15.1   1.5   112 |     56       6     18     6   670
    """,
}

BACKLOG = 10_000
CONSUMING_BUDGET = {"writes": 0.01, "tasks": 0.005, "steps": 0.06}
"""The work per event while a client's consumer works off a backlog."""

MESSAGES = 1000
MESSAGE_BUDGET = 22
"""The calls of microos's Python functions that it takes to publish and read one of many messages.

Messages travel in batches, so their cost is in code that the table's columns don't count.
"""

COLUMNS = ("writes", "commits", "fsyncs", "tasks", "steps")
BURST = 64
REPEATS = {1: 20, BURST: 2}
"""The number of times that an operation or a burst is repeated, by concurrency."""

LATENCY_NS = 100_000
FSYNC_NS = 500_000

Operation = Callable[[str], Awaitable[object]]
"""Performs an operation on the given key."""

Table = dict[str, list[float]]
"""The cells of each operation's row."""

everywhere = Service("everywhere")
elsewhere = Service("elsewhere")


@everywhere.rpc
async def local_echo(text: str) -> str:
    return text


@elsewhere.rpc
async def remote_echo(text: str) -> str:
    return text


@elsewhere.task(concurrency=BURST)
async def noop(text: str) -> None:
    pass


@elsewhere.task(concurrency=BURST)
async def three_steps(text: str) -> None:
    for name in ("price", "charge", "ship"):
        await microos.current_task().step(name, text.upper)


def operations_of(node: microos.Node) -> dict[str, Operation]:
    memory = node.kv.bucket("memory", int)
    durable = node.kv.bucket("durable", int, durable=True)
    topic = node.events.topic("orders", str)
    serial = count()

    async def lock(key: str) -> None:
        async with node.sync.lock(key):
            pass

    async def task(function: Operation, key: str) -> None:
        handle = await node.tasks.enqueue(function, key)
        await handle.result()

    return {
        "put": lambda key: memory.put(key, 1),
        "delete": lambda key: memory.delete(f"other {key}"),
        "put if absent": lambda key: memory.put(f"{key} {next(serial)}", 1, if_absent=True),
        "get": memory.get,
        "incr": memory.incr,
        "durable put": lambda key: durable.put(key, 1),
        "durable incr": durable.incr,
        "durable update": lambda key: durable.update(key, lambda value: value + 1, initial=0),
        "lock": lock,
        "remote call": lambda key: node.call(remote_echo, key),
        "local call": lambda key: node.call(local_echo, key),
        "publish": lambda key: topic.publish("order", key=key),
        "task": partial(task, noop),
        "three steps": partial(task, three_steps),
    }


class Meter(trio.abc.Instrument):
    """Counts the work of all nodes, below the layers that cause it.

    It also makes the network and the disks perfectly regular, because otherwise chance would decide
    which messages are batched.
    """

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._counts: Counter[str] = Counter()
        cluster.rules.fault_profile = FaultProfile(LATENCY_NS, 0, rare=False, bias=False)
        cluster.rules.chunk = lambda sender, receiver, size: size  # type: ignore[method-assign]
        cluster.rules.taps["meter"] = self._on_packet
        for machine in cluster.machines:
            machine.has_data_path = True
            machine.sync_time = self._on_fsync  # type: ignore[method-assign]

    def _on_packet(self, kind: str, sender: str, receiver: str, data: bytes) -> None:
        if kind == "segment":  # Datagrams only carry gossip.
            self._counts["writes"] += 1

    def _on_fsync(self) -> int:
        self._counts["fsyncs"] += 1
        return FSYNC_NS

    def task_spawned(self, task: trio.lowlevel.Task) -> None:
        if task.name != "caller":
            self._counts["tasks"] += 1

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        self._counts["steps"] += 1

    def read(self) -> Counter[str]:
        commits = max(node.statistics().raft_commit_index for node in self._cluster.nodes)
        return self._counts + Counter(commits=commits)

    async def measure(self, operation: Operation, concurrency: int) -> list[float]:
        """Return the mean cost of `concurrency` concurrent operations, for each column."""
        repeats = REPEATS[concurrency]
        before = self.read()
        if concurrency == 1:
            for number in range(repeats):
                await operation(f"key {number}")
        else:
            for _ in range(repeats):
                await burst(operation)
        await self._cluster.sleep(0.002)  # Include the replicas that the caller didn't wait for.
        used = self.read() - before
        return [used[column] / repeats for column in COLUMNS]


async def burst(operation: Operation) -> None:
    async with trio.open_nursery() as nursery:
        for number in range(BURST):
            nursery.start_soon(operation, f"key {number}", name="caller")


async def measure_all(cluster: Cluster, meter: Meter, caller: int) -> Table:
    await cluster.ready()
    operations = operations_of(cluster[caller])
    # Let the ring settle, and a client move to the leader, as it does once it is busy.
    for _ in range(5):
        await burst(operations["durable put"])
        await cluster.sleep(1.0)
    trio.lowlevel.add_instrument(meter)
    table = {}
    for name, operation in operations.items():
        # Periodic work, such as saving metrics, runs on the full second. Measure between two.
        await cluster.sleep(1.1 - cluster.now % 1.0)
        await burst(operation)  # This opens the connections and sessions that it needs.
        await cluster.sleep(0.2)
        table[name] = await meter.measure(operation, 1) + await meter.measure(operation, BURST)
    return table


def measure_embedded() -> Table:
    services = [[everywhere], [everywhere], [everywhere, elsewhere]]
    site = Site([0, 0, 0], Settings.lan(), services=services.__getitem__)
    meter = Meter(site.cluster)
    table: Table = {}

    async def scenario(cluster: Cluster) -> None:
        await site.start(range(3))
        table.update(await measure_all(cluster, meter, caller=1))

    site.cluster._run(scenario)  # type: ignore[arg-type]
    return table


def measure_client() -> Table:
    services = [[], [], [], [everywhere], [everywhere, elsewhere]]
    cluster = Cluster(5, settings=Settings.lan(), first=3, services=services.__getitem__)
    meter = Meter(cluster)
    table: Table = {}

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        for number in (3, 4):
            cluster.start(number, client=True)
        table.update(await measure_all(cluster, meter, caller=3))

    cluster.run(scenario)
    return table


def parse(text: str) -> Table:
    _, *rows = text.strip().splitlines()
    table = {}
    for row in rows:
        name, alone, in_burst = row.split("|")
        table[name.strip()] = [float(cell) for cell in (alone + in_burst).split()]
    return table


def render(table: Table) -> str:
    def line(name: str, cells: list[str]) -> str:
        padded = [
            f"{cell:>{len(column) + 1}}" for cell, column in zip(cells, COLUMNS * 2, strict=True)
        ]
        return f"{name:<15}|{''.join(padded[: len(COLUMNS)])} |{''.join(padded[len(COLUMNS) :])}"

    rows = [line(name, [f"{cell:g}" for cell in cells]) for name, cells in table.items()]
    return "\n".join([line("operation", [*COLUMNS, *COLUMNS]), *rows])


@pytest.mark.repetitive
@pytest.mark.parametrize(
    ("topology", "measure"), [("embedded", measure_embedded), ("client", measure_client)]
)
def test_operations_stay_within_their_budgets(topology: str, measure: Callable[[], Table]) -> None:
    budgets = parse(BUDGETS[topology])

    measured = measure()

    print(f"\n{render(measured)}")
    labels = [f"{column} {how}" for how in ("alone", "in a burst") for column in COLUMNS]
    exceeded = [
        f"{name}: {used:g} {label}, but the budget is {budget:g}"
        for name, cells in measured.items()
        for label, used, budget in zip(labels, cells, budgets[name], strict=True)
        if used > budget
    ]
    assert exceeded == []


def test_consuming_a_backlog_stays_within_its_budget() -> None:
    consumer = Service("consumer")
    handled: list[int] = []

    @consumer.on("orders", group="consumer", durable=True)
    async def consume(number: int) -> None:
        handled.append(number)

    services = [[], [], [], [consumer]]
    cluster = Cluster(4, settings=Settings.lan(), first=3, services=services.__getitem__)
    meter = Meter(cluster)
    per_event: dict[str, float] = {}

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        topic = cluster[0].events.topic("orders", int)
        for first in range(0, BACKLOG, 1000):
            await topic.publish_many(range(first, first + 1000), keys=[*map(str, range(1000))])
        cluster.start(3, client=True)
        while not handled:
            await cluster.sleep(0.001)
        trio.lowlevel.add_instrument(meter)
        before = meter.read()
        left = BACKLOG - len(handled)
        while len(handled) < BACKLOG:
            await cluster.sleep(0.001)
        used = meter.read() - before
        assert left > BACKLOG / 2
        for column in CONSUMING_BUDGET:
            per_event[column] = used[column] / left

    cluster.run(scenario)

    print(f"\n{per_event}")
    assert [
        column for column, budget in CONSUMING_BUDGET.items() if per_event[column] > budget
    ] == []


def test_a_stream_of_messages_stays_within_its_budget() -> None:
    cluster = Cluster(2, settings=Settings.lan())
    Meter(cluster)
    profile = cProfile.Profile(builtins=False)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        publisher, subscriber = cluster.nodes
        async with subscriber.subscribe("prices", type=tuple[int, bytes]) as messages:

            async def exchange(count: int) -> None:
                for number in range(count):
                    await publisher.publish("prices", (number, b"book"))
                for number in range(count):
                    assert (await anext(messages)).value == (number, b"book")

            await exchange(1)  # The publisher learns of the subscription.
            with profile:
                await exchange(MESSAGES)

    cluster.run(scenario)

    calls = 0
    for entry in profile.getstats():
        path = getattr(entry.code, "co_filename", "")
        if path.startswith(microos.__path__[0]) and "/testing/_sim/" not in path:
            calls += entry.callcount
    print(f"\n{calls / MESSAGES} calls per message")
    assert 1 < calls / MESSAGES <= MESSAGE_BUDGET
