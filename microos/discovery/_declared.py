"""Keeps a node's `Service.external` declarations registered for as long as the node runs.

There is nothing to do at shutdown, because the tracker drops the declarers that gossip has lost.
"""

from msgspec.structs import replace

from microos._base.concurrency.resettable_event import ResettableEvent
from microos._base.telemetry.log_record import log_event
from microos._base.telemetry.span import INTERNAL
from microos._kernel.kernel import Kernel
from microos.discovery._catalog import ServiceCatalog
from microos.discovery._registration import Registration, declared_id
from microos.discovery._registry import Registry
from microos.discovery._state_machine import DropDeclarers, RegistryStateMachine
from microos.errors import MicroosError

TIMEOUT = 5.0

RETRY_DELAY = 1.0


class DeclaredInstance:
    """One external service of this node."""

    def __init__(self, kernel: Kernel, registry: Registry, request: Registration) -> None:
        self._kernel = kernel
        self._registry = registry
        self._request = request
        self._declarer = (kernel.node_id, kernel.local.boot)
        self._changed = ResettableEvent()
        self._problem = ""
        self._is_withdrawn = False

    def register(self, catalog: ServiceCatalog) -> None:
        catalog.declared.setdefault(self._request.service, []).append(self._withdraw)
        self._registry.on_change(lambda _: self._changed.set())
        self._kernel.readiness.add_condition(self._why_not_ready)
        self._kernel.tasks.on_serving(self._run)

    def _withdraw(self) -> None:
        self._is_withdrawn = True
        self._changed.set()

    def _why_not_ready(self) -> str:
        if self._is_withdrawn:
            return ""
        current = self._registry.registrations.get(self._request.key)
        if current and self._declarer in current.declarers and current.state != "unknown":
            return ""
        reason = self._problem or "waiting for its registration and its first check"
        return f"external service {self._request.service!r}: {reason}"

    async def _run(self) -> None:
        kernel = self._kernel
        clock = kernel.runtime.clock
        await kernel.log.caught_up.wait()
        located = self._registry.locate(self._request)
        self._request = replace(located, id=declared_id(located), declarers=(self._declarer,))
        while kernel.members.health.phase != "draining":
            if self._is_up_to_date():
                self._changed.clear()
                await self._changed.wait()
            else:
                await self._try_update()
                await clock.sleep(RETRY_DELAY)

    def _is_up_to_date(self) -> bool:
        """Return whether the registry already reflects our declaration, or its withdrawal."""
        current = self._registry.registrations.get(self._request.key)
        if current is None or self._declarer not in current.declarers:
            return self._is_withdrawn
        if self._is_withdrawn:
            return False
        # The newest declaration decides, so that the version follows a deployment and its rollback.
        is_newest = self._declarer == current.declarers[-1]
        return not is_newest or current.as_requested() == self._request.as_requested()

    async def _update(self) -> None:
        if self._is_withdrawn:
            context = self._registry.audit_context("")
            command = DropDeclarers(self._request.key, (self._declarer,), context)
            await self._kernel.log.execute(RegistryStateMachine, command, timeout=TIMEOUT)
        else:
            await self._registry.declare(self._request, TIMEOUT)

    async def _try_update(self) -> None:
        """Update the registry, or keep the error for `_why_not_ready`. Log the first in a row."""
        telemetry = self._kernel.telemetry
        try:
            with telemetry.recorder.span(INTERNAL, "registry"):
                await self._update()
            self._problem = ""
        except MicroosError as error:
            if not self._problem:
                log_event(
                    telemetry.emit,
                    "warning",
                    "discovery.registration_failed",
                    instance="/".join(self._request.key),
                    reason=str(error),
                )
            self._problem = str(error)
