"""Reports that Python or a library has changed something undocumented on which we rely.

We only use such internals where there is no supported hook. If one is gone, code that runs at
startup raises an error. Code that runs later only warns, so that it can still serve or shut down.

Threads: any.
"""

import atexit
import warnings
from typing import Any

REMEDY = "upgrade microos, or return to the version that worked and report this as a bug"


def warn_of_change(project: str, change: str, effect: str) -> None:
    message = f"in this version of {project}, {change}, so {effect}; {REMEDY}"
    try:
        warnings.warn(message, RuntimeWarning, stacklevel=2)
    except RuntimeWarning as warning:  # Even `-W error` must not interrupt a shutdown.
        warnings.showwarning(warning, RuntimeWarning, __file__, 0)


def read_internal(owner: object, name: str, default: Any, *, project: str, effect: str) -> Any:
    """Return an attribute or, if the project has removed it, warn and return the default."""
    try:
        return getattr(owner, name)
    except AttributeError:
        warn_of_change(project, f"`{name}` is missing", effect)
        return default


def run_exit_hooks() -> None:
    """Run the `atexit` hooks, in a process that is about to exit without them."""
    run = read_internal(
        atexit, "_run_exitfuncs", lambda: None, project="Python", effect="exit hooks are skipped"
    )
    run()
