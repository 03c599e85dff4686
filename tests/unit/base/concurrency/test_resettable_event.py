import trio
from trio.testing import wait_all_tasks_blocked

from microos._base.concurrency.resettable_event import ResettableEvent


async def wait_and_record(event: ResettableEvent, woken: list[str], name: str) -> None:
    await event.wait()
    woken.append(name)


async def test_an_event_stays_set_until_it_is_cleared(nursery: trio.Nursery) -> None:
    event = ResettableEvent()
    woken: list[str] = []

    event.set()
    nursery.start_soon(wait_and_record, event, woken, "while set")
    await wait_all_tasks_blocked()
    event.clear()
    nursery.start_soon(wait_and_record, event, woken, "after clear")
    await wait_all_tasks_blocked()

    assert woken == ["while set"]
    assert not event.is_set()


async def test_clearing_an_event_does_not_strand_its_waiters(nursery: trio.Nursery) -> None:
    event = ResettableEvent()
    woken: list[str] = []
    nursery.start_soon(wait_and_record, event, woken, "early")
    await wait_all_tasks_blocked()

    event.clear()
    event.set()
    await wait_all_tasks_blocked()

    assert woken == ["early"]


async def test_a_pulse_wakes_only_the_tasks_that_are_waiting(nursery: trio.Nursery) -> None:
    event = ResettableEvent()
    woken: list[str] = []
    for name in ("first", "second"):
        nursery.start_soon(wait_and_record, event, woken, name)
    await wait_all_tasks_blocked()

    event.pulse()
    nursery.start_soon(wait_and_record, event, woken, "late")
    await wait_all_tasks_blocked()

    assert sorted(woken) == ["first", "second"]
