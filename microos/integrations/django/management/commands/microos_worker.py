"""`manage.py microos_worker`, which serves the project's services without a web server."""

import os
import signal
import threading
from contextlib import suppress
from typing import Any

from django.core.management.base import BaseCommand, CommandError, CommandParser

from microos._base.process import platform
from microos._base.telemetry.log_record import escape_for_terminal
from microos._hosting.companions.dedicated import declare_dedicated_worker
from microos._hosting.deployment_checks import warn_if_release_is_unchanged
from microos._hosting.servers.reloading import HELD_SIGNALS, Invocation
from microos.errors import MicroosError
from microos.integrations.django._node import all_services, project_node
from microos.integrations.django._project import project_options
from microos.service._service import has_process_tasks


class Command(BaseCommand):  # type: ignore[misc]
    help = (
        "Run the project's tasks, schedules and handlers until the process is stopped. On SIGTERM "
        "or SIGINT, running tasks get time to finish. A second signal aborts the shutdown. "
        "SIGHUP reloads the code, and lets running tasks finish."
    )

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument(
            "--tasks",
            metavar="NAME,...",
            help="Run only the tasks of these queues or functions (default: all).",
        )

    def handle(self, *arguments: Any, **options: Any) -> None:
        self._invocation = Invocation()
        requests = self._invocation.requests
        requests.callbacks.append(self._interrupt)
        self._has_request = False
        self._must_open = self._invocation.is_repeated  # Until then, a request only gets noted.
        signal.signal(signal.SIGHUP, requests.on_signal)
        signal.signal(signal.SIGTERM, requests.on_signal)
        if signal.getsignal(signal.SIGINT) != signal.SIG_IGN:  # A shell's `&` has it ignored.
            signal.signal(signal.SIGINT, requests.on_signal)
        if options["tasks"] is not None:
            # The node loads the project's settings when it opens, and variables take precedence.
            os.environ["MICROOS_TASK__ONLY"] = options["tasks"]
        try:
            with suppress(_Interrupted):
                signal.pthread_sigmask(signal.SIG_UNBLOCK, HELD_SIGNALS)
                self._serve()
        except MicroosError as error:
            raise CommandError(escape_for_terminal(str(error))) from error
        self._invocation.repeat_if_reloading()

    def _serve(self) -> None:
        try:
            project_node._serve(has_project_services=True)
            services = all_services()
            if self._invocation.stayed_since is not None:
                warn_if_release_is_unchanged(self._invocation.stayed_since)
            declare_dedicated_worker(
                services[0].name,
                is_stopping=self._invocation.decide,
                has_process_tasks=has_process_tasks(services, project_options().settings.task),
            )
            self._invocation.collect_children()
            project_node._opened()
            self._must_open = False
            if self._has_request:
                return
            project_node.wait_ready()
            directory = platform.working_directory()  # This shows which release it runs.
            self.stdout.write(f"Worker {project_node.name} is ready in {directory}.")
            self.stdout.flush()
            threading.Event().wait()
        finally:
            project_node.close()

    def _interrupt(self) -> None:
        is_first, self._has_request = not self._has_request, True
        # If the node is closing already, the exception aborts that. A reload only becomes a stop.
        if self._invocation.requests.is_aborted or (is_first and not self._must_open):
            raise _Interrupted(0)


class _Interrupted(SystemExit):
    """Unlike the application's own `sys.exit`, this isn't a failure."""
