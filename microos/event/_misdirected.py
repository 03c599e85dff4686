"""Notices a transient message that was meant to be a durable event.

`node.publish` and `node.events.topic(...).publish` look alike, but only the second reaches a
durable handler. The first returns 0, which hardly anybody checks.

Threads: node only.
"""

from collections.abc import Callable
from math import inf

from microos._base.telemetry.log_record import log_event
from microos._kernel.kernel import Kernel
from microos.errors import RejectedError
from microos.event._groups.state_machine import GroupStateMachine
from microos.event._topic import topic_matches

WILDCARD_CHECK_INTERVAL = 1.0
"""Seconds between checks of the groups' wildcards, which cost more than sending a message."""


class MisdirectedMessages:
    """Checks the messages that have no subscriber.

    Args:
        groups: Returns the consumer groups, which are built after the message bus.
    """

    def __init__(self, kernel: Kernel, groups: Callable[[], GroupStateMachine]) -> None:
        self._runtime = kernel.runtime
        self._groups = groups
        self._check_wildcards_at = -inf

    def check(self, topic: str) -> None:
        """Raise `RejectedError` if a running durable handler names this very topic."""
        groups = self._groups().groups
        for name, group in groups.items():
            # Registering a webhook only takes the right to read, so it mustn't stop a publisher.
            if topic in group.patterns and group.consumers and not group.is_push:
                raise RejectedError(
                    f"cannot publish a message to {topic!r}, so nothing was sent: its only "
                    f"subscribers are durable, such as consumer group {name!r}, and don't receive "
                    f"messages; publish an event with `node.events.topic({topic!r}).publish`",
                    reason="not_durable",
                )

        # A wildcard may cover topics that are rightly transient, as an audit log's `**` covers a
        # chat room that is empty right now. So it only earns a hint, once.
        now = self._runtime.clock.now()
        if now < self._check_wildcards_at:
            return
        self._check_wildcards_at = now + WILDCARD_CHECK_INTERVAL
        for name, group in groups.items():
            if any(topic_matches(pattern, topic) for pattern in group.patterns):
                self._check_wildcards_at = inf
                log_event(
                    self._runtime.observe,
                    "warning",
                    "messages.not_received",
                    topic=topic,
                    group=name,
                    advice="publish an event with `node.events` if it is meant for that group",
                )
                return
