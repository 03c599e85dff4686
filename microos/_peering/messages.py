"""What two clusters send each other: the MessagePack bodies of `POST /api/v1/peering/ACTION`.

| action | request | response with status 200 |
|---|---|---|
| `catalog` | `CatalogRequest` | `Catalog` |
| `call` | `CallRequest` | `CallResult`, or the call's error as a `FailureFrame` |
| `events` | `EventsRequest` | `EventBatch` |

Any other status comes with a `FailureFrame`, and means that the request was refused. A response
without `MEDIA_TYPE` comes from somebody else, such as a proxy.

The clusters are upgraded independently, so new fields must be appended with defaults.
"""

from typing import Annotated

import msgspec
from msgspec import Meta

from microos._base import limits
from microos._kernel.membership.health import Health
from microos.discovery._record import EndpointOptions
from microos.event._log.state_machine import CopyOffset, Position
from microos.event._record import EventRecord
from microos.rpc.messages import SPAN_BYTES, Count, Endpoint, Metadata

PATH = "/api/v1/peering"
MEDIA_TYPE = "application/x-microos-peering"

BODY_MAX = limits.RPC_BODY_MAX + limits.RPC_FRAME_MAX
"""The maximum size of a request or a response."""

EVENTS_WAIT = 1.0
"""Seconds for which a request for events waits for one. A server can't stop in the meantime."""

_Name = Annotated[str, Meta(max_length=limits.TOPIC_LENGTH)]
_Services = Annotated[tuple[_Name, ...], Meta(max_length=limits.ACCOUNT_ITEMS)]
_Patterns = Annotated[tuple[_Name, ...], Meta(max_length=limits.TOPIC_PATTERNS)]


class CatalogRequest(msgspec.Struct, frozen=True, array_like=True):
    services: _Services
    topics: _Patterns


class ExportedService(msgspec.Struct, frozen=True, array_like=True):
    health: Health
    """That of the healthiest instance, or `critical` if there is none."""
    endpoints: Annotated[
        dict[Annotated[Endpoint, Meta(pattern=r"^\w+\Z")], EndpointOptions],
        Meta(max_length=limits.ENDPOINTS_PER_SERVICE),
    ]


class Catalog(msgspec.Struct, frozen=True, array_like=True):
    cluster_id: _Name
    services: dict[str, ExportedService]
    """The requested services, except for those that aren't exported."""
    topics: tuple[str, ...]
    """Likewise, the requested topic patterns."""
    has_leader: bool = True
    """If not, the node may be cut off from instances that other nodes can reach."""


class CallRequest(msgspec.Struct, frozen=True, array_like=True):
    endpoint: Endpoint
    body: bytes
    timeout: Annotated[float, Meta(gt=0)]
    """Seconds, or `inf` for no limit."""
    is_json: bool
    is_repeatable: bool
    """Whether the call may also run elsewhere, as `REPEATABLE` says within a cluster."""
    span: Annotated[bytes, Meta(max_length=SPAN_BYTES)]
    metadata: Metadata
    key: Annotated[str, Meta(max_length=limits.PEERING_KEY_LENGTH)] | None = None


class CallResult(msgspec.Struct, frozen=True, array_like=True, tag=1):
    body: Annotated[bytes, Meta(max_length=limits.RPC_BODY_MAX)]
    metadata: Metadata


class EventsRequest(msgspec.Struct, frozen=True, array_like=True):
    topics: _Patterns
    after: CopyOffset


class EventBatch(msgspec.Struct, frozen=True, array_like=True):
    events: Annotated[
        tuple[tuple[Position, EventRecord], ...], Meta(max_length=limits.EVENT_BATCH_SIZE)
    ]
    offset: CopyOffset
    """Where the next request continues."""
    end: Count
    """The position of the newest event on any topic."""
    has_gap: bool
    """Whether events after the requested position have expired."""
