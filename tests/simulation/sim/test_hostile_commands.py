"""No command may crash a state machine, since it would crash every node on every restart."""

import random
from collections.abc import Callable
from typing import Any

import pytest

from microos._base.encoding.codec import encode
from microos._base.types import BootId, Incarnation, Index, NodeId, Term, pack_position
from microos._kernel.ownership.state_machine import OwnershipStateMachine
from microos.auth import _messages as accounts
from microos.auth._state_machine import AuthStateMachine
from microos.config import _messages as config
from microos.config._state_machine import ConfigStateMachine
from microos.discovery import _state_machine as registrations
from microos.event._groups import commands as groups
from microos.event._groups.state_machine import GroupStateMachine
from microos.event._log import commands as events
from microos.event._log.state_machine import EventStateMachine
from microos.event._record import EventRecord
from microos.kv._durable import state_machine as durable
from microos.kv._engines.primaries import TimelineStateMachine
from microos.kv._memory import losses
from microos.monitor._inventory import state_machine as inventory
from microos.raft.composite import CompositeStateMachine
from microos.raft.entry import EntryKind, LogCommand, RaftEntry
from microos.raft.sessions import OpenSession, SystemCommand
from microos.ring import epochs
from microos.ring.placement import digest
from microos.ring.ring import ReplicaOwner, RingMember
from microos.sync import _messages as locks
from microos.sync._state_machine import LockStateMachine
from microos.task._queue import state_machine as tasks
from microos.task._queue.audit import AuditTaskAction, TaskAuditStateMachine
from microos.task._records.commands import AttemptOutcome, FinishAttempt, TaskBatch, TaskOperation
from microos.task._records.commands import Command as TaskCommand
from microos.task._records.record import TIME_MAX, TaskReference, id_of
from tests.support.simulator.fuzzer import MessageFuzzer

COMMANDS: dict[int, Any] = {
    0: SystemCommand,
    1: locks.Command,
    2: config.ConfigCommand,
    3: events.Command,
    4: groups.Command,
    5: epochs.RingCommand,
    6: accounts.AuthCommand,
    8: durable.Command,
    9: durable.NamesCommand,
    10: losses.Command,
    12: inventory.Command,
    13: TaskCommand,
    14: AuditTaskAction,
    15: registrations.Command,
}
"""The command type of each state machine, by its number."""


def new_state_machines() -> CompositeStateMachine:
    return CompositeStateMachine(
        1,
        (
            LockStateMachine(),
            ConfigStateMachine(),
            EventStateMachine(),
            GroupStateMachine(),
            OwnershipStateMachine(),
            AuthStateMachine(),
            durable.DurableStateMachine(),
            durable.DurableNames(),
            TimelineStateMachine(),
            losses.DataLossStateMachine(),
            inventory.InventoryStateMachine(),
            tasks.TaskStateMachine(),
            TaskAuditStateMachine(),
            registrations.RegistryStateMachine(),
        ),
    )


def generator(rng: random.Random, state_machines: CompositeStateMachine) -> MessageFuzzer:
    def one_of(*values: Any) -> Callable[[], Any]:
        return lambda: rng.choice(values)

    def session() -> int:
        return rng.choice([0, 5, *state_machines.sessions()])

    members = tuple(
        RingMember(NodeId(node), BootId(1), 1, "", Incarnation(1)) for node in ("a", "b", "c")
    )
    ring, auth = state_machines._state_machines[5], state_machines._state_machines[6]
    assert isinstance(ring, OwnershipStateMachine) and isinstance(auth, AuthStateMachine)
    digest_of_secret = one_of(b"1" * 32, b"2" * 32)
    fuzzer = MessageFuzzer(
        rng,
        lambda: [state_machines.applied, pack_position(1, state_machines.applied), *range(4)],
        {
            "session": session,
            "sessions": lambda: (session(),),
            "namespace": one_of("", "n"),
            "name": one_of("", "a", "b"),
            "group": one_of("g", "h"),
            "path": one_of((), ("a",), ("a", "b")),
            "document": one_of(encode({"a": {"b": 1}}), encode(1), b"\xc1"),
            "value": one_of(encode(1), encode({}), b"", b"\xc1"),
            "if_version": one_of(None, 0, 1),
            "records": lambda: tuple(
                encode(fuzzer.of(EventRecord)) for _ in range(rng.randrange(3))
            ),
            "topic": one_of("t", "u"),
            "consumer": one_of(0, 1),
            "ProposeRingEpoch.members": one_of(members, members[:2], ()),
            "ProposeRingEpoch.number": lambda: ring.state.number + 1,
            "ProposeRingEpoch.digest": lambda: digest(members[: rng.choice([2, 3])], 3),
            "ProposeRingEpoch.decommissioned": one_of(
                (), (), (ReplicaOwner(NodeId("d"), BootId(1)),)
            ),
            "owners": one_of((), (members[0].owner,), (ReplicaOwner(NodeId("d"), BootId(2)),)),
            "slots": lambda: rng.randbytes(rng.choice([0, 128, 128, 5])),
            "seen": lambda: ring.state.revision,
            "id": one_of("a", "b", "c"),
            "after": one_of("a", "b", "c"),
            "login": one_of("a", "b", "c"),
            "client": one_of("a", "b"),
            "AuthorizationCode.account": one_of("a", "b"),
            "RevokeAccess.account": one_of("a", "b"),
            "valid_from": lambda: rng.choice([a.valid_from for a in auth.accounts.values()] or [0]),
            "redirect": one_of("", "r"),
            "challenge": one_of(""),
            "digest": digest_of_secret,
            "refresh": digest_of_secret,
            "next": digest_of_secret,
            "DurableWrite.items": one_of(((b"b\0k", b"1"),), ((b"b\0k", None), (b"", b"2"))),
            "DurableWrite.condition": one_of(None, None, bytes(16)),
            "DurableIncrement.name": one_of(b"b\0k"),
        },
    )
    return fuzzer


def task_generator(rng: random.Random, state_machines: CompositeStateMachine) -> MessageFuzzer:
    """Return a generator whose task names and times can be decoded, and whose IDs collide."""
    queue = state_machines._state_machines[13]
    assert isinstance(queue, tasks.TaskStateMachine)

    def time() -> float:
        return rng.choice([0.0, 1.0, 1e4, 1e9, TIME_MAX - 0.5])

    def optional_time() -> float | None:
        return rng.choice([None, None, time()])

    def operation() -> Any:
        running = list(queue.workers.sessions)
        if not running or rng.random() < 0.8:
            return fuzzer.of(TaskOperation)
        fence = rng.choice(running)
        attempt = queue.workers.attempt(fence)
        assert attempt is not None
        outcome = fuzzer.of(AttemptOutcome)
        return FinishAttempt(id_of(attempt.key), attempt.function.name, fence, outcome)

    fuzzer = MessageFuzzer(
        rng,
        lambda: [*state_machines.sessions(), *queue.workers.sessions, *range(4)],
        {
            **dict.fromkeys(["time", "now", "cursor", "next_tick", "catch_up"], time),
            **dict.fromkeys(["due", "expires", "retry_at", "expected_cursor"], optional_time),
            "id": lambda: rng.choice("abcdef"),
            "name": lambda: rng.choice(["s.f", "s.f", "s.f", "s.g", "t.f"]),
            "operations": lambda: tuple(operation() for _ in range(rng.randrange(8))),
            "after": lambda: tuple(fuzzer.of(TaskReference) for _ in range(rng.choice([0, 1, 2]))),
            "DelayEvent.due": time,
            "record": lambda: rng.choice([encode(fuzzer.of(EventRecord)), b"\xc1"]),
            "quota": lambda: rng.choice([0, 3000, 1 << 20, 1 << 20, (1 << 63) - 1]),
            "published": lambda: tuple(
                (key, queue.tasks[key].serial) for key in queue.tasks.state.records
            ),
            "postponed": lambda: tuple((key, time()) for key in queue.tasks.state.records),
        },
    )
    return fuzzer


@pytest.mark.fuzz
@pytest.mark.seeds(6)
def test_no_command_crashes_the_state_machines(seed: int) -> None:
    rng = random.Random(seed)
    state_machines = new_state_machines()
    choices = [(number, COMMANDS.get(number, int)) for number in (0, *range(1, 9), *range(1, 13))]
    apply_at_random(rng, state_machines, generator(rng, state_machines), choices)


@pytest.mark.fuzz
@pytest.mark.seeds(6)
def test_no_command_crashes_the_task_state_machines(seed: int) -> None:
    """A task takes several commands to get anywhere, so its state machines get their own run."""
    rng = random.Random(seed)
    state_machines = new_state_machines()
    choices = [(number, COMMANDS[number]) for number in (0, 0, 13, 13, 13, 14)]
    choices += [(13, TaskBatch)] * 8
    apply_at_random(rng, state_machines, task_generator(rng, state_machines), choices)


@pytest.mark.fuzz
@pytest.mark.seeds(2)
def test_no_command_crashes_the_registrations(seed: int) -> None:
    rng = random.Random(seed)
    state_machines = new_state_machines()
    fields = {
        "service": lambda: "s",
        "id": lambda: rng.choice("ab"),
        "key": lambda: ("s", rng.choice("ab")),
        "url": lambda: rng.choice(["http://a", "http://["]),
        "revision": lambda: pack_position(1, state_machines.applied),
    }
    fuzzer = MessageFuzzer(rng, lambda: [*state_machines.sessions(), *range(4)], fields)
    apply_at_random(rng, state_machines, fuzzer, [(n, COMMANDS[n]) for n in (0, 15, 15)])


def apply_at_random(
    rng: random.Random,
    state_machines: CompositeStateMachine,
    fuzzer: MessageFuzzer,
    choices: list[tuple[int, Any]],
) -> None:
    """Check that the state stays valid and survives a snapshot round trip.

    Args:
        choices: The number of a state machine and a type of command for it.
    """
    for index in range(1, 250):
        number, command_type = rng.choice(choices)
        session = 0
        body = encode(fuzzer.of(command_type))
        if len(state_machines.sessions()) < 3:
            number, body = 0, encode(OpenSession(10.0, NodeId("a"), BootId(index)))
        elif rng.random() < 0.95:
            session = rng.choice(list(state_machines.sessions()))
        sequence = rng.choice([index, index, index, fuzzer.number()])
        answered = fuzzer.number() if rng.random() < 0.01 else 0
        command = encode(LogCommand(number, session, sequence, answered, body))
        data = command if rng.random() < 0.95 else rng.randbytes(9)
        time = rng.choice(
            [0, state_machines.time, state_machines.time + 10**7, fuzzer.number(0, 1 << 62)]
        )
        state_machines.apply(RaftEntry(Term(1), Index(index), time, EntryKind.COMMAND, data))
        if index % 30 == 0:
            state_machines.check()
            chunks = state_machines.snapshot()
            other = new_state_machines()
            other.restore(chunks)
            assert other.digest() == state_machines.digest()
