"""A call on its way from the innermost middleware to an instance.

Threads: one at a time, whichever runs the call's data path.
"""

from collections.abc import Callable

import msgspec

from microos._base.encoding.codec import encode
from microos._kernel.calls.driver import CallDriver
from microos._kernel.calls.outgoing import Outcome
from microos.discovery._instance import forwarder_of
from microos.router._calls.attempt import RoutedAttempt
from microos.router._calls.middleware import OutgoingCall
from microos.router._policy import Retry
from microos.router._retries.retry import RetryState
from microos.router._services.endpoint import RoutedEndpoint
from microos.rpc.messages import APPLICATION

FORWARD = "microos.peering.forward"
"""The endpoint at which a member takes a `ForwardedCall`."""


class ForwardedCall(msgspec.Struct, frozen=True, array_like=True):
    """A call to an imported instance, as it travels to the member that announces the instance."""

    cluster: str
    endpoint: str
    body: bytes
    key: str | None = None


class EncodedCall(msgspec.Struct, eq=False):
    """What a call's attempts and hedges share. Middleware gets a new one each time it proceeds."""

    call: OutgoingCall
    body: bytes
    """The encoded arguments."""
    endpoint: RoutedEndpoint
    retry: Retry | None
    """The retry policy when the call started, which applies until it ends."""
    first_attempt: RoutedAttempt
    has_renewed_token: bool = False
    was_refused: bool = False
    """Whether an instance has turned out not to be idempotent, contrary to our catalog."""
    winning_hedge: RoutedAttempt | None = None
    """The latest hedge that responded before the request that it was sent for."""
    _retry_state: RetryState | None = None

    @property
    def retry_state(self) -> RetryState:
        """The attempt history. It is created on first use, which most calls never get to."""
        if self._retry_state is None:
            self._retry_state = RetryState(
                self.retry, idempotent=self.call.idempotent, deadline=self.call.deadline
            )
        return self._retry_state

    def post(
        self, calls: CallDriver, attempt: RoutedAttempt, done: Callable[[Outcome], None]
    ) -> Callable[[], None]:
        """Send one request without streams, and return a function that cancels it.

        Args:
            done: Receives the response or the error, possibly before this method returns.
        """
        call = self.call
        span = call._span

        # `_sent_metadata` adds propagated trace headers. Most calls have none, so we spare them
        # that function call.
        has_headers = span.trace.propagated or call._split_entry
        metadata = call._sent_metadata if has_headers else call.metadata

        node_id = attempt.node_id
        endpoint = call.endpoint
        body = self.body
        flags = call._flags
        if cluster := attempt.instance.cluster:
            node_id = forwarder_of(attempt.instance)
            endpoint = FORWARD
            body = encode(ForwardedCall(cluster, call.endpoint, body, call.key))
            flags &= ~APPLICATION  # Otherwise, the call couldn't reach an internal endpoint.

        return calls.post(
            node_id,
            endpoint,
            body,
            call.deadline,
            done,
            attempt=call.attempt,
            metadata=metadata or None,
            flags=flags,
            span=span.encode_context(call.attempt),
            token=call._token,
            gather=True,  # Under load, share a write with this loop iteration's other calls.
            fail_if_peer_dead=False,  # The callee may only be busy (see `FailIfPeerDead`).
        )
