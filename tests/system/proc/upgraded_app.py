"""A service that both releases run, and a client that stores data with one and checks it later.

python -c "import upgraded_app; upgraded_app.store()"
"""

from __future__ import annotations

from pathlib import Path

import microos
import microos.blocking
from microos.testing import eventually

TIMEOUT = 90.0
PASSWORD = "plum anchor violin 47"
RELEASE = str(Path(microos.__file__).resolve().parent)
IS_UPGRADED = Path("upgraded").exists()
HANDLED = Path("handled-by-new" if IS_UPGRADED else "handled-by-old")

office = microos.Service("office")

# Nothing runs this service before the upgrade, so its tasks have to wait.
mailer = microos.Service("mailer")


@office.on("order.placed", group="office", durable=True)
def record(item: str) -> None:
    with HANDLED.open("a") as file:
        print(item, file=file)


@office.task
def count(item: str) -> str:
    return f"{item} by {RELEASE}"


@mailer.task
async def send(item: str) -> str:
    return f"{item} by {RELEASE}"


@mailer.task
def render(item: str) -> str:
    return f"{item} by {RELEASE}"


SERVICES = (office, mailer) if IS_UPGRADED else (office,)


def handled() -> list[str]:
    return HANDLED.read_text().split() if HANDLED.exists() else []


def store() -> None:
    """Use every durable feature, and leave work unfinished."""
    with microos.blocking.open(client=True) as node:
        node.wait_ready(TIMEOUT)
        node.kv.bucket("prices", int, durable=True).put("book", 12)
        node.kv.bucket("carts", int).put("ann", 1)
        node.config.set("limits", {"per_minute": 600})
        node.auth.accounts.create("ann", secret=PASSWORD, scopes=["orders:read"], user=True)

        eventually(node.events.groups, "the consumer has subscribed", timeout=TIMEOUT)
        node.events.topic("order.placed", str).publish("before", key="ann")
        eventually(
            lambda: handled() and not any(group.lag for group in node.events.groups()),
            "the offset is committed",
            timeout=TIMEOUT,
        )

        tasks = node.tasks
        assert tasks.enqueue(count, "done", id="done").result(timeout=TIMEOUT).endswith(RELEASE)
        for task in (send, render):
            name = task.__name__
            first = tasks.enqueue(task, "waiting", id=f"{name}-waiting")
            tasks.enqueue(task, "dependent", id=f"{name}-dependent", after=[first])
            tasks.enqueue(task, "delayed", id=f"{name}-delayed", delay=10)
        tasks.enqueue(count, "tomorrow", id="tomorrow", delay=86400)
    print(RELEASE)


def check_memory() -> None:
    """Find the in-memory key, which a node saves if it is the only member when it stops."""
    with microos.blocking.open(client=True) as node:
        node.wait_ready(TIMEOUT)
        carts = node.kv.bucket("carts", int)
        eventually(lambda: carts.get("ann") == 1, "the key is restored", timeout=TIMEOUT)


def check() -> None:
    """Find the durable data of `store`, and wait for the new release to finish its work."""
    with microos.blocking.open(client=True) as node:
        node.wait_ready(TIMEOUT)
        assert node.kv.bucket("prices", int, durable=True).get("book") == 12
        assert node.config.get("limits") == {"per_minute": 600}
        assert set(node.auth.accounts.authenticate("ann", PASSWORD).scopes) == {"orders:read"}
        for number in range(10):  # No slot may still be waiting for an old process.
            node.kv.bucket("carts", int).put(str(number), number, timeout=TIMEOUT)

        # Events with one key are handled in order, so a lost offset would repeat the first.
        node.events.topic("order.placed", str).publish("after", key="ann")
        eventually(lambda: "after" in handled(), "the consumer goes on", timeout=TIMEOUT)
        assert "before" not in handled()
        assert [event.value for event in node.events.search("order.placed")] == ["before", "after"]

        assert not node.tasks.get("done", count).result(timeout=TIMEOUT).endswith(RELEASE)
        assert node.tasks.get("tomorrow").status().state == "scheduled"
        for name in ("send", "render"):
            for item in ("waiting", "dependent", "delayed"):
                result = node.tasks.get(f"{name}-{item}").result(timeout=TIMEOUT)
                assert result == f"{item} by {RELEASE}"
    print(RELEASE)
