"""What format 2 stored means the same to today's state machines, in a snapshot and in the log."""

import pytest
from msgspec.msgpack import decode, encode

from microos._base.security.audit import AuditRecord, AuditTrail
from microos._base.types import pack_position
from microos._kernel.formats import format2
from microos._kernel.formats.step import Part, StoredKeys
from microos.auth._messages import AuditContext, LoginGranted, RefreshLogin
from microos.auth._state_machine import LOGIN_TTL, SECOND, AuthStateMachine
from microos.event._groups.state_machine import GroupStateMachine
from microos.event._topic import topic_matches
from microos.raft.entry import CommandStamp, LogCommand
from microos.raft.sessions import CloseSessions
from microos.task._queue.audit import TaskAuditStateMachine

STAMP = CommandStamp(epoch=1, index=9, term=1, time=5)
TASK_GROUP = "microos.task.shop.ship"


@pytest.fixture
def step():
    return format2.Conversion(StoredKeys("test", []))


def translated(step, number, *body):
    return step.command(LogCommand(number, 7, 1, 0, encode(body)), STAMP)


def test_a_closed_session_is_closed(step):
    assert decode(translated(step, 0, 2, 7).body, type=CloseSessions).sessions == (7,)


def test_logins_outlive_the_conversion_whether_in_the_snapshot_or_in_the_log(step):
    context = (1_800_000_000_000, "", "n0")
    first, second, third = (bytes([number]) * 32 for number in range(3))
    code = (first, "shop", "ann", (), "uri", "challenge", 0, "", pack_position(1, 9))
    from_log = AuthStateMachine()
    for body in (
        (1, context, ("ann",)),
        (1, context, ("shop",)),
        (8, context, code),
        (9, context, first, "shop", "uri", "challenge", "login", first),
        (10, context, "shop", "login", first, second),
    ):
        from_log.apply(7, translated(step, 6, *body).body, STAMP)

    state = decode(from_log.snapshot())
    for grant in (*state[6], *state[7]):
        del grant[9:]  # Format 2 had no time of issue.
    from_snapshot = AuthStateMachine()
    from_snapshot.restore(step.snapshot({6: Part(1, encode(state))})[6].data)
    assert from_snapshot.snapshot() == from_log.snapshot()
    assert from_log.logins["login"].ends == STAMP.time + LOGIN_TTL * SECOND

    refresh = RefreshLogin(AuditContext(*context), "shop", "login", second, third)
    result = AuthStateMachine.unwrap(from_snapshot.apply(7, encode(refresh), STAMP).result)
    assert isinstance(result, LoginGranted)
    assert result.login.refreshed == context[0]


def test_the_groups_of_tasks_go_and_their_audit_records_move(step):
    groups = GroupStateMachine()
    joins = [(1, name, 1, 0, "n0", [name]) for name in ("orders", TASK_GROUP)]
    for join in joins:
        groups.apply(7, encode(join), STAMP)
    audit = AuditTrail(10)
    revision = pack_position(STAMP.epoch, STAMP.index)
    audit.append(AuditRecord(1.0, "ann", "n0", "retry task", TASK_GROUP, "task a", revision))
    state = (groups.groups, {}, audit.snapshot())

    parts = step.snapshot({4: Part(1, encode(state))})
    groups.restore(parts[4].data)
    assert (list(groups.groups), list(groups.audit)) == (["orders"], [])
    assert [bool(translated(step, 4, *join).body) for join in joins] == [True, False]

    action = translated(step, 4, 8, TASK_GROUP, "retry task", "a", (1.0, "ann", "n0"))
    from_log = TaskAuditStateMachine()
    from_log.apply(7, action.body, STAMP)
    assert action.state_machine == from_log.number
    assert from_log.snapshot() == parts[from_log.number].data


def test_a_backup_without_tasks_gains_none(step):
    assert step.snapshot({}) == {}


@pytest.mark.parametrize("suffix", ["", ".dlq"])
def test_no_wildcard_receives_the_events_that_delivered_tasks(suffix):
    assert not topic_matches(f"microos.**{suffix}", TASK_GROUP + suffix)
    assert topic_matches(f"microos.**{suffix}", "microos.node.joined" + suffix)
