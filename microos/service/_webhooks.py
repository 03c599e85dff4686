"""Posts durable events to the instances of a registered service, as signed CloudEvents.

Sources: Standard Webhooks 1.0.0, and the structured mode of the CloudEvents HTTP binding.

Threads: node only.
"""

import hmac
from base64 import b64encode
from collections.abc import Callable, Mapping, Sequence
from contextlib import AsyncExitStack, suppress
from hashlib import sha256
from math import inf
from typing import Any
from weakref import WeakValueDictionary

import msgspec
import trio

from microos._base import limits
from microos._base.security.actors import Actor, on_behalf_of
from microos._base.telemetry import trace_headers
from microos._base.telemetry.log_record import log_event
from microos._base.values.codec import UNTYPED
from microos._kernel.execution.batches import BatchRunnerFactory, NodeBatchRunner
from microos._kernel.kernel import Kernel
from microos._kernel.net.http_client import HttpClient, HttpConnectError, HttpRequestError
from microos.discovery._registration import HttpSubscription, Registration, machine_at, signing_key
from microos.errors import RemoteError, UnauthorizedError, UnavailableError
from microos.event._cloud_events import EVENT, to_json
from microos.event._record import EventRecord, StoredEvent, decode_event, decode_record
from microos.event._topic import may_read
from microos.router._choice import SelectedInstance, record_status
from microos.router._router import Router, select_among

Recipient = tuple[Registration, HttpSubscription]

CAPACITY_WAIT = 30.0
INSTANCE_WAIT = 1.0
"""Seconds that an attempt waits for its turn, and for a usable instance, before it is put back."""

WARNING_INTERVAL = 60.0


def sign(secret: str, id: str, timestamp: int, body: bytes) -> dict[str, str]:
    """Return the headers with which a receiver verifies a delivery."""
    digest = hmac.digest(signing_key(secret), f"{id}.{timestamp}.".encode() + body, "sha256")
    return {
        "webhook-id": id,
        "webhook-timestamp": str(timestamp),
        "webhook-signature": f"v1,{b64encode(digest).decode()}",
    }


class WebhookSender:
    """What a node's pushers share.

    Args:
        authorize: Returns a recipient's owner, or raises `UnauthorizedError`.
    """

    def __init__(
        self,
        kernel: Kernel,
        router: Router,
        authorize: Callable[[Registration, HttpSubscription], Actor],
    ) -> None:
        self.kernel = kernel
        self.router = router
        self.authorize = authorize
        self.client = HttpClient(kernel.runtime)
        self._node_limit = trio.Semaphore(limits.WEBHOOKS_PER_NODE)
        self._service_limits: WeakValueDictionary[str, trio.Semaphore] = WeakValueDictionary()

    def pusher(self, service: str) -> WebhookPusher:
        # A slow service must not take all of the node's capacity, however many groups it has.
        own_limit = self._service_limits.setdefault(service, trio.Semaphore(limits.EVENTS_RUNNING))
        return WebhookPusher(self, service, (own_limit, self._node_limit))

    def delivers_to(self, registration: Registration) -> bool:
        """Return whether an instance is healthy, and this node is one that sends it events."""
        if registration.state != "passing":
            return False
        if registration.machine:  # Anywhere else, its loopback URL would reach another server.
            return registration.machine == machine_at(self.kernel.local.address)
        return self.kernel.log.is_local


class WebhookPusher:
    """The `EventPusher` of one consumer group."""

    timeout = limits.WEBHOOK_TIMEOUT_MAX + 2 * CAPACITY_WAIT  # A request times out before this.
    value_type: Any = Any
    batch_runner: BatchRunnerFactory = NodeBatchRunner

    def __init__(
        self, sender: WebhookSender, service: str, semaphores: Sequence[trio.Semaphore]
    ) -> None:
        self._sender = sender
        self._kernel = sender.kernel
        self._clock = sender.kernel.runtime.clock
        self._service = service
        self._semaphores = semaphores
        self._by_owner: dict[object, tuple[Recipient, dict[str, Recipient]]] = {}
        """One recipient that stands for each owner's rights, and its usable ones by node ID."""
        self._warned_at = -inf

    def set_recipients(self, recipients: Sequence[Recipient]) -> None:
        """Group the usable recipients by owner, so that an event is authorized once per owner.

        Each owner's first recipient, usable or not, is kept as the example to authorize.
        """
        self._by_owner = {}
        for recipient in recipients:
            registration, _ = recipient
            owner = (registration.owner, registration.owner_scopes)
            _, usable = self._by_owner.setdefault(owner, (recipient, {}))
            if self._sender.delivers_to(registration):
                usable[registration.node] = recipient

    async def push(self, stored: StoredEvent, span_fields: Mapping[str, Any]) -> bool:
        try:
            async with AsyncExitStack() as held:
                with self._clock.timeout(CAPACITY_WAIT) as waiting:
                    for semaphore in self._semaphores:
                        await held.enter_async_context(semaphore)
                if not waiting.cancelled_caught:
                    await self._deliver(stored, span_fields)
                    return True
        except HttpConnectError as error:
            self._warn(span_fields["group"], str(error))
        except UnavailableError:
            # Without this wait, the consumer would cycle through its whole buffer every second.
            await self._clock.sleep(INSTANCE_WAIT)
        return False

    async def _deliver(self, stored: StoredEvent, span_fields: Mapping[str, Any]) -> None:
        record = decode_record(stored.record)
        readers = self._readers_of(record)
        if readers is None:
            return

        recorder = self._kernel.telemetry.recorder
        span = recorder.handler(f"{self._service}.webhook", record.span, {}, None)
        span.fields = span_fields
        with span.as_current():  # A traffic split may depend on the publisher's trace.
            choice = select_among(self._sender.router, self._service, readers)
        with span:
            await self._post(choice, readers[choice.instance.node], stored)

    def _readers_of(self, record: EventRecord) -> dict[str, Recipient] | None:
        """Return the usable recipients that may read an event, or None to skip it.

        It is skipped if all owners are denied its topic, which only happens with a wildcard. Owners
        who may no longer subscribe at all don't count. An empty result makes the event wait.
        """
        readers: dict[str, Recipient] = {}
        verdicts = set()
        # An owner's recipients have the same rights, so one `example` is checked for them all.
        for example, usable in self._by_owner.values():
            with suppress(UnauthorizedError), on_behalf_of(self._sender.authorize(*example)):
                is_readable = may_read(self._kernel.access, record.topic)
                verdicts.add(is_readable)
                if is_readable:
                    readers |= usable
        are_all_denied = verdicts == {False}
        return None if are_all_denied else readers

    async def _post(
        self, choice: SelectedInstance, recipient: Recipient, stored: StoredEvent
    ) -> None:
        registration, subscription = recipient
        id, body = self._render(stored, subscription.group)
        signature = sign(registration.secret, id, int(self._clock.wall()), body)
        networks = self._kernel.settings.discovery.allowed_networks
        subject = f"POST {subscription.path.partition('?')[0]} on instance {registration.id}"
        try:
            with choice:
                status = await self._sender.client.request(
                    "POST",
                    registration.url.rstrip("/") + subscription.path,
                    allowed=None if registration.is_admin else networks,
                    timeout=subscription.timeout,
                    headers={**trace_headers.headers(), **signature, "content-type": EVENT},
                    body=body,
                    keep_alive=True,
                    party=registration.party,
                )
                record_status(choice, status, {})
                is_acknowledged = 200 <= status < 300
                if not is_acknowledged and status < 500:
                    # No caller is to blame for a 4xx here, as when a canary has the wrong secret.
                    choice.fail(f"status {status}", upstream=True)
        except HttpConnectError:
            raise
        except (HttpRequestError, ValueError) as error:
            raise RemoteError(f"{subject} failed: {error}") from None
        if not is_acknowledged:
            advice = "; check its webhook secret" if status in (401, 403) else ""
            raise RemoteError(f"{subject} returned status {status}{advice}")

    def _render(self, stored: StoredEvent, group: str) -> tuple[str, bytes]:
        """Return a delivery's ID and body."""
        try:
            event = decode_event(stored, UNTYPED)
            body = msgspec.json.encode(to_json(event, self._kernel.settings.cluster))
        except (TypeError, ValueError, OverflowError, RecursionError) as error:
            raise RemoteError(f"the event has no JSON form: {type(error).__name__}") from None
        # An event's own ID is only unique within its topic, and may not be valid in a header.
        digest = sha256(msgspec.json.encode([group, event.topic, event.id])).hexdigest()
        return f"msg_{digest[:32]}", body

    def _warn(self, group: str, reason: str) -> None:
        if self._clock.now() >= self._warned_at + WARNING_INTERVAL:
            self._warned_at = self._clock.now()
            observe = self._kernel.runtime.observe
            log_event(observe, "warning", "event.delivery_suspended", group=group, reason=reason)
