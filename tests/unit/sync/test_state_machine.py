"""The lock state machine: ownership, queues, fencing tokens and the end of sessions."""

from collections.abc import Sequence
from random import Random

import pytest

from microos._base import limits
from microos._base.encoding.codec import encode
from microos._base.types import FencingToken, Index, SessionId, Term, pack_position
from microos.raft.entry import CommandStamp
from microos.raft.state_machine import CommandRejected, RoutineEntry
from microos.sync._messages import (
    AcquireCancelled,
    AcquireLock,
    CancelAcquire,
    Command,
    ForceRelease,
    LockAcquired,
    LockBusy,
    LockGranted,
    LockLost,
    LockQueued,
    LockReleased,
    ReleaseLock,
    Result,
)
from microos.sync._state_machine import LockStateMachine

A, B, C, D = (SessionId(n) for n in (101, 102, 103, 104))
READER = limits.LOCK_OWNERS_MAX


class Log:
    """Applies commands to one state machine, with one entry each."""

    def __init__(self) -> None:
        self.state_machine = LockStateMachine()
        self.index = 0
        self.events: list[object] = []

    def step(self) -> CommandStamp:
        self.index += 1
        return CommandStamp(1, Index(self.index), Term(1), 0)

    def do(self, session: SessionId, command: Command) -> Result | CommandRejected:
        outcome = self.state_machine.apply(session, encode(command), self.step())
        self.events += outcome.events
        self.state_machine.check()
        return LockStateMachine.decode_result(outcome.result)

    def acquire(
        self, session: SessionId, *, owner: int = 1, wait: bool = True, limit: int = 1
    ) -> Result | CommandRejected:
        return self.do(session, AcquireLock("", "x", owner, wait, limit))

    def token(self, session: SessionId) -> FencingToken:
        token = self.state_machine.token_of("", "x", session, 1)
        assert token is not None
        return token

    def end(self, *sessions: SessionId) -> None:
        self.events += self.state_machine.on_sessions_ended(sessions, self.step())
        self.state_machine.check()


def test_a_free_lock_is_granted_by_the_entry_that_requests_it() -> None:
    log = Log()

    assert log.acquire(A) == LockAcquired(FencingToken(pack_position(1, 1)))
    assert log.events == [
        LockGranted("", "x", A, 1, FencingToken(pack_position(1, 1))),
        RoutineEntry(1),
    ]
    assert log.token(A) == pack_position(1, 1)


def test_a_nonblocking_request_is_not_queued() -> None:
    log = Log()
    log.acquire(A, owner=4)

    assert log.acquire(B, wait=False) == LockBusy()
    assert [owner.waiters for owner in log.state_machine.owners()] == [0]


def test_waiters_are_granted_the_lock_in_order_of_arrival() -> None:
    log = Log()
    log.acquire(A)
    assert [log.acquire(B), log.acquire(C), log.acquire(D)] == [
        LockQueued(1),
        LockQueued(2),
        LockQueued(3),
    ]

    for before, after in ((A, B), (B, C), (C, D)):
        freed = ReleaseLock("", "x", 1, log.token(before))
        assert log.do(before, freed) == LockReleased(True)
        assert log.token(after) == pack_position(1, log.index)
    log.do(D, ReleaseLock("", "x", 1, log.token(D)))

    assert log.state_machine.owners() == ()


def test_a_duplicate_request_changes_nothing() -> None:
    log = Log()
    first = log.acquire(A)
    log.acquire(B)
    log.acquire(C)
    before = log.state_machine.snapshot()

    assert log.acquire(A) == first
    assert log.acquire(C) == LockQueued(2)
    assert log.state_machine.snapshot() == before


def test_two_owners_of_one_session_exclude_each_other() -> None:
    log = Log()
    log.acquire(A, owner=1)

    assert log.acquire(A, owner=2) == LockQueued(1)


def test_a_late_duplicate_or_foreign_release_has_no_effect() -> None:
    log = Log()
    log.acquire(A)
    old = log.token(A)
    log.acquire(B)
    log.do(A, ReleaseLock("", "x", 1, old))
    mine = log.token(B)

    for session, owner, token in ((A, 1, old), (A, 1, mine), (B, 1, old), (B, 2, mine)):
        assert log.do(session, ReleaseLock("", "x", owner, token)) == LockReleased(False)

    assert log.token(B) == mine


def test_namespaces_are_independent() -> None:
    log = Log()

    log.do(A, AcquireLock("one", "x", 1, False))

    assert isinstance(log.do(B, AcquireLock("two", "x", 1, False)), LockAcquired)


def test_cancel_leaves_the_queue_or_releases_the_lock() -> None:
    log = Log()
    log.acquire(A)
    log.acquire(B)
    log.acquire(C)

    assert log.do(B, CancelAcquire("", "x", 1)) == AcquireCancelled(False)
    assert log.do(A, CancelAcquire("", "x", 1)) == AcquireCancelled(True)
    assert log.token(C)
    assert log.do(B, CancelAcquire("", "x", 1)) == AcquireCancelled(False)
    assert log.do(B, CancelAcquire("", "unknown", 1)) == AcquireCancelled(False)


def test_a_lock_is_not_granted_to_a_waiter_whose_session_ended() -> None:
    log = Log()
    for session in (A, B, C, D):
        log.acquire(session)
    log.events.clear()
    held = log.token(A)

    log.end(A, B, C)

    assert [type(event) for event in log.events] == [LockLost, LockLost, LockLost, LockGranted]
    assert log.events[0] == LockLost("", "x", A, 1, held)
    assert log.token(D) == pack_position(1, log.index)


def test_locks_granted_by_one_entry_have_different_tokens() -> None:
    log = Log()
    for name in "xyz":
        log.do(A, AcquireLock("", name, 1, True))
        log.do(B, AcquireLock("", name, 1, True))
    log.events.clear()

    log.end(A)
    log.do(C, AcquireLock("", "w", 1, True))

    tokens = [event.token for event in log.events if isinstance(event, LockGranted)]
    assert len(tokens) == 4
    assert tokens == sorted(set(tokens))


@pytest.mark.guarantee("backpressure", "Immediate rejection")
def test_invalid_and_excessive_requests_are_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    log = Log()
    monkeypatch.setattr(limits, "LOCKS_MAX", 1)
    monkeypatch.setattr(limits, "LOCK_WAITERS_MAX", 1)
    long = "x" * (limits.LOCK_NAME_LENGTH + 1)
    undecodable = LockStateMachine.decode_result(
        log.state_machine.apply(A, b"\xc1", log.step()).result
    )

    log.acquire(A)
    log.acquire(B)
    responses = [
        undecodable,
        log.do(A, AcquireLock("", long, 1, True)),
        log.do(A, AcquireLock("", "", 1, True)),
        log.do(A, AcquireLock("", "y", 1, True)),
        log.acquire(C),
    ]

    rejections = [response for response in responses if isinstance(response, CommandRejected)]
    assert [rejection.reason for rejection in rejections] == [
        "bad_request",
        "size",
        "bad_request",
        "count",
        "queue_full",
    ]


def test_a_semaphore_has_as_many_owners_as_its_limit() -> None:
    log = Log()

    responses = [log.acquire(session, limit=2) for session in (A, B, C)]

    assert [type(response) for response in responses] == [LockAcquired, LockAcquired, LockQueued]
    log.do(A, ReleaseLock("", "x", 1, log.token(A)))
    assert log.token(B) < log.token(C)


def test_readers_share_a_lock_and_do_not_overtake_a_writer() -> None:
    log = Log()
    log.acquire(A, limit=READER)

    assert isinstance(log.acquire(B), LockQueued)
    assert log.acquire(C, limit=READER) == LockQueued(2)
    assert log.acquire(D, limit=READER, wait=False) == LockBusy()
    log.do(B, CancelAcquire("", "x", 1))  # The readers queued behind the writer can proceed.

    assert [owner.session for owner in log.state_machine.owners()] == [A, C]


class Model:
    """A reference model of locks as lists of owners and waiters, each with a limit."""

    def __init__(self) -> None:
        self.owners: dict[str, list[tuple[Owner, int]]] = {"x": [], "y": []}
        self.waiters: dict[str, list[tuple[Owner, int]]] = {"x": [], "y": []}

    def acquire(self, me: Owner, name: str, limit: int, *, wait: bool) -> None:
        owners, waiters = self.owners[name], self.waiters[name]
        if any(me == other for other, _ in owners + waiters):
            return
        waiters.append((me, limit))
        self._settle()
        if not wait and (me, limit) in waiters:
            waiters.remove((me, limit))

    def remove(self, removed: Sequence[Owner], names: str = "xy") -> None:
        for name in names:
            for places in (self.owners[name], self.waiters[name]):
                places[:] = [place for place in places if place[0] not in removed]
        self._settle()

    def _settle(self) -> None:
        for name, waiters in self.waiters.items():
            owners = self.owners[name]
            while waiters and all(len(owners) < limit for _, limit in [*owners, waiters[0]]):
                owners.append(waiters.pop(0))


Owner = tuple[int, int]
"""A pair of (session, owner number)."""


def do_one(log: Log, model: Model, session: SessionId, command: Command) -> None:
    """Apply a command to the state machine and to the model, and compare the results.

    A release with token 0 gets the right one. Other tokens are late, or another owner's.
    """
    assert not isinstance(command, ForceRelease)
    name, me = command.name, (session, command.owner)
    token = log.state_machine.token_of("", name, *me)
    if isinstance(command, ReleaseLock):
        right = command.token == 0
        late = FencingToken(pack_position(1, command.token))
        command = ReleaseLock("", name, command.owner, token if right and token else late)
        if command.token == token:
            model.remove([me], name)
        assert log.do(session, command) == LockReleased(command.token == token)
    elif isinstance(command, CancelAcquire):
        model.remove([me], name)
        assert log.do(session, command) == AcquireCancelled(token is not None)
    else:
        model.acquire(me, name, command.limit, wait=command.wait)
        has_lock = me in [owner for owner, _ in model.owners[name]]
        assert isinstance(log.do(session, command), LockAcquired) == has_lock


def draw_command(random: Random) -> Command:
    name, number = random.choice("xxxy"), random.choice((1, 2))
    match random.randrange(10):
        case 0 | 1 | 2 | 3 | 4:
            wait, limit = random.random() < 0.8, random.choice((1, 2, 9))
            return AcquireLock("", name, number, wait, limit)
        case 5:
            return CancelAcquire("", name, number)
        case _:
            token = random.choice((0, 0, 0, random.randint(1, 100)))
            return ReleaseLock("", name, number, FencingToken(token))


@pytest.mark.guarantee("config-and-locks", "Fencing tokens, semaphores and fairness")
@pytest.mark.prop
@pytest.mark.seeds(10)
def test_locks_agree_with_a_simple_model_and_tokens_increase(seed: int) -> None:
    log, model, random = Log(), Model(), Random(seed)
    for _ in range(1000):
        if random.random() < 0.02:  # Continue on a state machine that was restored from a snapshot.
            snapshot = log.state_machine.snapshot()
            log.state_machine = LockStateMachine()
            log.state_machine.restore(snapshot)
            assert log.state_machine.snapshot() == snapshot
        sessions = random.sample([A, B, C, D], 2)
        if random.random() < 0.05:
            log.end(*sessions)
            model.remove([(session, number) for session in sessions for number in (1, 2)])
        else:
            do_one(log, model, sessions[0], draw_command(random))

        found: dict[str, list[Owner]] = {"x": [], "y": []}
        for each in log.state_machine.owners():
            found[each.name].append((each.session, each.owner))
            assert each.waiters == len(model.waiters[each.name])
        assert found == {name: [me for me, _ in all] for name, all in model.owners.items()}

    tokens = [event.token for event in log.events if isinstance(event, LockGranted)]
    assert tokens == sorted(set(tokens))
