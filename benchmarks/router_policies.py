"""A simulation of how well the router avoids bad instances, compared with other balancing policies.

    python benchmarks/router_policies.py [--quick] [--json] [--save]

Ten callers load 20 instances to half of their capacity. One instance is ten times slower than the
rest, one fails every call after 1 ms, and one never responds. There are no retries, and a call that
gets no response is recorded at its 1 s timeout.

| pick | policy |
|---|---|
| `least load` | the microos default |
| `round robin` | each instance in turn |
| `random` | uniformly at random |
| `peak EWMA` | power of two choices, scored by decaying peak latency × calls in flight |

Each alternative runs both with and without the circuit breakers of microos. The simulation model is
`tests/unit/router/model.py`. Peak EWMA follows Finagle's `PeakEwma.scala`.
"""

import argparse
import json
import math
import random
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

import msgspec

from microos.router._balancing.pick import Candidate
from microos.router._policy import Breaker, Policy
from microos.router._services.endpoint import RoutedEndpoint
from tests.unit.router.model import Model, Request

SEED = 1
INSTANCES, CALLERS, WORKERS, LOAD = 20, 10, 4, 0.5
WARM_UP = 5.0
"""Seconds of warm-up, during which the callers gather statistics about the instances."""

DECAY = 10.0
"""The decay time constant of peak EWMA, in seconds, as in Finagle."""

RESULT = Path(__file__).parent / "results" / "router_policies.txt"

Pick = Callable[[Sequence[Candidate], float, Mapping[str, float]], Candidate]


class RoundRobin:
    """Picks the instances in turn."""

    def __init__(self, generator: random.Random) -> None:
        self._next = generator.randrange(INSTANCES)

    def __call__(
        self, candidates: Sequence[Candidate], now: float, penalties: Mapping[str, float]
    ) -> Candidate:
        self._next += 1
        return candidates[self._next % len(candidates)]

    def ended(self, node: str, took: float, now: float) -> None:
        """Ignore the latency of a call."""


class UniformRandom(RoundRobin):
    """Picks a random instance."""

    def __init__(self, generator: random.Random) -> None:
        self._random = generator

    def __call__(
        self, candidates: Sequence[Candidate], now: float, penalties: Mapping[str, float]
    ) -> Candidate:
        return self._random.choice(candidates)


class PeakEwma(UniformRandom):
    """Picks the better of two random instances."""

    def __init__(self, generator: random.Random) -> None:
        super().__init__(generator)
        self._costs: dict[str, tuple[float, float]] = {}
        """Maps each node ID to its latency estimate and the time of the last update, in seconds."""

    def __call__(
        self, candidates: Sequence[Candidate], now: float, penalties: Mapping[str, float]
    ) -> Candidate:
        pair = self._random.sample(candidates, min(2, len(candidates)))
        return min(pair, key=lambda c: self._cost(c.node_id, now) * (c.in_flight + 1))

    def _cost(self, node: str, now: float) -> float:
        cost, at = self._costs.get(node, (0.0, now))
        return cost * math.exp((at - now) / DECAY)

    def ended(self, node: str, took: float, now: float) -> None:
        """Update the estimate, which jumps to a higher latency but decays toward a lower one."""
        cost, at = self._costs.get(node, (0.0, now))
        weight = math.exp((at - now) / DECAY)
        self._costs[node] = max(took, cost * weight + took * (1.0 - weight)), now


class PolicyModel(Model):
    """The simulation model with a replaceable balancing policy."""

    picks: Mapping[RoutedEndpoint, RoundRobin]

    def use(self, make: Callable[[random.Random], RoundRobin]) -> None:
        """Give each caller its own instance of a policy."""
        self.picks = {
            endpoint: make(random.Random(f"{SEED}/{number}"))
            for number, endpoint in enumerate(self.callers)
        }
        for endpoint, pick in self.picks.items():
            endpoint._pick = pick

    def _over(self, request: Request) -> None:
        super()._over(request)
        pick = self.picks.get(request.attempt._endpoint)
        if pick is not None:
            pick.ended(request.attempt.node_id, self.now - request.began, self.now)


class PolicyResult(msgspec.Struct, frozen=True):
    """The results for one policy."""

    claim: str
    p50_ms: float
    p99_ms: float
    errors: float
    """The fraction of calls that failed, from 0 to 1."""


def measure(
    name: str, make: Callable[[random.Random], RoundRobin] | None, policy: Policy, seconds: float
) -> PolicyResult:
    """Warm up, then simulate and measure `seconds` of traffic."""
    model = PolicyModel(
        SEED, instances=INSTANCES, callers=CALLERS, load=LOAD, workers=WORKERS, policy=policy
    )
    model.picks = {}
    if make is not None:
        model.use(make)
    slow, failing, silent = model.servers[:3]
    slow.speed, failing.fails, silent.is_silent = 0.1, True, True
    model.run(until=WARM_UP)
    model.run(until=WARM_UP + seconds)
    calls = model.picked.total() + model.rejected
    return PolicyResult(
        name,
        1000 * model.quantile(0.5),
        1000 * model.quantile(0.99),
        (model.failures + model.rejected) / calls,
    )


def main() -> int:
    parser = argparse.ArgumentParser(description="Compare load balancing policies.")
    parser.add_argument("--quick", action="store_true", help="simulate 5 s instead of 30 s")
    parser.add_argument("--json", action="store_true", help="print one JSON line per pick")
    parser.add_argument(
        "--save", action="store_true", help=f"save the table in results/{RESULT.name}"
    )
    options = parser.parse_args()
    seconds = 5.0 if options.quick else 30.0
    rules = {"round robin": RoundRobin, "random": UniformRandom, "peak EWMA": PeakEwma}
    found = [measure("least load", None, Policy(), seconds)]
    for breaker in (None, Breaker()):
        for name, make in rules.items():
            shown = name if breaker is None else f"{name}, breakers"
            found.append(measure(shown, make, Policy(breaker=breaker), seconds))
    lines = [f"{'pick':<24} {'p50':>9} {'p99':>10} {'errors':>8}"]
    lines += [
        f"{row.claim:<24} {row.p50_ms:>6.1f} ms {row.p99_ms:>7.1f} ms {100 * row.errors:>6.2f} %"
        for row in found
    ]
    text = "\n".join([f"simulated, {seconds:g} s, seed {SEED}", "", *lines, ""])
    if options.json:
        for row in found:
            print(json.dumps(msgspec.to_builtins(row)))
    else:
        print(text)
    if options.save:
        RESULT.write_text(text, encoding="utf-8")
    return 0


if __name__ == "__main__":
    sys.exit(main())
