"""Topic names, and the wildcard patterns that match them.

| pattern | matches |
|---|---|
| `order.placed` | exactly this topic |
| `order.*` | `order.placed`, but not `order` or `order.placed.eu` |
| `order.**` | `order` and every topic below it |

A wildcard pattern matches platform topics only if it starts with `microos.`, and matches dead
letter topics only if it ends with `.dlq`. It never matches an internal topic.

Access to a dead letter topic also requires the same access to its source topic, because it contains
that topic's events and `Events.retry` republishes them there. Rules don't apply to platform topics,
so admin operations and webhooks need a scope to read them.

Threads: any.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Literal

import msgspec

from microos._base import limits
from microos._base.failures.excerpts import quoted
from microos._base.python.arguments import require_str
from microos._base.security.actors import actor
from microos._base.security.authorizer import Authorizer
from microos._base.security.policy import RESERVED_PREFIXES
from microos._base.security.scopes import ADMIN_READ
from microos.errors import LimitError, RejectedError, UnauthorizedError

PLATFORM_PREFIX = "microos."
"""The prefix of platform topics, which are reserved for events published by microos itself."""

_TASK_PREFIX = "microos.task."
"""Format 2 delivered tasks on such topics. No wildcard matches them, as they hold the arguments."""

DEAD_LETTER_SUFFIX = ".dlq"
"""Appended to a topic to form the name of its dead letter topic."""

INTERNAL_SUFFIX = ".$internal"
"""Ends the topics of our own protocols, which applications can neither publish nor subscribe to.

Unlike platform topics, they carry the application's data, so the policy's rules apply to them.
"""

ATTEMPTS = 20
"""The default for `Service.on(attempts=...)`. With backoff, 20 attempts take about 14 minutes."""

StartPosition = Literal["earliest", "latest"]
"""Where a new consumer group starts: at the oldest retained event, or after the newest one."""


class DurableSubscription(msgspec.Struct, frozen=True):
    """The options of a handler that was declared with `Service.on(durable=True)`."""

    name: str
    """The name of the handler's endpoint."""
    patterns: tuple[str, ...]
    group: str
    attempts: int
    ordered: bool
    start: StartPosition | None
    """None means "latest" for platform topics and "earliest" for all others."""


def is_broker_topic(topic: str) -> bool:
    """Return whether a topic, or all that a pattern matches, belongs in an `EventBroker`."""
    return not (topic.startswith(PLATFORM_PREFIX) or topic.endswith(DEAD_LETTER_SUFFIX))


def check_topic(topic: str) -> None:
    """Validate a topic name, in which wildcards aren't allowed.

    Raises:
        TypeError: If `topic` is not a string.
        ValueError: If `topic` is too long, or contains an empty segment or a wildcard.
    """
    _check_name(topic)
    if "*" in topic:
        raise ValueError(
            f"invalid topic {quoted(topic)}: wildcards are only allowed in subscriptions"
        )


def check_publishable(topic: str) -> None:
    """Validate that an application may use `topic` for publishing.

    Raises:
        TypeError, ValueError: As for `check_topic`, or if `topic` is reserved for microos.
    """
    check_topic(topic)
    _reject_internal(topic)
    for prefix in RESERVED_PREFIXES:
        if topic.startswith(prefix):
            raise ValueError(
                f"cannot publish to {topic!r}: the prefix {prefix!r} is reserved for internal use"
            )


def check_patterns(patterns: Sequence[str]) -> None:
    """Validate the topic patterns of a subscription.

    Raises:
        TypeError: If a pattern is not a string.
        ValueError: If the number of patterns is out of range, or if a pattern is too long or
            contains an empty segment or a partial wildcard.
    """
    if not 0 < len(patterns) <= limits.TOPIC_PATTERNS:
        raise ValueError(
            f"expected 1 to {limits.TOPIC_PATTERNS} topic patterns, such as 'order.*', got "
            f"{len(patterns)}"
        )
    for pattern in patterns:
        _check_name(pattern)
        _reject_internal(pattern)
        if pattern.rpartition(".")[2] in ("#", ">"):
            raise ValueError(f"invalid pattern {quoted(pattern)}: use `**` to match all subtopics")
        if any("*" in word and word not in ("*", "**") for word in pattern.split(".")):
            raise ValueError(
                f"invalid pattern {quoted(pattern)}: "
                "a wildcard must occupy an entire segment, as in "
                "`order.*` or `order.**`"
            )


def require_read(access: Authorizer, patterns: Sequence[str]) -> None:
    """Raise `UnauthorizedError` unless the caller may read every non-wildcard topic.

    Wildcard patterns aren't checked against the rules here, because each matching event is
    authorized individually.
    """
    for pattern in patterns:
        if "*" not in pattern or pattern.startswith(PLATFORM_PREFIX):
            _require_read(access, pattern)
        if pattern.endswith(INTERNAL_SUFFIX):
            require_write(access, pattern)  # Senders may wait for this subscriber's reply.


def may_read(access: Authorizer, topic: str) -> bool:
    """Return whether the caller may read a topic."""
    if access.guards_data or actor.get() is not None:
        try:
            _require_read(access, topic)
        except UnauthorizedError:
            return False
    return True


def may_see(access: Authorizer, topic: str) -> bool:
    """Like `may_read`, but for filtering a list, so no denial is recorded."""
    return all(_may_see_one(access, name) for name in _with_sources(topic))


def _may_see_one(access: Authorizer, topic: str) -> bool:
    if not topic.startswith(PLATFORM_PREFIX):
        return access.may_see("event.read", topic)
    return actor.get() is None or access.has_scope("event.search", _platform_scope(topic))


def awaits_token(access: Authorizer) -> bool:
    """Return whether this process is between tokens, so that it would skip readable events."""
    return access.guards_data and access.has_account and access.own is None and not actor.get()


def require_subscribable(access: Authorizer, patterns: Sequence[str]) -> None:
    """Like `require_read`, but also deny wildcards to a caller that may read no topic at all."""
    require_read(access, patterns)
    has_wildcard = any("*" in each and not each.startswith(PLATFORM_PREFIX) for each in patterns)
    if has_wildcard and access.guards_data:
        access.require_any("event.read")


def _require_read(access: Authorizer, topic: str) -> None:
    for name in _with_sources(topic):
        if not name.startswith(PLATFORM_PREFIX):
            access.require("event.read", name)
        elif actor.get() is not None:
            access.require_scope("event.search", _platform_scope(name))


def _platform_scope(topic: str) -> str:
    names_data = topic.startswith(("microos.config.", "microos.lock."))
    return ADMIN_READ if names_data else "microos:node:read"


def require_write_from(access: Authorizer, topic: str, source: str) -> None:
    """Raise `UnauthorizedError` unless some account would let a service publish to a topic."""
    if not all(access.accepts("event.write", name, source) for name in _with_sources(topic)):
        raise UnauthorizedError(f"event.write/{topic}: no rule allows this for {source!r}")


def require_write(access: Authorizer, topic: str) -> None:
    """Raise `UnauthorizedError` unless the caller may publish to a topic."""
    access.require("event.write", topic)
    if topic.endswith(DEAD_LETTER_SUFFIX):
        require_write(access, topic.removesuffix(DEAD_LETTER_SUFFIX))


def _with_sources(topic: str) -> Iterator[str]:
    """Yield a topic and, if it holds dead letters, the topic that they came from."""
    yield topic
    while topic.endswith(DEAD_LETTER_SUFFIX):
        topic = topic.removesuffix(DEAD_LETTER_SUFFIX)
        yield topic


def check_webhook_patterns(patterns: Sequence[str]) -> None:
    """Reject a webhook's patterns if they are invalid, or too expensive to match."""
    try:
        check_patterns(patterns)
    except ValueError as error:
        raise RejectedError(str(error)) from error
    if sum(map(wildcard_segments, patterns)) > limits.WEBHOOK_WILDCARD_SEGMENTS_MAX:
        raise LimitError(
            f"a webhook's patterns may have {limits.WEBHOOK_WILDCARD_SEGMENTS_MAX} "
            "segments from their first wildcards on; use fewer or shorter patterns",
            reason="count",
        )


def wildcard_segments(pattern: str) -> int:
    """Count a pattern's segments from its first wildcard on."""
    _, wildcard, rest = pattern.partition("*")
    return rest.count(".") + 1 if wildcard else 0


def _reject_internal(text: str) -> None:
    if text.endswith(INTERNAL_SUFFIX):
        raise ValueError(
            f"cannot use {text!r}: the suffix {INTERNAL_SUFFIX!r} is reserved for internal use"
        )


def _check_name(text: str) -> None:
    require_str("topic", text)
    if not all(text.split(".")) or len(text) > limits.TOPIC_LENGTH:
        raise ValueError(
            f"topic must be a dot-separated name of at most {limits.TOPIC_LENGTH} characters, "
            f"got {quoted(text)}"
        )


def matches_any(patterns: Sequence[str], topic: str) -> bool:
    """Like `topic_matches` for each pattern, but the topic is taken apart only once."""
    positions = _positions(topic) if len(patterns) > 1 else None
    return any(topic_matches(pattern, topic, positions) for pattern in patterns)


def topic_matches(pattern: str, topic: str, positions: Mapping[str, int] | None = None) -> bool:
    """Return whether `topic` matches `pattern`, given its `_positions` if they are known.

    If `topic` is itself a pattern, it only matches if all of its topics do.
    """
    before, wildcard, _ = pattern.partition("*")
    if not wildcard:
        return pattern == topic
    if not topic.startswith(before.rstrip(".")):  # A cheap test that rules out most topics.
        return False
    if topic.endswith(INTERNAL_SUFFIX):
        return False
    if topic.startswith(PLATFORM_PREFIX) and (
        not pattern.startswith(PLATFORM_PREFIX) or topic.startswith(_TASK_PREFIX)
    ):
        return False
    if topic.endswith(DEAD_LETTER_SUFFIX) and not pattern.endswith(DEAD_LETTER_SUFFIX):
        return False
    return _match(pattern, topic, positions or _positions(topic))


def _match(pattern: str, topic: str, positions: Mapping[str, int]) -> bool:
    """Match in one pass, with the Shift-And algorithm (Baeza-Yates and Gonnet, CACM 1992)."""
    prefix, _, _ = pattern.partition("*")
    if not f"{topic}.".startswith(prefix):
        return False
    # Bit i of `ends` is set if the pattern so far matches the first i segments of the topic.
    ends = 1 << prefix.count(".")
    for word in pattern.removeprefix(prefix).split("."):
        if word == "**":
            ends |= -ends  # This sets every bit above the lowest.
        elif word == "*":
            ends = (ends & ~positions.get("**", 0)) << 1  # `order.*` doesn't cover `order.**`.
        else:
            ends = (ends & positions.get(word, 0)) << 1
    length = topic.count(".") + 1
    return bool(ends & (1 << length))


def _positions(topic: str) -> Mapping[str, int]:
    """Return a bit mask of where each segment occurs in a topic."""
    positions: dict[str, int] = {}
    for index, segment in enumerate(topic.split(".")):
        positions[segment] = positions.get(segment, 0) | (1 << index)
    return positions
