"""The agent: the process that runs a directory's member, so that workers can come and go.

    gunicorn ─┬─ worker ─┐   clients, which serve and route calls
              └─ worker ─┤
                       agent ◀──▶ other machines

It is a node without services, and imports none of the application's code. Whichever process finds
the directory without a member starts it (`companion.py`), and passes on its own settings.
"""

import os
from collections.abc import Callable
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass
from importlib import import_module
from pathlib import Path

import trio
from msgspec.structs import replace

from microos._base.telemetry.log_record import log_event
from microos._hosting.companions.companion import Companion, wait_for_end
from microos._hosting.destination import application_check
from microos._hosting.host import NodePlan, make_observer, run_on_this_machine
from microos._hosting.workers.lifetime import CompanionLifetime
from microos._hosting.workers.siblings import SiblingRegistry
from microos._kernel.execution.portal.front_ends import same_loop_adapter
from microos._kernel.net.local import WORKERS_DIRECTORY
from microos._kernel.storage.files import wrap_os_errors
from microos._kernel.workers.registry import ProcessRecord
from microos._node.internals import features_of
from microos.errors import ShutdownError
from microos.log._output import ConsoleSetup, console_setup, uninstall
from microos.settings import Settings
from microos.settings._sources import VARIABLE_PREFIX

USED_LATER = ("microos._admin.control.server", "microos._node.restore")
"""What other nodes import on first use. By then, an agent's release may have been deleted."""


def agent_of(
    registry: SiblingRegistry,
    settings: Settings,
    role: str,
    server_pid: int | None,
    inherited_config: Path | None,
) -> Companion:
    """Return the agent of this process's directory, which needn't be running.

    Args:
        role: The start of the member's generated name.
        inherited_config: See `NodePlan.inherited_config`.
    """
    if settings.data_dir is not None:
        settings = settings.replace(data_dir=registry.directory)  # That path is absolute.
    agent = _Agent(
        registry.directory, registry.own, settings, role, console_setup(), inherited_config
    )
    # The settings arrive through a socket, so their secrets needn't show in the environment.
    environment = {
        name: value for name, value in os.environ.items() if not name.startswith(VARIABLE_PREFIX)
    }
    application = role or registry.directory.name
    return Companion(registry.directory, "agent", application, agent.main, environment, server_pid)


@dataclass(frozen=True)
class _Agent:
    directory: Path
    starter: ProcessRecord
    """The record of the process that starts the agent, before it has opened its node."""
    settings: Settings
    role: str
    console: ConsoleSetup
    inherited_config: Path | None

    def main(self, on_started: Callable[[], object]) -> None:
        for name in USED_LATER:
            import_module(name)
        self.console.install()
        try:
            with suppress(ShutdownError):  # It has been logged, and the last worker raises it.
                trio.run(self._run, on_started)
        finally:
            uninstall()

    async def _run(self, on_started: Callable[[], object]) -> None:
        own = replace(self.starter, pid=os.getpid(), role="agent", services=())
        registry = SiblingRegistry(self.directory, own, is_temporary=self.settings.data_dir is None)
        async with AsyncExitStack() as stack:
            with wrap_os_errors(WORKERS_DIRECTORY):
                disk = await stack.enter_async_context(registry.enter(holds="always"))
            is_for_script = self.starter.role == "script"
            plan = NodePlan(
                settings=self.settings,
                observe=make_observer(None),
                role=self.role,
                process="agent",
                is_application=application_check(self.settings, is_script=is_for_script),
                disk=disk,
                registry=registry,
                credential_dir=self.settings.data_dir,
                join_timeout=0.0,
                inherited_config=self.inherited_config,
            )
            node = await stack.enter_async_context(run_on_this_machine(plan, same_loop_adapter))
            kernel = features_of(node).kernel
            log_event(kernel.telemetry.emit, "info", "agent.started", pid=os.getpid())
            on_started()

            take_turn = features_of(node).health_endpoints.take_turn_to_stop
            lifetime = CompanionLifetime(kernel, registry, take_turn=take_turn)
            if reason := await wait_for_end(kernel, lifetime):
                log_event(kernel.telemetry.emit, "info", "agent.stopping", reason=reason)
