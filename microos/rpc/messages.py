"""The wire format of the RPC channel between two nodes.

Each frame is a MessagePack array `[kind, …]`. Call IDs are assigned by the caller and are never
reused within a process, so a late frame from a finished call can't be mistaken for part of a new
call. Calls in opposite directions are tracked separately.

| kind | frame | sent by | meaning |
|---|---|---|---|
| 1 | `CallFrame` | caller | run this endpoint within the given time budget |
| 2 | `ResponseFrame` | callee | the result |
| 3 | `FailureFrame` | callee | the error |
| 4 | `ChunkFrame` | both | the next part of a call or response body |
| 5 | `CancelFrame` | caller | stop the handler and don't respond |
| 6 | `ClockRequest` | callee | report your clock, because a call may have been delayed |
| 7 | `ClockResponse` | caller | the clock reading |

A body larger than `limits.RPC_CHUNK` is split into chunks. The first chunk is sent in the
`CallFrame` or `ResponseFrame`, and the rest follow in order as `ChunkFrame`s. In that case `size`
is the length of the full body; otherwise it is 0. Endpoints are identified by name, so no
negotiation is needed before the first call. The deadline is sent as a duration, from which the
callee deducts the transit time (`peer_clock.py`).

New fields are appended with defaults, and older versions ignore them. The decoder enforces all
length limits.

Threads: any.
"""

from collections.abc import Mapping
from enum import IntEnum
from typing import Annotated

import msgspec
from msgspec import Meta

from microos._base import limits
from microos._base.encoding.codec import Decoder

FOREVER_MS = (1 << 32) - 1
"""The time budget that means "no deadline"."""

SPAN_BYTES = 25
METADATA_KEY_CHARS = 128
ERROR_NAME_CHARS = 64
MESSAGE_BYTES = 4 * limits.KIB
FACTS_MAX = 32
FACT_BYTES = 16 * limits.KIB
"""The maximum length of a string or bytes value in `error.facts`, sized to hold a traceback."""

FACTS_BYTES = 48 * limits.KIB
"""The combined size limit for an error's `facts`, custom attributes and cause messages."""
assert MESSAGE_BYTES + FACTS_BYTES + FACT_BYTES <= limits.RPC_FRAME_MAX

CAUSES_MAX = 8
CLASSES_MAX = 16

Id = Annotated[int, Meta(ge=1, le=(1 << 63) - 1)]
Count = Annotated[int, Meta(ge=0, le=(1 << 63) - 1)]
Milliseconds = Annotated[int, Meta(ge=0, le=FOREVER_MS)]
BodyChunk = Annotated[bytes, Meta(max_length=limits.RPC_CHUNK)]
Endpoint = Annotated[str, Meta(max_length=limits.ENDPOINT_LENGTH)]
Metadata = Annotated[
    dict[
        Annotated[str, Meta(max_length=METADATA_KEY_CHARS)],
        Annotated[str, Meta(max_length=limits.RPC_METADATA_MAX)],
    ],
    Meta(max_length=limits.RPC_METADATA_PAIRS),
]
Fact = Annotated[str, Meta(max_length=FACT_BYTES)] | int | float | bool | None
ShortString = Annotated[str, Meta(max_length=ERROR_NAME_CHARS)]
Facts = Annotated[dict[ShortString, Fact], Meta(max_length=FACTS_MAX)]
Blobs = Annotated[
    dict[ShortString, Annotated[bytes, Meta(max_length=FACT_BYTES)]], Meta(max_length=FACTS_MAX)
]


class CancelReason(IntEnum):
    """Why a call was cancelled."""

    UNKNOWN = 0
    """An unrecognized reason, sent by a newer version of microos."""
    CALLER = 1
    """The task that made the call was cancelled."""
    DEADLINE = 2
    HEDGE = 3
    """The call was hedged, and another instance responded first."""
    CONNECTION_LOST = 4
    """The connection was lost.

    This reason is never sent over the wire, because each side detects the loss independently.
    """

    @classmethod
    def _missing_(cls, value: object) -> CancelReason:
        return cls.UNKNOWN


RETURNS_ITEMS = 1
TAKES_ITEMS = 2
JSON = 4
COMMAND = 8
"""Call flags.

`RETURNS_ITEMS` marks a server-streaming call, and `TAKES_ITEMS` marks a client-streaming call.
`JSON` indicates that the arguments and result are encoded as JSON. `COMMAND` indicates that the
call is made on behalf of an admin command rather than the caller's service.
"""

LONG_POLL = 16
"""Marks a long poll. Long polls are mostly idle, so they count against the limit for streams."""

STREAMS = RETURNS_ITEMS | TAKES_ITEMS

APPLICATION = 32
"""Marks a call that an application or an operator made, which can only reach a service."""

CONSOLE = 64
"""Marks a `COMMAND` call whose caller presented the node's HTTP token instead of an account's."""

REPEATABLE = 128
"""Marks a request that may run elsewhere too. An endpoint that isn't idempotent declines it."""

DEPTH_SHIFT = 8
"""The bit offset within the flags at which the call's nesting depth is stored (`lanes.py`)."""

DEPTH_BITS = 0xFF << DEPTH_SHIFT

FOR_PEERING = 1 << 16
"""Marks another cluster's call, which yields to our own, and mustn't fail over to a third."""

SAGA = 1 << 17
"""Marks a saga's call, which mustn't fail over to another cluster."""

GROUP_SHIFT = 24
GROUP_BITS = 0xFFFFFFFF << GROUP_SHIFT
"""The `group_tag` of the consumer group whose handler has caused the call, or 0."""

NO_FAILOVER = FOR_PEERING | SAGA
"""A call with either of these flags never fails over.

Otherwise, another cluster could overload what we haven't exported, and a step could fail over by
way of a second service, whether that runs here or in the cluster that the step has named.
"""

INHERITED = NO_FAILOVER | GROUP_BITS
"""The flags that a handler's own calls get too."""

DRAINING = 1
"""The bit in `LoadReport.flags` that is set while the callee rejects new calls."""

INTERNAL_PREFIX = "microos."
"""The prefix of the endpoints that microos itself serves."""

ITEMS_PREFIX = "microos.items"
"""The prefix of the endpoints from which a stream's reader requests more items."""


class LoadReport(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The callee's load, piggybacked on every response."""

    in_flight: Count
    """The number of running and queued calls to the service, excluding this one."""
    service_us: Count
    """The handler's execution time, in microseconds."""
    cap: Count = 1
    """The number of calls that the service can run in parallel."""
    flags: Count = 0
    """Status flags, of which only `DRAINING` is defined."""


class HandlerResponse(msgspec.Struct, frozen=True):
    """A handler's encoded result together with its response metadata."""

    body: bytes
    metadata: Mapping[str, str]


class CallFrame(msgspec.Struct, frozen=True, array_like=True, tag=1, gc=False):
    """A request to run an endpoint."""

    id: Id
    endpoint: Endpoint
    budget_ms: Milliseconds
    """The time remaining until the deadline, rounded down, or `FOREVER_MS` for no deadline."""
    attempt: Count
    """The attempt number within the logical call, starting at 1."""
    metadata: Metadata | None
    size: Count
    """The length of the full body in bytes if it is chunked, and otherwise 0."""
    body: BodyChunk
    flags: Count = 0
    span: Annotated[bytes, Meta(max_length=SPAN_BYTES)] = b""
    """The caller's span context: a 16-byte trace ID, an 8-byte span ID, and the trace flags."""
    token: Annotated[str, Meta(max_length=limits.TOKEN_BYTES)] = ""
    """The access token of the calling account (`auth/_tokens.py`).

    If the value is a decimal number, it is the ID of an earlier call whose token should be reused.
    Chunked calls always carry the full token.
    """
    sent_ms: Count | None = None
    """The time on the caller's monotonic clock at which `budget_ms` was computed.

    If this is None, the callee doesn't subtract the transit time from the budget.
    """


class ResponseFrame(msgspec.Struct, frozen=True, array_like=True, tag=2, gc=False):
    """The result of a successful call."""

    id: Id
    load: LoadReport | None
    size: Count
    """The length of the full body in bytes if it is chunked, and otherwise 0."""
    body: BodyChunk
    metadata: Metadata | None = None


class ErrorSubclass(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An application-defined error class and its attributes (`router/_calls/error_classes.py`)."""

    names: Annotated[list[str], Meta(max_length=CLASSES_MAX)]
    """The stable names of the class and its non-microos bases, most specific first."""
    fields: dict[str, bytes]
    """The encoded attributes, keyed by name. A value is `b""` if it couldn't be sent."""
    shown: dict[str, bytes] | None = None
    """The public fields as JSON, with their secrets masked. A stored error may have None."""
    path: str = ""
    """The class's `module:qualname`, which only helps to choose among classes of the same name."""
    is_declared: bool = False
    """Unused. It keeps the later fields at their positions in stored data."""
    has_explicit_message: bool = False
    """Whether the message was passed to `MicroosError.__init__`, rather than made from fields."""


class ErrorCause(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One error in the `__cause__` chain of a failure. The fields match those of `FailureFrame`."""

    error: ShortString
    reason: ShortString
    message: Annotated[str, Meta(max_length=MESSAGE_BYTES)]
    retry_after: Annotated[float, Meta(ge=-1.0, le=1e9)] = -1.0
    facts: Facts | None = None
    blobs: Blobs | None = None
    subclass: ErrorSubclass | None = None


class FailureFrame(msgspec.Struct, frozen=True, array_like=True, tag=3, gc=False):
    """The error of a failed call. `failure.py` converts exceptions to and from this frame."""

    id: Id
    load: LoadReport | None
    error: ShortString
    """The name of a class in `microos.errors`."""
    reason: ShortString
    message: Annotated[str, Meta(max_length=MESSAGE_BYTES)]
    retry_after: Annotated[float, Meta(ge=-1.0, le=1e9)] = -1.0
    """Seconds to wait before retrying, or -1 if unspecified."""
    facts: Facts | None = None
    blobs: Blobs | None = None
    """The bytes values in `facts`, sent separately because msgspec can't decode `str | bytes`."""
    subclass: ErrorSubclass | None = None
    causes: Annotated[list[ErrorCause], Meta(max_length=CAUSES_MAX)] = []
    """The `__cause__` chain of a `RemoteError`, ending with the root cause."""
    is_from_application: bool = False
    """Whether the callee's own code created the error, as opposed to microos."""


class ChunkFrame(msgspec.Struct, frozen=True, array_like=True, tag=4, gc=False):
    """The next part of a chunked body."""

    id: Id
    of_call: bool
    """True if this continues a `CallFrame`, and False if it continues a `ResponseFrame`."""
    offset: Count
    """The byte offset of `data` within the body."""
    data: Annotated[bytes, Meta(min_length=1, max_length=limits.RPC_CHUNK)]


class CancelFrame(msgspec.Struct, frozen=True, array_like=True, tag=5, gc=False):
    """A request to stop a call's handler. The callee doesn't respond."""

    id: Id
    reason: CancelReason


class ClockRequest(msgspec.Struct, frozen=True, array_like=True, tag=6, gc=False):
    """A request for a reading of the caller's clock."""

    requested_ms: Count
    """The time on the callee's monotonic clock at which the request was sent."""


class ClockResponse(msgspec.Struct, frozen=True, array_like=True, tag=7, gc=False):
    """The response to a `ClockRequest`."""

    requested_ms: Count
    """The `requested_ms` value from the corresponding `ClockRequest`."""
    sent_ms: Count
    """The time on the caller's monotonic clock at which the response was sent."""


Frame = (
    CallFrame
    | ResponseFrame
    | FailureFrame
    | ChunkFrame
    | CancelFrame
    | ClockRequest
    | ClockResponse
)

decode_frame: Decoder[Frame] = Decoder(Frame)
"""Decodes one frame of the RPC channel, raising `RemoteProtocolError` if it is malformed."""
