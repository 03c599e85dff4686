"""`manage.py microos_worker`, which serves the project's services without a web server."""

from __future__ import annotations

import os
import signal
import sys
import threading
from typing import Any

from django.core.management.base import BaseCommand, CommandError, CommandParser

from microos._base.app_server import AppServer, declare_server
from microos.errors import MicroosError
from microos.integrations.django._node import project_node


class Command(BaseCommand):  # type: ignore[misc]
    help = (
        "Run the project's tasks, schedules and handlers until the process is stopped. On SIGTERM "
        "or SIGINT, running tasks get time to finish. A second signal aborts the shutdown."
    )

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument(
            "--tasks",
            metavar="NAME,...",
            help="Run only the tasks of these queues or functions (default: all).",
        )

    def handle(self, *arguments: Any, **options: Any) -> None:
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
        if options["tasks"] is not None:
            # The node loads the project's settings when it opens, and variables take precedence.
            os.environ["MICROOS_TASK__ONLY"] = options["tasks"]
        # As a server, it leaves the data to the agent, so that the site doesn't depend on it.
        declare_server(AppServer(os.getpid(), is_web=False))
        project_node._serve(has_project_services=True)
        try:
            self._serve()
        except MicroosError as error:
            raise CommandError(str(error)) from error
        except KeyboardInterrupt:
            pass

    def _serve(self) -> None:
        try:
            project_node.wait_ready()
            self.stdout.write(f"Worker {project_node.name} is ready.")
            self.stdout.flush()
            threading.Event().wait()
        finally:
            project_node.close()
