"""The frames of the RPC channel between two nodes.

Each frame is one MessagePack array `[kind, …]`. The caller chooses a call's id, and a process
never reuses one. So calls of both directions, and late frames of finished calls, cannot be
confused.

| kind | frame | sent by | meaning |
|---|---|---|---|
| 1 | `CallFrame` | caller | run this endpoint within so many milliseconds |
| 2 | `ResponseFrame` | callee | the result |
| 3 | `FailureFrame` | callee | the error |
| 4 | `ChunkFrame` | both | more of the body of a call or an answer |
| 5 | `CancelFrame` | caller | stop the handler; no answer is needed |
| 6 | `ClockRequest` | callee | report your clock, because a call may have been delayed |
| 7 | `ClockResponse` | caller | the reading |

A body longer than `limits.RPC_CHUNK` starts in its `CallFrame` or `ResponseFrame` and continues in
Chunks, in order. `size` is then the length of the whole body, else 0. Endpoints are sent by
name, so no negotiation precedes the first call. The time left is sent as a duration, from
which the callee deducts the time in transit (`peer_clock.py`).
New fields are appended with defaults, and older versions skip them.

The decoder enforces every maximum length.
"""

from collections.abc import Mapping
from enum import IntEnum
from typing import Annotated, TypeAlias

import msgspec
from msgspec import Meta

from microos._base import limits
from microos._base.codec import Decoder

FOREVER_MS = (1 << 32) - 1
"""The budget of a call without a deadline."""

SPAN_BYTES = 25
METADATA_KEY_CHARS = 128
ERROR_NAME_CHARS = 64
MESSAGE_BYTES = 4 * limits.KIB
FACTS_MAX = 32
FACT_BYTES = 16 * limits.KIB
"""Maximum length of one text or byte string among the facts. Sized for a traceback."""

FACTS_BYTES = 48 * limits.KIB
"""Shared by the facts, subclass fields and cause messages of one failure."""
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
Fact: TypeAlias = Annotated[str, Meta(max_length=FACT_BYTES)] | int | float | bool | None
ShortString = Annotated[str, Meta(max_length=ERROR_NAME_CHARS)]
Facts = Annotated[dict[ShortString, Fact], Meta(max_length=FACTS_MAX)]
Blobs = Annotated[
    dict[ShortString, Annotated[bytes, Meta(max_length=FACT_BYTES)]], Meta(max_length=FACTS_MAX)
]


class CancelReason(IntEnum):
    """Why a call was cancelled."""

    UNKNOWN = 0
    """A reason that a later version has added."""
    CALLER = 1
    """The task that made the call was cancelled."""
    DEADLINE = 2
    HEDGE = 3
    """Another instance answered first."""
    CONNECTION_LOST = 4
    """Never sent, because each side notices the loss itself."""

    @classmethod
    def _missing_(cls, value: object) -> "CancelReason":
        return cls.UNKNOWN


RETURNS_ITEMS = 1
TAKES_ITEMS = 2
JSON = 4
COMMAND = 8
"""Flags of a call: its caller reads a stream of results; it sends a stream of arguments; its
arguments and its result are JSON; it is made for a command and not by the caller's service."""

LONG_POLL = 16
"""Flag of a call that mostly waits for something to happen, so it is budgeted like a stream."""

STREAMS = RETURNS_ITEMS | TAKES_ITEMS

DEPTH_SHIFT = 8
"""The higher bits of the flags count the handlers that wait for the call (`lanes.py`)."""

INTERNAL = "microos."
"""Prefix of the endpoints that microos itself serves."""

ITEMS = "microos.items"
"""Prefix of the endpoints from which the reader of a stream requests its next items."""


class LoadReport(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The load of a callee, reported with each answer."""

    in_flight: Count
    """Calls of the service that are running or queued, without the one answered."""
    service_us: Count
    """Time from the start of the handler to its result [µs]."""
    cap: Count = 1
    """How many calls of the service can run in parallel."""
    flags: Count = 0
    """1: draining."""


class HandlerResponse(msgspec.Struct, frozen=True):
    """The result of a handler whose answer has metadata."""

    body: bytes
    metadata: Mapping[str, str]


class CallFrame(msgspec.Struct, frozen=True, array_like=True, tag=1, gc=False):
    """Run an endpoint."""

    id: Id
    endpoint: Endpoint
    budget_ms: Milliseconds
    """Time left until the deadline, rounded down. `FOREVER_MS`: there is no deadline."""
    attempt: Count
    """Which attempt of the logical call this is, from 1."""
    metadata: Metadata | None
    size: Count
    """Length of the whole body if it continues in Chunks, else 0 [bytes]."""
    body: BodyChunk
    flags: Count = 0
    span: Annotated[bytes, Meta(max_length=SPAN_BYTES)] = b""
    """The caller's span: 16 bytes of its trace, 8 of the span, and 1 if the trace is sampled."""
    token: Annotated[str, Meta(max_length=limits.TOKEN_BYTES)] = ""
    """Names the account for which the call is made (`auth/_tokens.py`). A number stands for
    the token of the earlier call with this id. A call that continues in Chunks has the token."""
    sent_ms: Count | None = None
    """The caller's monotonic clock when `budget_ms` was computed. None: deduct no transit time."""


class ResponseFrame(msgspec.Struct, frozen=True, array_like=True, tag=2, gc=False):
    """The result of a call."""

    id: Id
    load: LoadReport | None
    size: Count
    """As in `CallFrame`."""
    body: BodyChunk
    metadata: Metadata | None = None


class ErrorSubclass(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The application's own class of an error, and its attributes (`router/_error_classes.py`)."""

    names: Annotated[list[str], Meta(max_length=CLASSES_MAX)]
    """`module:qualname` of the class and its bases outside microos, the most specific first."""
    fields: dict[str, bytes]
    """Encoded attributes by name. Empty bytes stand for a value that could not be sent."""


class ErrorCause(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An error that made a handler fail. The fields are those of `FailureFrame`."""

    error: ShortString
    reason: ShortString
    message: Annotated[str, Meta(max_length=MESSAGE_BYTES)]
    retry_after: Annotated[float, Meta(ge=-1.0, le=1e9)] = -1.0
    facts: Facts | None = None
    blobs: Blobs | None = None
    subclass: ErrorSubclass | None = None


class FailureFrame(msgspec.Struct, frozen=True, array_like=True, tag=3, gc=False):
    """The error of a call. `failure.py` converts errors to and from this frame."""

    id: Id
    load: LoadReport | None
    error: ShortString
    """Name of the class in `microos.errors`."""
    reason: ShortString
    message: Annotated[str, Meta(max_length=MESSAGE_BYTES)]
    retry_after: Annotated[float, Meta(ge=-1.0, le=1e9)] = -1.0
    """How long to wait before a retry [s]; -1: unspecified."""
    facts: Facts | None = None
    blobs: Blobs | None = None
    """The facts that are bytes. msgspec cannot decode a union of text and bytes."""
    subclass: ErrorSubclass | None = None
    causes: Annotated[list[ErrorCause], Meta(max_length=CAUSES_MAX)] = []
    """The `__cause__` chain of a `RemoteError`, ending with the root cause."""


class ChunkFrame(msgspec.Struct, frozen=True, array_like=True, tag=4, gc=False):
    """More of a body."""

    id: Id
    of_call: bool
    """True: of the Call with that id, sent by the caller. False: of the Answer."""
    offset: Count
    """Position of `data` in the body [bytes]."""
    data: Annotated[bytes, Meta(min_length=1, max_length=limits.RPC_CHUNK)]


class CancelFrame(msgspec.Struct, frozen=True, array_like=True, tag=5, gc=False):
    """Stop the handler of a call. The callee sends no answer."""

    id: Id
    reason: CancelReason


class ClockRequest(msgspec.Struct, frozen=True, array_like=True, tag=6, gc=False):
    """Ask the caller for a reading of its clock."""

    requested_ms: Count
    """The callee's monotonic clock."""


class ClockResponse(msgspec.Struct, frozen=True, array_like=True, tag=7, gc=False):
    """The response to a `ClockRequest`."""

    requested_ms: Count
    """Copied from the request."""
    sent_ms: Count
    """The caller's monotonic clock."""


Frame: TypeAlias = (
    CallFrame
    | ResponseFrame
    | FailureFrame
    | ChunkFrame
    | CancelFrame
    | ClockRequest
    | ClockResponse
)

decode_frame: Decoder[Frame] = Decoder(Frame)
"""Return the frame in a body of the channel. Raises RemoteProtocolError if it is invalid."""
