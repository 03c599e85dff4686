"""Decides which workers share a scheduler: those with one application name and a common queue.

Many applications are called `tasks` or `config`, and on one broker only their queues tell them
apart. But a release may add or remove queues. No election's name can make {a} and {b} both match
{a, b}, yet not each other. So an election is named after all the queues, and its winner also
*claims* each of them, by holding a lock. It inherits the last ticks of the schedulers that have
claimed one of them before (`Entries`). All that use the default queue have the same election, so
that queue needs no claim.

Names and queues are only evidence, but whatever one server runs before and after a reload is
certainly one application. So the winner claims its server too.
"""

import sys
from collections.abc import Mapping
from hashlib import sha256
from pathlib import Path
from typing import Any, NamedTuple

from microos._kernel.workers.registry import ProcessRecord
from microos.integrations.celery import _routing
from microos.integrations.celery._routing import DEFAULT_QUEUE, as_word, usable_name

SERVICE = f"{_routing.SERVICE}.beat"

SCHEDULER_PREFIX = "scheduler@"
"""Precedes the application's name in that of its scheduler's election and record."""


class Identity(NamedTuple):
    election: str
    claims: tuple[str, ...]
    """The servers, then `APPLICATION-QUEUE` for each queue. Both are sorted, so that taking their
    locks can't deadlock.
    """

    def under(self, process: ProcessRecord) -> Identity:
        """Add the claims of the server that runs a process, if that can reload."""
        servers = process.servers if process.is_supervised else ()
        digests = [sha256(f"{process.machine} {each}".encode()).hexdigest() for each in servers]
        claims = sorted(f"server@{each[:12]}" for each in digests)
        return self._replace(claims=(*claims, *self.claims))

    @property
    def claims_text(self) -> str:
        """The claims for a label or a record. Cutting this short never makes it name another."""
        return "".join(f" [{each}]" for each in self.claims)

    def overlaps(self, claims_text: str) -> bool:
        return any(f" [{each}]" in claims_text for each in self.claims)


def identity_of(app: Any) -> Identity:
    """Return what tells an application from the cluster's others, the same in every process."""
    module = _module_of(app)
    name = as_word(app.main or module or "app")
    queues = _own_queues(app, _import_root(module))
    others = sorted(map(as_word, queues - {DEFAULT_QUEUE}))
    scheduler = name if DEFAULT_QUEUE in queues else f"{name}-{'@'.join(others)}"
    election = usable_name(f"{SERVICE}.{SCHEDULER_PREFIX}{scheduler}", SERVICE)
    return Identity(election, tuple(f"{name}-{queue}" for queue in others))


def folder_of(app: Any) -> Path | None:
    """Return the folder from which an application has been imported, if that is known."""
    return _import_root(_module_of(app))


def queue_of(app: Any, task: str, options: Mapping[str, Any] | None = None) -> str:
    """Return the queue to which a task is sent, as far as that is known without its arguments."""
    declared = app.tasks.get(task)
    queue = (options or {}).get("queue") or getattr(declared, "queue", None)
    try:
        queue = queue or app.amqp.router.route({}, task, (), {}, declared).get("queue")
    except Exception:  # The router needs real arguments.
        queue = None
    return str(getattr(queue, "name", queue) or app.conf.task_default_queue)


def _own_queues(app: Any, root: Path | None) -> set[str]:
    """Return the queues of an application's tasks, without those that any other may have too."""
    entries = [(str(each.get("task")), each) for each in app.conf.beat_schedule.values()]
    scheduled = {name for name, _ in entries}
    # Routes such as `"shop.*"` leave every other task in the default queue. If those counted, all
    # namesakes would have that queue in common. Besides Celery's and the libraries' tasks, that
    # goes for `debug_task`, which Celery's guide to Django gives every project.
    modules = {
        name: task.__module__
        for name, task in app.tasks.items()
        if not name.startswith("celery.") and not name.endswith(".debug_task")
    }
    own = {name for name, module in modules.items() if not _is_library(module, root)}
    if not own:  # The application is installed like its libraries, or has its tasks elsewhere.
        packages = {modules[name].partition(".")[0] for name in scheduled & modules.keys()}
        own = {name for name, module in modules.items() if module.partition(".")[0] in packages}
        own = own or scheduled or set(modules)

    queues = {queue_of(app, name) for name in own}
    queues |= {queue_of(app, name, each.get("options")) for name, each in entries if name in own}
    return queues or {app.conf.task_default_queue}


def _is_library(module: str, root: Path | None) -> bool:
    """Return whether a module is installed, or lies outside the application's folder."""
    if (folder := _import_root(module)) is None:
        return False
    is_installed = not {"site-packages", "dist-packages"}.isdisjoint(folder.parts)
    return is_installed or (root is not None and not folder.is_relative_to(root))


def _import_root(module: str) -> Path | None:
    """Return the folder from which a module's top-level package has been imported."""
    if not (file := getattr(sys.modules.get(module), "__file__", None)):
        return None
    path = Path(file)
    depth = module.count(".") + (path.stem == "__init__")
    return path.parent.joinpath(*[".."] * depth).resolve()


def _module_of(app: Any) -> str:
    """Return the name of the module that has created an application, or "" if it is unknown."""
    # A module moves to the end of `sys.modules` once it has been imported, so the one that has
    # created the application precedes those that import it.
    holders = (
        module_name
        for module_name, module in list(sys.modules.items())
        if type(module) is type(sys) and not module_name.startswith(("__", "celery."))
        if any(value is app for value in list(vars(module).values()))
    )
    return next(holders, "")
