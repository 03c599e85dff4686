"""Stands in for the main process of Celery's worker: its signals, and what it says about itself."""

import os
import sys
import time
from collections import Counter
from contextlib import suppress
from functools import cache
from typing import Any

from celery import signals
from celery.utils.nodenames import default_nodename
from kombu.utils import json

from microos._kernel.execution.current_node import lazy_substitutes
from microos.integrations.celery._carry_over import carry_over
from microos.integrations.celery._cluster import URL, is_starting_for_tasks, logger
from microos.task._celery.worker_hooks import WorkerSnapshot

POOLS = {
    "prefork": "celery.concurrency.prefork:TaskPool",
    "threads": "celery.concurrency.thread:TaskPool",
}


class WorkerStandIn:
    """The `WorkerHooks` of an application, and the sender of its worker's signals.

    It has the attributes that receivers usually read of Celery's worker, and of its consumer.
    """

    def __init__(self, app: Any) -> None:
        self.app = app
        self.hostname = str(default_nodename(None))
        self.pool_cls = "prefork"
        self.options: dict[str, Any] = {}
        self.controller = self.consumer = self
        self.functions: dict[str, tuple[str, str]] = {}
        """The task and the queue for which each of our functions stands."""
        self._started_at = time.monotonic()
        self._is_initialized = False

    def __str__(self) -> str:
        return self.hostname

    def on_init(self, *, has_children: bool) -> None:
        """Send the first signals, unless this process is a fork of one that has."""
        if self._is_initialized:
            return
        self._is_initialized = True
        self._started_at = time.monotonic()
        self.pool_cls = "prefork" if has_children else "threads"
        # A receiver may exit to keep a misconfigured worker from starting. We honor that in a
        # process that is only there for the tasks, but mustn't end any other.
        send = _send_or_exit if lazy_substitutes else _send
        name, conf, queues = self.hostname, self.app.conf, self.app.amqp.queues
        before = set(queues.consume_from)
        send(signals.celeryd_init, sender=name, instance=self, conf=conf, options=self.options)
        send(signals.worker_init, sender=self)
        send(signals.celeryd_after_setup, sender=name, instance=self, conf=conf)
        if set(queues.consume_from) != before:
            logger.warning(
                "a receiver of the worker's signals has changed its queues, which has no effect "
                "with %s; choose them with `--tasks`",
                URL,
            )
        if django := sys.modules.get("microos.integrations.django._connections"):
            django.disconnect()  # The children would share what a receiver has opened.

    def on_ready(self) -> None:
        # An idle worker would otherwise leave the chords and revocations of format 6 in memory.
        with suppress(Exception):  # The first task tries again, and reports the error.
            carry_over()
        _send(signals.worker_ready, sender=self)

    def on_heartbeat(self) -> None:
        _send(signals.heartbeat_sent, sender=self)

    def on_stopping(self) -> None:
        details = {"sig": "SIGTERM", "how": "Warm", "exitcode": 0}
        _send(signals.worker_shutting_down, sender=self.hostname, **details)

    def on_stopped(self) -> None:
        _send(signals.worker_shutdown, sender=self)

    def answer(self, question: bytes, worker: WorkerSnapshot) -> bytes:
        """Return our name, and our part of the reply to an `inspect` command (`_control.py`)."""
        method, arguments = json.loads(question)
        reply: Any = None
        if method == "registered":
            from celery.worker import control  # A process that only sends doesn't need this.

            reply = control.registered(self, **arguments)
        elif method == "active_queues":
            known = self.app.amqp.queues
            names = {self.functions[each][1] for each in worker.functions if each in self.functions}
            queues = [known.get(name) or known.new_missing(name) for name in sorted(names)]
            reply = [queue.as_dict(recurse=True) for queue in queues]
        elif method in ("active", "reserved"):
            reply = self._attempts(worker, have_started=method == "active")
        elif method == "stats":
            reply = self._stats(worker)
        return str(json.dumps([self.hostname, reply])).encode()

    def _attempts(self, worker: WorkerSnapshot, *, have_started: bool) -> list[dict[str, Any]]:
        """Describe attempts without their messages, which only the caller may be allowed to see."""
        described = []
        for assignment, started, pid in worker.attempts:
            if assignment.name in self.functions and (started is not None) == have_started:
                task = self.app.tasks[self.functions[assignment.name][0]]
                described.append(
                    {
                        "id": assignment.id,
                        "function": assignment.name,
                        "redelivered": assignment.attempt > 1,
                        "time_start": started,
                        "acknowledged": have_started and not task.acks_late,
                        "worker_pid": (pid or os.getpid()) if have_started else None,
                    }
                )
        return described

    def _stats(self, worker: WorkerSnapshot) -> dict[str, Any]:
        from celery.worker.worker import WorkController

        conf = self.app.conf
        totals: Counter[str] = Counter()
        for function, count in worker.totals.items():
            if function in self.functions:
                totals[self.functions[function][0]] += count
        with self.app.connection_for_read() as connection:
            broker = connection.info()
        broker.pop("password", None)
        return {
            "total": totals,
            "pid": os.getpid(),
            "clock": str(self.app.clock),
            "uptime": round(time.monotonic() - self._started_at),
            "pool": {
                "implementation": POOLS[self.pool_cls],
                "max-concurrency": worker.concurrency,
                "processes": worker.child_pids,
                "max-tasks-per-child": conf.worker_max_tasks_per_child or "N/A",
                "put-guarded-by-semaphore": False,
                "timeouts": (conf.task_soft_time_limit or 0, conf.task_time_limit or 0),
                "writes": "N/A",
            },
            "broker": broker,
            "prefetch_count": worker.concurrency,
            "rusage": WorkController.rusage(self),
        }


@cache
def worker_of(app: Any) -> WorkerStandIn:
    return WorkerStandIn(app)


def _send_or_exit(signal: Any, **arguments: Any) -> None:
    token = is_starting_for_tasks.set(True)
    try:
        signal.send(**arguments)  # Celery logs any `Exception`, and calls the next receiver.
    finally:
        is_starting_for_tasks.reset(token)


def _send(signal: Any, **arguments: Any) -> None:
    try:
        signal.send(**arguments)
    except BaseException:
        logger.exception("a receiver of %s has tried to end the worker, which goes on", signal.name)
