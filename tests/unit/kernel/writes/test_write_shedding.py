"""Which writes a node's queues may refuse."""

from contextvars import copy_context
from math import inf

from microos._kernel.writes.write_shedding import WriteShedder, rejection_deadline


def test_only_an_admitted_write_can_be_refused_and_only_until_it_ends() -> None:
    shedder = WriteShedder(lambda: 0.0)

    with shedder.admit(None, timeout=5.0):
        assert rejection_deadline(5.0, now=0.0) == inf
    with shedder.admit("puts", timeout=5.0):
        assert rejection_deadline(5.0, now=0.0) == 5.0
        spawned_task = copy_context()

    assert rejection_deadline(5.0, now=0.0) == inf
    assert spawned_task.run(rejection_deadline, 5.0, now=0.0) == inf
