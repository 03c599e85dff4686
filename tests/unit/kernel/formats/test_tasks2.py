"""The tasks of format 2 replay by its rules, and then mean the same to today's state machine."""

import pytest
from msgspec.msgpack import decode, encode

from microos._base.types import pack_position
from microos._kernel.formats.tasks2 import Tasks
from microos.raft.entry import CommandStamp
from microos.task._queue.state_machine import TaskStateMachine
from microos.task._records.commands import AdvanceTasks, TaskLimits
from microos.task._records.record import event_key, task_key

NAME = "shop.ship"
KEY = task_key(NAME, "a")
STAMP = CommandStamp(epoch=1, index=9, term=1, time=10**14)
SERIAL = pack_position(STAMP.epoch, STAMP.index) + 1
FAILURE = encode((3, 1, None, "RemoteError", "", "no stock", -1.0, None, None, None, []))

ENQUEUE = (1, "a", NAME, b"\x90", 100.0)
CANCEL = (3, "a", NAME, 101.0)
RETRY = (4, "a", NAME)
CLAIM = (5, "a", NAME, SERIAL, 50, 1, False)


def report(state, data):
    return (6, "a", NAME, SERIAL, 50, state, 102.0, data)


def apply(machine, *command):
    return decode(machine.apply(7, encode(command), STAMP).result)[1]


def converted(old):
    old.check()
    copy = Tasks()
    copy.restore(old.snapshot())
    assert copy.converted() == old.converted()

    new = TaskStateMachine()
    new.restore(old.converted())
    new.check()
    return new


@pytest.mark.parametrize(
    ("operations", "expected"),
    [
        ([ENQUEUE], {"state": "queued", "payload": b"\x90", "enqueued": 100.0}),
        ([(*ENQUEUE, 900.0)], {"state": "scheduled", "due": 900.0}),
        ([ENQUEUE, CLAIM], {"state": "queued", "attempts": 1, "failures": 0}),
        ([ENQUEUE, CLAIM, report("retrying", FAILURE)], {"state": "queued", "failures": 1}),
        ([ENQUEUE, CLAIM, report("succeeded", b"\x05")], {"state": "succeeded", "data": b"\x05"}),
        ([ENQUEUE, CLAIM, report("failed", FAILURE)], {"data": FAILURE, "error": "no stock"}),
        ([ENQUEUE, CLAIM, (*report("failed", FAILURE), True)], {"is_held": True}),
        ([ENQUEUE, CLAIM, report("failed", FAILURE), RETRY], {"state": "queued", "attempts": 0}),
        ([ENQUEUE, CANCEL], {"state": "cancelled", "finished": 101.0}),
    ],
)
def test_a_task_keeps_its_state(operations, expected):
    old = Tasks()
    assert apply(old, 1, operations) == ["done"] * len(operations)

    task = converted(old).tasks[KEY]
    assert {field: getattr(task, field) for field in expected} == expected


def test_the_age_of_the_cluster_does_not_expire_a_result():
    old = Tasks()
    apply(old, 1, [ENQUEUE, CLAIM, report("succeeded", b"\x05")])
    new = converted(old)

    new.apply(0, encode(AdvanceTasks(103.0, TaskLimits())), STAMP)

    assert new.tasks[KEY].data == b"\x05"
    assert new.uptime == 0


def test_a_task_that_the_quota_rejected_stays_rejected():
    old = Tasks()
    apply(old, 2, 100.0, 400, 3600.0)
    assert apply(old, 1, [ENQUEUE, (1, "b", *ENQUEUE[2:])]) == ["done", "full"]

    assert list(converted(old).tasks.state.records) == [KEY]


def test_a_delayed_event_waits_and_a_published_one_keeps_its_id():
    old = Tasks()
    events = {id: encode(("order", "", id, 0, "", b"\x01")) for id in ("published", "waiting")}
    apply(old, 1, [(2, event, 900.0, True) for event in events.values()])
    apply(old, 2, 901.0, 10**6, 3600.0, [("order\0published", SERIAL, 50)])

    tasks = converted(old).tasks
    waiting = tasks[event_key("order", "waiting")]
    assert (waiting.state, waiting.due, waiting.payload) == ("scheduled", 900.0, events["waiting"])
    assert tasks.recall(event_key("order", "published")).state == "succeeded"
