"""What an instance that is alive but broken costs, in virtual time.

    python benchmarks/broken_instances.py [--quick] [--save] [--seed N]

Calls arrive at random, spread over the callers, and a healthy handler takes 100 ms. After ten
healthy seconds, one instance breaks, and we count the calls that fail during the next minute.

| failure | the broken instance |
|---|---|
| fast | raises at once |
| slow | raises after one second |
| partial | raises at once for half of its calls |

Round robin gives it one call in n, so that column is calculated. The rows with 100 calls per second
run complete nodes. One minute at 2 calls per second is mostly noise, so those rows are the mean of
500 minutes of the router alone (`tests/unit/router/fleet.py`), without the help of failure reports.

The second table has no broken instance, so load must stay even and a canary must keep its share.
In the third, one of two instances is slow, and then recovers. It uses the router alone.
There is no noise, and the previous release met every goal, so a miss is a regression.
"""

import argparse
import random
import sys
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import product
from pathlib import Path
from statistics import mean

import _goals
import trio

import microos
from tests.support.simulator.scenario import Cluster, run_cluster
from tests.unit.router.fleet import HANDLER_TIME, Fleet

WARM_UP = 10.0
MINUTE = 60.0

FAILURES = {"fast": (1.0, 0.0), "slow": (1.0, 1.0), "partial": (0.5, 0.0)}
"""The fraction of its calls that the broken instance fails, and after how many seconds."""

QUIET_RATE = 2
BUSY_RATE = 100
QUIET_MINUTES = 500

FAILED_MAX = 0.02
"""What a fully broken instance may cost at the busy rate."""

UNEVENNESS_MAX = 0.2
"""How far a healthy instance's calls may be from its fair share."""

SLOW_SHARE_MAX = 0.3
"""The share of the calls that the slow one of two instances may get."""

BUY = microos.remote("shop.buy", returns=None)

RESULT = Path(__file__).parent / "results" / "broken_instances.txt"


@dataclass
class Experiment:
    """A busy minute in one cluster, whose first machines run the instances."""

    seed: int
    instances: int
    callers: int
    failure: str = ""
    error_rate: float = 0.0
    """The fraction of calls that fail on every instance."""
    bad_argument: object = None
    """What the first caller sends instead of a valid argument, if anything."""
    has_canary: bool = False

    outcomes: Counter[str] = field(default_factory=Counter)
    handled: Counter[int] = field(default_factory=Counter)
    """The number of valid calls that reached each instance."""
    is_rolled_back: bool = False

    def run(self) -> Experiment:
        self._random = random.Random(self.seed)
        self._is_measuring = False
        run_cluster(
            self._scenario,
            self.instances + self.callers,
            seed=self.seed,
            settings=microos.Settings.lan(),
            services=self._services,
            seeds=1,
            first=1,
        )
        return self

    def _services(self, machine: int) -> list[microos.Service]:
        if machine >= self.instances:
            return []
        is_odd_one = machine == 1
        service = microos.Service("shop", version="2" if is_odd_one else "1")
        fraction, delay = self.error_rate, 0.0
        if is_odd_one and self.failure:
            fraction, delay = FAILURES[self.failure]

        @service.rpc
        async def buy(count: int) -> None:
            if count < 0:
                raise ValueError("a bad request")
            if self._is_measuring:
                self.handled[machine] += 1
                if self._random.random() < fraction:
                    await trio.sleep(delay)
                    raise ConnectionError("no database")
            await trio.sleep(HANDLER_TIME)

        return [service]

    async def _scenario(self, cluster: Cluster) -> None:
        def is_known(node: microos.Node) -> bool:
            return len(node.discovery.instances("shop")) == self.instances

        await cluster.ready()
        for machine in range(1, self.instances + self.callers):
            cluster.start(machine, client=True)
        await cluster.sleep(5.0)
        await cluster.wait_until(lambda: all(map(is_known, cluster.nodes)), 60.0)
        if self.has_canary:
            await cluster[0].routes.split("shop", {"2": 1 / self.instances})

        await self._offer_load(cluster, WARM_UP)
        self.outcomes.clear()
        self._is_measuring = True
        await self._offer_load(cluster, MINUTE)
        self.is_rolled_back = cluster[0].routes.all() == {"shop": {"2": 0.0}}

    async def _offer_load(self, cluster: Cluster, seconds: float) -> None:
        end = cluster.now + seconds
        async with trio.open_nursery() as nursery:
            while cluster.now < end:
                caller = self._random.randrange(self.callers)
                argument = self.bad_argument if caller == 0 and self.bad_argument else 1
                nursery.start_soon(self._call, cluster[self.instances + caller], argument)
                await cluster.sleep(self._random.expovariate(BUSY_RATE))

    async def _call(self, node: microos.Node, argument: object) -> None:
        try:
            await node.call(BUY, argument)
        except microos.MicroosError:
            self.outcomes["failed"] += 1
        else:
            self.outcomes["ok"] += 1


def quiet_minute(seed: int, instances: int, callers: int, failure: str) -> float:
    """Return the fraction of calls that fail."""
    fleet = Fleet(seed, instances=instances, callers=callers)
    fraction, fleet.failure_time = FAILURES[failure]
    fleet.run(WARM_UP, QUIET_RATE)
    return fleet.run(
        MINUTE, QUIET_RATE, lambda number, _: number == 1 and fleet.random.random() < fraction
    )


Rows = Iterator[tuple[str, bool]]
"""The lines of a table, each with whether it meets its goal."""


def one_broken(sizes: tuple[int, ...], seed: int) -> Rows:
    yield "instances  callers  calls/s  failure   microos  round robin", True
    for instances, callers, rate, failure in product(
        sizes, (1, 20), (QUIET_RATE, BUSY_RATE), FAILURES
    ):
        if rate == QUIET_RATE:
            seeds = range(seed * QUIET_MINUTES, (seed + 1) * QUIET_MINUTES)
            failed = mean(quiet_minute(each, instances, callers, failure) for each in seeds)
        else:
            outcomes = Experiment(seed, instances, callers, failure).run().outcomes
            failed = outcomes["failed"] / outcomes.total()

        fraction, _ = FAILURES[failure]
        round_robin = fraction / instances
        goal = FAILED_MAX if rate == BUSY_RATE and fraction == 1.0 else round_robin
        setup = f"{instances:>9}  {callers:>7}  {rate:>7}  {failure:<7}"
        yield f"{setup}  {failed:>8.2%}  {round_robin:>11.2%}", failed < goal


def none_broken(seed: int) -> Rows:
    yield "", True
    yield "5 instances, 100 calls/s      callers  canary       load / fair share", True
    faults = {
        "10% errors everywhere": (0.1, None, (1, 20)),
        "a caller's requests raise": (0.0, -1, (2,)),
        "a caller's types are wrong": (0.0, "one", (2,)),
    }
    for name, (error_rate, bad_argument, caller_counts) in faults.items():
        for callers, has_canary in product(caller_counts, (False, True)):
            done = Experiment(seed, 5, callers, "", error_rate, bad_argument, has_canary).run()
            loads = [5 * done.handled[machine] / done.handled.total() for machine in range(5)]
            is_even = all(abs(load - 1.0) <= UNEVENNESS_MAX for load in loads)
            canary = "none"
            if has_canary:
                canary = "rolled back" if done.is_rolled_back else "kept"
            line = f"{name:<28}  {callers:>7}  {canary:<11}  {min(loads):.2f} to {max(loads):.2f}"
            yield line, is_even and not done.is_rolled_back


def one_slow_of_two(seed: int) -> Rows:
    yield "", True
    yield "one of 2 is slower by  callers  calls/s  its share  once recovered", True
    for ratio, callers, rate in product((3, 20), (1, 20), (QUIET_RATE, BUSY_RATE)):
        seconds = MINUTE * BUSY_RATE / rate  # The same number of calls at each rate.
        fleet = Fleet(seed, instances=2, callers=callers)
        fleet.run(WARM_UP, rate)
        slow = fleet.share_at(ratio * HANDLER_TIME, seconds, rate)
        recovered = fleet.share_at(HANDLER_TIME, seconds, rate)
        line = f"{ratio:>15} times  {callers:>7}  {rate:>7}  {slow:>9.2%}  {recovered:>14.2%}"
        yield line, slow < SLOW_SHARE_MAX and abs(2 * recovered - 1.0) <= UNEVENNESS_MAX


def main() -> int:
    parser = argparse.ArgumentParser(description="Measure what a broken instance costs.")
    parser.add_argument("--quick", action="store_true", help="only measure five instances")
    parser.add_argument("--save", action="store_true", help=f"write results/{RESULT.name}")
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()
    sizes = (5,) if options.quick else (2, 5, 20)

    lines = [
        f"failed calls in a simulated minute, seed {options.seed}",
        f"{BUSY_RATE} calls/s: complete nodes; {QUIET_RATE} calls/s: the router alone, mean of "
        f"{QUIET_MINUTES} minutes; round robin: calculated\n",
    ]
    print(*lines, sep="\n")
    seed = options.seed
    for table in (one_broken(sizes, seed), none_broken(seed), one_slow_of_two(seed)):
        for line, is_met in table:
            lines.append(line if is_met else line + _goals.MARK)
            print(lines[-1], flush=True)
    if any(line.endswith(_goals.MARK) for line in lines):
        return 1
    if options.save:
        RESULT.write_text("\n".join([*lines, ""]), encoding="utf-8")
    return 0


if __name__ == "__main__":
    sys.exit(main())
