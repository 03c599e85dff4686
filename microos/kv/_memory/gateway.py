"""Authorizes the store requests of untrusted clients, and runs them on this owner's core.

    client (`ring/delegation.py`) ─▶ authorize ─▶ rebuild the request ─▶ `StoreDriver` ─▶ replicas

Invariants:

- A client supplies only names, values, TTLs, amounts and conditions. This node computes the slots,
  timestamps, ring revisions and entry headers, and derives request IDs from the connection.
- A response that reveals a value requires `kv.read`, even if the operation also writes.
- A change stream is authorized whenever it is about to respond, with the policy and the token of
  that moment. It is closed as soon as it covers a bucket that the client may no longer read.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from hashlib import blake2b
from typing import Any, NoReturn

from msgspec.structs import replace

from microos._base import limits
from microos._base.callbacks import do_nothing
from microos._base.codec import encode
from microos._base.exceptions import public_error_name
from microos._base.security.access import on_behalf_of
from microos._base.types import NodeId, is_untrusted, registered_id, untrusted_node_id
from microos._kernel.calls.incoming import IncomingCall
from microos._kernel.execution.scheduler import Waiter
from microos._kernel.kernel import Kernel
from microos.errors import MicroosError, OverloadedError, RemoteProtocolError, UnauthorizedError
from microos.kv._durable.store import DurableStore
from microos.kv._memory.bucket import durable_bucket_error, find_buckets
from microos.kv._memory.coordinator import BeginOperation
from microos.kv._memory.driver import StoreDriver
from microos.kv._memory.gateway_channel import ENDPOINTS
from microos.ring.core import StoreCore
from microos.ring.entry import (
    CONDITIONAL,
    EVICTABLE,
    FLAGS_OFFSET,
    HEADER_SIZE,
    KEEPS_EXPIRY,
    NO_VERSION,
    VERSION_SIZE,
    bucket_of,
    expiry_of,
    is_tombstone,
    name_of,
    pack_entry,
    slot_of_name,
    tombstone,
)
from microos.ring.get import UNDECIDED
from microos.ring.messages import (
    AnyRingResponse,
    CoordinateRequest,
    CoordinateResponse,
    DelegatedGet,
    DelegatedGetMany,
    DelegatedPut,
    DelegatedResult,
    DelegatedScan,
    DelegatedWork,
    DelegateRequest,
    DelegateResponse,
    ForwardToCoordinator,
    KeyChangesResponse,
    PollKeysRequest,
    ReplicaCode,
    WatchKeysRequest,
    decode_client_request,
)
from microos.ring.scan import ScanPage

BUDGET_MAX_MS = 3_600_000
"""An operation ends after this many milliseconds, however long the client is prepared to wait."""


class StoreGateway:
    """Serves the in-memory store to untrusted clients."""

    def __init__(self, kernel: Kernel, driver: StoreDriver, durable: DurableStore) -> None:
        self._kernel = kernel
        self._access = kernel.access
        self._driver = driver
        self._durable = durable.declared
        self._require_embedded = durable.state_machine.require_embedded
        self._load: dict[NodeId, int] = {}
        """The weight of each machine's running operations, in the units of `KV_OPERATIONS_MAX`."""
        self._handlers: dict[type, Callable[[Any, IncomingCall], Any]] = {
            DelegateRequest: self._delegate,
            CoordinateRequest: self._coordinate,
            ForwardToCoordinator: self._coordinate,
            WatchKeysRequest: self._watch,
            PollKeysRequest: self._poll,
        }

    def serve(self) -> None:
        """Accept the clients' requests."""
        kernel = self._kernel
        for endpoint in dict.fromkeys(ENDPOINTS[kind] for kind in self._handlers):
            # A draining owner keeps its slots until it has handed them over.
            kernel.gateway.serve(endpoint, self._serve, while_draining=True)
        kernel.state_machines.on_history_replaced(self._reset)

    def _reset(self) -> None:
        self._load = {}  # The old core's operations never finish.

    async def _serve(self, call: IncomingCall) -> bytes:
        request = decode_client_request(call.body)
        response: bytes = await self._handlers[type(request)](request, call)
        return response

    def _authorize_key(self, name: bytes, *operations: str) -> int:
        """Authorize operations on a key, and return its slot, for which no client is trusted."""
        bucket = bucket_of(name)
        for operation in operations:
            self._access.require(operation, bucket)
        self._require_embedded(bucket)
        if bucket in self._durable.names:
            raise durable_bucket_error(bucket)
        return slot_of_name(name)

    def _admit(self, call: IncomingCall, count: int = 1) -> Callable[[], None]:
        """Count operations against their machine's limit, and return a function that ends them."""
        load = self._load  # `_reset` replaces this, and a late `release` mustn't touch the new one.
        machine = registered_id(call.caller)
        units = count + len(call.body) // limits.KV_OPERATION_BYTES
        if load.get(machine, 0) >= limits.KV_CLIENT_OPERATIONS_MAX:
            raise OverloadedError(
                "too many of this machine's store operations are in flight; reduce concurrency"
            )
        load[machine] = load.get(machine, 0) + units

        def release() -> None:
            load[machine] -= units
            if not load[machine]:
                del load[machine]

        return release

    # Reads, scans and unconditional writes.

    async def _delegate(self, request: DelegateRequest, call: IncomingCall) -> bytes:
        """Run a client's reads, unconditional writes or scan, and return a result for each."""
        budget_ms = min(request.budget_ms, BUDGET_MAX_MS)
        deadline = self._driver.deadline_after(budget_ms / 1000.0)
        is_batchable = all(isinstance(work, DelegatedGet | DelegatedPut) for work in request.work)
        if len(request.work) > 1 and not is_batchable:
            raise RemoteProtocolError("only gets and puts can be batched")

        # A scan's prefix starts with its bucket's name, so an empty one asks for the buckets.
        first = request.work[0]
        asks_for_buckets = isinstance(first, DelegatedScan) and not first.prefix

        release = self._admit(call, len(request.work))
        try:
            if asks_for_buckets:
                results = [await self._list_buckets(deadline)]
            else:
                starters = [
                    self._starter_or_denial(work, request, deadline) for work in request.work
                ]
                with on_behalf_of(None):  # From here on, this node acts in its own name.
                    results = await self._driver.execute(starters)
        finally:
            release()

        # The revision shows the client that this owner knows of any reset of the slots.
        revision = self._driver.core.ring.revision
        packed = tuple(map(_pack, results))
        return encode(DelegateResponse(ReplicaCode.OK, revision, stamp=0, results=packed))

    async def _list_buckets(self, deadline: float) -> object:
        try:
            buckets = await find_buckets(self._driver, self._access, deadline)
        except MicroosError as error:
            return error
        return ScanPage([name_of(bucket, b"") for bucket in buckets], is_last=True)

    def _starter_or_denial(
        self, work: DelegatedWork, request: DelegateRequest, deadline: float
    ) -> BeginOperation:
        """Return the function that starts an operation, or one that raises its denial.

        Raised that late, a denial becomes the operation's result instead of failing the batch.
        """
        try:
            return self._authorized_starter(work, request.consistency_one, deadline)
        except MicroosError as error:
            return partial(_raise, error)

    def _authorized_starter(
        self, work: DelegatedWork, consistency_one: bool, deadline: float
    ) -> BeginOperation:
        """Authorize one operation, and return the function that starts it."""
        match work:
            case DelegatedGet(name):
                slot = self._authorize_key(name, "kv.read")
                return lambda core, now: core.get(
                    slot, name, consistency_one=consistency_one, deadline=deadline, now=now
                )
            case DelegatedGetMany(names):
                slots_and_names = [(self._authorize_key(name, "kv.read"), name) for name in names]
                return lambda core, now: core.get_many(
                    slots_and_names, consistency_one=consistency_one, deadline=deadline, now=now
                )
            case DelegatedPut(name, value, ttl_ms, is_evictable):
                slot = self._authorize_key(name, "kv.write")
                return lambda core, now: core.put(
                    slot,
                    name,
                    value,
                    ttl_ms=ttl_ms,
                    consistency_one=consistency_one,
                    version=None,
                    deadline=deadline,
                    now=now,
                    flags=EVICTABLE if is_evictable else 0,
                )
            case DelegatedScan(prefix, after):
                # A prefix isn't a key and has no slot, so `_authorize_key` doesn't apply.
                bucket = bucket_of(prefix, is_prefix=True)
                self._access.require("kv.read", bucket)
                self._require_embedded(bucket)
                return lambda core, now: core.scan(prefix, after, deadline=deadline, now=now)

    # Conditional writes, updates and increments.

    async def _coordinate(
        self, request: CoordinateRequest | ForwardToCoordinator, call: IncomingCall
    ) -> bytes:
        """Authorize a request for a key's coordinator, which the client may ask to be forwarded."""
        core = self._driver.core
        claimed = request if isinstance(request, CoordinateRequest) else request.request

        # An update's read returns the value, and an increment returns the sum.
        is_update_read = claimed.entry is None
        reveals_value = is_update_read or claimed.increment is not None
        operations = ("kv.write", "kv.read") if reveals_value else ("kv.write",)
        try:
            slot = self._authorize_key(claimed.name, *operations)
        except MicroosError as error:
            return encode(_denial(core, error))

        rebuilt = _rebuild_request(core, claimed, slot, call.caller)
        message: CoordinateRequest | ForwardToCoordinator
        if isinstance(request, CoordinateRequest):
            message = rebuilt  # This node is to coordinate it.
        elif is_untrusted(request.coordinator):
            raise RemoteProtocolError("a client cannot be the coordinator of a key")
        else:
            message = replace(request, **_header(core), request=rebuilt)
        release = self._admit(call)
        return await self._submit(message, call, on_finish=release)

    async def _submit(
        self,
        request: CoordinateRequest | ForwardToCoordinator | PollKeysRequest,
        call: IncomingCall,
        on_finish: Callable[[], None] = do_nothing,
    ) -> bytes:
        """Pass a request to the core, which completes it even if the call is cancelled."""
        waiter: Waiter[bytes] = Waiter()

        def respond(response: AnyRingResponse) -> None:
            on_finish()
            waiter.settle(encode(response))

        with on_behalf_of(None):
            response = self._driver.serve(request, call.caller, respond)
            if response is not None:  # Otherwise the driver calls `respond` later.
                respond(response)
        return await waiter.wait(do_nothing)

    # Watches.

    async def _watch(self, request: WatchKeysRequest, call: IncomingCall) -> bytes:
        """Add the keys that the client may read to its change stream, and decline the others."""
        core = self._driver.core

        # Permission is per bucket, so a key is accepted if the stream may cover its bucket.
        old_stream = None if request.is_new else core.change_stream(call.caller)
        old_buckets: Iterable[str] = () if old_stream is None else old_stream.buckets
        bucket_by_name = {name: bucket_of(name) for _, name in request.add}
        covered_buckets = self._cover_buckets(old_buckets, bucket_by_name.values())
        accepted = []
        declined = []
        for name, bucket in bucket_by_name.items():
            if bucket in covered_buckets:
                accepted.append((slot_of_name(name), name))  # The client's slot isn't trusted.
            else:
                declined.append(name)

        with on_behalf_of(None):
            rebuilt = replace(request, **_header(core), add=tuple(accepted))
            response = self._driver.serve(rebuilt, call.caller, do_nothing)
        assert isinstance(response, KeyChangesResponse)

        # The request may have opened a new stream. `_poll` authorizes its buckets again each time.
        stream = core.change_stream(call.caller)
        if stream is not None:
            stream.buckets |= covered_buckets
        return encode(replace(response, declined=tuple(declined)))

    def _cover_buckets(self, old: Iterable[str], requested: Iterable[str]) -> dict[str, None]:
        """Return a stream's old buckets, plus the requested ones that are readable and that fit."""
        covered: dict[str, None] = dict.fromkeys(old)
        for bucket in dict.fromkeys(requested):
            has_room = len(covered) < limits.KV_CLIENT_WATCHED_BUCKETS_MAX
            if has_room and self._may_read([bucket]):
                covered[bucket] = None
        return covered

    async def _poll(self, request: PollKeysRequest, call: IncomingCall) -> bytes:
        core = self._driver.core
        stream = core.change_stream(call.caller)
        body = await self._submit(replace(request, **_header(core)), call)
        # Authorize only now, because the policy or the token may have changed during the wait.
        caller = await self._kernel.gateway.authenticate(call)
        with on_behalf_of(caller):
            if stream is None or self._may_read(stream.buckets):
                return body
        # The client reopens the stream, and its unreadable keys are then declined.
        reopen = WatchKeysRequest(
            core.me.boot, revision=0, stamp=0, stream=0, is_new=True, add=(), remove=()
        )
        with on_behalf_of(None):
            self._driver.serve(reopen, call.caller, do_nothing)
        raise UnauthorizedError("the change stream covers a bucket that is no longer readable")

    def _may_read(self, buckets: Iterable[str]) -> bool:
        return all(map(partial(self._access.may_see, "kv.read"), buckets))


def _header(core: StoreCore) -> dict[str, Any]:
    """Return the fields that replace the client's, which could otherwise move this node's clock."""
    return {"revision": core.ring.revision, "stamp": core.stamp(), "sent": 0}


def _denial(core: StoreCore, error: MicroosError) -> CoordinateResponse:
    return CoordinateResponse(
        ReplicaCode.DENIED,
        core.ring.revision,
        stamp=0,
        error=public_error_name(error),
        reason=error.reason,
        message=str(error),
    )


def _rebuild_request(
    core: StoreCore, request: CoordinateRequest, slot: int, caller: NodeId
) -> CoordinateRequest:
    """Replace every field of a client's request that this node must compute for itself."""
    if request.id is None:
        raise RemoteProtocolError("the request has no ID")
    # Each of the client's data paths numbers its requests separately. Hashing the caller into
    # the ID keeps the client from fetching or preempting the outcome of another node's request.
    claimed_origin, boot, number = request.id
    digest = blake2b(f"{caller} {claimed_origin}".encode()).hexdigest()
    origin = untrusted_node_id(digest, registered_id(caller))
    return replace(
        request,
        **_header(core),
        slot=slot,
        budget_ms=min(request.budget_ms, BUDGET_MAX_MS),
        entry=None if request.entry is None else _conditional_entry(request.entry),
        id=(origin, boot, number),
    )


def _conditional_entry(entry: bytes) -> bytes:
    """Rebuild a client's entry from the parts that an application may choose."""
    if is_tombstone(entry):
        return tombstone(NO_VERSION, flags=CONDITIONAL)
    if len(entry) > HEADER_SIZE + limits.KV_VALUE_MAX:
        raise RemoteProtocolError(f"the value exceeds the limit of {limits.KV_VALUE_MAX} bytes")
    flags = CONDITIONAL | (entry[FLAGS_OFFSET] & (KEEPS_EXPIRY | EVICTABLE))
    return pack_entry(NO_VERSION, expiry=expiry_of(entry), flags=flags, value=entry[HEADER_SIZE:])


def _raise(error: MicroosError, core: StoreCore, now: float) -> NoReturn:
    raise error


def _pack(result: object) -> DelegatedResult:
    """Convert the result of any delegated operation to the form in which the client gets it."""
    if result is None or isinstance(result, bytes):
        return DelegatedResult(entry=result)
    if isinstance(result, int):
        return DelegatedResult(result.to_bytes(VERSION_SIZE, "big"))
    if isinstance(result, MicroosError):
        return DelegatedResult(error=(public_error_name(result), str(result), result.reason))
    if isinstance(result, ScanPage):
        names = result.names[: limits.KV_BULK_KEYS]
        is_last = result.is_last and len(names) == len(result.names)
        return DelegatedResult(page=(names, is_last))
    assert isinstance(result, list)
    return DelegatedResult(entries=_pack_entries(result))


def _pack_entries(entries: list[Any]) -> tuple[bytes | bool | None, ...]:
    """Replace the entries that are undecided or don't fit with False, which asks for a reread."""
    packed: list[bytes | bool | None] = []
    size = 0
    for entry in entries:
        if isinstance(entry, bytes):
            size += len(entry)
        if entry is UNDECIDED or size > limits.KV_BULK_BYTES:
            packed.append(False)
        else:
            packed.append(entry)
    return tuple(packed)
