"""`microos event`: publish, read and manage durable events."""

from __future__ import annotations

import time
from collections.abc import Iterable
from datetime import datetime
from itertools import islice
from typing import Any

import msgspec

from microos._base.limits import EVENTS_TOGETHER
from microos._cli import completion
from microos._cli.verb import (
    Target,
    Verb,
    click,
    label_type,
    local_time,
    name_type,
    node_options,
    parse_json,
    text_option,
)
from microos._telemetry.log_record import quoted, shown
from microos.config._typed import seconds_of

SIZES = {
    "GiB": 1 << 30,
    "GB": 10**9,
    "MiB": 1 << 20,
    "MB": 10**6,
    "KiB": 1 << 10,
    "KB": 1000,
    "B": 1,
}


def duration_type(text: str) -> float:
    """Accept a duration; return seconds."""
    seconds = seconds_of(text)
    if seconds is None:
        raise click.BadParameter(f"expected a duration such as 48h or 1h30m, found {text!r}")
    return seconds


def time_type(text: str) -> float:
    """Accept a duration before now, or a time; return seconds since 1970."""
    ago = seconds_of(text)
    if ago is not None:
        return time.time() - ago
    try:
        return datetime.fromisoformat(text).timestamp()
    except ValueError as error:
        raise click.BadParameter(
            f"expected a duration such as 10m, or a time such as 2026-12-31T18:00, found {text!r}"
        ) from error


def size_type(text: str) -> int:
    """Accept a number with a unit; return bytes."""
    number = text.rstrip("BKMGibkmg")
    unit = text[len(number) :].lower() or "b"
    sizes = {name.lower(): size for name, size in SIZES.items()}
    if not number.isdecimal() or unit not in sizes:
        raise click.BadParameter(f"expected a size such as 500MB or 2GiB, found {text!r}")
    return int(number) * sizes[unit]


def quota_type(text: str) -> tuple[str, int]:
    """Accept TOPIC=SIZE."""
    topic, size = label_type(text)
    return topic, size_type(size)


def _since_option(verb: Verb) -> Verb:
    return click.option(
        "--since",
        metavar="TIME",
        type=time_type,
        help="Begin with events of this time: 10m ago, or 2026-12-31T18:00.",
    )(verb)


@click.group()
def event() -> None:
    """Publish, read and manage durable events.

    In a TOPIC to read, `*` replaces one word and `**` any number of words. The default is all
    topics but those of microos and those of dead letters.
    """


@event.command("publish")
@click.argument("topic", shell_complete=completion.topics)
@click.argument("value")
@text_option("VALUE")
@click.option("--key", default="", help="Events with the same key are handled in order.")
@click.option(
    "--id", default="", help="If the topic had this id in the last ten minutes, nothing is stored."
)
@node_options
def event_publish(target: Target, topic: str, value: str, text: bool, key: str, id: str) -> None:
    """Store an event, and print its id. VALUE is JSON, so a text needs double quotes.

    \b
    Example:
      microos event publish order.placed '{"id": "o-1", "total": 995}' --key o-1
    """
    parsed = parse_json("VALUE", value, text=text)
    found = target.ask("event.publish", topic=topic, value=parsed, key=key, id=id)
    target.show(found, found["id"])


@event.command("tail")
@click.argument("topic", default="**", shell_complete=completion.topics)
@_since_option
@node_options
def event_tail(target: Target, topic: str, since: float | None) -> None:
    """Print new events, until Ctrl-C.

    \b
    Examples:
      microos event tail 'order.*'
      microos event tail --since 10m --json
    """
    with target.client() as client, client.stream("event.tail", topic=topic, since=since) as found:
        _show(target, found)


@event.command("search")
@click.argument("topic", default="**", shell_complete=completion.topics)
@click.option("--key", default="", help="Only events with this key.")
@click.option("--origin", metavar="NAME", default="", help="Only events of this service or node.")
@_since_option
@click.option("--until", metavar="TIME", type=time_type, help="Only events before this time.")
@click.option(
    "--limit",
    type=click.IntRange(1, EVENTS_TOGETHER),
    default=10,
    show_default=True,
    help="Print at most this many.",
)
@click.option("--reverse", is_flag=True, help="Print the newest events first.")
@node_options
def event_search(
    target: Target, since: float | None, until: float | None, limit: int, **query: Any
) -> None:
    """Print events that are still kept, the oldest first.

    \b
    Examples:
      microos event search 'order.*' --since 2h --limit 100
      microos event search order.placed.dlq --reverse
    """
    query |= {"since": since or 0.0, "until": until or 0.0, "limit": limit + 1}
    with target.client() as client, client.stream("event.search", **query) as found:
        _show(target, islice(found, limit))
        if next(found, None) is not None:
            click.echo("there are further events; raise --limit, or select fewer", err=True)


@event.command("chain")
@click.argument("key", type=name_type)
@node_options
def event_chain(target: Target, key: str) -> None:
    """Print all events with KEY, of all topics, the oldest first.

    \b
    Example:
      microos event chain o-1
    """
    with target.client() as client, client.stream("event.chain", key=key) as found:
        _show(target, found)


def _show(target: Target, events: Iterable[dict[str, Any]]) -> None:
    for found in events:
        clock = local_time(found["time"])
        fields = {"key": found["key"], "origin": found["origin"], **found["metadata"]}
        pairs = "".join(f" {name}={quoted(value)}" for name, value in fields.items() if value)
        value = msgspec.json.encode(found["value"]).decode()
        target.show(found, shown(f"{clock} {found['topic']} {value}{pairs}"))


@event.command("groups")
@node_options
def event_groups(target: Target) -> None:
    """List the groups of durable subscribers.

    `behind` counts the events that a group has not handled yet, up to 10000. `failing` counts those
    among them whose handler has raised. They will be handled again.

    \b
    Example:
      microos event groups
    """
    found = target.ask("event.groups")
    target.show_table(found, ("name", "patterns", "members", "behind", "failing"))


@event.command("retry")
@click.argument("topic", shell_complete=completion.topics)
@node_options
def event_retry(target: Target, topic: str) -> None:
    """Publish the dead letters of TOPIC again, each for the group that could not handle it.

    Each dead letter is published again once.

    \b
    Example:
      microos event retry order.placed
    """
    found = target.ask("event.retry", topic=topic)
    target.show(found, f"dead letters published again: {found['count']}")


@event.command("forget")
@click.argument("group", type=name_type, shell_complete=completion.groups)
@node_options
def event_forget(target: Target, group: str) -> None:
    """Delete a GROUP without members, whether or not it exists.

    A handler that joins it again creates a new group, which by default handles all retained
    events again.

    \b
    Example:
      microos event forget mailer
    """
    target.show(target.ask("event.forget", group=group), f"{group} is deleted")


@event.command("keep")
@click.option("--for", "seconds", metavar="TIME", type=duration_type, help="Remove older events.")
@click.option(
    "--size", type=size_type, metavar="SIZE", help="Remove the oldest events above this size."
)
@click.option(
    "--quota",
    "quotas",
    metavar="TOPIC=SIZE",
    type=quota_type,
    multiple=True,
    help="Refuse events of a topic above this size; 0 ends the quota. Can be repeated.",
)
@node_options
def event_keep(
    target: Target, seconds: float | None, size: int | None, quotas: tuple[tuple[str, int], ...]
) -> None:
    """Change how long, and how many, events are kept. Without options, print the current values.

    \b
    Examples:
      microos event keep
      microos event keep --for 48h --size 2GB --quota sensor.read=500MB
    """
    found = target.ask("event.keep", seconds=seconds, size=size, quotas=dict(quotas))
    lines = [f"events are kept for {found['seconds'] / 3600:g}h, up to {_size(found['size'])}"]
    lines += [f"{topic} has a quota of {_size(size)}" for topic, size in found["quotas"].items()]
    target.show(found, "\n".join(lines))


def _size(size: int) -> str:
    return next(f"{size // unit}{name}" for name, unit in SIZES.items() if size % unit == 0)
