"""Admits the application's writes, and lets concurrent ones share their cost.

    put, publish, enqueue ─▶ `WriteQueue` ─┬─▶ `BatchWriter` ─▶ `CommandSender` ─▶ the Raft log
                                           ├─▶ `StoreCoordinator` ─▶ the ring
                                           └─▶ an external engine

    queue.py          the one queue per destination, in which a write waits or is refused
    window.py         its controller, which says how many bytes may be in flight
    backpressure.py   makes tasks and event handlers try again, instead of being refused
    batches.py        commits concurrent requests to a state machine as one command
    combiner.py       applies concurrent updates of a key with one read and one write

The parts behind the queue have no controllers. They batch what it has admitted, and enforce
deadlines and fixed capacities. The platform's own commands, such as renewals and task outcomes, go
straight to them, and so have at most a window of the application's writes ahead of them.

Only the window decides when a write is sent. The queue still asks a second judge whether to accept
a small write at all: a `LoadShedder` for each kind of write, as calls have for each endpoint. The
window can't replace it. It knows only the destination's latency, so it can't tell that one bucket's
updates are piling up behind a hot key. And it refuses a write only once that has waited for most of
its timeout, whereas a lasting overload should fail at once.
"""
