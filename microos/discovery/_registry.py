"""Takes registrations, and tells the catalog and other features about the committed ones.

request ─▶ trusted node: rights, allowed networks ─▶ log ─▶ every node's catalog
                 └─▶ a mere renewal goes to the instance's keeper instead (`_keeper.py`)
"""

from collections.abc import Awaitable, Callable, Sequence
from functools import cached_property
from typing import TYPE_CHECKING

from msgspec.structs import replace

from microos._base import limits
from microos._base.codec import Decoder, encode
from microos._base.hashing import xxh3
from microos._base.security.access import ADMIN, REGISTER_PREFIX, AuditContext, current_client
from microos._base.types import NodeId, is_loopback_host, is_untrusted
from microos._kernel.calls.incoming import IncomingCall
from microos._kernel.consensus.ask_member.failover import ask_member
from microos._kernel.kernel import Kernel
from microos.discovery._catalog import ServiceCatalog
from microos.discovery._registration import (
    Registration,
    RegistrationKey,
    check_name,
    declared_id,
    declaring_owner,
    machine_at,
    validate,
)
from microos.discovery._state_machine import (
    Deregister,
    Register,
    RegistrationChanged,
    RegistryStateMachine,
)
from microos.errors import MicroosError, RejectedError, UnauthorizedError, UnavailableError

if TYPE_CHECKING:
    from microos._kernel.net.http_client import HttpClient

REGISTER = "microos.registry.register"
DEREGISTER = "microos.registry.deregister"
RENEW = "microos.registry.renew"

GATEWAY_TIMEOUT = 5.0
"""Seconds that a member spends on an untrusted client's request."""

ADDRESSES_MAX = 4
"""How many of a host name's addresses a check tries."""

_decode_registration: Decoder[Registration] = Decoder(Registration)
_decode_key: Decoder[RegistrationKey] = Decoder(RegistrationKey)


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
        self._callbacks: list[Callable[[Sequence[RegistrationKey]], None]] = []
        kernel.state_machines.register(self.state_machine, self._on_event)
        kernel.state_machines.add_audit_trail(lambda: self.state_machine.audit)
        if not kernel.settings.client:
            kernel.gateway.serve(REGISTER, self._serve_register)
            kernel.gateway.serve(DEREGISTER, self._serve_deregister)

    def on_change(self, callback: Callable[[Sequence[RegistrationKey]], None]) -> None:
        """Call `callback` with the keys that were added to, changed in or removed from the log."""
        self._callbacks.append(callback)

    def _on_event(self, event: object) -> None:
        known = self.registrations
        current = self.state_machine.registrations
        # Any other event means that a snapshot or a projection has replaced the whole state.
        keys = [event.key] if isinstance(event, RegistrationChanged) else [*(known | current)]
        changes = {key: current.get(key) for key in keys if current.get(key) != known.get(key)}
        if not changes:
            return
        for key, registration in changes.items():
            if registration is None:
                del known[key]
            else:
                known[key] = registration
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

        if self._kernel.local.is_untrusted:
            await self._ask_member(REGISTER, self.locate(request), timeout)
        else:
            is_admin = access.has_scope("register", ADMIN)
            new = replace(self.locate(request), owner=access.actor(), is_admin=is_admin)
            await self._store(new, timeout)

    async def declare(self, request: Registration, timeout: float) -> None:
        """Register a `Service.external` of this node, or of the client that it is serving."""
        kernel = self._kernel
        if kernel.local.is_untrusted:
            await self._ask_member(REGISTER, request, timeout)
            return
        node_id = NodeId(current_client() or kernel.node_id)
        if not kernel.members.may_announce(node_id, request.service):
            reason = "the join token does not authorize this service"
            kernel.access.reject(f"cluster.announce/{request.service}", reason)

        _, boot = request.declarers[0]
        new = replace(self.locate(request), ttl=0.0, subscriptions=(), secret="")
        new = replace(
            new,
            id=declared_id(new),
            owner=declaring_owner(node_id),
            is_admin=not is_untrusted(node_id),
            declarers=((node_id, boot),),
        )
        await self._store(new, timeout)

    async def deregister(self, key: RegistrationKey, timeout: float) -> bool:
        """Remove a registration on behalf of the current actor, and return whether it existed."""
        access = self._kernel.access
        access.require_scope("deregister", REGISTER_PREFIX + key[0])
        if max(map(len, key)) > limits.SERVICE_NAME_LENGTH:
            return False
        if self._kernel.local.is_untrusted:
            return await self._ask_member(DEREGISTER, key, timeout) == encode(True)
        context = self.audit_context(access.actor())
        command = Deregister(key, access.has_scope("deregister", ADMIN), context)
        return await self._kernel.log.execute(RegistryStateMachine, command, timeout=timeout)

    def locate(self, request: Registration) -> Registration:
        """Return only what a registrant may choose, along with the machine of a loopback URL."""
        machine = request.machine or machine_at(self._kernel.local.address)
        is_local = is_loopback_host(request.address.host)
        return replace(request.as_requested(), machine=machine if is_local else "")

    async def verify(self, registration: Registration, deadline: float) -> list[str]:
        """Resolve the host, and return its IP addresses, starting with the one in use.

        Raises:
            UnauthorizedError: If any of them is outside the allowed networks.
            UnavailableError: If the name can't be resolved in time.
        """
        from microos._kernel.net.http_client import ForbiddenTargetError, HttpRequestError

        allowed = self._kernel.settings.discovery.allowed_networks
        in_use = self.registrations.get(registration.key, registration).verified_ip
        with self._clock.timeout_at(deadline):
            try:
                addresses = await self.http.resolve(registration.url, allowed)
            except ForbiddenTargetError as error:
                raise UnauthorizedError(str(error)) from None
            except HttpRequestError as error:
                raise UnavailableError(str(error)) from None
            ips = [each.host for each in addresses]
            ips.sort(key=lambda ip: (ip != in_use, ":" in ip))
            return ips[:ADDRESSES_MAX]
        raise UnavailableError(f"can't resolve the host name {registration.address.host!r} in time")

    @cached_property
    def http(self) -> "HttpClient":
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
        keepers = rank_nodes(registration.key, self._kernel.members.adverts.with_log())
        if registration.state != "passing" or not keepers:
            return False
        body = encode((registration.key, registration.revision))
        deadline = self._clock.now() + min(timeout, registration.ttl) / 4
        try:
            await self._kernel.calls.attempt(keepers[0], RENEW, body, deadline)
        except MicroosError:
            return False
        return True

    # Untrusted clients.

    async def _ask_member(self, endpoint: str, request: object, timeout: float) -> bytes:
        return await ask_member(self._kernel, endpoint, encode(request), timeout, writes=True)

    async def _serve_register(self, call: IncomingCall) -> bytes:
        request = _decode_registration(call.body)
        try:
            if request.declarers:
                validate(request)
                await self.declare(request, GATEWAY_TIMEOUT)
            else:
                await self.register(request, GATEWAY_TIMEOUT)
        except ValueError as error:
            if isinstance(error, MicroosError):
                raise
            raise RejectedError(str(error)) from error
        return b""

    async def _serve_deregister(self, call: IncomingCall) -> bytes:
        return encode(await self.deregister(_decode_key(call.body), GATEWAY_TIMEOUT))


def rank_nodes(key: RegistrationKey, nodes: Sequence[NodeId]) -> list[NodeId]:
    """Order nodes by rendezvous hashing, so that losing one only moves its own registrations."""
    return sorted(nodes, key=lambda node_id: xxh3(encode((key, node_id))))


def _repeats(new: Registration, old: Registration) -> bool:
    return new == replace(old, revision=0, state="unknown", note="", since=0.0)
