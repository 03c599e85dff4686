"""Admits the subscriptions of registered HTTP services, and runs consumers for them.

    registrations ─▶ one consumer per group and member ─▶ `_webhooks.py` ─▶ an instance

A member only consumes while it has a healthy, authorized instance to deliver to. Otherwise the
group is like that of a service which is down: its events wait, and its lag is reported.

Threads: node only.
"""

from collections.abc import Sequence
from functools import cached_property
from math import inf
from typing import TYPE_CHECKING

import trio
from msgspec.structs import replace

from microos._base.concurrency.resettable_event import ResettableEvent
from microos._base.security.actors import Actor, actor, on_behalf_of
from microos._base.security.authentication import EXTERNAL_PREFIX, Identity
from microos._base.security.scopes import REGISTER_PREFIX
from microos._base.telemetry.log_record import log_event
from microos._base.timing.clock import next_second
from microos._kernel.kernel import Kernel
from microos.auth._state_machine import AuthStateMachine
from microos.discovery._registration import HttpSubscription, Registration, RegistrationKey
from microos.discovery._registry import Registry
from microos.errors import UnauthorizedError, UnavailableError
from microos.event._groups.subscriber import GroupConsumer
from microos.event._parts import EventParts
from microos.event._topic import (
    ATTEMPTS,
    DurableSubscription,
    check_webhook_patterns,
    require_subscribable,
)
from microos.router._router import Router

if TYPE_CHECKING:
    from microos.service._webhooks import Recipient, WebhookPusher, WebhookSender


class HttpSubscriptions:
    """Keeps this node's consumers in line with the registrations."""

    def __init__(
        self,
        kernel: Kernel,
        registry: Registry,
        events: EventParts,
        router: Router,
        auth: AuthStateMachine,
    ) -> None:
        self._kernel = kernel
        self._registry = registry
        self._events = events
        self._router = router
        self._auth = auth
        self._subscribed: dict[RegistrationKey, Registration] = {}
        self._changed = ResettableEvent()
        self._running: dict[DurableSubscription, tuple[WebhookPusher, list[GroupConsumer]]] = {}
        self._problems: set[tuple[str, str]] = set()
        """The groups and reasons that have been logged, and still apply."""

    def register(self) -> None:
        self._registry.admit_subscriptions = self._admit
        if not self._kernel.settings.client:
            self._registry.on_change(self._on_change)
            self._kernel.tasks.on_serving(self._run)

    @cached_property
    def _sender(self) -> WebhookSender:
        from microos.service._webhooks import WebhookSender  # This loads h11 and ssl.

        return WebhookSender(self._kernel, self._router, self._authorize)

    async def _admit(self, request: Registration, deadline: float) -> Registration:
        """Authorize the current actor's subscriptions, and create their groups."""
        who = actor.get()
        identity = None if who is None else who.identity
        scopes = None if identity is None else tuple(sorted(identity.scopes))
        request = replace(request, owner_scopes=scopes)
        for subscription in request.subscriptions:
            check_webhook_patterns(subscription.topics)
            self._authorize(request, subscription)

        # Creating a group now fixes its start, even if its first instance is slow to get healthy.
        with on_behalf_of(None), self._kernel.runtime.clock.timeout_at(deadline):
            for subscription in request.subscriptions:
                declared = _declare(request.service, [subscription])
                pusher = self._sender.pusher(request.service)
                consumer, *_ = self._events.build_consumers(declared, pusher)
                await consumer.reserve_group()
            return request
        raise UnavailableError(
            f"the consumer groups of {request.service!r} weren't created in time; register again",
            reason="deadline",
        )

    def _authorize(self, registration: Registration, subscription: HttpSubscription) -> Actor:
        """Return a registration's owner, or raise `UnauthorizedError` if it may not subscribe."""
        access = self._kernel.access
        owner = self._owner_of(registration)
        with on_behalf_of(owner):
            access.require_scope("register", REGISTER_PREFIX + registration.service)
            access.require_scope("event.search", "microos:event:read")
            require_subscribable(access, subscription.topics)
        return owner

    def _owner_of(self, registration: Registration) -> Actor:
        name = registration.owner
        if registration.owner_scopes is None:
            return Actor(None)  # An operator, who needs no account until the policy is enforced.
        granted = held = frozenset(registration.owner_scopes)
        if not name.startswith(EXTERNAL_PREFIX):
            account = self._auth.accounts.get(name)
            if account is None or account.is_disabled:
                raise UnauthorizedError(f"the account {name!r} has been disabled or deleted")
            held = frozenset(account.scopes)
        return Actor(Identity(name, granted & held, held=held), kind="http")

    def _on_change(self, keys: Sequence[RegistrationKey]) -> None:
        """Track the registrations that have subscriptions, and trigger `_reconcile` for them."""
        for key in keys:
            registration = self._registry.registrations.get(key)
            if registration is not None and registration.subscriptions:
                self._subscribed[key] = registration
                self._changed.set()
            elif self._subscribed.pop(key, None) is not None:
                self._changed.set()

    async def _run(self) -> None:
        await self._changed.wait()
        await self._kernel.log.caught_up.wait()
        try:
            while not self._kernel.shutdown.leases.stopping.is_reached:
                self._changed.clear()
                self._reconcile()
                await self._wait_for_change()
            await trio.Event().wait()  # The last deliveries still use the client.
        finally:
            self._sender.client.close()

    async def _wait_for_change(self) -> None:
        """Wait until a subscription, an account, the policy or this node's role has changed."""
        clock = self._kernel.runtime.clock
        log = self._kernel.log
        before = (self._auth.revision, log.is_local)
        while not self._changed.is_set() and before == (self._auth.revision, log.is_local):
            with clock.timeout_at(next_second(clock.now()) if self._subscribed else inf):
                await self._changed.wait()

    def _reconcile(self) -> None:
        """Start and stop consumers to match the registrations, and log each new problem once."""
        problems: set[tuple[str, str]] = set()
        wanted = self._wanted(problems)
        for declared in [each for each in self._running if each not in wanted]:
            pusher, consumers = self._running.pop(declared)
            pusher.set_recipients([])
            for consumer in consumers:
                consumer.stop()

        for declared, recipients in wanted.items():
            try:
                pusher, _ = self._running.get(declared) or self._start(declared)
            except ValueError as error:  # This node's broker doesn't allow a topic's name.
                problems.add((declared.group, str(error)))
            else:
                pusher.set_recipients(recipients)

        observe = self._kernel.runtime.observe
        for group, reason in sorted(problems - self._problems):
            log_event(observe, "warning", "event.delivery_suspended", group=group, reason=reason)
        self._problems = problems

    def _wanted(self, problems: set[tuple[str, str]]) -> dict[DurableSubscription, list[Recipient]]:
        """Return what this node should consume and for whom, and add any denials to `problems`."""
        by_group: dict[tuple[str, str], list[Recipient]] = {}
        for (service, _), registration in sorted(self._subscribed.items()):
            for subscription in registration.subscriptions:
                try:
                    self._authorize(registration, subscription)
                except UnauthorizedError as error:
                    problems.add((subscription.group, str(error)))
                else:
                    recipients = by_group.setdefault((service, subscription.group), [])
                    recipients.append((registration, subscription))
        return {
            _declare(service, [subscription for _, subscription in recipients]): recipients
            for (service, _), recipients in by_group.items()
            if any(self._sender.delivers_to(registration) for registration, _ in recipients)
        }

    def _start(self, declared: DurableSubscription) -> tuple[WebhookPusher, list[GroupConsumer]]:
        service, _, _ = declared.name.rpartition(".")
        pusher = self._sender.pusher(service)
        consumers = list(self._events.build_consumers(declared, pusher))
        for consumer in consumers:
            self._events.consumer_groups.start(consumer)
        self._running[declared] = pusher, consumers
        return pusher, consumers


def _declare(service: str, subscriptions: Sequence[HttpSubscription]) -> DurableSubscription:
    """Combine the instances' subscriptions to one group. The more cautious options win."""
    first = subscriptions[0]
    return DurableSubscription(
        name=f"{service}.webhook",
        patterns=tuple(sorted(set(first.topics))),
        group=first.group,
        attempts=max(each.attempts or ATTEMPTS for each in subscriptions),
        ordered=any(each.ordered for each in subscriptions),
        start=first.start,
    )
