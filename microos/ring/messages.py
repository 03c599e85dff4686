"""The requests that store cores send to each other, each with one answer, as calls of one endpoint.

A message is a MessagePack array `[kind, …]`. Every request begins with these fields:

| field | meaning |
|---|---|
| boot | the boot that the request is for; a later one only answers `WRONG_BOOT` |
| revision | revision of the sender's ring |
| stamp | the sender's clock |

| kind | request | purpose | repeatable |
|---|---|---|---|
| 1 | Read | return the entry of one name | yes |
| 2 | Write | store an entry if it is newer | yes |
| 3 | Prepare | promise to refuse older ballots, and return the entry | yes |
| 4 | Accept | store a conditional entry, unless a newer ballot was promised | yes |
| 5 | Compare | compare the digests of some slots | yes |
| 6 | List | return a page of the names and versions of a slot | yes |
| 7 | Fetch | return the entries of some names | yes |
| 8 | Keep | store these tombstones where they are newer | yes |
| 9 | Purge | remove these tombstones, which every owner has | yes |
| 11 | Do | coordinate a conditional write, or the read before it | yes, at the same coordinator |
| 12 | Many | several Read, Write, Prepare and Accept, in order | yes |
| 13 | ReadMany | return the versions of some names, and the entries if requested | yes |
| 14 | WriteMany | store plain entries where they are newer, and return the clock | yes |
| 15 | Find | return a page of the names of values that begin with a prefix, over all slots | yes |
| 16 | Watch | add keys to the sender's change stream, and remove others | in a new stream |
| 17 | Poll | wait for the next changes of that stream | in a new stream |
| 18 | Forward | pass a `CoordinateRequest` on to a coordinator that the sender can't reach | yes |

An answer contains what the sender needs to decide whether the answer counts.
"""

from collections.abc import Callable, Iterable
from typing import Annotated, Any, TypeVar

import msgspec

from microos._base import limits
from microos._base.codec import Decoder
from microos._base.types import NodeId
from microos.errors import RemoteProtocolError
from microos.ring.entry import HEADER_SIZE, NO_HEAD, VERSION_SIZE

T = TypeVar("T")

_Name = Annotated[bytes, msgspec.Meta(min_length=2, max_length=limits.KV_NAME_MAX)]
_Version = Annotated[bytes, msgspec.Meta(min_length=16, max_length=16)]
_Entry = Annotated[
    bytes,
    msgspec.Meta(
        min_length=HEADER_SIZE, max_length=HEADER_SIZE + VERSION_SIZE + limits.KV_VALUE_MAX
    ),
]
_Head = Annotated[bytes, msgspec.Meta(min_length=HEADER_SIZE, max_length=HEADER_SIZE)]
HEAD_SIZE = len(NO_HEAD)
_Slot = Annotated[int, msgspec.Meta(ge=0, lt=limits.RING_SLOTS)]
_Node = Annotated[NodeId, msgspec.Meta(max_length=32)]
_U64 = Annotated[int, msgspec.Meta(ge=0)]
_Stamp = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]

RequestId = tuple[_Node, _U64, _U64]
"""The node id, boot id and operation number at the origin of a request."""


class ReplicaCode:
    """Why an answer counts or does not: bits of a plain int, because every answer is tested."""

    OK = 0
    NEWER_SLOT = 1
    """The slot has changed since the ring revision of the request."""
    BEHIND = 2
    """The sender has a newer ring than the receiver."""
    UNSYNCED = 4
    """The receiver's copy is not whole yet, so it has no vote."""
    NEWER_VERSION = 8
    """The receiver has a newer entry. The answer contains its head."""
    REJECTED = 16
    """A newer ballot was promised, the change stream is unknown, or a `CoordinateRequest` wasn't forwarded."""
    WRONG_BOOT = 32
    """The process that the request is for no longer runs."""
    FULL = 64
    """There is no memory for the entry."""
    TOO_OLD = 128
    """The key has no entry, and the value is not above the floor: it may have been deleted."""
    LATE = 256
    """The request was too late for its TTLs to be trusted, and had no effect (`transit.py`).
    In a `CoordinateResponse`: the outcome isn't known yet. Either way, the sender treats the request as lost."""


class TimestampedMessage(msgspec.Struct, frozen=True, array_like=True, kw_only=True, gc=False):
    """The field that every request and response ends with."""

    sent: _U64 = 0
    """The sender's uptime in ms when it sent the message; 0 if not recorded (`transit.py`)."""


class RingRequest(TimestampedMessage, frozen=True, array_like=True, gc=False):
    """The fields that every request begins with."""

    boot: _U64
    revision: _U64
    stamp: _Stamp


class KeyReadRequest(RingRequest, frozen=True, array_like=True, tag=1, gc=False):
    slot: _Slot
    name: _Name
    head_only: bool = False
    """Whether the value is not needed."""


class KeyWriteRequest(RingRequest, frozen=True, array_like=True, tag=2, gc=False):
    slot: _Slot
    name: _Name
    entry: _Entry
    repair: bool = False
    """Whether this is a read repair. A repair honors a newer promise."""


class PaxosPrepare(RingRequest, frozen=True, array_like=True, tag=3, gc=False):
    slot: _Slot
    name: _Name
    ballot: _Version


class PaxosAccept(RingRequest, frozen=True, array_like=True, tag=4, gc=False):
    slot: _Slot
    name: _Name
    entry: _Entry
    """Its version is the ballot."""


class CompareDigestsRequest(RingRequest, frozen=True, array_like=True, tag=5):
    digests: Annotated[tuple[tuple[_Slot, _U64], ...], msgspec.Meta(max_length=limits.RING_SLOTS)]


class ListSlotRequest(RingRequest, frozen=True, array_like=True, tag=6, gc=False):
    slot: _Slot
    digest: _U64
    after: Annotated[bytes, msgspec.Meta(max_length=limits.KV_NAME_MAX)] = b""


class FetchKeysRequest(RingRequest, frozen=True, array_like=True, tag=7):
    slot: _Slot
    names: Annotated[tuple[_Name, ...], msgspec.Meta(max_length=limits.KV_PAGE_NAMES)]


class StoreTombstonesRequest(RingRequest, frozen=True, array_like=True, tag=8):
    slot: _Slot
    entries: Annotated[
        tuple[tuple[_Name, _Entry], ...], msgspec.Meta(max_length=limits.KV_PAGE_NAMES)
    ]


class PurgeTombstonesRequest(RingRequest, frozen=True, array_like=True, tag=9):
    slot: _Slot
    names: Annotated[
        tuple[tuple[_Name, _Version], ...], msgspec.Meta(max_length=limits.KV_PAGE_NAMES)
    ]


class CoordinateRequest(RingRequest, frozen=True, array_like=True, tag=11, gc=False):
    slot: _Slot
    name: _Name
    entry: _Entry | None
    """The entry to write; the coordinator sets its version. None: only read."""
    condition: _Version
    """The version that the key must have; all zeros: no value."""
    budget_ms: _U64
    """How long the sender waits for the answer."""
    is_update: bool = False
    """Whether a read begins an update, or a write completes one. That write is served before all
    others."""
    id: RequestId | None = None
    """Lets the coordinator recognize duplicates (`relay.py`)."""


class ForwardToCoordinator(RingRequest, frozen=True, array_like=True, tag=18, gc=False):
    coordinator: _Node
    request: CoordinateRequest


class MultiReadRequest(RingRequest, frozen=True, array_like=True, tag=13):
    names: Annotated[
        tuple[tuple[_Slot, _Name], ...],
        msgspec.Meta(min_length=1, max_length=limits.KV_BATCH_MAX),
    ]
    entries: _U64 = 0
    """Number of names, from the first one, whose entries are to be returned as well."""


class MultiWriteRequest(RingRequest, frozen=True, array_like=True, tag=14):
    entries: Annotated[
        tuple[tuple[_Slot, _Name, _Entry], ...], msgspec.Meta(max_length=limits.KV_BATCH_MAX)
    ]
    """If empty, the request only asks for the owner's clock."""


class ScanKeysRequest(RingRequest, frozen=True, array_like=True, tag=15, gc=False):
    prefix: Annotated[bytes, msgspec.Meta(max_length=limits.KV_NAME_MAX)]
    """Empty: names of all buckets."""
    after: Annotated[bytes, msgspec.Meta(max_length=limits.KV_NAME_MAX)]


class WatchKeysRequest(RingRequest, frozen=True, array_like=True, tag=16):
    stream: _U64
    is_new: bool
    """Whether it opens the stream, which replaces the sender's earlier one."""
    add: Annotated[tuple[tuple[_Slot, _Name], ...], msgspec.Meta(max_length=limits.KV_WATCH_BATCH)]
    remove: Annotated[tuple[_Name, ...], msgspec.Meta(max_length=limits.KV_WATCH_BATCH)]


class PollKeysRequest(RingRequest, frozen=True, array_like=True, tag=17, gc=False):
    stream: _U64


SingleKeyRequest = KeyReadRequest | KeyWriteRequest | PaxosPrepare | PaxosAccept
"""The requests of user operations: one name each, answered by one `ReplicaResponse`."""

AnyRingRequest = (
    SingleKeyRequest
    | CompareDigestsRequest
    | ListSlotRequest
    | FetchKeysRequest
    | StoreTombstonesRequest
    | PurgeTombstonesRequest
    | CoordinateRequest
    | MultiReadRequest
    | MultiWriteRequest
    | ScanKeysRequest
    | WatchKeysRequest
    | PollKeysRequest
    | ForwardToCoordinator
)


class RingRequestBatch(msgspec.Struct, frozen=True, array_like=True, tag=12):
    """The requests of one node to another in one turn of its loop."""

    requests: Annotated[
        tuple[SingleKeyRequest, ...], msgspec.Meta(min_length=1, max_length=limits.KV_BATCH_MAX)
    ]


class RingResponse(TimestampedMessage, frozen=True, array_like=True, gc=False):
    """The fields that every answer begins with."""

    code: int
    revision: _U64
    stamp: _Stamp


class ReplicaResponse(RingResponse, frozen=True, array_like=True, tag=1, gc=False):
    """The answer to Read, Write, Prepare, Accept, Keep and Purge."""

    entry: _Entry | None = None
    """The present entry, for Read and Prepare; the head of a newer entry, for Write."""
    promised: Annotated[bytes, msgspec.Meta(max_length=16)] = b""
    """The newer ballot, if the request was refused because of it."""


class CompareDigestsResponse(RingResponse, frozen=True, array_like=True, tag=2):
    """The answer to Compare. It covers the slots whose position is the same on both nodes."""

    equal: tuple[_Slot, ...] = ()
    different: tuple[_Slot, ...] = ()
    unsynced: tuple[_Slot, ...] = ()
    """The slots in either list whose copy at the receiver is not whole."""


class ListSlotResponse(RingResponse, frozen=True, array_like=True, tag=3):
    """The answer to List: the names after `after`, with versions. The copy need not be whole."""

    equal: bool = False
    """Whether the digests are equal, so that there is nothing to list."""
    names: tuple[tuple[_Name, _Version], ...] = ()
    last: bool = True
    gc_watermark: Annotated[bytes, msgspec.Meta(max_length=VERSION_SIZE)] = b""
    """The highest version of any tombstone purged from the slot."""


class FetchKeysResponse(RingResponse, frozen=True, array_like=True, tag=4):
    """The answer to Fetch: as many entries as fit in a page, in the order of the request."""

    entries: tuple[tuple[_Name, _Entry], ...] = ()


class CoordinateResponse(RingResponse, frozen=True, array_like=True, tag=6, gc=False):
    """The response to Do and Forward."""

    version: Annotated[bytes, msgspec.Meta(max_length=16)] = b""
    """The version that was written, or the one that was found instead."""
    error: str = ""
    """Class name of the error; empty if the operation succeeded."""
    reason: str = ""
    message: str = ""
    entry: _Entry | None = None
    """The entry that a read found."""


class MultiReadResponse(RingResponse, frozen=True, array_like=True, tag=8):
    """The answer to ReadMany: one head for each name, in order."""

    heads: Annotated[
        tuple[Annotated[bytes, msgspec.Meta(max_length=HEAD_SIZE)], ...],
        msgspec.Meta(max_length=limits.KV_BATCH_MAX),
    ]
    """Version and flags; empty where this copy has no vote."""
    entries: Annotated[tuple[_Entry | None, ...], msgspec.Meta(max_length=limits.KV_BATCH_MAX)] = ()
    """As many of the requested entries as fit in a page."""


class MultiWriteResponse(RingResponse, frozen=True, array_like=True, tag=9, gc=False):
    """The answer to WriteMany: one code for each entry, in order; 0 if it was stored.

    `code` is OK if `stamp` counts: all copies of this owner are whole, and it knows the sender's
    ring.
    """

    codes: Annotated[bytes, msgspec.Meta(max_length=limits.KV_BATCH_MAX)]


class ScanKeysResponse(RingResponse, frozen=True, array_like=True, tag=10):
    """The answer to Find."""

    names: Annotated[tuple[_Name, ...], msgspec.Meta(max_length=limits.KV_PAGE_NAMES)]
    partial: Annotated[bytes, msgspec.Meta(max_length=limits.RING_SLOTS // 8)]
    """The owned slots whose copy is not whole, as a bit set (`ring.py`); empty for none."""

    @property
    def is_last(self) -> bool:
        return len(self.names) < limits.KV_PAGE_NAMES


class KeyChangesResponse(RingResponse, frozen=True, array_like=True, tag=11):
    """The response to Poll and, without heads, to Watch."""

    heads: Annotated[
        tuple[tuple[_Name, _Head | None], ...], msgspec.Meta(max_length=limits.KV_WATCH_BATCH)
    ] = ()
    """The head of each entry that has changed; None if the owner has no entry."""


AnyRingResponse = (
    ReplicaResponse
    | CompareDigestsResponse
    | ListSlotResponse
    | FetchKeysResponse
    | CoordinateResponse
    | MultiReadResponse
    | MultiWriteResponse
    | ScanKeysResponse
    | KeyChangesResponse
)


class RingResponseBatch(msgspec.Struct, frozen=True, array_like=True, tag=7):
    """The answer to Many: answers to the first requests, in order, as many as fit in a page."""

    responses: Annotated[
        tuple[ReplicaResponse, ...], msgspec.Meta(min_length=1, max_length=limits.KV_BATCH_MAX)
    ]


def _check_versions(stamp: int, versions: Iterable[bytes]) -> None:
    """Reject versions, or entries that begin with them, above the sender's clock.

    No correct node has such a version. If a receiver stored it, no later write would be newer.
    """
    too_high = (stamp + 1).to_bytes(8, "big")
    for version in versions:
        if version >= too_high:
            raise RemoteProtocolError(
                f"expected versions up to the sender's clock {stamp}, "
                f"found {version[:VERSION_SIZE].hex()}"
            )


def _check_all(messages: Iterable[Any]) -> None:
    for message in messages:
        check = VERSION_CHECKS.get(type(message))
        if check is not None:
            check(message)


VERSION_CHECKS: dict[type, Callable[[Any], None]] = {
    KeyWriteRequest: lambda m: _check_versions(m.stamp, (m.entry,)),
    PaxosPrepare: lambda m: _check_versions(m.stamp, (m.ballot,)),
    PaxosAccept: lambda m: _check_versions(m.stamp, (m.entry,)),
    StoreTombstonesRequest: lambda m: _check_versions(m.stamp, [entry for _, entry in m.entries]),
    PurgeTombstonesRequest: lambda m: _check_versions(m.stamp, [version for _, version in m.names]),
    MultiWriteRequest: lambda m: _check_versions(m.stamp, [entry for _, _, entry in m.entries]),
    RingRequestBatch: lambda m: _check_all(m.requests),
    ReplicaResponse: lambda m: _check_versions(m.stamp, (m.entry or b"", m.promised)),
    ListSlotResponse: lambda m: _check_versions(m.stamp, (m.gc_watermark,)),
    FetchKeysResponse: lambda m: _check_versions(m.stamp, [entry for _, entry in m.entries]),
    RingResponseBatch: lambda m: _check_all(m.responses),
}
"""By kind: how to check the versions that the receiver may store. Other kinds have none."""


def _with_version_check(decode: Decoder[T]) -> Callable[[bytes | memoryview], T]:
    """Return a decoder that also rejects impossible versions with a `RemoteProtocolError`."""

    def decode_and_check(data: bytes | memoryview) -> T:
        message = decode(data)
        check = VERSION_CHECKS.get(type(message))
        if check is not None:
            check(message)
        return message

    return decode_and_check


decode_request = _with_version_check(
    Decoder[AnyRingRequest | RingRequestBatch](AnyRingRequest | RingRequestBatch)
)
decode_response_batch = _with_version_check(Decoder[RingResponseBatch](RingResponseBatch))
decode_response = _with_version_check(Decoder[AnyRingResponse](AnyRingResponse))
