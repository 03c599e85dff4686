"""Topics of messages and events, and the patterns that select them.

| pattern | selects |
|---|---|
| `order.placed` | this topic |
| `order.*` | `order.placed`, but not `order` or `order.placed.eu` |
| `order.**` | `order` and all topics below it |

Topics below `microos` are selected only by patterns that begin with `microos.`, and those that end
in `.dlq` only by patterns that end so, too.
"""

from collections.abc import Sequence
from typing import Literal

import msgspec

from microos._base import limits
from microos._base.arguments import require_str
from microos._security.access import Authorizer

PLATFORM_PREFIX = "microos."
"""Topics of microos itself begin with it."""

DEAD_LETTER_SUFFIX = ".dlq"
"""Ends the topics of events that a group could not handle."""


ATTEMPTS = 20
"""Default of `Service.on`. With the pauses between them, they take 14 minutes."""

Start = Literal["earliest", "latest"]
"""Where a new group starts: at the oldest retained event, or after the newest one."""


class DurableSubscription(msgspec.Struct, frozen=True):
    """What `Service.on(durable=True)` declares."""

    name: str
    """Of its endpoint."""
    patterns: tuple[str, ...]
    group: str
    attempts: int
    ordered: bool
    start: Start | None
    """None means "latest" for platform topics and "earliest" for all others."""


def check_topic(topic: str) -> None:
    """Check one topic, which is not a pattern.

    Raises:
        TypeError: It is no text.
        ValueError: It has no words, is too long, or has a wildcard.
    """
    _check(topic, "a topic")
    if "*" in topic:
        raise ValueError(f"{topic!r} is not a topic: only subscriptions may have wildcards")


def check_publishable(topic: str) -> None:
    """Check a topic to which a program publishes.

    Raises:
        TypeError, ValueError: As `check_topic`, or it belongs to microos.
    """
    check_topic(topic)
    if topic.startswith(PLATFORM_PREFIX):
        raise ValueError(
            f"cannot publish to {topic!r}: topics that begin with {PLATFORM_PREFIX!r} belong to microos; "
            "choose another one"
        )


def check_patterns(patterns: Sequence[str]) -> None:
    """Check the patterns of a subscription.

    Raises:
        TypeError: One is no text.
        ValueError: There are none or too many, or one has no words, is too long, or has a wildcard
            within a word.
    """
    if not 0 < len(patterns) <= limits.TOPIC_PATTERNS:
        raise ValueError(
            f"a subscription has 1..{limits.TOPIC_PATTERNS} topics, as in 'order.*'; "
            f"found {len(patterns)}"
        )
    for pattern in patterns:
        _check(pattern, "a topic")
        if pattern.rpartition(".")[2] in ("#", ">"):
            raise ValueError(f"{pattern!r}: to select all topics below, write `**`")
        if any("*" in word and word not in ("*", "**") for word in pattern.split(".")):
            raise ValueError(
                f"{pattern!r}: a wildcard replaces whole words: `order.*` or `order.**`"
            )


def require_read(access: Authorizer, patterns: Sequence[str]) -> None:
    """Raise an UnauthorizedError if this program may not read one of these topics.

    Wildcards select only topics that it may read.
    """
    for pattern in patterns:
        if "*" not in pattern:
            access.require("event.read", pattern)


def _check(text: str, what: str) -> None:
    require_str(what, text)
    if not all(text.split(".")) or len(text) > limits.TOPIC_LENGTH:
        raise ValueError(
            f"{what} is words joined by dots, with at most {limits.TOPIC_LENGTH} characters; "
            f"found {text!r}"
        )


def topic_matches(pattern: str, topic: str) -> bool:
    """Return whether a pattern selects a topic."""
    before, wildcard, _ = pattern.partition("*")
    if not wildcard:
        return pattern == topic
    return (
        topic.startswith(before.rstrip("."))  # Quickly excludes most topics.
        and (not topic.startswith(PLATFORM_PREFIX) or pattern.startswith(PLATFORM_PREFIX))
        and (not topic.endswith(DEAD_LETTER_SUFFIX) or pattern.endswith(DEAD_LETTER_SUFFIX))
        and _match(pattern.split("."), topic.split("."))
    )


def _match(pattern: Sequence[str], topic: Sequence[str]) -> bool:
    # `ends[i]`: whether the words read so far match the first i words of the topic.
    ends = [True] + [False] * len(topic)
    for word in pattern:
        if word == "**":
            first = ends.index(True) if True in ends else len(ends)
            ends = [i >= first for i in range(len(ends))]
        else:
            ends = [False] + [ends[i] and word in ("*", found) for i, found in enumerate(topic)]
    return ends[-1]
