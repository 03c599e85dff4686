"""An ordinary Celery application, which knows nothing of microos. It keeps a journal of events."""

import os
import signal
import sys
import time
from pathlib import Path
from typing import Any

from celery import Celery, Task, signals
from celery.exceptions import Reject, SoftTimeLimitExceeded
from kombu import Exchange, Queue

FOLDER = Path(__file__).parent

app = Celery("shop", broker="microos://", backend="microos://", set_as_current=False)
app.conf.update(
    worker_concurrency=os.environ.get("CONCURRENCY", "1"),
    task_routes={"shop.tasks.export": {"queue": "bulk"}},
    task_queues=[Queue("celery"), Queue("mail", Exchange("post", "topic"), "mail.#")],
)
if os.environ.get("BEAT"):
    app.conf.beat_schedule = {
        "a.tick": {"task": "shop.tasks.note", "schedule": 1, "args": ["tick"]}
    }


@app.task
def note(*words: object) -> None:
    with (FOLDER / "journal").open("a") as journal:
        journal.write(" ".join(map(str, words)) + "\n")


@app.task
def echo(*words: object) -> None:
    note(*words)


@signals.worker_process_init.connect
def on_start(**_: Any) -> None:
    os.environ["INITIALIZED"] = "yes"


@signals.task_failure.connect
def on_failure(task_id: str, exception: Exception, **_: Any) -> None:
    note("task_failure", task_id, type(exception).__name__)


@signals.task_revoked.connect
def on_revoked(request: Any, terminated: bool, expired: bool, **_: Any) -> None:
    note("task_revoked", request.id, terminated, expired)


@app.task
def errback(request: Any, error: Exception, traceback: str) -> None:
    note("errback", request.id, type(error).__name__)


@app.task
def add(x: int, y: int) -> int:
    return x + y


@app.task(bind=True)
def total(self: Any, numbers: list[int]) -> list[int]:
    note("total", self.request.id)
    return numbers


@app.task
def impatient() -> None:
    add.delay(1, 1).get(timeout=1)


@app.task(ignore_result=True)
def quiet(value: int) -> int:
    return value


@app.task(bind=True)
def hostname(self: Any) -> str:
    return str(self.request.hostname)


@app.task
def export() -> str:
    return os.environ.get("WORKER", "")


@app.task
def whoami() -> str:
    return os.environ.get("WORKER", "")


@app.task(rate_limit="2/s")
def limited() -> float:
    return time.time()


class Audited(Task):
    def on_success(self, retval: Any, task_id: str, args: Any, kwargs: Any) -> None:
        note("on_success", task_id)


@app.task(bind=True, base=Audited, max_retries=2)
def flaky(self: Any) -> list[Any]:
    if self.request.retries < 2:
        raise self.retry(countdown=0.1)
    return [self.request.retries, self.request.headers["tenant"], os.environ["INITIALIZED"]]


@app.task(bind=True)
def replaced(self: Any) -> None:
    raise self.replace(add.s(20, 22))


@app.task(bind=True)
def hold(self: Any, gate: str, then: str = "") -> str:
    """Run until the file `gate` exists."""
    self.update_state(state="PROGRESS", meta={"gate": gate})
    note("started", self.request.id)
    while not (FOLDER / gate).exists():
        time.sleep(0.02)
    if then == "raise":
        raise TimeoutError("the printer is silent")
    return gate


@app.task(soft_time_limit=0.3)
def tidy() -> str:
    try:
        time.sleep(600)
    except SoftTimeLimitExceeded:
        return "tidied up"
    return "slept"


def _end(self: Any, how: str) -> str:
    note("started", self.request.id)
    runs = (FOLDER / "journal").read_text().count(f"started {self.request.id}")
    if how == "raise":
        raise ValueError("out of stock")
    if how == "exit":
        sys.exit(0)
    if how == "hang":
        sum(range(10**12))  # This holds the GIL, and ignores signals.
    if how == "kill" or (how == "kill once" and runs == 1):
        os.kill(os.getpid(), signal.SIGKILL)
    if how == "reject once" and runs == 1:
        raise Reject("not now", requeue=True)
    return "done"


plain = app.task(name="shop.tasks.plain", bind=True)(_end)
late = app.task(name="shop.tasks.late", bind=True, acks_late=True)(_end)
rejecting = app.task(name="shop.tasks.rejecting", bind=True, reject_on_worker_lost=True)(_end)
both = app.task(name="shop.tasks.both", bind=True, acks_late=True, reject_on_worker_lost=True)(_end)
