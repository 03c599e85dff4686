"""Background tasks and delayed events."""

from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from pydantic import BaseModel, SecretStr

import microos
from microos import ConflictError, RejectedError, RemoteError, Service, UncertainError
from tests.support.app import PATIENCE, App


class Order(BaseModel):
    id: int


class BouncedError(RejectedError):
    def __init__(self, address: str) -> None:
        super().__init__(f"{address} bounced")
        self.address = address


@pytest.mark.guarantee("background-tasks", "Deduplication")
async def test_a_task_runs_once_per_id_and_reports_its_result_or_error(app: App) -> None:
    mailer = Service("mailer")
    runs: list[int] = []

    @mailer.task
    async def confirm(order: Order) -> Order:
        runs.append(order.id)
        return Order(id=order.id + 1)

    @mailer.task
    async def bounce(id: int, *, at: str) -> None:
        raise BouncedError(f"{id}@{at}")

    @mailer.task(attempts=1)
    async def crash() -> None:
        raise KeyError("template")

    node = await app.open()
    early = await node.tasks.enqueue(confirm, Order(id=1), id="o-1", timeout=PATIENCE)
    with pytest.raises(UncertainError, match=r"unknown task 'mailer\.confirm'"):
        await early.result(timeout=0)
    worker = await app.open(mailer)

    assert await early.result(timeout=PATIENCE) == Order(id=2)
    again = await node.tasks.enqueue(confirm, Order(id=7), id="o-1")
    assert await again.result() == await worker.tasks.get("o-1", confirm).result() == Order(id=2)
    assert await node.tasks.get("o-1").result() == {"id": 2}
    assert runs == [1] and not await again.cancel()
    with pytest.raises(ConflictError, match="different function"):
        await node.tasks.enqueue(crash, id="o-1")
    with pytest.raises(BouncedError) as bounced:
        await (await node.tasks.enqueue(bounce, id=7, at="shop")).result(timeout=PATIENCE)
    assert bounced.value.address == "7@shop"
    assert (await node.tasks.enqueue(bounce, 7, at="shop", id="b-1")).id == "b-1"  # type: ignore[misc, arg-type]
    untyped = microos.remote("mailer.bounce", returns=None)
    named = await node.tasks.with_options(id="b-2").enqueue(untyped, id=8, at="web")
    assert named.id == "b-2"
    with pytest.raises(BouncedError, match="8@web"):
        await named.result(timeout=PATIENCE)
    with pytest.raises(RemoteError, match="KeyError: 'template'"):
        await (await node.tasks.enqueue(microos.remote("mailer.crash", returns=None))).result()

    later = await node.tasks.enqueue(confirm, Order(id=3), delay=timedelta(days=30))
    assert (await later.status()).state == "scheduled"
    assert await worker.tasks.get(later.id).cancel()
    with pytest.raises(RejectedError, match="was cancelled"):
        await later.result()
    with pytest.raises(RejectedError, match="no task with the ID 'o-2'"):
        await node.tasks.get("o-2").status()
    with pytest.raises(TypeError, match="is not a task"):
        await node.tasks.enqueue(print)
    with pytest.raises(TypeError, match=r"mailer\.crash: it is a task; use node\.tasks\.enqueue"):
        await node.call(crash)
    with pytest.raises(ValueError, match="time zone"):
        await node.tasks.enqueue(crash, at=datetime.now(UTC).replace(tzinfo=None))


async def test_tasks_can_be_chained_replaced_stopped_and_inspected(app: App) -> None:
    reports = Service("reports")
    events: list[str] = []

    @reports.task(name="part")
    async def renamed(number: int) -> int:
        return number

    @reports.task
    async def total(ids: list[str]) -> int:
        tasks = microos.current_node().tasks
        return sum([await tasks.get(id, renamed).result() for id in ids])

    @reports.task(timeout=PATIENCE)
    async def endless() -> None:
        microos.current_task().report_progress(0.25, "waiting")
        try:
            while True:  # A thread stops when an operation fails.
                await microos.current_node().kv.bucket("reports").get("ready")
                await app.sleep(0.01)
        finally:
            events.append(f"stopped {microos.current_task().id}")

    node = await app.open(reports)
    first = await node.tasks.enqueue(renamed, 1, id="first", delay=3600)
    second = await node.tasks.enqueue(renamed, 2, priority=5)
    chord = await node.tasks.enqueue(total, [first.id, second.id], after=[first, second.id])
    assert await second.result(timeout=PATIENCE) == 2
    details = await chord.details()
    assert (details.status.state, details.after) == ("blocked", ["first"])

    assert first.created and not (await node.tasks.enqueue(renamed, 5, id="first")).created
    assert (await node.tasks.enqueue(renamed, 10, id="first", delay=60, replace=True)).created
    assert await first.reschedule()
    assert await chord.result(timeout=PATIENCE) == 12
    assert {each.id for each in await node.tasks.search("reports.part")} == {first.id, second.id}

    running = await node.tasks.enqueue(endless, id="endless")

    async def has_reported() -> bool:
        return (await running.status()).progress == 0.25

    await app.eventually(has_reported)
    assert await running.cancel()
    await app.eventually(lambda: events == ["stopped endless"])
    with pytest.raises(RemoteError, match="was cancelled"):
        await running.result()
    assert await node.tasks.delete_all(renamed, state="succeeded") == 2


@pytest.mark.slow
@pytest.mark.guarantee("background-tasks", "Delays")
async def test_delayed_events_are_published_when_they_are_due(app: App) -> None:
    node = await app.open()
    reminders = node.events.topic("reminder", Order)

    async with reminders.subscribe() as events:
        await reminders.publish(Order(id=0), delay=timedelta(days=1), timeout=PATIENCE)
        ids = await reminders.publish_many([Order(id=1), Order(id=2)], delay=0.01)
        received = [await anext(events), await anext(events)]

    assert [(event.id, event.value.id) for event in received] == [(ids[0], 1), (ids[1], 2)]


async def test_a_cron_task_receives_its_tick(app: App) -> None:
    reports = Service("reports")
    ticks: list[datetime] = []

    @reports.cron("* * * * * *", timezone="Europe/Berlin")
    async def count(tick: datetime) -> None:
        ticks.append(tick)

    node = await app.open(reports)
    await app.eventually(lambda: ticks)

    handle = node.tasks.get(f"reports.count@{ticks[0]:%Y-%m-%dT%H:%M:%SZ}")
    assert await handle.result(timeout=PATIENCE) is None


@pytest.mark.slow
async def test_a_task_and_its_caller_get_the_secrets_that_its_details_mask(app: App) -> None:
    vault = Service("vault")

    @vault.task
    async def rotate(user: str, *, key: SecretStr) -> SecretStr:
        return SecretStr(key.get_secret_value()[::-1])

    node = await app.open(vault)
    handle = await node.tasks.enqueue(rotate, "ann", key=SecretStr("abc"))

    assert await handle.result(timeout=PATIENCE) == SecretStr("cba")
    details = await handle.details()
    assert (details.arguments, details.result) == ({"user": "ann", "key": "*" * 10}, "*" * 10)


async def test_a_batch_says_which_of_its_tasks_were_stored(app: App) -> None:
    mailer = Service("mailer")

    @mailer.task
    async def measure(text: str) -> int:
        return len(text)

    tasks = (await app.open(mailer)).tasks
    with pytest.raises(TypeError, match="must be a tuple"):
        await tasks.enqueue_many(measure, [("a",), "b"])  # type: ignore[list-item]
    with pytest.raises(ValueError, match="same length"):
        await tasks.enqueue_many(measure, [("a",)], ids=["a", "b"])
    rival = await tasks.enqueue(microos.remote("mailer.other", returns=None), id="b")
    with pytest.raises(ConflictError):
        await tasks.enqueue_many(measure, [("b",)], ids=["b"])
    assert await tasks.enqueue_many(measure, []) == []
    assert await tasks.search(measure) == []

    lengths = [1, 2, 3, 600_000]  # The last task needs a commit of its own.
    calls = [("." * length,) for length in lengths]
    with pytest.raises(UncertainError, match=r"only 2 of 4 .* the ID 'b'") as caught:
        await tasks.enqueue_many(measure, calls, ids=[*"abcd"], timeout=PATIENCE)
    assert caught.value.facts == {"stored": 2, "remaining": [1, 3], "ids": [*"abcd"]}
    assert [each.id for each in await tasks.search(measure)] == ["c", "a"]

    await rival.cancel()
    ids = await tasks.enqueue_many(measure, calls, ids=[*"abcd"], timeout=PATIENCE)
    assert [await tasks.get(id, measure).result(timeout=PATIENCE) for id in ids] == lengths


async def test_tasks_retry_the_exceptions_that_they_or_their_service_list(app: App) -> None:
    mailer = Service("mailer", task_defaults={"attempts": 2, "backoff": 0, "retry_on": OSError})
    errors = {
        "listed": ConnectionError(),
        "other": KeyError(),
        "later": microos.task.RetryLater(0),
        "group": ExceptionGroup("", [OSError(), OSError()]),
        "mixed": ExceptionGroup("", [OSError(), KeyError()]),
    }
    runs: list[str] = []

    async def fail(error: str) -> None:
        runs.append(error)
        raise errors[error]

    @mailer.task
    async def send(error: str) -> None:
        await fail(error)

    @mailer.task(retry_on=None, attempts=3)
    async def insist(error: str) -> None:
        await fail(error)

    @mailer.cron("0 0 29 2 *")
    async def saga(error: str = "") -> None:
        await microos.current_task().step("fail", fail, error)

    async def attempts(task: Any, error: str) -> int:
        runs.clear()
        with pytest.raises(RemoteError, match=type(errors[error]).__name__):
            await (await node.tasks.enqueue(task, error)).result(timeout=PATIENCE)
        return len(runs)

    node = await app.open(mailer)

    assert [await attempts(send, error) for error in errors] == [2, 1, 2, 2, 1]
    assert [await attempts(saga, error) for error in errors] == [2, 1, 2, 2, 1]
    assert await attempts(insist, "other") == 3


@pytest.mark.parametrize(
    ("options", "problem"),
    [
        ({"autoretry_for": [OSError]}, "choose from attempts, retry_on"),
        ({"retry_on": "OSError"}, "must be an exception class"),
        ({"retry_on": [BouncedError]}, "always fails its task"),
        ({"attempts": 0}, "attempts must be"),
    ],
)
def test_a_wrong_task_option_is_rejected_where_it_is_written(options: Any, problem: str) -> None:
    with pytest.raises((TypeError, ValueError), match=problem):
        Service("mailer", task_defaults=options)
    with pytest.raises((TypeError, ValueError), match=problem):
        Service("mailer").task(**options)


def test_a_default_of_at_most_once_never_silently_overrides_the_retries_of_a_task() -> None:
    mailer = Service("mailer", task_defaults={"at_most_once": True})

    mailer.task(attempts=3, at_most_once=False)
    with pytest.raises(ValueError, match="at_most_once=False"):
        mailer.task(attempts=3)
