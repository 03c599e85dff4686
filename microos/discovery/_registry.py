"""Takes registrations, and tells the catalog and other features about the committed ones.

request ─▶ any node: rights, allowed networks ─▶ log ─▶ every node's catalog
             └─▶ a mere renewal goes to the instance's tracker instead (`_tracker.py`)
"""

from collections.abc import Awaitable, Callable, Sequence
from functools import cached_property
from typing import TYPE_CHECKING

from msgspec.structs import replace

from microos._base import limits
from microos._base.encoding.codec import encode
from microos._base.encoding.hashing import xxh3
from microos._base.security.audit import AuditContext
from microos._base.security.scopes import ADMIN, REGISTER_PREFIX
from microos._base.types import NodeId, is_loopback_host
from microos._kernel.kernel import Kernel
from microos.discovery._catalog import ServiceCatalog
from microos.discovery._publication import Publication
from microos.discovery._registration import (
    Registration,
    RegistrationKey,
    check_name,
    machine_at,
    validate,
)
from microos.discovery._state_machine import (
    Deregister,
    DeregisterOwner,
    Register,
    RegistrationChanged,
    RegistryStateMachine,
)
from microos.errors import MicroosError, UnauthorizedError, UnavailableError

if TYPE_CHECKING:
    from microos._kernel.net.http_client import HttpClient

RENEW = "microos.registry.renew"

DECLARED_OWNER = "(cluster)"
"""The owner of every `Service.external`, in a form that no account's name can have."""

ADDRESSES_MAX = 4
"""How many of a host name's addresses a check tries."""


class Registry:
    """The registered instances. Use it only in the node's thread."""

    admit_subscriptions: Callable[[Registration, float], Awaitable[Registration]]
    """Set by `service/_subscriptions.py`, because events belong to a higher layer."""

    def __init__(self, kernel: Kernel, catalog: ServiceCatalog) -> None:
        self._kernel = kernel
        self._clock = kernel.runtime.clock
        self._catalog = catalog
        self.state_machine = RegistryStateMachine()
        self.registrations: dict[RegistrationKey, Registration] = {}
        """The registrations that the catalog and the callbacks have been told about."""
        self.publication = Publication(kernel, self.registrations)
        self._callbacks: list[Callable[[Sequence[RegistrationKey]], None]] = []
        kernel.state_machines.register(self.state_machine, self._on_event)
        kernel.state_machines.add_audit_trail(lambda: self.state_machine.audit)

    def on_change(self, callback: Callable[[Sequence[RegistrationKey]], None]) -> None:
        """Call `callback` with the keys that were added to, changed in or removed from the log."""
        self._callbacks.append(callback)

    def _on_event(self, event: object) -> None:
        known = self.registrations
        current = self.state_machine.registrations
        # After any other event, such as a snapshot, any of them may have changed.
        keys = [event.key] if isinstance(event, RegistrationChanged) else [*(known | current)]
        changes = {key: current.get(key) for key in keys if current.get(key) != known.get(key)}
        if not changes:
            return
        for key, registration in changes.items():
            if key in known:
                self.publication.remove(known[key])
            if registration is None:
                del known[key]
            else:
                known[key] = registration
                self.publication.add(registration)
        self._catalog.update_registered(changes)
        for callback in self._callbacks:
            callback(list(changes))

    async def register(self, request: Registration, timeout: float) -> None:
        """Add, replace or renew a registration on behalf of the current actor."""
        access = self._kernel.access
        access.require_scope("register", REGISTER_PREFIX + request.service)
        validate(request)
        check_name("an instance ID", request.id)
        if request.service != request.service.lower():
            raise ValueError("expected a lowercase service name, because it serves as a host name")
        if bool(request.health) == bool(request.ttl):
            raise ValueError("expected either health, a path to check, or ttl, but not both")

        is_admin = access.has_scope("register", ADMIN)
        new = replace(self.locate(request), owner=access.actor(), is_admin=is_admin)
        await self._store(new, timeout)

    async def declare(self, request: Registration, timeout: float) -> None:
        """Register a `Service.external` of this node, which counts as an administrator."""
        await self._store(replace(request, owner=DECLARED_OWNER, is_admin=True), timeout)

    async def deregister(self, key: RegistrationKey, timeout: float) -> bool:
        """Remove a registration on behalf of the current actor, and return whether it existed."""
        access = self._kernel.access
        access.require_scope("deregister", REGISTER_PREFIX + key[0])
        if max(map(len, key)) > limits.SERVICE_NAME_LENGTH:
            return False
        context = self.audit_context(access.actor())
        command = Deregister(key, access.has_scope("deregister", ADMIN), context)
        return await self._kernel.log.execute(RegistryStateMachine, command, timeout=timeout)

    async def deregister_owner(self, account: str, timeout: float) -> None:
        """Remove the registrations of an account that the current actor has just deleted."""
        if any(each.owner == account for each in self.registrations.values()):
            command = DeregisterOwner(account, self.audit_context(self._kernel.access.actor()))
            await self._kernel.log.execute(RegistryStateMachine, command, timeout=timeout)

    def locate(self, request: Registration) -> Registration:
        """Return the request with this node's machine filled in, if it has a loopback URL."""
        machine = machine_at(self._kernel.local.address)
        is_local = is_loopback_host(request.address.host)
        return replace(request, machine=machine if is_local else "")

    async def verify(self, registration: Registration, deadline: float) -> list[str]:
        """Resolve the host, and return its IP addresses, starting with the one in use.

        Raises:
            UnauthorizedError: If any of them is outside the allowed networks, or all are taken.
            UnavailableError: If the name can't be resolved in time.
        """
        from microos._kernel.net.http_client import ForbiddenTargetError, HttpRequestError

        allowed = self._kernel.settings.discovery.allowed_networks
        in_use = self.registrations.get(registration.key, registration).verified_ip
        with self._clock.timeout_at(deadline):
            try:
                addresses = await self.http.resolve(registration.url, allowed, registration.party)
            except ForbiddenTargetError as error:
                raise UnauthorizedError(str(error)) from None
            except HttpRequestError as error:
                raise UnavailableError(str(error)) from None
            ips = [each.host for each in addresses]
            ips.sort(key=lambda ip: (ip != in_use, ":" in ip))
            return self._without_taken(registration, ips[:ADDRESSES_MAX])
        raise UnavailableError(f"can't resolve the host name {registration.address.host!r} in time")

    def _without_taken(self, registration: Registration, ips: list[str]) -> list[str]:
        """Return the IPs that don't clash with another service in Traefik, or raise if all do."""
        is_taken = self.publication.is_taken
        free = [ip for ip in ips if not is_taken(replace(registration, verified_ip=ip))]
        if not free:
            raise UnauthorizedError(
                f"{registration.address} is registered for another service, and Traefik would "
                "serve one under the other's name; use another address, or ask an administrator"
            )
        return free

    @cached_property
    def http(self) -> HttpClient:
        from microos._kernel.net.http_client import HttpClient

        return HttpClient(self._kernel.runtime)

    def audit_context(self, author: str) -> AuditContext:
        return AuditContext(int(self._clock.wall() * 1000), author, self._kernel.name)

    async def _store(self, new: Registration, timeout: float) -> None:
        """Commit an authorized registration, unless it merely repeats the current one."""
        log = self._kernel.log
        deadline = self._clock.now() + timeout
        if not new.is_admin:
            ips = await self.verify(new, deadline)
            new = replace(new, verified_ip=ips[0])
        if new.subscriptions:
            new = await self.admit_subscriptions(new, deadline)

        old = self.registrations.get(new.key)
        if old is not None and _repeats(new, old) and await self._renew(old, timeout):
            # Our replica may lack a removal or an expiry, which only a command would undo.
            await log.barrier(timeout=deadline - self._clock.now())
            if self.registrations.get(new.key) == old:
                return
        command = Register(new, self.audit_context(new.owner))
        await log.execute(RegistryStateMachine, command, timeout=deadline - self._clock.now())

    async def _renew(self, registration: Registration, timeout: float) -> bool:
        """Restart the TTL, if there is one, and return False if that takes a command."""
        if not registration.ttl:
            return True
        trackers = rank_nodes(registration.key, self._kernel.members.adverts.with_log())
        if registration.state != "passing" or not trackers:
            return False
        body = encode((registration.key, registration.revision))
        deadline = self._clock.now() + min(timeout, registration.ttl) / 4
        try:
            await self._kernel.calls.attempt(trackers[0], RENEW, body, deadline)
        except MicroosError:
            return False
        return True


def rank_nodes(key: RegistrationKey, nodes: Sequence[NodeId]) -> list[NodeId]:
    """Order nodes by rendezvous hashing, so that losing one only moves its own registrations."""
    return sorted(nodes, key=lambda node_id: xxh3(encode((key, node_id))))


def _repeats(new: Registration, old: Registration) -> bool:
    return new == replace(old, revision=0, state="unknown", note="", since=0.0)
