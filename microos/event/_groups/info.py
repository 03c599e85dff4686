"""The status of a consumer group, as applications and the health rules see it."""

import msgspec


class GroupInfo(msgspec.Struct, frozen=True):
    """The status of a consumer group, as returned by `Events.groups`.

    Example:
        >>> mailer = microos.Service("mailer")
        >>> @mailer.on("order.placed", group="mailer", durable=True)
        ... async def confirm(order: str) -> None: ...
        >>> await node.wait_ready()
        >>> (group,) = await node.events.groups()
        >>> group.name, group.patterns, len(group.consumers), group.lag
        ('mailer', ('order.placed',), 1, 0)
    """

    name: str
    """The name of the group, as passed to `Service.on`."""
    patterns: tuple[str, ...]
    """The topic patterns that the group consumes."""
    consumers: tuple[str, ...]
    """The node name of each consumer in the group."""
    lag: int
    """The number of events that the group hasn't handled yet, capped at 10,000."""
    failing: int
    """The number of unhandled events that have failed at least once and are being retried."""
    stuck: int = 0
    """How many of the failing events have failed repeatedly, rather than just transiently."""
    dead_letters: int = 0
    """The number of dead letters that have been neither retried nor skipped."""
    service: str = ""
    """The service that created the group."""
    oldest: float = 0.0
    """When the oldest unhandled event was published, as Unix time, or 0 if there is none."""
    ejected: tuple[str, ...] = ()
    """The node name of each consumer that gets no events because it keeps failing."""
    added_patterns: tuple[str, ...] = ()
    """The patterns that a new release adds. Their events wait for the old consumers to stop."""
    idle: float = 0.0
    """Seconds for which the cluster has run while the group had no consumer, or 0 if it has one.

    It may be up to ten minutes behind.
    """
    is_holding: bool = True
    """Whether its unhandled events outlast the retention limits. A week of `idle` ends that."""
    lost: int = 0
    """How many unhandled events and dead letters the log has removed since the group's creation.

    On Kafka, it includes the offsets that had no event, such as those of aborted transactions.
    """
    lost_at: float = 0.0
    """The Unix time of the latest such loss, or 0 if there has been none."""
    lost_topics: tuple[str, ...] = ()
    """The latest of its Kafka topics to be deleted, replaced or truncated. `lost` omits these."""
    rejection: str = ""
    """Why its consumers can't read from Kafka until an operator acts, or an empty string."""
