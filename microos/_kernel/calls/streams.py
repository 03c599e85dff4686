"""Pull-based streams, in which the consumer fetches each batch of items with a separate call.

    producer                                           consumer
    send ─▶ ItemSender ◀─────── PullRequest(position) ─── ItemReceiver ─▶ async for
                       ──────── ItemBatch(...) ─────────▶

A stream belongs to a call, its *main call*, which can have one stream in each direction. The main
call lasts as long as its streams do, so the streams rely on it for deadlines, cancellation and the
handling of lost links.

Pulling provides backpressure. The consumer requests the next batch when it starts reading the
current one, so a slow consumer stalls its producer. The consumer buffers at most two batches, and
the producer buffers at most one flow control window.

`position` acknowledges all earlier items. If a response is lost, the consumer repeats its request
and the producer resends the batch, so items are never lost, duplicated or reordered during the main
call.

Each end belongs to one event loop, but its items may be produced or consumed in another thread.
`ItemSender.offer` and `ItemReceiver.take` only touch a buffer, so that thread enters the loop only
when it has to wait, which is about once per batch.

Threads: one at a time, in the event loop of the stream's end.
"""

from collections.abc import Callable, Iterator
from functools import partial
from math import inf
from operator import call, length_hint
from struct import Struct
from typing import Annotated, Any, Protocol, cast

import msgspec

from microos._base import limits
from microos._base.concurrency.callbacks import do_nothing
from microos._base.encoding.codec import Decoder, encode, type_name
from microos._base.failures.exceptions import copy_error, mark_as_request_error
from microos._base.timing.backoff import Backoff
from microos._base.values import InvalidValueError
from microos._kernel.execution.handle import Handle, in_caller
from microos._kernel.execution.scheduler import Scheduler, TaskScheduler, WaitQueue
from microos.errors import (
    LimitError,
    MicroosError,
    RejectedError,
    RemoteProtocolError,
    UncertainError,
)
from microos.rpc.failure import error_to_frame, frame_to_error
from microos.rpc.messages import ITEMS_PREFIX, Count, FailureFrame, Id, ResponseFrame

ENDPOINT = ITEMS_PREFIX
"""The endpoint on every node that responds to a `PullRequest` with an `ItemBatch`."""

INTERNAL_ENDPOINT = f"{ITEMS_PREFIX}.internal"
"""Like `ENDPOINT`, but for internal streams, so that they use a separate concurrency lane."""

PULL_TIMEOUT = Backoff(10.0, 320.0)
"""Seconds before a consumer assumes that its pull request was lost and repeats it. The timeout
doubles each time, because a large item may take longer to transfer over a slow link.
"""

RETRY_DELAY = 0.05
"""Seconds before a consumer retries a failed pull request."""

TIME_SLICE = 0.005
"""Seconds for which a producer or consumer may run on its buffer alone. It then passes through the
event loop, so that it notices a cancellation and doesn't starve the loop.
"""


class PullRequest(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Requests a stream's items starting at `position`, and acknowledges all earlier ones."""

    call: Id
    """The ID of the main call."""
    from_caller: bool
    """Whether the stream flows from the main call's caller to its handler."""
    position: Count


class ItemBatch(msgspec.Struct, frozen=True, array_like=True):
    """The next items of a stream. The end of the stream occupies one position, like an item."""

    items: Annotated[list[msgspec.Raw], msgspec.Meta(max_length=limits.STREAM_BATCH_ITEMS)]
    is_last: bool = False
    failure: FailureFrame | None = None
    """The error that ended the stream, if the producer failed."""


decode_pull_request: Decoder[PullRequest] = Decoder(PullRequest)
_decode_items: Decoder[ItemBatch] = Decoder(ItemBatch)
_array_header = Struct(">BI")
ARRAY32 = 0xDD
"""The MessagePack type byte for an array with a 32-bit length."""


class ItemSender:
    """The sending end of a stream.

    Args:
        endpoint: The main call's endpoint, for error messages.
    """

    def __init__(self, endpoint: str, scheduler: Scheduler) -> None:
        self._endpoint = endpoint
        self._scheduler = cast(TaskScheduler, scheduler)
        self._position = 0
        """The number of acknowledged items."""
        self._sent: list[bytes] = []
        """Items that have been sent but not yet acknowledged."""
        self._waiting: list[bytes] = []
        """Items that the producer has offered, but that haven't been sent yet."""
        # Each counter has a single writer, because the producer may run in another thread.
        self._bytes_offered = 0
        self._bytes_sent = 0

        self._is_flush_posted = False
        """Whether a call to `_flush` is already scheduled in the event loop."""
        self._slice_ends = scheduler.now() + TIME_SLICE
        """When the producer must next pass through the event loop. See `TIME_SLICE`."""
        self._respond: Callable[[bytes], None] | None = None
        """The callback that responds to the consumer's outstanding pull request, if any."""

        self._has_ended = False
        """Whether the producer has called `end`."""
        self._end_is_sent = False
        """Whether the end of the stream has been sent but not yet acknowledged."""
        self._failure: FailureFrame | None = None
        self._end_is_acknowledged = False
        """Whether the consumer has acknowledged the end of the stream."""
        self._changed = WaitQueue(scheduler)

    @property
    def has_started(self) -> bool:
        """Whether an item has been sent."""
        return bool(self._position or self._sent)

    def check_size(self, item: bytes) -> None:
        """Raise `LimitError` if an item is too large. Threads: any."""
        if len(item) > limits.STREAM_ITEM_MAX:
            raise LimitError(
                f"{self._endpoint}: stream item size ({len(item)} bytes) exceeds the limit of "
                f"{limits.STREAM_ITEM_MAX} bytes; split it into smaller items"
            )

    def offer(self, item: bytes, post: Callable[[Callable[[], object]], object] = call) -> bool:
        """Queue one item, and return whether the producer may continue without `wait_for_room`.

        Threads: any.

        Args:
            post: Schedules a function in the stream's event loop, if called from another thread.

        Raises:
            LimitError: If the item is too large.
        """
        self.check_size(item)
        self._bytes_offered += len(item)
        self._waiting.append(item)
        if self._respond is not None and not self._is_flush_posted:
            self._is_flush_posted = True
            post(self._flush)
        return not self._is_full() and self._scheduler.now() < self._slice_ends

    def _is_full(self) -> bool:
        """Threads: any."""
        return (
            self._bytes_offered - self._bytes_sent >= limits.STREAM_WINDOW_BYTES
            or len(self._waiting) >= limits.STREAM_WINDOW_ITEMS
        )

    async def wait_for_room(self) -> None:
        """Block while the window is full, and start a new time slice."""
        self._scheduler.raise_if_cancelled()
        if not self._is_full():
            await self._scheduler.checkpoint()
        while self._is_full():
            await self._changed.park()
        self._slice_ends = self._scheduler.now() + TIME_SLICE

    async def send(self, item: bytes) -> None:
        """Like `offer`, but for the node's own tasks. It only yields if the window is full."""
        if self._is_full():
            await self.wait_for_room()
        self.offer(item)

    def end(self, error: MicroosError | None = None) -> None:
        """End the stream after the items already queued, optionally with an error."""
        self._has_ended = True
        if error is not None:
            self._failure = error_to_frame(1, error, None)  # The consumer ignores the ID.
        self._flush()

    async def wait_arrived(self) -> None:
        """Wait until the consumer has acknowledged every item and the end of the stream."""
        while not self._end_is_acknowledged:
            self._scheduler.raise_if_cancelled()
            await self._changed.park()

    def _flush(self) -> None:
        self._is_flush_posted = False
        if self._respond is not None and (self._waiting or self._has_ended):
            respond = self._respond
            self._respond = None
            respond(self._next_batch())

    def pull(self, position: int, respond: Callable[[bytes], None]) -> bytes | None:
        """Return the next batch, or None if there is none yet. A later one is passed to `respond`.

        Raises:
            RemoteProtocolError: If `position` is invalid.
        """
        # The consumer either repeats its last position, or acknowledges everything that we sent.
        unacknowledged = len(self._sent)
        if self._end_is_sent:
            unacknowledged += 1  # The end occupies a position, like an item.
        if position == self._position and unacknowledged:
            return self._encode_batch()  # The previous response was lost.
        next_position = self._position + unacknowledged
        if position != next_position:
            raise RemoteProtocolError(
                f"expected stream position {self._position} or {next_position}, got {position}"
            )

        self._acknowledge(position)
        if self._end_is_acknowledged:
            # The stream is complete; only the call's final response remains to be sent.
            return None

        # Leave `respond` for `_flush` before checking for items. `offer`, which may run in another
        # thread, adds its item before checking for `respond`, so no item can be missed.
        self._respond = respond
        if self._waiting or self._has_ended:
            self._respond = None  # There is no need to wait after all.
            return self._next_batch()
        return None

    def _acknowledge(self, position: int) -> None:
        """Forget the previous batch, which has brought the consumer to `position`."""
        self._position = position
        self._sent = []
        if self._end_is_sent:
            self._end_is_sent = False
            self._end_is_acknowledged = True
            self._changed.unpark_all()

    def _next_batch(self) -> bytes:
        """Move the next items from `_waiting` to `_sent`, and return them encoded."""
        waiting = self._waiting
        count = min(len(waiting), limits.STREAM_BATCH_ITEMS)
        if self._bytes_offered - self._bytes_sent > limits.STREAM_BATCH_BYTES:
            count = _count_fitting(waiting[: limits.STREAM_BATCH_ITEMS])
        # Remove the items in place, because the producer's thread may be appending to the list.
        self._sent = waiting[:count]
        del waiting[:count]
        self._bytes_sent += sum(map(len, self._sent))
        self._end_is_sent = self._has_ended and not self._waiting
        self._changed.unpark_all()
        return self._encode_batch()

    def _encode_batch(self) -> bytes:
        # This is an `ItemBatch`. Its items are already encoded, so they only need an array header.
        items = _array_header.pack(ARRAY32, len(self._sent)) + b"".join(self._sent)
        failure = self._failure if self._end_is_sent else None
        return encode((msgspec.Raw(items), self._end_is_sent, failure))


def _count_fitting(items: list[bytes]) -> int:
    """Return how many of the first items fit into a batch. A large item gets a batch to itself."""
    size = 0
    for count, item in enumerate(items):
        size += len(item)
        if count > 0 and size > limits.STREAM_BATCH_BYTES:
            return count
    return len(items)


class PullFunction(Protocol):
    """Starts a pull request at a position, and returns a function that cancels it."""

    def __call__(
        self, position: int, timeout: float, done: Callable[[ResponseFrame | MicroosError], None], /
    ) -> Callable[[], None]: ...


class ItemReceiver[T](Handle):
    """The receiving end of a stream, as an async iterator. Call `connect` to start it.

    Args:
        endpoint: The main call's endpoint, for error messages.
        decode: Decodes one item in the reader's thread. Defaults to the protocol's decoder.
        idle: Seconds that buffered items may remain unread before the stream fails.
        at_caller: Whether the receiver is on the caller's side. If so, the stream ends when the
            main call does, and the call's outcome indicates whether the producer succeeded. On the
            handler's side, the stream ends with an explicit marker.
    """

    def __init__(
        self,
        endpoint: str,
        item_type: Any,
        *,
        scheduler: Scheduler,
        idle: float,
        at_caller: bool,
        decode: Callable[[Any], T] | None = None,
    ) -> None:
        self._endpoint = endpoint
        self._item_type = item_type
        self._decode: Callable[[Any], T] = decode or Decoder(item_type)
        self._decoded_count = 0
        """The number of items passed to `decode`, so that an error can say which was invalid."""
        self.scheduler = cast(TaskScheduler, scheduler)
        self._slice_ends = 0.0
        """When the reader must next pass through the event loop. See `TIME_SLICE`."""
        self._idle_timeout = idle
        self._at_caller = at_caller

        self.received_at: Callable[[], float] = lambda: -inf
        """Returns when a part of a large batch last arrived on a stream from the same producer."""
        self._timeout_count = 0
        """The number of pull requests that have timed out since the last response."""
        self._pull: PullFunction | None = None
        """The function that sends pull requests, or None if the main call isn't in flight."""
        self._end_call: Callable[[MicroosError], None] = do_nothing
        """Fails the main call with an error from this stream."""
        self._is_pulling = False
        """Whether a pull request is waiting for its outcome."""
        self._cancel_request: Callable[[], None] = do_nothing
        """Cancels the outstanding pull request, or the timer for its retry."""
        self._stop_timer: Callable[[], None] = do_nothing
        """Cancels the next `_check_progress`."""

        self._items: Iterator[msgspec.Raw] = iter(())
        """The unread items of the current batch."""
        self._batch: bytes | None = None
        """The prefetched batch that follows `_items`, if it has arrived."""
        self._position = 0
        """The stream position after `_items`, counting the end as an item."""
        self._changed = WaitQueue(scheduler)
        self._is_over = False
        """Whether the last batch has arrived."""
        self._error: Exception | None = None
        """The error to raise after the last item."""

        self._last_progress = (0, 0)
        """The position and the amount of unread data at the last progress check."""
        self._progressed_at = 0.0
        """The time at which `_last_progress` last changed, used to enforce the idle timeout."""

    @property
    def has_started(self) -> bool:
        """Whether an item has arrived."""
        return self._batch is not None or self._position > 0

    def connect(self, pull: PullFunction, end_call: Callable[[MicroosError], None]) -> None:
        """Start pulling items.

        Args:
            end_call: Fails the main call with an error from this stream.
        """
        self._pull = pull
        self._end_call = end_call
        self._progressed_at = self.scheduler.now()
        self._check_progress()
        self._request()

    def disconnect(self) -> None:
        """Stop pulling, because the main call has finished. This method is idempotent."""
        if self._pull is not None:
            self._pull = None
            self._stop_timer()
            self._cancel_request()

    def end(self, error: Exception | None = None) -> None:
        """End the stream after the buffered items, optionally with an error."""
        self.disconnect()
        if not self._is_over:
            self._is_over = True
            self._error = error
            self._changed.unpark_all()

    # Iteration.

    def __aiter__(self) -> ItemReceiver[T]:
        """Threads: any."""
        return self

    @in_caller
    async def __anext__(self) -> T:
        """Return the next item. Threads: any.

        Raises:
            MicroosError: If the stream failed. The error is raised after all items that preceded
                the failure have been returned.
        """
        item = self.take()
        if item is None:
            item = await self.receive()
        return self.decode(item)

    def take(self) -> msgspec.Raw | None:
        """Return the next encoded item, or None if the reader must use `receive`. Threads: any."""
        return next(self._items, None) if self.scheduler.now() < self._slice_ends else None

    async def receive(self) -> msgspec.Raw:
        """Wait for the next encoded item, in a coroutine marked with `in_caller`. Threads: any."""
        while True:
            # The item stays in the buffer during the wait, so a cancellation can't lose it.
            await self.scheduler.enter(self._wait_readable())
            self._slice_ends = self.scheduler.now() + TIME_SLICE
            item = next(self._items, None)
            if item is not None:  # Otherwise, another reader was faster.
                return item

    def decode(self, item: msgspec.Raw) -> T:
        """Decode the next item in the reader's thread. An invalid item ends the stream.

        Threads: any.
        """
        self._decoded_count += 1
        try:
            return self._decode(item)
        except (InvalidValueError, MicroosError) as cause:
            error = self._wrong_type(self._decoded_count, cause)
            self.scheduler.enter_now(partial(self._abort, error))
            raise error from cause

    async def _wait_readable(self) -> None:
        """Wait until `_items` isn't empty, or raise the error that ends the iteration."""
        if length_hint(self._items):
            # If this checkpoint is cancelled, the next read must skip it. A reader that polls with
            # a very short timeout would otherwise never get the items that are already here.
            self._slice_ends = inf
            await self.scheduler.checkpoint()
        while not length_hint(self._items):
            if self._batch is not None:
                batch = self._batch
                self._batch = None
                self._open_batch(batch)
            elif self._is_over:
                raise self._take_error() if self._error else StopAsyncIteration
            else:
                await self._changed.park()

    def _take_error(self) -> Exception:
        """Return the stream's error, and keep a copy for later reads.

        Once raised, the error leads to the reader's variables, and those lead back to the stream.
        """
        error = self._error
        assert error is not None
        self._error = copy_error(error)
        return error

    def close(self) -> None:
        """End the stream, and discard the unread items and any error."""
        self._items = iter(())
        self._batch = None
        self.end()
        self._error = None

    def _open_batch(self, batch: bytes) -> None:
        """Unpack a batch into its items, and prefetch the next batch."""
        try:
            items, is_last, failure = msgspec.structs.astuple(_decode_items(batch))
        except RemoteProtocolError as error:
            self._abort(error)
            return
        self._items = iter(items)
        self._position += len(items)
        if is_last:
            self._position += 1
        if is_last and not self._at_caller:
            cause = None if failure is None else mark_as_request_error(frame_to_error(failure))
            self.end(cause)
        else:
            # After the last batch, this request acknowledges the end, which the handler waits for.
            self._request()

    def _abort(self, error: MicroosError) -> None:
        """Discard the unread items, and make every later read raise `error`."""
        self._items = iter(())
        self._batch = None
        if self._at_caller and self._pull is not None:
            self._end_call(error)
        self.end(error)
        self._error = error  # `end` does nothing if the stream was already over.

    def _wrong_type(self, number: int, error: Exception) -> MicroosError:
        declared = type_name(self._item_type)
        if self._at_caller:
            return RemoteProtocolError(
                f"{self._endpoint}: stream item {number} does not match the declared type "
                f"{declared}: {error}; declare the type that the handler yields"
            )
        rejection = RejectedError(
            f"{self._endpoint}: request stream item {number} does not match the handler's declared "
            f"type {declared}: {error}; send items of the declared type",
            reason="bad_request",
            endpoint=self._endpoint,
        )
        return mark_as_request_error(rejection)

    def _fail(self, error: MicroosError) -> None:
        """Raise `error` in the reader once it has consumed the buffered items."""
        if self._at_caller:
            # Failing the call also closes the stream, unless the call is retried.
            self._end_call(error)
        else:
            self.end(error)

    # Pull requests.

    def _request(self) -> None:
        if self._pull is not None:
            self._cancel_request = do_nothing
            self._is_pulling = True
            cancel = self._pull(
                self._position, PULL_TIMEOUT.delay(self._timeout_count), self._received
            )
            # If the request has already failed, `_cancel_request` now belongs to the retry's timer.
            if self._is_pulling:
                self._cancel_request = cancel

    def _received(self, outcome: ResponseFrame | MicroosError) -> None:
        """Process the outcome of a pull request. This can be called before `_request` returns."""
        self._is_pulling = False
        self._cancel_request = do_nothing
        if isinstance(outcome, ResponseFrame):
            self._timeout_count = 0
            self._batch = outcome.body
            self._changed.unpark_all()
        elif isinstance(outcome, RejectedError):
            # The producer no longer knows the stream, so repeating the request can't help.
            error = UncertainError(
                f"{self._endpoint}: the stream was interrupted because its connection was lost; "
                "the handler may have been executed, so retry the call only if it is idempotent",
                reason="connection_lost",
            )
            self._fail(error)
        elif self._pull is None:
            pass  # The main call has finished, so there is nothing left to pull.
        else:
            # The main call is still in flight, so try again. After a timeout, allow more time.
            if outcome.reason == "deadline":
                self._timeout_count += 1
            self._cancel_request = self.scheduler.call_at(
                self.scheduler.now() + RETRY_DELAY, self._request
            )

    def _check_progress(self) -> None:
        """Enforce the idle timeout, rescheduling this check while the main call is in flight."""
        now = self.scheduler.now()

        # The reader has made progress if its position or the number of unread items has changed.
        # The exact number doesn't matter, so a prefetched batch counts as one item.
        unread = length_hint(self._items)
        if self._batch is not None:
            unread += 1
        progress = (self._position, unread)

        is_waiting_for_producer = unread == 0  # That isn't the reader's fault.
        if progress != self._last_progress or is_waiting_for_producer:
            self._last_progress = progress
            self._progressed_at = now
        elif now - self._progressed_at >= self._idle_timeout:
            reader = "caller" if self._at_caller else "handler"
            error = UncertainError(
                f"{self._endpoint}: the call was aborted because the {reader} has not read from "
                f"the stream for {self._idle_timeout:g} s; consume items faster or increase "
                "rpc.idle",
                reason="idle",
            )
            self._end_call(error)
            return

        # Progress is sampled rather than recorded on each read, so check several times per timeout.
        self._stop_timer = self.scheduler.call_at(
            now + self._idle_timeout / 4, self._check_progress
        )
