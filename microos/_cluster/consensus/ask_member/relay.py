"""Runs the operations that need a secret where the secrets are: on a member.

    member, shared-secret client    request ─▶ handler
    untrusted client                request ─▶ a member's gateway ─▶ handler, as the client
                                       └─ unavailable ─▶ the next member

Unlike a `MemberQuery`, an operation needs no read barrier, so untrusted clients can still obtain
and verify tokens while the cluster has no quorum.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Generic, TypeVar

from microos._base.backoff import Backoff
from microos._base.codec import Decoder, encode
from microos._base.exceptions import MultiStepChange
from microos._cluster.calls.incoming import IncomingCall
from microos._cluster.consensus.ask_member.failover import MemberChooser
from microos._cluster.kernel import Kernel
from microos.errors import NoQuorumError, RejectedError, UnavailableError, UncertainError

Q = TypeVar("Q")
R = TypeVar("R")

ATTEMPT_TIMEOUT = 2.0
"""Seconds after which an idempotent request is sent to another member."""

RETRY_DELAYS = Backoff(0.05, 1.0)

FAILED_MEMBER_BACKOFF = 10.0
"""Seconds for which a member is avoided after a failure."""

TIMEOUT_MAX = 60.0
"""The maximum number of seconds that a member spends on a client's request."""


class RelayedOperation(Generic[Q, R]):
    """An operation that an untrusted client sends to a member, and other nodes run themselves.

    Args:
        name: The endpoint's name, without `microos.`.
        handler: Takes the request and a timeout in seconds. It must authorize the current actor.
        idempotent: Whether the request may be repeated if its outcome is unknown.
        writes: Whether an idempotent request changes anything.
    """

    def __init__(
        self,
        kernel: Kernel,
        name: str,
        request_type: type[Q],
        response_type: type[R],
        handler: Callable[[Q, float], Awaitable[R]],
        *,
        idempotent: bool = False,
        writes: bool = False,
    ) -> None:
        self._kernel = kernel
        self._clock = kernel.runtime.clock
        self._endpoint = f"microos.{name}"
        self._decode_request: Decoder[Q] = Decoder(request_type)
        self._decode_response: Decoder[R] = Decoder(response_type)
        self._handler = handler
        self._is_idempotent = idempotent
        self._writes = writes
        self._chooser = MemberChooser(
            self._clock, kernel.runtime.random(self._endpoint), FAILED_MEMBER_BACKOFF
        )
        if not kernel.settings.client:
            kernel.gateway.serve(self._endpoint, self._serve)

    async def run(self, request: Q, timeout: float) -> R:
        """Return the handler's result or raise its error, wherever it runs."""
        if not self._kernel.local.is_untrusted:
            return await self._handler(request, timeout)
        with MultiStepChange() as change:
            return await self._relay(request, timeout, change)

    async def _relay(self, request: Q, timeout: float, change: MultiStepChange) -> R:
        kernel = self._kernel
        deadline, failures = self._clock.now() + timeout, 0
        while True:
            await kernel.log.wait_joined(deadline)
            member = kernel.log.followed
            if member is None or self._chooser.is_avoided(member):
                member = self._chooser.choose(kernel.members.with_log())
            until = self._clock.now() + ATTEMPT_TIMEOUT if self._is_idempotent else deadline
            try:
                if member is None:
                    raise NoQuorumError(f"no member is reachable: {kernel.readiness.reason()}")
                response = await kernel.calls.attempt(
                    member, self._endpoint, encode(request), min(until, deadline)
                )
                return self._decode_response(response.body)
            except (UnavailableError, UncertainError) as error:
                is_uncertain = isinstance(error, UncertainError)
                if error.reason == "rate_limit" or (is_uncertain and not self._is_idempotent):
                    raise
                if is_uncertain and self._writes:
                    change.progress = f"a member may have carried out {self._endpoint}"
                if member is not None:
                    self._chooser.report_failure(member)
                retry_at = self._clock.now() + RETRY_DELAYS.delay(failures)
                if retry_at >= deadline:
                    raise NoQuorumError(
                        f"this client needs a member for {self._endpoint}, but none could serve "
                        f"it in time: {error}"
                    ) from error
            failures += 1
            await self._clock.sleep_until(retry_at)

    async def _serve(self, call: IncomingCall) -> bytes:
        timeout = min(max(0.0, call.deadline - self._clock.now()), TIMEOUT_MAX)
        try:
            return encode(await self._handler(self._decode_request(call.body), timeout))
        except (ValueError, ImportError) as error:
            raise RejectedError(f"node {self._kernel.name!r}: {error}") from error
