"""Attaches the two ends of a stream (`streams.py`) to the call that carries it."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

from microos._base.callbacks import do_nothing
from microos._base.codec import encode
from microos._base.types import NodeId
from microos._cluster.calls import streams as items
from microos._cluster.calls.incoming import HandlerStreams
from microos._cluster.calls.outgoing import CallerStreams, Outcome, OutcomeWaiter
from microos._cluster.calls.peer import CallPeer, DeferredResponder
from microos._cluster.calls.streams import ItemReceiver, PullRequest
from microos._execution.scheduler import Scheduler
from microos.errors import MicroosError, RejectedError
from microos.rpc.messages import INTERNAL_PREFIX, ResponseFrame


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
        waiter: OutcomeWaiter = self._scheduler.waiter()
        disconnect: Callable[[], None] = do_nothing
        cancel: Callable[[], None] = do_nothing

        def on_start(peer: CallPeer, id: int) -> None:
            nonlocal disconnect

            def end() -> None:
                nonlocal disconnect
                disconnect = do_nothing
                peer.on_sent.pop(id, None)
                peer.streams.pop((True, id), None)
                if streams.results is not None:
                    streams.results.disconnect()

            disconnect = end
            if streams.arguments is not None:
                peer.streams[True, id] = streams.arguments
            if streams.results is not None:
                source = (
                    items.INTERNAL_ENDPOINT
                    if endpoint.startswith(INTERNAL_PREFIX)
                    else items.ENDPOINT
                )
                pull = partial(self._pull_items, source, peer, id, False)
                streams.results.received_at = partial(peer.connection.received_at, source)
                peer.on_sent[id] = partial(streams.results.connect, pull, end_call)
                if not peer.connection.is_queued(id):
                    peer.on_sent.pop(id)()

        def end_call(error: MicroosError) -> None:
            if not waiter.is_settled:
                cancel()
                waiter.settle(error)

        def done(outcome: Outcome) -> None:
            # Disconnect immediately, because the callee has discarded the call's state and further
            # pull requests would fail.
            disconnect()
            if not waiter.is_settled:
                waiter.settle(outcome)

        try:
            cancel = self._post(node_id, endpoint, *call, done, on_start=on_start, **options)
            return await waiter.wait(cancel)
        finally:
            disconnect()

    def of_handler(self, peer: CallPeer, id: int) -> HandlerStreams | None:
        """Return the streams of an incoming call, or None if it isn't a streaming call."""
        results = peer.streams.get((False, id))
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
            receiver.connect(partial(self._pull_items, items.ENDPOINT, peer, id, True), end_call)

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
