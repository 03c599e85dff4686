"""Settings for durable events."""

from collections.abc import Iterator
from typing import Annotated

from msgspec import Meta

from microos._base.fields import SECRET, Section

_Backend = Annotated[
    str,
    SECRET,
    Meta(
        pattern="^((redis|valkey|kafka)s?://.+)?$",
        description="that starts with kafka://, redis:// or valkey://, or their TLS variants",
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
    """Where to store events: in Redis or Valkey, as in `redis://HOST:PORT/0` or `valkey://...`, or
    in Kafka, as in `kafka://HOST:PORT,HOST:PORT`. Append `s` to the scheme for TLS. This setting
    requires the `redis` or `kafka` extra and must be the same on all nodes, including clients. If
    empty, events are stored in the Raft log. The URL is never printed, because it may contain a
    password.
    """


def validate_event(event: EventSettings) -> Iterator[str]:
    """Yield an error if the backend's URL is malformed or its extra is missing."""
    url = event.backend
    if not url:
        return
    # Imported lazily, because few nodes use an external backend.
    from importlib.util import find_spec
    from urllib.parse import urlsplit

    from microos._base.extras import missing_extra

    if url.startswith("kafka"):
        from microos._base.kafka_url import parse_url

        try:
            parse_url(url)
        except ValueError as error:
            yield f"event.backend: {error}"
        if find_spec("confluent_kafka") is None:
            yield missing_extra("event.backend: Kafka", "kafka")
        return
    try:
        parts = urlsplit(url)
        _ = parts.port
    except ValueError:  # The exception's message may contain part of the password.
        yield "event.backend: expected a URL such as redis://HOST:PORT/0, got an invalid port"
    else:
        # A password that ends the authority early would leave localhost as the host.
        if "@" in url and "@" not in parts.netloc:
            yield "event.backend: percent-encode the special characters in the URL's password"
        if "decode_responses=" in parts.query:
            yield "event.backend: events are binary, so remove `decode_responses` from the URL"
    if find_spec("redis") is None:
        yield missing_extra("event.backend: Redis", "redis")
