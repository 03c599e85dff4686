"""All kinds of operation on one key must be linearizable together, whatever races with what."""

import random
from collections import Counter
from collections.abc import Callable
from functools import partial
from math import inf

import pytest
from msgspec.structs import replace

from microos._base.encoding.codec import encode
from microos._base.types import Version
from microos.errors import ConflictError, MicroosError, UnavailableError, UncertainError
from microos.ring import increment
from microos.ring.conditional_write import live_version_of
from microos.ring.core import StoreCore
from microos.ring.entry import EVICTABLE, is_evictable, name_of, to_tombstone
from microos.ring.increment import CounterValue
from microos.ring.messages import Increment
from microos.ring.ring import seed_of, slot_of
from tests.support.simulator.checkers.linearizability import ANY, SAME, Step, first_impossible
from tests.unit.ring.simulation import BUCKET, SETTINGS, Simulation, inject_faults, value

SLOT = slot_of(seed_of(BUCKET), b"k")
NAME = name_of(BUCKET, b"k")
TIMEOUT = 2.0
CANCELLED = UncertainError("the operation has no result")

Begin = Callable[[StoreCore, float], int]
Then = Callable[[object], None]


class MixedCluster(Simulation):
    """Every node works on the same key, and messages overtake each other by several round trips.

    Each value is a large random number, so a result tells which value an operation has seen.
    """

    def __init__(self, seed: int, nodes: int, *, has_faults: bool, is_perishable: bool) -> None:
        settings = replace(SETTINGS, compare_interval=0.5, tombstone_window=0.3)
        super().__init__(seed, nodes, fault_free=not has_faults, settings=settings)
        self.late = 0.002
        self.is_perishable = is_perishable
        self.is_working = True
        self.steps: list[Step] = []
        self.errors: Counter[tuple[str, str]] = Counter()
        self.uncertain_increments: dict[int, float] = {}
        """When each of them began, by amount."""

    def _delay(self) -> float:
        if self.random.random() < 0.2:
            return 0.04 * self.random.random()
        return super()._delay() / 4

    def work(self, number: int) -> None:
        """Run one random operation after another on a node."""
        if not self.is_working:
            return
        if self.is_perishable and self.random.random() < 0.1:
            self._with(number, evict)
        operations = [self._get] * 3 + [self._put] * 2 + [self._update] * 2 + [self._increment]
        if self.nodes[number].core is None:
            self._rest(number)
        else:
            self.random.choice(operations)(number)

    def _rest(self, number: int) -> None:
        self.at(self.now + 0.06 * self.random.random(), partial(self.work, number))

    def _call(self, number: int, kind: str, begin: Begin, then: Then) -> None:
        """Start an operation, and call `then` exactly once, even if it is cancelled or lost."""
        node = self.nodes[number]
        core, boot = node.core, node.boots
        if core is None:
            then(CANCELLED)
            return
        token = begin(core, node.now())
        results: list[object] = []

        def finish(result: object) -> None:
            results.append(result)
            if isinstance(result, MicroosError) and not isinstance(result, ConflictError):
                self.errors[kind, type(result).__name__] += 1
            self.at(self.now, partial(then, result))

        def cancel() -> None:
            if not results:
                if self._pending.pop((number, boot, token), None):
                    self._with(number, lambda core, now: core.cancel(token, now))
                finish(CANCELLED)

        self._pending[number, boot, token] = finish
        is_impatient = not self.fault_free and self.random.random() < 0.1
        self.at(self.now + (0.03 * self.random.random() if is_impatient else 2 * TIMEOUT), cancel)
        self._with(number, lambda core, now: None)

    def _record_read(self, begun: float, found: object) -> None:
        if not isinstance(found, MicroosError):
            self.steps.append(Step(begun=begun, ended=self.now, requires=value(found), label="get"))

    def _get(self, number: int) -> None:
        begun = self.now

        def begin(core: StoreCore, now: float) -> int:
            return core.get(SLOT, NAME, consistency_one=False, deadline=now + TIMEOUT, now=now)

        def then(found: object) -> None:
            self._record_read(begun, found)
            self._rest(number)

        self._call(number, "get", begin, then)

    def _new_value(self) -> tuple[int | None, int, int]:
        """Return a value or None for a delete, its TTL in milliseconds, and its flags."""
        if self.random.random() < 0.25:
            return None, 0, 0
        new = self.random.getrandbits(48)
        ttl_ms, flags = self.random.choice([(0, 0), (40, 0), (100, 0), (0, EVICTABLE)])
        if not self.is_perishable:
            return new, 0, 0
        if ttl_ms or flags:
            earliest = self.now + 0.8 * ttl_ms / 1000.0
            self.steps.append(Step(begun=earliest, requires=new, leaves=None, repeats=True))
        return new, ttl_ms, flags

    def _record_write(self, step: Step, result: object) -> None:
        if isinstance(result, ConflictError):
            if result.reason == "absent":
                self.steps.append(replace(step, ended=self.now, requires=None, leaves=SAME))
        elif not isinstance(result, UnavailableError):
            ended = inf if isinstance(result, MicroosError) else self.now
            self.steps.append(replace(step, ended=ended))

    def _put(self, number: int) -> None:
        new, ttl_ms, flags = self._new_value()
        step = Step(begun=self.now, requires=ANY, leaves=new, label="put")

        def begin(version: Version | None, core: StoreCore, now: float) -> int:
            data = None if new is None else encode(new)
            return core.put(
                SLOT,
                NAME,
                data,
                ttl_ms=ttl_ms,
                consistency_one=False,
                version=version,
                deadline=now + TIMEOUT,
                now=now,
                flags=flags,
            )

        def then(result: object) -> None:
            assert not isinstance(result, ConflictError)
            version = result.facts.get("version") if isinstance(result, UncertainError) else None
            if isinstance(version, int):
                self._call(number, "put", partial(begin, Version(version)), after_retry)
            else:
                self._record_write(step, result)
                self._rest(number)

        def after_retry(result: object) -> None:
            self._record_write(step, result if isinstance(result, int) else CANCELLED)
            self._rest(number)

        self._call(number, "put", partial(begin, None), then)

    def _update(self, number: int) -> None:
        """Read the key and replace it, as `update` and `expire` do, or with a compare-and-set."""
        begun = self.now
        is_update = self.random.random() < 0.7

        def read(core: StoreCore, now: float) -> int:
            if is_update:
                return core.begin_update(SLOT, NAME, deadline=now + TIMEOUT, now=now)
            return core.get(SLOT, NAME, consistency_one=False, deadline=now + TIMEOUT, now=now)

        def think(found: object) -> None:
            self._record_read(begun, found)
            if isinstance(found, MicroosError):
                self._rest(number)
            else:
                self.at(self.now + 0.03 * self.random.random() ** 3, partial(write, found))

        def write(found: object) -> None:
            assert found is None or isinstance(found, bytes)
            new, ttl_ms, flags = self._new_value()
            step = Step(
                begun=begun if is_update else self.now,
                requires=value(found),
                leaves=new,
                label="update",
            )

            def begin(core: StoreCore, now: float) -> int:
                data = None if new is None else encode(new)
                return core.write_if(
                    SLOT,
                    NAME,
                    data,
                    ttl_ms=ttl_ms,
                    condition=live_version_of(found),
                    deadline=now + TIMEOUT,
                    now=now,
                    is_update=is_update,
                    flags=flags,
                )

            def then(result: object) -> None:
                self._record_write(step, result)
                self._rest(number)

            self._call(number, "update", begin, then)

        self._call(number, "read", read, think)

    def _increment(self, number: int) -> None:
        begun = self.now
        amount = self.random.getrandbits(40)
        # A TTL of its own keeps it from being combined, which would hide the values in between.
        what = Increment(amount, ttl_ms=10**9 + amount, keeps_expiry=False)

        def begin(core: StoreCore, now: float) -> int:
            return core.increment(SLOT, NAME, what, deadline=now + TIMEOUT, now=now)

        def then(result: object) -> None:
            if isinstance(result, CounterValue):
                before = result.value - amount or None
                self.steps.append(
                    Step(
                        begun=begun,
                        ended=self.now,
                        requires=before,
                        leaves=result.value,
                        label="incr",
                    )
                )
            elif not isinstance(result, UnavailableError):
                self.uncertain_increments[amount] = begun
            self._rest(number)

        self._call(number, "incr", begin, then)


def evict(core: StoreCore, now: float) -> None:
    entry = core.replica.store.get(SLOT, NAME, int(now * 1000.0))
    if entry is not None and is_evictable(entry):
        core.replica.store.apply(SLOT, NAME, to_tombstone(entry))


def run_mixed(
    seed: int,
    nodes: int,
    monkeypatch: pytest.MonkeyPatch,
    *,
    owners: int,
    has_faults: bool,
    is_perishable: bool,
) -> MixedCluster:
    # An uncertain increment doesn't report its total, so we note the ones that it has tried.
    attempts: set[tuple[int, int]] = set()
    add = increment._add

    def recording_add(entry: bytes | None, amount: int) -> int:
        total = add(entry, amount)
        attempts.add((amount, total))
        return total

    monkeypatch.setattr(increment, "_add", recording_add)
    sim = MixedCluster(seed, nodes, has_faults=has_faults, is_perishable=is_perishable)
    for node in sim.nodes[owners:]:
        node.participates = False
    sim.run(4.0)
    for number in [*range(nodes)] * 2:
        sim.work(number)
    if has_faults:
        inject_faults(sim, random.Random(seed), times=1)
    else:
        sim.run(sim.now + 6.0)
    sim.is_working = False
    sim.run(sim.now + 3 * TIMEOUT)
    sim.check()

    for amount, total in sorted(attempts):
        if amount in sim.uncertain_increments:
            begun = sim.uncertain_increments[amount]
            sim.steps.append(Step(begun=begun, requires=total - amount or None, leaves=total))
    return sim


@pytest.mark.slow
@pytest.mark.seeds(1)
@pytest.mark.parametrize("is_perishable", [False, True], ids=["lasting", "perishable"])
@pytest.mark.parametrize(
    ("nodes", "owners", "has_faults"), [(3, 1, False), (3, 3, False), (3, 3, True), (5, 5, True)]
)
def test_mixed_histories_are_linearizable(
    seed: int,
    nodes: int,
    owners: int,
    has_faults: bool,
    is_perishable: bool,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    sim = run_mixed(
        seed, nodes, monkeypatch, owners=owners, has_faults=has_faults, is_perishable=is_perishable
    )

    assert first_impossible(sim.steps) is None
    assert len(sim.steps) > 100
    if not has_faults:
        assert [kind for kind, _ in sim.errors if kind in ("put", "get")] == []


@pytest.mark.slow
@pytest.mark.seeds(1)
def test_no_operation_starves_on_a_key_with_many_writers(seed: int) -> None:
    sim = Simulation(seed, 5, fault_free=True)
    sim.run(4.0)

    def work(number: int, kind: str) -> None:
        operation = sim.do(number, kind, b"k", 1, timeout=5.0)
        assert operation is not None

        def repeat() -> None:
            if operation.ended == inf:
                sim.at(sim.now + 0.002, repeat)
            elif sim.now < 6.0:
                work(number, kind)

        repeat()

    for number in range(5):
        for kind in ["put"] * 8 + ["incr"] * 2 + ["get"]:
            work(number, kind)
    sim.run(12.0)

    assert [each for each in sim.history if isinstance(each.result, MicroosError)] == []
    assert max(each.ended - each.started_at for each in sim.history if each.kind == "put") < 2.0
