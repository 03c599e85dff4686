"""Combined updates of a key are each applied once, and callers don't affect each other."""

from contextvars import ContextVar
from functools import partial
from random import Random

import pytest
import trio
import trio.testing

from microos._base import limits
from microos._base.timing.clock import SystemClock
from microos._kernel.execution.scheduler import TrioScheduler
from microos._kernel.writes.combiner import APPLY_MAX, CONFLICT_BACKOFF, GRACE, UpdateCombiner
from microos.errors import (
    ConflictError,
    LimitError,
    MicroosError,
    NoQuorumError,
    OverloadedError,
    UnavailableError,
    UncertainError,
)

State = tuple[int, ...]
"""The IDs of the applied updates, in order."""

TOO_LARGE = 100_000
"""The store rejects the result of any update with this ID or a higher one."""


class Register:
    """A replicated value that is slow, sometimes fails, and has other writers."""

    def __init__(self, random: Random, *, faults: bool = True) -> None:
        self.random = random
        self.faults = faults
        self.state: State = ()
        self.reads = self.writes = self.released = 0

    async def _travel(self) -> None:
        await trio.sleep(0.001 + 0.01 * self.random.random() ** 4)

    async def read(self, deadline: float) -> State:
        self.reads += 1
        await self._travel()
        if self.faults and self.random.random() < 0.05:
            raise NoQuorumError("no owner answers")
        state = self.state
        await self._travel()
        return state

    async def write(self, before: State, after: State, deadline: float) -> None:
        self.writes += 1
        await self._travel()
        fate = self.random.random() if self.faults else 1.0
        if fate < 0.05:
            raise NoQuorumError("no owner answers")
        if max(after) >= TOO_LARGE:
            raise LimitError("the value is too large")
        if fate < 0.1:
            raise UncertainError("lost on the way there")
        if self.state != before:
            raise ConflictError("it has changed")
        self.state = after
        await self._travel()
        if fate < 0.15:
            raise UncertainError("lost on the way back")

    async def confirm(self, before: State, deadline: float) -> None:
        """Do nothing, because `read` is never stale."""

    async def release(self) -> None:
        self.released += 1


class Call:
    """One caller's update and its outcome."""

    def __init__(self, number: int) -> None:
        self.number = number
        self.started_at = self.ended = 0.0
        self.saw: State = ()
        self.outcome: object = None
        """None if the caller was cancelled."""


class SeenError(Exception):
    """Raised by an update function."""


class Combiner(UpdateCombiner[State]):
    """A combiner whose background tasks run in a nursery."""

    def __init__(self, nursery: trio.Nursery) -> None:
        super().__init__("updates", Random(1))
        scheduler = TrioScheduler(SystemClock())
        scheduler.nursery = nursery
        self.submit = partial(self.update, scheduler)


async def call(updates: Combiner, register: Register, one: Call, chance: Random) -> None:
    raises = chance.random() < 0.1

    def change(state: State) -> State:
        one.saw = state
        if raises:
            raise SeenError
        return (*state, one.number)

    await trio.sleep(chance.random())
    one.started_at = trio.current_time()
    timeout = chance.choice((0.005, 0.05, 5.0))
    with trio.move_on_after(0.02 * chance.random() if chance.random() < 0.1 else 60.0):
        try:
            await updates.submit("k", register, change, timeout)
            one.outcome = "ok"
        except (MicroosError, SeenError) as error:
            one.outcome = error
    one.ended = trio.current_time()
    assert one.ended <= one.started_at + timeout + 2 * GRACE


@pytest.mark.guarantee("conditional-writes", "Atomicity and fairness")
@pytest.mark.prop
@pytest.mark.seeds(6)
async def test_each_acknowledged_update_is_applied_exactly_once(
    seed: int, autojump_clock: trio.testing.MockClock
) -> None:
    chance = Random(seed)
    register = Register(chance)
    calls = [Call(n if chance.random() < 0.97 else TOO_LARGE + n) for n in range(1, 301)]

    async def others() -> None:
        for number in range(1, 20):
            await trio.sleep(0.1 * chance.random())
            register.state = (*register.state, -number)

    async with trio.open_nursery() as node:
        updates = Combiner(node)
        async with trio.open_nursery() as users:
            users.start_soon(others)
            for one in calls:
                users.start_soon(call, updates, register, one, chance)

    final = register.state
    assert len(set(final)) == len(final), "an update was applied twice"
    position = {number: at for at, number in enumerate(final)}
    acknowledged = [one for one in calls if one.outcome == "ok"]
    for one in acknowledged:
        assert (*one.saw, one.number) == final[: position[one.number] + 1]
    for one in calls:
        if isinstance(one.outcome, SeenError):
            assert one.saw == final[: len(one.saw)], (
                "an update saw a state that was never committed"
            )
        if isinstance(one.outcome, (SeenError, UnavailableError, LimitError)):
            assert one.number not in position
        if one.number >= TOO_LARGE:
            assert one.outcome != "ok"
        else:
            assert not isinstance(one.outcome, LimitError), (
                "an update failed because of another caller's value"
            )
    for one in acknowledged:
        later = [other for other in acknowledged if other.started_at > one.ended]
        assert all(position[one.number] < position[other.number] for other in later)
    assert len(acknowledged) > 50
    assert updates.queues()[0].size == 0
    assert not updates._queues


async def test_200_concurrent_updates_take_two_writes(
    autojump_clock: trio.testing.MockClock,
) -> None:
    register = Register(Random(1), faults=False)

    async with trio.open_nursery() as node:
        updates = Combiner(node)
        for number in range(200):
            node.start_soon(updates.submit, "k", register, lambda s, n=number: (*s, n), 5.0)

    assert sorted(register.state) == list(range(200))
    assert register.writes <= 2


async def test_a_rejected_value_fails_only_its_own_caller(
    autojump_clock: trio.testing.MockClock,
) -> None:
    register = Register(Random(1), faults=False)

    async def too_large(updates: Combiner) -> None:
        with pytest.raises(LimitError):
            await updates.submit("k", register, lambda state: (*state, TOO_LARGE), 5.0)

    started_at = trio.current_time()
    async with trio.open_nursery() as node:
        updates = Combiner(node)
        for number in range(10):
            node.start_soon(updates.submit, "k", register, lambda s, n=number: (*s, n), 5.0)
            if number == 5:
                node.start_soon(too_large, updates)

    assert sorted(register.state) == list(range(10))
    assert trio.current_time() - started_at < 1.0


async def test_slow_functions_let_other_tasks_run(
    autojump_clock: trio.testing.MockClock,
) -> None:
    register = Register(Random(1), faults=False)

    def change(state: State) -> State:
        autojump_clock.jump(0.4 * APPLY_MAX)
        return (*state, len(state))

    async with trio.open_nursery() as node:
        updates = Combiner(node)
        for _ in range(30):
            node.start_soon(updates.submit, "k", register, change, 5.0)

    assert register.state == tuple(range(30))
    assert register.writes == 1 + 10  # The first update goes alone, and the others in threes.


async def test_a_function_sees_the_context_of_its_caller_and_a_rejection_writes_nothing(
    autojump_clock: trio.testing.MockClock,
) -> None:
    caller: ContextVar[str] = ContextVar("caller")
    register = Register(Random(1), faults=False)

    def change(state: State) -> State:
        raise SeenError(caller.get())

    async def rejected(updates: Combiner, name: str) -> None:
        caller.set(name)
        with pytest.raises(SeenError, match=name):
            await updates.submit("k", register, change, 5.0)

    async with trio.open_nursery() as node:
        updates = Combiner(node)
        node.start_soon(rejected, updates, "ann")
        node.start_soon(rejected, updates, "bob")

    assert (register.writes, register.state) == (0, ())
    assert register.released == register.reads


@pytest.mark.guarantee("conditional-writes", "Atomicity and fairness")
async def test_an_update_that_always_conflicts_fails_at_its_deadline(
    autojump_clock: trio.testing.MockClock,
) -> None:
    register = Register(Random(1), faults=False)

    def change(state: State) -> State:
        register.state = (*state, -1 - len(state))
        return (*state, 1)

    started_at = trio.current_time()
    async with trio.open_nursery() as node:
        with pytest.raises(UnavailableError, match=r"timed out after 3 s .* nothing was written"):
            await Combiner(node).submit("k", register, change, 3.0)

    assert trio.current_time() - started_at < 3.1 + CONFLICT_BACKOFF.maximum
    assert 10 < register.writes < 60
    assert 1 not in register.state


async def test_updates_beyond_the_bound_wait_until_their_deadline(
    autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "UPDATES_MAX", 2)
    register = Register(Random(1), faults=False)

    async with trio.open_nursery() as node:
        updates = Combiner(node)
        for number in range(2):
            node.start_soon(updates.submit, "k", register, lambda s, n=number: (*s, n), 5.0)
        await trio.testing.wait_all_tasks_blocked()
        with pytest.raises(OverloadedError):
            await updates.submit("k", register, lambda state: state, 1e-9)
        await updates.submit("k", register, lambda state: state, 5.0)

    assert updates.queues()[0].drops == 1


class BackendError(Exception):
    """An error that `copy.copy` can't recreate from its `args`."""

    def __init__(self, host: str, port: int) -> None:
        super().__init__(f"{host}:{port} is down")


@pytest.mark.parametrize("error", [UncertainError("no reply"), BackendError("cache", 6379)])
async def test_every_caller_gets_a_failed_writes_error_with_its_cause(
    autojump_clock: trio.testing.MockClock, error: Exception
) -> None:
    class BrokenRegister(Register):
        async def write(self, before: State, after: State, deadline: float) -> None:
            raise error from ConnectionResetError()

    register = BrokenRegister(Random(1), faults=False)

    async def fail(updates: Combiner) -> None:
        with pytest.raises(type(error)) as failure:
            await updates.submit("k", register, lambda state: (*state, 1), 5.0)
        assert isinstance(failure.value.__cause__, ConnectionResetError)

    async with trio.open_nursery() as node:
        updates = Combiner(node)
        for _ in range(3):
            node.start_soon(fail, updates)
