"""The task entries of formats 3 and 4 replay under their own rules, and are then converted.

Commands are written as plain arrays, so that they stay what those formats stored.
"""

import pytest
from msgspec.msgpack import decode

from microos._base.encoding.codec import Decoder, encode, encode_in_order
from microos._base.types import pack_position
from microos._kernel.formats import format4
from microos._kernel.formats.step import Part, StoredKeys
from microos._kernel.formats.tasks4.limits import SERVICE_SCHEDULES_MAX
from microos.errors import RemoteProtocolError
from microos.raft.composite import CompositeStateMachine, StateMachineRestored
from microos.raft.entry import (
    CommandStamp,
    Configuration,
    EntryKind,
    LogCommand,
    RaftEntry,
    SnapshotMark,
)
from microos.raft.sessions import ExpireSessions, OpenSession
from microos.rpc.messages import FailureFrame
from microos.task._queue.state_machine import TaskStateMachine

TASKS = 13
NOW = 1.7e9
WORKER = pack_position(1, 1)
"""The session that the first entry opens."""


class Member:
    """A member whose tasks are under the rules of format 4."""

    def __init__(self, snapshot=None):
        self.today = TaskStateMachine()
        self.state = CompositeStateMachine(1, [self.today])
        empty = [*self.state.snapshot(without=[TASKS]), encode((TASKS, -4, b""))]
        self.state.restore(snapshot or empty)
        self.log = []

    def append(self, kind, data):
        index = self.state.applied + 1
        self.log.append(RaftEntry(1, index, index * 1000, kind, data))
        outcome = self.state.apply(self.log[-1])
        self.state.check()
        return outcome

    def system(self, command):
        self.append(EntryKind.COMMAND, encode(LogCommand(0, 0, 0, 0, encode(command))))

    def batch(self, *operations, machine=()):
        body = encode([1, operations, NOW, *machine])
        command = LogCommand(TASKS, WORKER, self.state.applied, 0, body)
        self.append(EntryKind.COMMAND, encode(command))

    def elect(self):
        return self.append(EntryKind.EMPTY, bytes(8))

    def task(self, id):
        return self.today.tasks[f"shop\0{id}"]


def running(count):
    """Return a member with that many running tasks, and their fencing numbers."""
    member = Member()
    member.system(OpenSession(5.0, "n1", 1))
    member.batch([5, 1, "n1", "worker", [["shop.ship", 100, False, 1, 5, 5]]])
    member.batch(*([1, str(number), "shop.ship", b"\x90"] for number in range(count)))
    # The entry's position is followed by a serial number for each task, and then by the fences.
    first = pack_position(1, 3) + count + 1
    return member, range(first, first + count)


def finish(id, fence, *outcome):
    return [7, str(id), "shop.ship", fence, outcome]


def test_an_outcome_that_only_format_3_had_does_not_take_its_batch_along():
    member, fences = running(11)
    successes = (finish(number, fences[number], "succeeded") for number in range(10))
    member.batch(*successes, finish(10, fences[10], "mismatched", "no such argument"))

    assert member.elect().events == ((TASKS, StateMachineRestored(5)),)

    assert [member.task(number).state for number in range(10)] == ["succeeded"] * 10
    assert (member.task(10).state, member.task(10).is_held) == ("failed", True)


def test_only_a_new_leader_ends_the_old_rules():
    member, fences = running(1)
    assert member.append(EntryKind.OLD_EMPTY, b"").events == ()
    member.batch(finish(0, fences[0], "mismatched"))
    assert not member.today.tasks.state.records

    member.elect()

    assert member.task(0).state == "failed"
    assert member.elect().events == ()
    assert member.task(0).state == "failed"


@pytest.mark.parametrize("is_converted", [False, True])
def test_the_end_of_an_old_workers_session_queues_its_tasks_again(is_converted):
    member, _ = running(1)
    if is_converted:
        member.elect()
    member.system(ExpireSessions((WORKER,)))
    member.elect()
    assert (member.task(0).state, member.task(0).crashes) == ("queued", 1)


def test_a_member_with_a_snapshot_of_format_3_converts_to_the_same_state():
    replayed, fences = running(3)
    system, tasks = replayed.state.snapshot()
    # Cut off what format 4 has appended to the workers' table.
    state = decode(decode(tasks)[2])
    workers, turns, _ = state[6]
    for worker in workers.values():
        worker[3] = {fence: attempt[:4] for fence, attempt in worker[3].items()}
    state[6] = [workers, {name: turn[:2] for name, turn in turns.items()}]
    restored = Member([system, encode((TASKS, -4, encode_in_order(state[:9])))])

    for member in (replayed, restored):
        member.batch(finish(0, fences[0], "succeeded"))
        member.elect()

    assert restored.task(0).state == "succeeded"
    assert restored.state.digest() == replayed.state.digest()


def test_a_snapshot_replaces_the_state_under_either_rules():
    leader, fences = running(1)
    old = leader.state.snapshot()
    leader.elect()
    follower = Member(leader.state.snapshot())
    assert follower.elect().events == ()
    assert follower.task(0).state == "running"

    follower.state.check_snapshot(SnapshotMark(3, 1, Configuration()), old)
    follower.state.restore(old)

    assert not follower.today.tasks.state.records
    follower.batch(finish(0, fences[0], "mismatched"))
    follower.elect()
    assert follower.task(0).state == "failed"


def test_a_backup_is_converted_at_once():
    backup = running(1)[0].state.snapshot_only([TASKS])
    member = Member()
    member.state.replace(backup)
    assert member.task(0).state == "running"
    member.elect()
    assert member.task(0).state == "running"


def test_a_machine_does_not_turn_into_an_account():
    member, _ = running(0)
    member.batch([1, "0", "shop.ship", b"\x90"], machine=["laptop"])
    member.elect()
    assert member.task(0).account == ""


@pytest.mark.parametrize("is_admitted", [True, False])
def test_at_the_limit_a_schedule_replaces_that_of_a_machine_that_has_gone(is_admitted):
    member, _ = running(0)
    step = format4.Conversion(StoredKeys("", ()), 4)
    machines = [["laptop", "laptop", b"key", None]] if is_admitted else []
    step.snapshot({7: Part(1, encode([machines]))})

    for number in range(SERVICE_SCHEDULES_MAX + 1):
        spec = ["* * * * *", "UTC", "skip", 0.0]
        machine = "laptop" if number == 0 else ""
        body = encode([3, f"shop.job{number}", None, spec, NOW, NOW + 60, 0, None, machine])
        command = LogCommand(TASKS, WORKER, member.state.applied, member.state.applied - 1, body)
        converted = step.command(command, CommandStamp(1, member.state.applied + 1, 1, 0))
        member.append(EntryKind.COMMAND, encode(converted))
    member.elect()

    assert ("shop.job0" in member.today.schedules.records) == is_admitted
    assert len(member.today.schedules.records) == SERVICE_SCHEDULES_MAX


def test_an_error_of_format_3_keeps_its_class():
    member, fences = running(1)
    subclass = [["shop.errors:Orders.OutOfStock"], {}]
    cause = ["RejectedError", "", "none left", -1.0, None, None, subclass]
    frame = [3, 1, None, *cause, [cause]]
    member.batch(finish(0, fences[0], "rejected", "none left", encode(frame)))
    member.elect()

    failure = Decoder(FailureFrame)(member.task(0).data)
    assert failure.subclass.names == failure.causes[0].subclass.names == ["OutOfStock"]


@pytest.mark.parametrize(
    "chunks", [[(TASKS, -3, b"")], [(TASKS, -4, b"\x01")], [(TASKS, -4, b""), (TASKS, 2, b"")]]
)
def test_an_invalid_old_state_is_rejected(chunks):
    with pytest.raises(RemoteProtocolError):
        Member().state.replace(map(encode, chunks))
