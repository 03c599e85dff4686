"""Durable consumers during node shutdown."""

import threading
from typing import Any

from microos import Event, Service, blocking
from microos._kernel.execution.portal.proxy import handle_of
from microos.testing import eventually
from tests.support.app import NO_EXPIRY, PATIENCE, SETTINGS, in_thread


def test_events_that_wait_for_a_thread_are_not_started_by_a_stopping_node() -> None:
    mailer, handled = Service("mailer"), list[int]()
    may_return = threading.Event()

    @mailer.on("mail", group="mailer", durable=True, timeout=PATIENCE)
    def send(number: int, event: Event[Any]) -> None:
        handled.append(event.attempt)
        may_return.wait(PATIENCE)

    def finish_during_shutdown() -> None:
        eventually(lambda: stopping.is_reached, "the node is stopping", timeout=PATIENCE)
        may_return.set()

    with blocking.open(settings=SETTINGS) as hub:
        hub.wait_ready(PATIENCE)
        hub.events.topic("mail", int).publish_many(range(3), keys=["a", "b", "c"])
        settings = SETTINGS.replace(client=True, seeds=[hub.address], rpc={"threads": 1})
        first = blocking.open(mailer, settings=settings.replace(**NO_EXPIRY))
        stopping = handle_of(first.__enter__())._kernel.shutdown.leases.stopping
        with in_thread(finish_during_shutdown):
            eventually(lambda: handled, "a handler runs", timeout=PATIENCE)
            first.__exit__(None, None, None)
        assert handled == [1]

        with blocking.open(mailer, settings=settings):
            eventually(lambda: len(handled) == 3, "all events are handled", timeout=PATIENCE)
        assert handled == [1, 1, 1]
