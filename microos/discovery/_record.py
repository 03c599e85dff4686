"""The record in which a node announces its services. It is always replaced as a whole."""

from typing import Annotated

import msgspec

from microos._base import limits
from microos._base.codec import Decoder

_Text = Annotated[str, msgspec.Meta(max_length=limits.SERVICE_NAME_LENGTH)]
_Pattern = Annotated[str, msgspec.Meta(max_length=limits.TOPIC_LENGTH)]
_Schema = Annotated[bytes, msgspec.Meta(max_length=limits.SCHEMA_MAX)]
_EndpointCount = msgspec.Meta(max_length=limits.ENDPOINTS_PER_SERVICE)


def is_internal(service: str) -> bool:
    """Return whether a service is part of microos itself. Such services are not listed."""
    return service.partition(".")[0] == "microos"


class Subscription(msgspec.Struct, frozen=True, array_like=True):
    """The messages that a service wants to receive."""

    name: _Text
    """Unique on its node."""
    patterns: Annotated[tuple[_Pattern, ...], msgspec.Meta(max_length=limits.TOPIC_PATTERNS)]
    group: _Text = ""
    """One subscription of each group receives a message. Empty: this one always does."""


class ServiceRecord(msgspec.Struct, frozen=True, array_like=True):
    """One service instance, as its node announces it."""

    name: _Text
    version: _Text = ""
    port: int = 0
    """The port on which it listens; 0: the node's own port."""
    labels: dict[_Text, _Text] = {}
    endpoints: Annotated[tuple[_Text, ...], _EndpointCount] = ()
    schemas: Annotated[dict[_Text, _Schema], _EndpointCount] = {}
    """JSON schemas of arguments and result, by endpoint name. Not every endpoint has one."""
    subscriptions: Annotated[tuple[Subscription, ...], _EndpointCount] = ()
    host: _Text = ""
    """The host on which it listens; empty: the node's own host."""


Record = Annotated[tuple[ServiceRecord, ...], msgspec.Meta(max_length=limits.SERVICES_PER_NODE)]
decode_record: Decoder[tuple[ServiceRecord, ...]] = Decoder(Record)
