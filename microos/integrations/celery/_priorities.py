"""Which of two priorities is more urgent, on which Celery's brokers disagree.

RabbitMQ starts the higher number first, and Redis the lower. `microos://` has replaced the URL that
would tell us, so we look for a setting that only one of them has. Without any, the higher number
starts first, and we ask the application to choose.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import cache
from typing import Any

from microos._base import limits
from microos.integrations.celery._cluster import bridged_apps, logger

REDIS_OPTIONS = ("priority_steps", "queue_order_strategy")

WHICH_ORDER = (
    "no setting says which priority is most urgent, so the highest starts first, whereas Redis "
    'starts 0 first; for Redis\'s order, add `"priority_steps": list(range(10))` to '
    "broker_transport_options, and to confirm this one, set task_queue_max_priority"
)


def task_priority(priority: int | None, transport_options: Mapping[str, Any]) -> int:
    """Return the priority of a message's microos task, of which the highest starts first."""
    priority = min(int(priority or 0), limits.TASK_PRIORITY_MAX)
    if any(name in transport_options for name in REDIS_OPTIONS):
        return -priority
    if priority:
        _ask_for_order()
    return priority


def has_chosen_order(app: Any) -> bool:
    """Return whether an application has the priority settings of either Redis or RabbitMQ."""
    conf = app.conf
    return bool(
        any(name in (conf.broker_transport_options or ()) for name in REDIS_OPTIONS)
        or conf.task_queue_max_priority
        or any(
            queue.max_priority or "x-max-priority" in (queue.queue_arguments or ())
            for queue in app.amqp.queues.values()
        )
    )


@cache  # Once is enough.
def _ask_for_order() -> None:
    if not all(map(has_chosen_order, bridged_apps())):
        logger.warning("a task has a priority, but %s", WHICH_ORDER)
