"""Which of two priorities is more urgent, on which Celery's brokers disagree.

RabbitMQ starts the higher number first, and Redis the lower. `microos://` has replaced the URL that
would tell us, but the settings still do. RabbitMQ ignores priorities unless a queue has a maximum
priority or is a quorum queue, whereas Redis needs no setting.

Source: https://www.rabbitmq.com/docs/priority
"""

from collections.abc import Mapping
from typing import Any

from microos._base import limits
from microos.integrations.celery._cluster import bridged_apps

REDIS_OPTIONS = ("priority_steps", "queue_order_strategy")
"""These decide, because applications on Redis often have RabbitMQ's settings too, to no effect."""


def task_priority(priority: int | None, transport_options: Mapping[str, Any]) -> int:
    """Return the priority of a message's microos task, of which the highest starts first."""
    priority = max(-limits.TASK_PRIORITY_MAX, min(int(priority or 0), limits.TASK_PRIORITY_MAX))
    if not priority or any(name in transport_options for name in REDIS_OPTIONS):
        return -priority
    return priority if any(map(_has_priorities_on_rabbitmq, bridged_apps())) else -priority


def _has_priorities_on_rabbitmq(app: Any) -> bool:
    conf = app.conf
    queues = list(app.amqp.queues.values())
    arguments = [queue.queue_arguments or {} for queue in queues]
    types = [conf.get("task_default_queue_type"), conf.get("task_create_missing_queue_type")]
    return bool(
        conf.task_queue_max_priority
        or any(queue.max_priority for queue in queues)
        or any(each.get("x-max-priority") for each in arguments)
        or "quorum" in [*types, *(each.get("x-queue-type") for each in arguments)]
    )
