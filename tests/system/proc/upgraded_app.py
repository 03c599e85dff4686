"""A service that both releases run, and a client that stores data with one and checks it later.

python -c "import upgraded_app; upgraded_app.store()"
"""

from pathlib import Path

import microos
import microos.blocking
from microos.testing import eventually

TIMEOUT = 90.0
PASSWORD = "plum anchor violin 47"
RELEASE = str(Path(microos.__file__).resolve().parent)
IS_UPGRADED = Path("upgraded").exists()
HANDLED = Path("handled-by-new" if IS_UPGRADED else "handled-by-old")
KINDS = {"put": 1, "expiring": 1, "created": 1, "updated": 2, "counted": 3}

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


def fill_memory() -> None:
    """Leave each kind of in-memory entry behind, and note the versions."""
    with microos.blocking.open(client=True) as node:
        node.wait_ready(TIMEOUT)
        bucket = node.kv.bucket("kinds", int)
        bucket.put_many(dict.fromkeys(["put", "deleted", "updated"], 1), timeout=TIMEOUT)
        bucket.put("expiring", 1, ttl=3600)
        bucket.put("expired", 1, ttl=0.2)
        bucket.put("created", 1, if_absent=True)
        bucket.delete("deleted")
        bucket.update("updated", lambda value: value + 1, initial=0)
        bucket.incr("counted", 3)
        eventually(lambda: bucket.get("expired") is None, "the key has expired", timeout=TIMEOUT)
        Path("versions").write_text(_versions(bucket))
    print(RELEASE)


def check_filled_memory() -> None:
    """Find what `fill_memory` has left, and change it."""
    with microos.blocking.open(client=True) as node:
        node.wait_ready(TIMEOUT)
        bucket = node.kv.bucket("kinds", int)
        assert bucket.get_many([*KINDS, "deleted", "expired"], timeout=TIMEOUT) == KINDS
        assert _versions(bucket) == Path("versions").read_text()
        assert node.kv.last_loss() is None
        for key, value in KINDS.items():
            assert bucket.incr(key) == value + 1
            bucket.put(key, 0)
        assert bucket.get_many(list(KINDS)) == dict.fromkeys(KINDS, 0)
    print(RELEASE)


def _versions(bucket: microos.blocking.Bucket[int]) -> str:
    return str([item and item.version for item in map(bucket.read, KINDS)])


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
