"""A restore doesn't rewind Kafka's offsets, so it must not lose the dead letters behind them."""

import pytest

import microos
from microos import blocking
from microos.event._kafka import dead_letters
from tests.support.processes import eventually

pytestmark = pytest.mark.slow

TOPIC = "order.placed"
PATIENCE = 60.0


@pytest.mark.parametrize("place", ["in place", "new cluster", "new cluster without the group"])
def test_the_dead_letters_since_the_backup_can_still_be_retried(
    kafka: str, place: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dead_letters, "REPORTED_LETTERS_MAX", 2)
    settings = microos.Settings.load(event={"backend": kafka})
    service = microos.Service("shop")
    is_broken = True
    handled: list[int] = []

    @service.on(TOPIC, group="mail", durable=True, attempts=1)
    def mail(order: int) -> None:
        if is_broken:
            raise ValueError("no mail server")
        handled.append(order)

    def wait_for_letters(node: blocking.Node, orders: list[int]) -> None:
        def are_listed() -> bool:
            return sorted(each.value for each in node.events.dead_letters("mail")) == orders

        eventually(are_listed, f"the dead letters are {orders}", timeout=PATIENCE)

    def retry(node: blocking.Node, orders: list[int]) -> None:
        nonlocal is_broken
        wait_for_letters(node, orders)
        assert {each.error for each in node.events.dead_letters("mail")} == {error}
        is_broken = False
        assert node.events.retry(TOPIC) == len(orders)
        eventually(lambda: sorted(handled) == orders, "all are handled", timeout=PATIENCE)
        assert len(node.events.search(f"{TOPIC}.dlq")) == 7

    with blocking.open(settings=settings) as node:
        without_group = node.backup()
    with blocking.open(service, settings=settings) as node:
        node.events.topic(TOPIC, int).publish_many([0, 1], keys=["a", "a"])
        wait_for_letters(node, [0, 1])
        skipped, _ = node.events.dead_letters("mail")
        error = skipped.error
        node.events.skip("mail", skipped.id)
        backup = node.backup()
        node.events.topic(TOPIC, int).publish_many(range(2, 7))
        wait_for_letters(node, [1, 2, 3, 4, 5, 6])
        eventually(lambda: not node.events.groups()[0].lag, "Kafka's offsets have moved on")
        if place == "in place":
            node.restore(backup)
            return retry(node, [1, 2, 3, 4, 5, 6])

    if place == "new cluster":
        with blocking.open(service, settings=settings) as node:
            node.restore(backup)
            return retry(node, [1, 2, 3, 4, 5, 6])

    with blocking.open(settings=settings) as node:
        node.restore(without_group)
        passed_on = node.backup()
    with blocking.open(service, settings=settings) as node:
        node.restore(passed_on)
        retry(node, [0, 1, 2, 3, 4, 5, 6])
