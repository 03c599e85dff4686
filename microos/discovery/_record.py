"""The gossiped record in which a node announces its services. Updates replace the whole record.

Threads: any.
"""

from typing import Annotated

import msgspec

from microos._base import limits
from microos._base.encoding.codec import Decoder
from microos._kernel.membership.health import Health, health_of
from microos.errors import RemoteProtocolError
from microos.gossip.members import GossipMember

_Text = Annotated[str, msgspec.Meta(max_length=limits.SERVICE_NAME_LENGTH)]
_Pattern = Annotated[str, msgspec.Meta(max_length=limits.TOPIC_LENGTH)]
_Schema = Annotated[bytes, msgspec.Meta(max_length=limits.SCHEMA_MAX)]
_EndpointCount = msgspec.Meta(max_length=limits.ENDPOINTS_PER_SERVICE)


def is_internal(service: str) -> bool:
    """Return whether a service belongs to microos itself, and so is hidden from listings."""
    return service.partition(".")[0] == "microos"


class Subscription(msgspec.Struct, frozen=True, array_like=True):
    """A service's subscription to transient messages, as listed in `Instance.subscriptions`.

    Example:
        >>> mailer = microos.Service("mailer")
        >>> @mailer.on("order.*", group="mail", durable=False)
        ... async def notify(order_id: str) -> None: ...
        >>> node.discovery.instances("mailer")[0].subscriptions
        (Subscription(name='mailer.notify', patterns=('order.*',), group='mail'),)
    """

    name: _Text
    """The subscription's name, which is unique on its node."""
    patterns: Annotated[tuple[_Pattern, ...], msgspec.Meta(max_length=limits.TOPIC_PATTERNS)]
    """The topic patterns that the subscription matches."""
    group: _Text = ""
    """The consumer group. Each message is delivered to only one subscriber in the group. If the
    group name is empty, the subscriber receives every message.
    """


class EndpointOptions(msgspec.Struct, frozen=True, array_like=True):
    """The options of `Service.rpc` that callers act on."""

    idempotent: bool = False
    timeout: Annotated[float, msgspec.Meta(gt=0)] | None = None
    is_exportable: bool = True
    """False if the endpoint needs what can't come from another cluster: a scope, or a stream."""


DEFAULT_OPTIONS = EndpointOptions()


class ImportedFrom(msgspec.Struct, frozen=True, array_like=True):
    """Marks the record of a service whose calls a member forwards to another cluster."""

    cluster: _Text
    health: Health
    latency: float
    """The round-trip time to that cluster, in seconds."""


class ServiceRecord(msgspec.Struct, frozen=True, array_like=True):
    """One service instance, as announced by its node."""

    name: _Text
    version: _Text = ""
    port: int = 0
    """The port that the service listens on, or 0 to use the node's port."""
    labels: dict[_Text, _Text] = {}
    endpoints: Annotated[tuple[_Text, ...], _EndpointCount] = ()
    schemas: Annotated[dict[_Text, _Schema], _EndpointCount] = {}
    """JSON Schemas, keyed by endpoint name. Endpoints without a schema are omitted."""
    subscriptions: Annotated[tuple[Subscription, ...], _EndpointCount] = ()
    host: _Text = ""
    """The host that the service listens on, or an empty string to use the node's host."""
    options: dict[str, EndpointOptions] | None = None
    """The options of each endpoint, even an internal one, unless they are the defaults. Built-in
    services announce None, which keeps every node's record small.
    """
    imported: ImportedFrom | None = None


Record = Annotated[tuple[ServiceRecord, ...], msgspec.Meta(max_length=limits.SERVICES_PER_NODE)]
decode_record: Decoder[tuple[ServiceRecord, ...]] = Decoder(Record)


def services_of(member: GossipMember) -> dict[str, Health]:
    """Return a member's services and their health, as of its latest announcement."""
    try:
        records = decode_record(member.record) if member.record else ()
    except RemoteProtocolError:
        return {}
    health = health_of(member)
    names = [each.name for each in records if not (each.imported or is_internal(each.name))]
    return {name: health.for_service(name) for name in names}
