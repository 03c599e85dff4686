"""Works out how a child process can load an application's `def` tasks, or rejects them.

This is decided when the node opens, without starting a child, because trying would run the
top-level code of a careless script a second time.
"""

import ast
import os
import pickle
import sys
import threading
from collections.abc import Callable, Sequence
from inspect import unwrap
from pathlib import Path
from traceback import walk_stack
from types import FrameType, ModuleType
from typing import Any, Literal, NoReturn

from microos._base.ordered_set import OrderedSet
from microos._base.process import platform
from microos._base.telemetry.log_record import log_event
from microos._endpoints.remote import DECLARATION
from microos._kernel.execution.current_node import lazy_substitutes
from microos._kernel.execution.portal.proxy import Adapter, SameLoopAdapter
from microos._kernel.execution.portal.threads import BlockingFrontEnd
from microos._kernel.kernel import Kernel
from microos._kernel.workers.secret_keys import secret_key_digests
from microos.errors import SettingsError
from microos.task._children.messages import ChildApplication, ChildService, ImportPath
from microos.task._functions.context import AppOrigin
from microos.task._functions.function import ProcessTasks
from microos.task._functions.loaded_code import loaded_code

MAIN_MODULES = ("__main__", "__mp_main__")


def describe_application(
    kernel: Kernel,
    services: Sequence[ProcessTasks],
    middleware: Sequence[Callable[..., Any]],
    adapter: Adapter,
) -> ChildApplication:
    """Return the instructions for a child.

    Raises:
        SettingsError: If a child couldn't follow them.
    """
    # Errors about the application as a whole name this task as an example.
    first_task = next(task.name for service in services for task in service.tasks)
    if _is_child_process():  # It must not start children of its own.
        _reject(first_task, "loading it opens a node; do that under `if __name__ == '__main__':`")
    child_services = [_describe_service(service) for service in services]
    origins = _app_origins(kernel, services)

    preparation: dict[str, object] = {"sys_argv": list(sys.argv)}
    if _needs_main_module(child_services, middleware, origins):
        preparation |= _main_module_source(first_task)
    uses_django = _should_set_up_django()

    return ChildApplication(
        name=kernel.local.service,
        services=child_services,
        middleware=_pickle_middleware(middleware, first_task),
        front_end=_front_end_of(adapter),
        preparation=preparation,
        uses_django=uses_django,
        origins=origins,
        code=loaded_code(),
        directory=platform.working_directory(),
        secret_keys=secret_key_digests(),
        trace=kernel.settings.trace,
    )


def check_for_test(
    services: Sequence[ProcessTasks], middleware: Sequence[Callable[..., Any]]
) -> None:
    """Raise the `SettingsError` that production would, although a test runs tasks in threads."""
    for service in services:
        if service.tasks:
            # We only call these for the errors that they raise.
            _describe_service(service, is_excused=_is_test_double)
            _pickle_middleware(middleware, service.tasks[0].name)


def _is_test_double(target: object) -> bool:
    """Return whether an object is a mock, or a substitute that a test has defined."""
    if hasattr(target, "assert_called"):
        return True
    module = getattr(target, "__module__", None) or ""
    is_from_test = any(part.startswith(("test", "conftest")) for part in module.split("."))
    return is_from_test and not hasattr(target, DECLARATION)


def _app_origins(kernel: Kernel, services: Sequence[ProcessTasks]) -> list[AppOrigin]:
    """Return how a child creates the web applications in whose contexts the tasks run."""
    origins: OrderedSet[AppOrigin] = OrderedSet()
    for service in services:
        if service.context is None:
            continue
        origin = service.context.origin
        if origin is not None and _can_repeat(origin):
            origins.add(origin)
            continue
        log_event(
            kernel.runtime.observe,
            "warning",
            "task.app_context_missing",
            service=service.name,
            advice=(
                "a child process can't create the Flask application, so `def` tasks run without "
                "its context; create it at the top of a module, as in `app = create_app()`"
            ),
        )
    return list(origins)


def _can_repeat(origin: AppOrigin) -> bool:
    """Return whether a child process can build the application again, as this process did."""
    if origin.factory not in ("", "create_app", "make_app"):  # These are Flask's own conventions.
        # A function that hasn't returned is probably no factory, but one that runs the server.
        code = getattr(resolve(ImportPath(origin.module, origin.factory)), "__code__", None)
        stacks = map(walk_stack, sys._current_frames().values())
        if any(frame.f_code is code for stack in stacks for frame, _ in stack):
            return False
    if origin.module not in MAIN_MODULES:
        return is_findable(origin.module)
    try:
        _main_module_source(task="")  # This raises if a child can't load the main script.
    except SettingsError:
        return False
    return True


def is_findable(module: str) -> bool:
    package = module.partition(".")[0]
    # `importlib.util.find_spec` would accept any module that is already loaded.
    return any(finder.find_spec(package, None) for finder in sys.meta_path)


def _is_child_process() -> bool:
    """Return whether this process is a child, which alone registers substitutes for lazy nodes."""
    return bool(lazy_substitutes)


def _needs_main_module(
    services: Sequence[ChildService],
    middleware: Sequence[Callable[..., Any]],
    origins: Sequence[AppOrigin],
) -> bool:
    """Return whether the main module defines anything that a child needs."""
    modules = [getattr(function, "__module__", "") for function in middleware]
    modules += [origin.module for origin in origins]
    for service in services:
        modules += [path.module for path in (*service.tasks, *service.lifespans)]
    return any(module in MAIN_MODULES for module in modules)


def _should_set_up_django() -> bool:
    """Return whether this process has set up Django, with settings that a child can find."""
    django = sys.modules.get("django.apps")
    is_ready = django is not None and django.apps.apps_ready
    return is_ready and "DJANGO_SETTINGS_MODULE" in os.environ


def _front_end_of(adapter: Adapter) -> Literal["asyncio", "background", "threads", "trio"]:
    if isinstance(adapter, SameLoopAdapter):
        return "trio"
    if getattr(adapter, "follows_caller", False):
        return "background"
    return "threads" if isinstance(adapter, BlockingFrontEnd) else "asyncio"


def resolve(path: ImportPath) -> object:
    """Return the object at a path in a module that has been imported, or None."""
    target: object = sys.modules.get(path.module)
    for name in path.qualified_name.split("."):
        target = getattr(target, name, None)
    return target


def _describe_service(
    service: ProcessTasks, is_excused: Callable[[object], bool] = lambda target: False
) -> ChildService:
    """Return the import paths of a service's tasks and hooks, which must lead back to them."""
    tasks: list[ImportPath] = []
    for task in service.tasks:
        path = _path_of(task.handler, task.name, "it")
        target = resolve(path)
        if getattr(target, DECLARATION, None) is not task and not is_excused(target):
            _reject(task.name, _not_found("it", path))
        tasks.append(path)
    lifespans: list[ImportPath] = []
    for function, resource in service.lifespans:
        subject = f"its service's lifespan hook {function.__name__}"
        path = _path_of(function, service.tasks[0].name, subject)
        target = resolve(path)
        if target is not resource and not is_excused(target):
            _reject(service.tasks[0].name, _not_found(subject, path))
        lifespans.append(path)
    return ChildService(service.name, service.version, tasks, lifespans)


def _path_of(function: Callable[..., Any], task: str, subject: str) -> ImportPath:
    original = function if hasattr(function, "__qualname__") else unwrap(function)
    path = ImportPath(original.__module__, getattr(original, "__qualname__", ""))
    if not (is_findable(path.module) or path.module in MAIN_MODULES):
        _reject(
            task,
            f"{subject} is in the module {path.module!r}, which isn't on Python's path; add its "
            "directory to `sys.path`",
        )
    return path


def _not_found(subject: str, path: ImportPath) -> str:
    if "<locals>" in path.qualified_name:
        return f"{subject} is defined inside another function; move it to the top of a module"
    return (
        f"{subject} isn't available as {path.module}.{path.qualified_name}; keep that name for it"
    )


def _pickle_middleware(middleware: Sequence[Callable[..., Any]], task: str) -> bytes:
    try:
        return pickle.dumps(list(middleware))
    except Exception as error:  # Objects can raise anything while they are pickled.
        _reject(
            task, f"its middleware can't be pickled ({error}); define it at the top of a module"
        )


def _main_module_source(task: str) -> dict[str, object]:
    """Return the part of `ChildApplication.preparation` that imports the main module."""
    main = sys.modules["__main__"]
    name = getattr(main.__spec__, "name", None)  # A script run by its path has none.
    path = getattr(main, "__file__", None)
    # `multiprocessing` never imports a package's `__main__`, which usually has no guard.
    is_package_main = name is not None and name.endswith("__main__")
    if path is None or not Path(path).is_file() or is_package_main:
        _reject(
            task,
            "it is defined in an interactive session or in a package's `__main__`; move it to "
            "another module",
        )
    if not _is_guarded(main, Path(path)):
        _reject(
            task,
            f"importing {Path(path).name} would run the whole script again; open the node under "
            "`if __name__ == '__main__':`",
        )

    # These keys are those of `multiprocessing.spawn.prepare`.
    if name is not None:
        return {"init_main_from_name": name}
    return {"init_main_from_path": str(Path(path).absolute())}


def _is_guarded(main: ModuleType, path: Path) -> bool:
    """Return whether the statement that the script is executing depends on `__name__`."""
    line = _executing_line(main)
    if line is None:
        return True  # Its top-level code has finished.
    for statement in ast.walk(ast.parse(path.read_bytes())):
        if not isinstance(statement, ast.If):
            continue
        encloses_line = statement.lineno <= line <= (statement.end_lineno or 0)
        if encloses_line and "__name__" in ast.unparse(statement.test):
            return True
    return False


def _executing_line(main: ModuleType) -> int | None:
    """Return the line of the script's top-level code that the main thread is executing, if any."""
    # The node may be opening in a thread of its own, whose stack doesn't include the script.
    frame: FrameType | None = sys._current_frames().get(threading.main_thread().ident or 0)
    line = None
    while frame is not None:
        if frame.f_globals is vars(main) and frame.f_code.co_name == "<module>":
            line = frame.f_lineno
        frame = frame.f_back
    return line


def _reject(task: str, problem: str) -> NoReturn:
    raise SettingsError(
        [
            f"{task}: a `def` task runs in a child process, which can't import this one, because "
            f'{problem}, or declare the task with executor="thread"'
        ]
    )
