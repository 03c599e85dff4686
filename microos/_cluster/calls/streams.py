"""The items of a stream. They travel in calls of their own: the consumer asks for the next ones.

    producer                                           consumer
    send ─▶ ItemSender ◀─────── ItemsWanted(position) ─── ItemReceiver ─▶ async for
                       ──────── Items(...) ─────────────▶

A stream belongs to a call, its *main call*, and one call may have a stream in each direction.
The main call lasts as long as its streams. So its deadline, its cancellation and the loss of its
link also end them, and nothing here repeats that.

Asking is the flow control. A consumer asks for more when it begins to read what it has, so a slow
consumer stops its producer. At most two batches wait at the consumer, and one window at the
producer.

`position` acknowledges all earlier items. If an answer was lost, the consumer asks again, and the
producer repeats the batch. So no item is lost, repeated or reordered while the main call lives.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from operator import length_hint
from struct import Struct
from typing import Annotated, Any, Generic, Protocol, TypeVar

import msgspec
import trio

from microos._base import limits
from microos._base.backoff import Backoff
from microos._base.callbacks import do_nothing
from microos._base.clock import Clock
from microos._base.codec import Decoder, encode, type_name
from microos._base.exceptions import mark_as_request_error
from microos._base.handle import Handle, in_caller, in_node, in_node_now
from microos._values import InvalidValueError
from microos.errors import (
    LimitError,
    MicroosError,
    RejectedError,
    RemoteProtocolError,
    UncertainError,
)
from microos.rpc.failure import error_to_frame, frame_to_error
from microos.rpc.messages import ITEMS, Count, FailureFrame, Id, ResponseFrame

T = TypeVar("T")

ENDPOINT = ITEMS
"""Answers `PullRequest` with `ItemBatch`, on every node."""

INTERNAL_ENDPOINT = f"{ITEMS}.internal"
"""The same for the cluster's own streams, so that their items have a lane of their own."""

PULL_TIMEOUT = Backoff(10.0, 320.0)
"""Longest wait for items before a consumer repeats its request, which may have been lost. It
doubles each time, because a long item may need longer on a slow link [s]."""

RETRY = 0.05
"""Pause before a consumer asks again because its request has failed [s]."""


class PullRequest(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Ask for the items of a stream from `position` on. All earlier ones have arrived."""

    call: Id
    """Of the main call."""
    from_caller: bool
    """Which side of the main call sends the stream."""
    position: Count


class ItemBatch(msgspec.Struct, frozen=True, array_like=True):
    """The next items of a stream. Its end counts as one more item."""

    items: Annotated[list[msgspec.Raw], msgspec.Meta(max_length=limits.STREAM_BATCH_ITEMS)]
    is_last: bool = False
    failure: FailureFrame | None = None
    """Why the stream has ended, if its producer has failed."""


decode_pull_request: Decoder[PullRequest] = Decoder(PullRequest)
_decode_items: Decoder[ItemBatch] = Decoder(ItemBatch)
_array_header = Struct(">BI")
ARRAY32 = 0xDD
"""The type of an array with a length of 32 bits, in MessagePack."""


class ItemSender:
    """The sending end of a stream.

    Args:
        endpoint: Of the main call, for messages.
    """

    def __init__(self, endpoint: str) -> None:
        self._endpoint = endpoint
        self._position = 0
        """Number of acknowledged items."""
        self._sent: list[bytes] = []
        """Items that are not acknowledged yet."""
        self._waiting: list[bytes] = []
        self._waiting_bytes = 0
        self._answer: Callable[[bytes], None] | None = None
        """Answers the consumer's request; None while there is none."""
        self._has_ended = False
        self._end_is_sent = False
        """The end was sent, and is not acknowledged yet."""
        self._failure: FailureFrame | None = None
        self._has_room = trio.lowlevel.ParkingLot()
        self._all_arrived = trio.Event()

    @property
    def has_begun(self) -> bool:
        """Whether an item has been sent."""
        return bool(self._position or self._sent)

    def check_size(self, item: bytes) -> None:
        """Raise `LimitError` if an item is too long. This method is thread-safe."""
        if len(item) > limits.STREAM_ITEM_MAX:
            raise LimitError(
                f"{self._endpoint}: an item of the stream has {len(item)} bytes, and the limit is "
                f"{limits.STREAM_ITEM_MAX}; split it into several"
            )

    async def send(self, item: bytes) -> None:
        """Send one item; wait while the window is full.

        Raises:
            LimitError: The item is too long.
        """
        self.check_size(item)
        while (
            self._waiting_bytes >= limits.STREAM_WINDOW_BYTES
            or len(self._waiting) >= limits.STREAM_WINDOW_ITEMS
        ):
            await self._has_room.park()
        self._waiting.append(item)
        self._waiting_bytes += len(item)
        self._answer_now()

    def end(self, error: MicroosError | None = None) -> None:
        """End the stream after the items sent so far. Its consumer then raises `error`."""
        self._has_ended = True
        if error is not None:
            self._failure = error_to_frame(1, error, None)
        self._answer_now()

    async def wait_arrived(self) -> None:
        """Wait until all items and the end have arrived at the consumer."""
        await self._all_arrived.wait()

    def _answer_now(self) -> None:
        if self._answer is not None:
            answer, self._answer = self._answer, None
            answer(self._next_batch())

    def ask(self, position: int, answer: Callable[[bytes], None]) -> bytes | None:
        """Return the next items, or None if they will be passed to `answer` later.

        Raises:
            RemoteProtocolError: The position is impossible.
        """
        pending = len(self._sent) + self._end_is_sent
        if position == self._position and pending:
            return self._packed()  # The answer was lost.
        if position != self._position + pending:
            raise RemoteProtocolError(
                f"expected position {self._position} or {self._position + pending} of a stream, "
                f"found {position}"
            )
        self._position = position
        self._sent = []
        if self._end_is_sent:
            self._end_is_sent = False
            self._all_arrived.set()
        if self._all_arrived.is_set():
            return None  # The answer to the main call follows.
        if not (self._waiting or self._has_ended):
            self._answer = answer
            return None
        return self._next_batch()

    def _next_batch(self) -> bytes:
        """Move the next items from `_waiting` to `_sent`, and return them encoded."""
        waiting = self._waiting
        count = min(len(waiting), limits.STREAM_BATCH_ITEMS)
        if self._waiting_bytes > limits.STREAM_BATCH_BYTES:
            size = count = 0
            for item in waiting[: limits.STREAM_BATCH_ITEMS]:
                size += len(item)
                if count and size > limits.STREAM_BATCH_BYTES:
                    break
                count += 1
        self._sent, self._waiting = waiting[:count], waiting[count:]
        self._waiting_bytes -= sum(map(len, self._sent))
        self._end_is_sent = self._has_ended and not self._waiting
        self._has_room.unpark_all()
        return self._packed()

    def _packed(self) -> bytes:
        items = _array_header.pack(ARRAY32, len(self._sent)) + b"".join(self._sent)
        failure = self._failure if self._end_is_sent else None
        return encode((msgspec.Raw(items), self._end_is_sent, failure))


class PullFunction(Protocol):
    """Asks for the items from a position on; returns the function that cancels the request."""

    def __call__(
        self, position: int, timeout: float, done: Callable[[ResponseFrame | MicroosError], None], /
    ) -> Callable[[], None]: ...


class ItemReceiver(Handle, Generic[T]):
    """The receiving end of a stream: an async iterator. `connect` starts it.

    Args:
        endpoint: Of the main call, for messages.
        of: Type of the items.
        decode: Decodes one item in the reader's thread. Default: the protocol's decoder.
        idle: If no item is read for so long although there are some, the stream fails [s].
        at_caller: The caller's stream ends with the main call, whose outcome tells whether the
            producer has succeeded. The handler's stream ends by itself.
    """

    def __init__(
        self,
        endpoint: str,
        of: Any,
        *,
        clock: Clock,
        idle: float,
        at_caller: bool,
        decode: Callable[[Any], T] | None = None,
    ) -> None:
        self._endpoint = endpoint
        self._of = of
        self._decode: Callable[[Any], T] = decode or Decoder(of)
        self._decoded = 0
        self._clock = clock
        self._idle = idle
        self._at_caller = at_caller

        self._timeouts = 0
        self._ask: PullFunction | None = None
        """None unless the main call is in flight."""
        self._end_call: Callable[[MicroosError], None] = do_nothing
        self._is_asking = False
        self._cancel_request: Callable[[], None] = do_nothing
        self._stop_timer: Callable[[], None] = do_nothing

        self._items: Iterator[msgspec.Raw] = iter(())
        self._batch: bytes | None = None
        """The batch after `_items`, if it has arrived."""
        self._position = 0
        """Number of items in `_items` and before, with the end."""
        self._changed = trio.lowlevel.ParkingLot()
        self._is_over = False
        """No further batch will arrive."""
        self._error: Exception | None = None
        """Raised after the last item."""
        self._seen = (0, 0)
        self._seen_at = 0.0
        """The progress of the reader, and when it was first seen [s]."""

    @property
    def has_begun(self) -> bool:
        """Whether an item has arrived."""
        return self._batch is not None or self._position > 0

    def connect(self, ask: PullFunction, end_call: Callable[[MicroosError], None]) -> None:
        """Begin to ask for items.

        Args:
            end_call: Ends the main call with an error of this stream.
        """
        self._ask, self._end_call = ask, end_call
        self._seen_at = self._clock.now()
        self._check_progress()
        self._request()

    def disconnect(self) -> None:
        """Stop asking: the main call is no longer in flight. Idempotent."""
        if self._ask is not None:
            self._ask = None
            self._stop_timer()
            self._cancel_request()

    def end(self, error: Exception | None = None) -> None:
        """End the stream after the items that have arrived. The reader then gets `error`."""
        self.disconnect()
        if not self._is_over:
            self._is_over, self._error = True, error
            self._changed.unpark_all()

    # Reading.

    def __aiter__(self) -> ItemReceiver[T]:
        return self

    @in_caller
    async def __anext__(self) -> T:
        """Return the next item.

        Raises:
            MicroosError: The stream has failed. The items before have been returned.
        """
        return self.decode(await in_node(self.receive()))

    def decode(self, item: msgspec.Raw) -> T:
        """Decode the next item in the reader's thread. An invalid item ends the stream."""
        self._decoded += 1
        try:
            return self._decode(item)
        except (InvalidValueError, MicroosError) as cause:
            error = self._wrong_type(self._decoded, cause)
            in_node_now(partial(self._abort, error))
            raise error from cause

    async def receive(self) -> msgspec.Raw:
        """Return the next item in its encoded form."""
        while True:
            for item in self._items:
                return item
            if self._batch is not None:
                batch, self._batch = self._batch, None
                self._open_batch(batch)
            elif self._is_over:
                raise self._error or StopAsyncIteration
            else:
                await self._changed.park()

    def _open_batch(self, batch: bytes) -> None:
        """Split a batch into its items, and ask for the next one."""
        try:
            items, is_last, failure = msgspec.structs.astuple(_decode_items(batch))
        except RemoteProtocolError as error:
            self._abort(error)
            return
        self._items = iter(items)
        self._position += len(items) + is_last
        if is_last and not self._at_caller:
            self.end(None if failure is None else mark_as_request_error(frame_to_error(failure)))
        else:
            self._request()

    def _abort(self, error: MicroosError) -> None:
        """Discard the unread items, and raise `error` to every later read."""
        self._items, self._batch = iter(()), None
        if self._at_caller and self._ask is not None:
            self._end_call(error)
        self.end(error)
        self._error = error

    def _wrong_type(self, number: int, error: Exception) -> MicroosError:
        declared = type_name(self._of)
        if self._at_caller:
            return RemoteProtocolError(
                f"{self._endpoint}: this caller declares the items as {declared}, but item "
                f"{number} is something else: {error}; declare the type that the handler yields"
            )
        rejection = RejectedError(
            f"{self._endpoint}: the handler declares the items of its stream as {declared}, but "
            f"item {number} of the caller is something else: {error}; send what the handler "
            "declares",
            reason="bad_request",
        )
        return mark_as_request_error(rejection)

    def _fail(self, error: MicroosError) -> None:
        """Let the reader get an error after the items that have arrived."""
        if self._at_caller:
            self._end_call(error)  # Its outcome ends the stream, unless the call is repeated.
        else:
            self.end(error)

    # Asking.

    def _request(self) -> None:
        if self._ask is not None:
            self._cancel_request = do_nothing
            self._is_asking = True
            cancel = self._ask(self._position, PULL_TIMEOUT.delay(self._timeouts), self._received)
            if self._is_asking:
                self._cancel_request = cancel

    def _received(self, outcome: ResponseFrame | MicroosError) -> None:
        """Process the outcome of a request. It may arrive before `_request` ends."""
        self._is_asking = False
        self._cancel_request = do_nothing
        if isinstance(outcome, ResponseFrame):
            self._timeouts = 0
            self._batch = outcome.body
            self._changed.unpark_all()
        elif isinstance(outcome, RejectedError):
            error = UncertainError(
                f"{self._endpoint}: the stream was interrupted, because its connection was lost; "
                "the handler may have run, so repeat the call only if it is idempotent",
                reason="connection_lost",
            )
            self._fail(error)
        elif self._ask is not None:
            if outcome.reason == "deadline":
                self._timeouts += 1
            self._cancel_request = self._clock.call_at(self._clock.now() + RETRY, self._request)

    def _check_progress(self) -> None:
        """Fail if nothing was read for too long. Repeat while the main call is in flight."""
        now = self._clock.now()
        left = length_hint(self._items) + (self._batch is not None)
        seen = (self._position, left)
        if seen != self._seen or not left:
            self._seen, self._seen_at = seen, now
        elif now - self._seen_at >= self._idle:
            reader = "caller" if self._at_caller else "handler"
            error = UncertainError(
                f"{self._endpoint}: the call was ended, because the {reader} has read no item for "
                f"{self._idle:g} s; read it faster, or set rpc.idle to a longer time",
                reason="idle",
            )
            self._end_call(error)
            return
        self._stop_timer = self._clock.call_at(now + self._idle / 4, self._check_progress)
