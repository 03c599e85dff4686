"""Attaches the two ends of a stream (`streams.py`) to the call that carries it.

Threads: one at a time, like the `CallDriver` that owns it.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

from microos._base.concurrency.callbacks import do_nothing
from microos._base.encoding.codec import encode
from microos._base.types import NodeId
from microos._kernel.calls import streams as items
from microos._kernel.calls.incoming import HandlerStreams
from microos._kernel.calls.outgoing import CallerStreams, Outcome, OutcomeWaiter
from microos._kernel.calls.peer import FROM_CALLER, FROM_HANDLER, CallPeer, DeferredResponder
from microos._kernel.calls.streams import ItemReceiver, PullFunction, PullRequest
from microos._kernel.execution.scheduler import Scheduler
from microos.errors import MicroosError, RejectedError
from microos.rpc.messages import INTERNAL_PREFIX, ResponseFrame


class StreamingAttempt:
    """Lends the caller's streams to one attempt of a call, for as long as it is in flight.

    Args:
        waiter: Wakes the task that is awaiting the attempt's outcome.
    """

    def __init__(self, streams: CallerStreams, waiter: OutcomeWaiter) -> None:
        self._streams = streams
        self._waiter = waiter
        self._peer: CallPeer | None = None
        """The callee, or None unless the streams are connected."""
        self._id = 0
        self.cancel: Callable[[], None] = do_nothing
        """Cancels the call, once it has been posted."""

    def connect(self, peer: CallPeer, id: int, pull: PullFunction, pull_endpoint: str) -> None:
        """Let the callee pull the arguments, and start to pull the results."""
        self._peer = peer
        self._id = id
        if self._streams.arguments is not None:
            peer.streams[FROM_CALLER, id] = self._streams.arguments
        results = self._streams.results
        if results is None:
            return
        results.received_at = partial(peer.connection.received_at, pull_endpoint)
        if peer.connection.is_queued(id):
            # A pull request has its own lane, so it could overtake the call and be rejected.
            peer.on_sent[id] = partial(results.connect, pull, self._abort)
        else:
            results.connect(pull, self._abort)

    def disconnect(self) -> None:
        """Undo `connect`. This method is idempotent."""
        peer = self._peer
        if peer is None:
            return
        self._peer = None
        peer.on_sent.pop(self._id, None)
        peer.streams.pop((FROM_CALLER, self._id), None)
        if self._streams.results is not None:
            self._streams.results.disconnect()

    def finish(self, outcome: Outcome) -> None:
        """Pass the call's outcome to the waiting task."""
        # Disconnect before that task runs, because the callee has discarded the call's state and
        # further pull requests would fail.
        self.disconnect()
        if not self._waiter.is_settled:
            self._waiter.settle(outcome)

    def _abort(self, error: MicroosError) -> None:
        """Fail the call with an error from its stream of results."""
        if not self._waiter.is_settled:
            self.cancel()
            self._waiter.settle(error)


@dataclass(eq=False, repr=False)
class CallStreams:
    """Transfers the items of streaming calls, using a separate call for each batch.

    Args:
        post: The function that starts a call (`CallDriver.post`).
        pump: Executes the pending effects of a peer's connection.
    """

    _scheduler: Scheduler
    _post: Callable[..., Callable[[], None]]
    _pump: Callable[[CallPeer], None]

    async def attempt(
        self, streams: CallerStreams, node_id: NodeId, endpoint: str, *call: Any, **options: Any
    ) -> ResponseFrame:
        """Perform one attempt of a streaming call, transferring items while it is in flight.

        All arguments after `streams` are passed to `CallDriver.post`.
        """
        source = items.INTERNAL_ENDPOINT if endpoint.startswith(INTERNAL_PREFIX) else items.ENDPOINT
        waiter: OutcomeWaiter = self._scheduler.waiter()
        attempt = StreamingAttempt(streams, waiter)

        def on_start(peer: CallPeer, id: int) -> None:
            pull = partial(self._pull_items, source, peer, id, FROM_HANDLER)
            attempt.connect(peer, id, pull, source)

        try:
            attempt.cancel = self._post(
                node_id, endpoint, *call, attempt.finish, on_start=on_start, **options
            )
            return await waiter.wait(attempt.cancel)
        finally:
            attempt.disconnect()

    def of_handler(self, peer: CallPeer, id: int) -> HandlerStreams | None:
        """Return the streams of an incoming call, or None if it isn't a streaming call."""
        results = peer.streams.get((FROM_HANDLER, id))
        if results is None:
            return None

        def end_call(error: MicroosError) -> None:
            scope = peer.scopes.pop(id, None)
            if scope is not None:
                scope.cancel()
                peer.connection.fail(id, error, None)
                self._pump(peer)

        def connect(receiver: ItemReceiver[Any]) -> None:
            peer.readers[id] = receiver
            pull = partial(self._pull_items, items.ENDPOINT, peer, id, FROM_CALLER)
            receiver.connect(pull, end_call)

        return HandlerStreams(results, connect)

    def send_items(
        self, body: bytes, node_id: NodeId, responder: DeferredResponder
    ) -> bytes | None:
        """Serve a pull request for a stream that this node produces."""
        request = items.decode_pull_request(body)
        sender = responder.peer.streams.get((request.from_caller, request.call))
        if sender is None:
            raise RejectedError(
                f"call {request.call} has ended or is not a streaming call", reason="ended"
            )
        return sender.pull(request.position, responder)

    def _pull_items(
        self,
        endpoint: str,
        peer: CallPeer,
        call: int,
        from_caller: bool,
        position: int,
        timeout: float,
        done: Callable[[Outcome], None],
    ) -> Callable[[], None]:
        """Request the next batch of a stream's items from the producer."""
        body = encode(PullRequest(call, from_caller, position))
        deadline = self._scheduler.now() + timeout
        return self._post(peer.node_id, endpoint, body, deadline, done, peer=peer)
