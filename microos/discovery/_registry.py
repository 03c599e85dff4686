"""Takes registrations, and tells the catalog and other features about the committed ones.

request ─▶ trusted node: rights, allowed networks ─▶ log ─▶ every node's catalog
                 └─▶ a mere renewal goes to the instance's keeper instead (`_keeper.py`)
"""

from collections.abc import Callable, Sequence

from msgspec.structs import replace

from microos._base.security.access import ADMIN, REGISTER_PREFIX, AuditContext
from microos._kernel.kernel import Kernel
from microos.discovery._catalog import ServiceCatalog
from microos.discovery._registration import Registration, RegistrationKey, check_name, validate
from microos.discovery._state_machine import (
    Deregister,
    Register,
    RegistrationChanged,
    RegistryStateMachine,
)


class Registry:
    """The registered instances. Use it only in the node's thread."""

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
        if bool(request.health) == bool(request.ttl):
            raise ValueError("expected either health, a path to check, or ttl, but not both")

        is_admin = access.has_scope("register", ADMIN)
        new = replace(request, owner=access.actor(), is_admin=is_admin)
        command = Register(new, self.audit_context())
        await self._kernel.log.execute(RegistryStateMachine, command, timeout=timeout)

    async def deregister(self, key: RegistrationKey, timeout: float) -> bool:
        """Remove a registration on behalf of the current actor, and return whether it existed."""
        access = self._kernel.access
        access.require_scope("deregister", REGISTER_PREFIX + key[0])
        command = Deregister(key, access.has_scope("deregister", ADMIN), self.audit_context())
        return await self._kernel.log.execute(RegistryStateMachine, command, timeout=timeout)

    def audit_context(self) -> AuditContext:
        kernel = self._kernel
        return AuditContext(int(self._clock.wall() * 1000), kernel.access.actor(), kernel.name)
