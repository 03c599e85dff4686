"""Settings for durable events."""

from collections.abc import Iterator
from importlib.util import find_spec
from typing import Annotated

from msgspec import Meta

from microos._base.python.fields import SECRET, Section
from microos.settings._types import Location

_Backend = Annotated[
    Location,
    SECRET,
    Meta(
        pattern="^(kafkas?://.+)?$",
        description="that starts with kafka:// or kafkas://",
    ),
]


class EventSettings(Section, frozen=True, kw_only=True):
    """Durable events.

    Example:
        >>> settings = microos.Settings.lan(event={"platform": False})
        >>> settings.event.platform
        False
    """

    platform: bool = True
    """Whether this node publishes platform events, such as `microos.member.died`."""

    backend: _Backend = ""
    """The Kafka cluster that stores events, as in `kafka://HOST:PORT,HOST:PORT`, or `kafkas://` for
    TLS. This setting requires the `kafka` extra and must be the same on all nodes, including
    clients. If empty, events are stored in the Raft log. The URL is never printed, because it may
    contain a password.
    """


def validate_event(event: EventSettings) -> Iterator[str]:
    """Yield an error if the backend's URL isn't a valid Kafka URL, or its extra is missing."""
    url = event.backend
    if not url:
        return  # Events are stored in the Raft log.
    # These are imported late, so that the command line starts quickly when they aren't needed.
    from microos._base.python.extras import missing_extra
    from microos.settings._kafka_url import parse_url

    try:
        parse_url(url)
    except ValueError as error:
        yield f"event.backend: {error}"
    if find_spec("confluent_kafka") is None:
        yield missing_extra("event.backend: Kafka", "kafka")
