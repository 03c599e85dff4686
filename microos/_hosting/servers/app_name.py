"""Finds a name for a web application that has no service to be named after.

Traces, logs and the service map would otherwise call every such application `client`, and couldn't
tell two of them apart. The name only labels a process, so a poor guess does no harm.
"""

import re
import sys
from pathlib import Path
from traceback import walk_stack

from microos._hosting.servers.detection import current_server

GENERIC_NAMES = {
    *("app", "application", "asgi", "extensions", "fastapi", "main", "run", "server", "wsgi"),
    *("code", "current", "site-packages", "src", "srv", "www"),
}
"""What the modules and the directories of countless applications are called."""

_declared_name = ""


def declare_web_application(title: str = "") -> None:
    """Name this process after the calling code, which is setting up a web application.

    The node opens later, when that code is no longer on the stack.
    """
    global _declared_name
    _declared_name = _name_of_caller(title)


def web_application_name() -> str:
    """Return the name of this process's web application, or an empty string if it has none."""
    if not _declared_name and current_server() is not None:
        declare_web_application()  # The application opens its node without an integration.
    return _declared_name


def _name_of_caller(title: str) -> str:
    """Return the first telling name among the caller's module, `title` and its directory."""
    module, file = _calling_module()
    candidates = [*module.split("."), file.stem, "-".join(title.lower().split())]

    # Go up to the directory that holds the top-level package. One with a digit in its name may be
    # that of a release, which would rename the application with every deployment.
    directories = [each.name for each in file.parents[: module.count(".") + 1]]
    candidates += [name for name in directories if not re.search(r"\d", name)]

    telling = (name for name in candidates if name[:1].isalpha() and name not in GENERIC_NAMES)
    return next(telling, "web")


def _calling_module() -> tuple[str, Path]:
    """Return the name and the file of the application's module that has called into microos."""
    for frame, _ in walk_stack(sys._getframe()):
        module = str(frame.f_globals.get("__name__", ""))
        package = module.partition(".")[0]
        if package != "microos" and package not in sys.stdlib_module_names:
            return module, Path(frame.f_code.co_filename)
    return "", Path()
