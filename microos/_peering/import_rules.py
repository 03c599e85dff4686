"""Tells the router where the calls to each imported service may go (`router/_services/imports.py`).

That depends on whether this cluster provides the service too, even if no instance is alive. A
caller's memory can't say so, because a new process has none. Nor can the inventory alone, because
backups omit it. So whoever learns that we provide an imported service records that with the
peerings, where it stays until `microos forget service`.
"""

from collections.abc import Callable, Collection, Iterable
from contextlib import suppress

from microos._kernel.kernel import Kernel
from microos._peering.state_machine import (
    ForgetProvided,
    Peering,
    PeeringStateMachine,
    RecordProvided,
)
from microos.errors import MicroosError
from microos.router._routing import Routing
from microos.router._services.imports import ImportRule

COMMIT_TIMEOUT = 5.0

RECORD_DELAY = 1.0
"""Seconds between attempts to record a service. Only the leader makes its first one immediately."""


class ImportRules:
    """Keeps one node's rules up to date. Use it only in the node's thread."""

    def __init__(
        self, kernel: Kernel, state_machine: PeeringStateMachine, routing: Routing
    ) -> None:
        self._kernel = kernel
        self._state_machine = state_machine
        self._routing = routing
        self.is_known_here: Callable[[str], bool] = lambda service: False
        """Returns whether a service runs in this cluster, or should. The inventory sets this."""
        self._unrecorded: set[str] = set()
        """Services that we know to be provided here, although the log doesn't say so yet."""
        self._is_recording = False

    @property
    def provided(self) -> Collection[str]:
        """The services that this cluster has both provided and imported."""
        return self._state_machine.provided.keys() | self._unrecorded

    def rules_with(self, new: Peering) -> dict[str, ImportRule]:
        """Return the rules that a peering's services have once it is added."""
        peerings = {**self._state_machine.peerings, new.name: new}.values()
        provided = {*self.provided, *filter(self.is_known_here, new.services)}
        return {
            each: _rule_for(each, peerings, is_provided=each in provided) for each in new.services
        }

    def update(self) -> None:
        """Derive the rules again, after the peerings, the instances or the inventory changed."""
        imported = self._state_machine.imported_services()
        # Without a quorum, an instance may come and go before we can record it. Its calls mustn't
        # cross then either, so a name stays in this set until the log has it.
        self._unrecorded |= set(filter(self.is_known_here, imported))
        self._unrecorded &= imported - self._state_machine.provided.keys()

        provided = self.provided
        peerings = self._state_machine.peerings.values()
        self._routing.set_import_rules(
            {each: _rule_for(each, peerings, is_provided=each in provided) for each in imported}
        )
        if self._unrecorded and not self._is_recording:
            self._is_recording = True
            self._kernel.tasks.spawn(self._record)

    async def _record(self) -> None:
        log = self._kernel.log
        clock = self._kernel.runtime.clock
        # Every node notices a new service at about the same time, and one command is enough.
        if not log.leads():
            await clock.sleep(RECORD_DELAY)
        while self._unrecorded:
            command = RecordProvided(tuple(sorted(self._unrecorded)))
            with suppress(MicroosError):
                await log.execute(PeeringStateMachine, command, timeout=COMMIT_TIMEOUT)
            await clock.sleep(RECORD_DELAY)
        self._is_recording = False

    async def forget(self, service: str, timeout: float) -> None:
        """Record that this cluster no longer provides a service, so that its calls cross."""
        if service in self.provided:
            self._unrecorded.discard(service)
            command = ForgetProvided(service)
            await self._kernel.log.execute(PeeringStateMachine, command, timeout=timeout)


def _rule_for(service: str, peerings: Iterable[Peering], *, is_provided: bool) -> ImportRule:
    importing = [each for each in peerings if service in each.services]
    providers = tuple(sorted(each.name for each in importing))
    failover = tuple(sorted(each.name for each in importing if service in each.failover))
    if is_provided:
        return ImportRule(providers, "", failover)
    if len(providers) == 1:
        return ImportRule(providers, providers[0])
    return ImportRule(providers, None, failover)
