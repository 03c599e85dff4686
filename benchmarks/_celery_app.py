"""The Celery application of `tasks_vs_peers.py`, which runs on Redis and on microos alike."""

from importlib import import_module

# It is imported by name because type checking doesn't install it.
app = import_module("celery").Celery(broker="microos://", backend="microos://")
app.conf.update(task_acks_late=True, worker_prefetch_multiplier=64)


def _noop(argument: dict[str, str]) -> None:
    pass


noop = app.task(name="noop")(_noop)
