"""What two clusters send each other, in MessagePack.

| action | request | response with status 200 |
|---|---|---|
| `catalog` | `CatalogRequest` | `Catalog` |
| `call` | `CallRequest` | `CallResult`, or the call's error as a `FailureFrame` |
| `events` | `EventsRequest` | `EventBatch` |

Any other status comes with a `FailureFrame`, and means that the request was refused. A response
without `MEDIA_TYPE` comes from somebody else, such as a proxy.

Calls, and the polls of a peering that has services, travel on a WebSocket at `PATH/SOCKET`, as
lists of `SocketFrame`. Any other request is the body of `POST PATH/ACTION`.

The clusters are upgraded independently, so new fields must be appended with defaults.
"""

from typing import Annotated

import msgspec
from msgspec import Meta

from microos._base import limits
from microos._kernel.membership.health import Health
from microos.discovery._record import EndpointOptions
from microos.event._log.commands import CopyOffset
from microos.event._log.provenance import PERIODS_MAX, EventPeriod, Position, Provenance
from microos.event._record import EventRecord
from microos.event._topic import matches_any
from microos.rpc.messages import SPAN_BYTES, Count, Endpoint, Metadata

PROTOCOL = 1
"""Raise this when an importer has to tell that its provider is too old. 0.7 requires 1."""

PATH = "/api/v1/peering"
SOCKET = "calls"
MEDIA_TYPE = "application/x-microos-peering"

BODY_MAX = limits.RPC_BODY_MAX + limits.RPC_FRAME_MAX
"""The maximum size of a request or a response."""

PART_MAX = 32 * limits.KIB
MESSAGE_MAX = 4 * PART_MAX
"""The maximum sizes of a body's part, and of a message on the WebSocket."""

EVENTS_WAIT = 1.0
"""Seconds for which a request for events waits for one. A server can't stop in the meantime."""

SILENCE_MAX = 30.0
"""Seconds without progress after which a connection is closed, with the requests that are on it.

A dead socket gets no new calls much sooner. The old ones stay, because TCP survives short outages.
"""

_Name = Annotated[str, Meta(max_length=limits.TOPIC_LENGTH)]
_Services = Annotated[tuple[_Name, ...], Meta(max_length=limits.ACCOUNT_ITEMS)]
_Patterns = Annotated[tuple[_Name, ...], Meta(max_length=limits.TOPIC_PATTERNS)]
_Topics = Annotated[tuple[_Name, ...], Meta(max_length=limits.PEERING_TOPICS_MAX)]


class BodyPart(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """A request or a response, or a piece of one."""

    id: Count
    """The importer numbers its requests, and a response repeats the number."""
    subject: Annotated[str, Meta(max_length=16)] | int
    """A request's action, or a response's status."""
    size: Annotated[int, Meta(ge=0, le=BODY_MAX)]
    """The size of the whole body."""
    offset: Count
    data: Annotated[bytes, Meta(max_length=PART_MAX)]


class CancelRequest(msgspec.Struct, frozen=True, array_like=True, tag=2):
    id: Count


class SocketPing(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """Asks for `BytesReceived`. The protocol's own ping would only reach the web server."""


class BytesReceived(msgspec.Struct, frozen=True, array_like=True, tag=4):
    total: Count
    """The size of all messages that have arrived on this socket."""


class GoAway(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """Asks the importer to finish its calls on this socket, and to send new ones on another."""


SocketFrame = BodyPart | CancelRequest | SocketPing | BytesReceived | GoAway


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
    has_leader: bool
    """If not, the node may be cut off from instances that other nodes can reach."""
    has_kafka: bool
    """Whether the cluster's topics are in Kafka, so that it can't export any."""
    protocol: int
    """The provider's `PROTOCOL`."""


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
    topics: _Topics
    """The topics and patterns to read. Without any, the response only describes the log."""
    after: CopyOffset
    """A new reader names no cluster, and isn't told about the events that were gone before."""
    until: Position | None = None
    """The last position to read."""
    without: _Topics = ()
    """The topics and patterns to leave out, except for a topic that `topics` names."""
    waiting: _Topics = ()
    """Asks which of these topics and patterns are still refused."""
    size_max: Count = BODY_MAX
    """The bytes that the events may have. The first one is sent regardless."""
    period: EventPeriod | None = None
    """The latest period that the reader knows."""
    takes_markers: bool = False
    """Whether values may have secret markers, which releases up to 0.7 can't read."""

    def leaves_out(self, topic: str) -> bool:
        return topic not in self.topics and matches_any(self.without, topic)


class EventBatch(msgspec.Struct, frozen=True, array_like=True):
    events: Annotated[
        tuple[tuple[Position, EventRecord], ...], Meta(max_length=limits.EVENT_BATCH_SIZE)
    ]
    offset: CopyOffset
    """Where the next request continues."""
    end: Count
    """The position of the newest event on any topic."""
    has_gap: bool
    """Whether events after the requested position have expired or been lost."""
    provenance: Provenance = Provenance()
    refused: Annotated[dict[_Name, str], Meta(max_length=2 * limits.PEERING_TOPICS_MAX)] = {}
    """Why topics or patterns can't be read. The batch ends before their first event."""
    expired: Position = 0
    """The position of the newest expired event on any topic."""
    periods: Annotated[tuple[EventPeriod, ...], Meta(max_length=PERIODS_MAX)] = ()
    """The log's periods, unless the reader knows the latest."""
