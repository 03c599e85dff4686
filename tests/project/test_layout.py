"""Rules for the source tree that the import contracts in `pyproject.toml` can't express."""

import ast
import re
import sys
from collections.abc import Iterator
from functools import cache
from graphlib import TopologicalSorter
from importlib import import_module
from pathlib import Path
from typing import TypeGuard

import pytest

from microos._base.python.exports import INTEGRATIONS
from tests.support.public_api import assignments, exports

ROOT = Path(__file__).parents[2] / "microos"

# The required distributions. All others are optional.
REQUIRED = {"cryptography", "h11", "lmdb", "msgspec", "sortedcontainers", "tblib", "trio", "xxhash"}

MODULES = sorted(p for p in ROOT.rglob("*.py") if p != ROOT / "__init__.py")

# The parts of a layer that count as packages of their own.
NESTED_UNITS = {
    *("_base/security", "_base/telemetry", "_base/values"),
    *("_kernel/execution", "_kernel/net", "_kernel/storage"),
    *("_admin/console", "_admin/web", "_node/startup"),
    *("_hosting/servers", "_hosting/task_process", "_hosting/task_runner"),
}

# The tests share the parsed modules, so they have to run in the same process.
pytestmark = pytest.mark.xdist_group("layout")


@cache
def nodes_of(path: Path) -> list[ast.AST]:
    """Return all nodes of a file's syntax tree."""
    return list(ast.walk(ast.parse(path.read_text(encoding="utf-8"))))


@pytest.fixture(autouse=True, scope="module")
def free_syntax_trees() -> Iterator[None]:
    yield
    nodes_of.cache_clear()


def unit(path: Path) -> str:
    """Return the unit of a file: `raft` for raft/log.py, `aio` for aio.py."""
    parts = path.relative_to(ROOT).with_suffix("").parts
    nested = "/".join(parts[:2])
    return nested if nested in NESTED_UNITS else parts[0]


def module(path: Path) -> str:
    """Return the dotted name of a file. An `__init__` file has the name of its package."""
    return ".".join(path.relative_to(ROOT.parent).with_suffix("").parts).removesuffix(".__init__")


@cache
def imports(path: Path) -> list[str]:
    """Return every name that the file imports, including deferred and typing-only imports."""
    names: list[str] = []
    nodes = nodes_of(path)
    # Packages export their names lazily. Anywhere else, an import cycle isn't allowed for types
    # either.
    if path.stem == "__init__":
        for_types = {
            inner
            for node in nodes
            if isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING"
            for inner in ast.walk(node)
        }
        nodes = [node for node in nodes if node not in for_types]
    for node in nodes:
        if isinstance(node, ast.Import):
            names += (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, f"{path}: relative import"
            names += (f"{node.module}.{alias.name}" for alias in node.names)
    return names


def dynamic_imports(path: Path) -> list[str]:
    """Return the modules that the file passes to `import_module`, unseen by import-linter."""
    return re.findall(r'import_module(?:\(|, )"([\w.]+)"', path.read_text(encoding="utf-8"))


def test_modules_have_no_import_cycles() -> None:
    names = {module(path): path for path in MODULES}
    graph = {
        name: {i if i in names else i.rpartition(".")[0] for i in imports(path)} & names.keys()
        for name, path in names.items()
    }
    for name, path in names.items():
        graph[name].update(dynamic_imports(path))
    TopologicalSorter(graph).prepare()  # Raises CycleError, which names the cycle.


def test_an_optional_distribution_has_one_importer_in_each_package() -> None:
    importers: dict[tuple[str, str], set[str]] = {}
    for path in MODULES:
        if module(path).startswith("microos.integrations.django."):
            continue  # None of them can be imported before the package has checked for Django.
        if module(path).startswith("microos.integrations.celery."):
            continue  # They are only imported by Celery, or once a Celery application exists.
        if module(path) in ("microos.http._shedding_middleware", "microos.http._thread_limit"):
            continue  # The API and the integration share them, and each checks for Starlette first.
        if module(path) in ("microos.http._peering", "microos.http._pools"):
            continue  # They are parts of the application, which needs the same distributions.
        if module(path).startswith(
            ("microos.kv._engines.redis_", "microos.kv._engines.postgresql_")
        ):
            continue  # They are parts of a backend, and only it imports them.
        for top in {name.split(".")[0] for name in imports(path)}:
            if top not in sys.stdlib_module_names | REQUIRED | {"microos"}:
                package = module(path) if module(path) in INTEGRATIONS else unit(path)
                importers.setdefault((package, top), set()).add(module(path))
    assert {top: names for top, names in importers.items() if len(names) > 1} == {}


@pytest.mark.parametrize(
    ("name", "importers"),
    [
        # The database clients need a context, and Redis checks its files.
        (
            "ssl",
            {
                "microos._kernel.net.http_client",
                "microos._kernel.net.tls",
                "microos.db._backends.cassandra",
                "microos.db._backends.elasticsearch",
                "microos.kv._engines.redis_connections",
            },
        ),
        ("cryptography.x509", {"microos._kernel.net.certificates"}),
    ],
)
def test_few_modules_import_ssl_or_x509(name: str, importers: set[str]) -> None:
    found = {module(p) for p in MODULES if any(f"{i}.".startswith(f"{name}.") for i in imports(p))}

    assert found == importers


# The members of these modules that Linux and macOS both have, with the same meaning.
PORTABLE = {
    "fcntl": "flock LOCK_EX LOCK_NB LOCK_SH LOCK_UN",
    "resource": "getrlimit RLIMIT_NOFILE RLIM_INFINITY",
    "select": "select poll POLLIN POLLOUT",
}
PLATFORM_SPECIFIC = re.compile(
    r"""
    sys\.platform | platform\.system | os\.name | ctypes\..* | .*\.setsockopt
    | os\.(f(data)?sync | posix_f.* | p(read|write)v | (mem|event|pid|timer)fd.* | sched_.* | pipe2
        | waitid | sysconf | getrandom | splice | unshare | setns | O_(DIRECT|PATH|TMPFILE|D?SYNC))
    | socket\.((TCP_(?!NODELAY)|MSG_|IP_|SO_(?!ERROR|LINGER|REUSEADDR)).* | SOCK_(CLOEXEC|NONBLOCK))
    | signal\.(sig(timedwait|waitinfo) | pidfd.* | SIG(RT.*|PWR)) | time\.CLOCK_.*
    | /(proc|sys|dev/(shm|full))(/.*)?
    """,
    re.VERBOSE,
)


def test_platform_differences_are_confined_to_one_module() -> None:
    def is_specific(name: str) -> bool:
        owner, _, member = name.partition(".")
        if owner in PORTABLE and member in dir(import_module(owner)):
            return member not in PORTABLE[owner].split()
        return PLATFORM_SPECIFIC.fullmatch(name) is not None

    def names(path: Path) -> Iterator[str]:
        yield from imports(path)
        for node in nodes_of(path):
            if isinstance(node, ast.Attribute):
                yield f"{getattr(node.value, 'id', '')}.{node.attr}"
            elif isinstance(node, ast.Constant) and str(node.value).startswith("/"):
                yield str(node.value)

    found = {module(path): set(filter(is_specific, names(path))) for path in MODULES}

    assert found.pop("microos._base.process.platform")
    assert {name: uses for name, uses in found.items() if uses} == {}, (
        "use _base/process/platform.py"
    )


# For each server, the attributes that no other object has.
SERVER_ATTRIBUTES = {
    "gunicorn": "cfg load_wsgi max_requests",
    "uvicorn": "_captured_signals callback_notify limit_max_requests server_state should_exit",
    "uwsgi": "connection_fd masterpid post_fork_hook started_on",
}

# The modules that name a server without living in it.
OTHER_USES_OF_SERVERS = {
    "gunicorn": {
        "_base/python/exports.py",  # the name of our integration
        "log/_output.py",  # the names of its loggers
    },
    "uvicorn": {
        *("_cli/dev_app.py", "http/_server.py"),  # They run it themselves.
        *("_cli/dev.py", "log/_output.py"),  # the names of its loggers
        "http/_peering.py",  # the name of a missing distribution
    },
    "uwsgi": set(),
}


@pytest.mark.parametrize("server", SERVER_ATTRIBUTES)
def test_the_internals_of_a_server_are_confined_to_its_module(server: str) -> None:
    # We reach a server through `sys.modules`, frames and WSGI keys, which all take its name.
    dotted_name = re.compile(rf"{server}(decorators)?(\.[\w.]*)?")
    attributes = SERVER_ATTRIBUTES[server].split()

    def uses_server(path: Path) -> bool:
        nodes = nodes_of(path)
        names = [
            *imports(path),
            *(node.attr for node in nodes if isinstance(node, ast.Attribute)),
            *(str(node.value) for node in nodes if isinstance(node, ast.Constant)),
        ]
        return any(name in attributes or dotted_name.fullmatch(name) for name in names)

    found = {str(path.relative_to(ROOT)) for path in MODULES if uses_server(path)}

    assert found == {f"_hosting/servers/{server}.py", *OTHER_USES_OF_SERVERS[server]}


def test_file_names_differ_in_more_than_case() -> None:
    paths = [str(path).casefold() for path in ROOT.rglob("*")]

    assert len(set(paths)) == len(paths), "macOS's file system would merge these files"


@pytest.mark.parametrize("word", ["utils", "common", "base", "misc", "manager", "helpers"])
def test_module_names_are_specific(word: str) -> None:
    assert word not in {path.stem.lstrip("_") for path in MODULES}


# A protocol core keeps its state in one object, so that every transition is one synchronous call.
PROTOCOL_CORES = {"gossip", "raft", "ring", "rpc"}

# An allowlist, because other modules of `_base` import trio.
PURE_MODULES = (
    *("errors", "settings", "_base.timing.backoff", "_base.encoding.codec", "ring.deadlines"),
    *(
        "_base.failures.exceptions",
        "_base.encoding.hashing",
        "_base.timing.hlc",
        "_base.limits",
        "_base.ordered_set",
        "_base.types",
    ),
    *("_base.python.exports", "_base.timing.timers", "_base.overload.window"),
)


@pytest.mark.parametrize("core", sorted(PROTOCOL_CORES))
def test_a_core_imports_only_pure_modules(core: str) -> None:
    allowed = tuple(f"microos.{name}." for name in (core, *PURE_MODULES))
    found = {f"{name}." for path in MODULES if unit(path) == core for name in imports(path)}

    assert {n for n in found if n.startswith("microos.") and not n.startswith(allowed)} == set()


Function = ast.FunctionDef | ast.AsyncFunctionDef


def classes(paths: list[Path]) -> Iterator[ast.ClassDef]:
    for path in paths:
        yield from (node for node in nodes_of(path) if isinstance(node, ast.ClassDef))


def constructors(cls: ast.ClassDef) -> list[Function]:
    names = ("__init__", "__post_init__")
    return [node for node in cls.body if isinstance(node, Function) and node.name in names]


def dataclass_fields(cls: ast.ClassDef) -> list[ast.AnnAssign]:
    if not any("dataclass" in ast.unparse(decorator) for decorator in cls.decorator_list):
        return []
    return [node for node in cls.body if isinstance(node, ast.AnnAssign)]


def test_the_kernel_passes_parts_instead_of_callbacks() -> None:
    paths = [p for p in MODULES if unit(p) == "_kernel" or "_hosting.workers" in module(p)]
    for cls in classes(paths):
        signatures = [[field.annotation for field in dataclass_fields(cls)]]
        for init in constructors(cls):
            parameters = init.args.args + init.args.kwonlyargs
            signatures.append([p.annotation for p in parameters if p.annotation])
        for signature in signatures:
            annotations = map(ast.unparse, signature)
            assert sum("Callable" in text for text in annotations) <= 5, cls.name


# The private attributes that another package uses, by the module that uses them.
PRIVATE_ACCESSES = {
    # `InstanceChanges` wraps a `Watch`. Both are `ClosableIterator`s, and these are the hooks of
    # that protocol, which applications must not see on either.
    "microos.discovery._discovery": {"_close", "_current", "_next", "_start"},
    # A lazy node forwards every name without an underscore to the node, so its own attributes
    # need one.
    "microos._admin.web.guard": {"_opened"},
    "microos.integrations._frameworks": {"_node"},
    "microos.integrations.celery._probe": {"_probe"},
    "microos.integrations.flask": {"_node"},
    # The bridge to Celery has only the application's node, which must not offer these buckets.
    "microos.integrations.celery._carry_over": {"_internal_durable"},
    "microos.integrations.celery._chords": {"_internal_durable"},
    # This one is `weakref.finalize`'s, which has no other way to list the finalizers.
    "microos.task._children.fork_server": {"_registry"},
}


# Attributes of other libraries' objects, whose names one of our classes happens to use too.
FOREIGN_ATTRIBUTES = {"_active", "_fields", "_replace", "_selector", "_sock"}


def is_private(name: str) -> bool:
    return name.startswith("_") and not name.endswith("_")


def is_own_attribute(node: ast.AST) -> TypeGuard[ast.Attribute]:
    match node:
        case ast.Attribute(ast.Name("self" | "cls") | ast.Call(ast.Name("super"))):
            return True
    return False


def declared_attributes(path: Path) -> Iterator[str]:
    """Yield the names of the methods and attributes that a module's classes declare."""
    for node in nodes_of(path):
        if isinstance(node, ast.ClassDef):
            yield from (each.name for each in node.body if isinstance(each, Function))
            yield from (name for name, _ in assignments(node.body))
        elif is_own_attribute(node) and isinstance(node.ctx, ast.Store):
            yield node.attr


def private_accesses(path: Path) -> Iterator[str]:
    """Yield the private attributes that a module uses on objects other than `self`."""
    for node in nodes_of(path):
        if isinstance(node, ast.Attribute) and is_private(node.attr) and not is_own_attribute(node):
            yield node.attr


def test_private_attributes_stay_within_their_package() -> None:
    # This goes by names rather than types, so it misses an attribute whose name the accessing
    # package also uses for one of its own.
    owners: dict[str, set[str]] = {}
    for path in MODULES:
        for name in declared_attributes(path):
            owners.setdefault(name, set()).add(unit(path))
    for name in FOREIGN_ATTRIBUTES:
        owners.pop(name, None)

    found: dict[str, set[str]] = {}
    for path in MODULES:
        for name in private_accesses(path):
            if name in owners and unit(path) not in owners[name]:
                found.setdefault(module(path), set()).add(name)

    assert found == PRIVATE_ACCESSES, "pass the internal object, or give the operation a name"


def uses_of_internals(path: Path) -> Iterator[str]:
    """Yield the private attributes and the unexported names of microos that a file uses."""
    public = {"microos", "microos.testing"}
    for name in exports():
        public |= {name, name.rpartition(".")[0]}
    for name in imports(path):
        if name.partition(".")[0] == "microos" and name not in public:
            yield name
    yield from private_accesses(path)
    for node in nodes_of(path):
        # `monkeypatch` also accepts a dotted name.
        if isinstance(node, ast.Constant) and re.match(r"microos[\w.]*\._", str(node.value)):
            yield str(node.value)


def test_acceptance_tests_use_only_the_public_api() -> None:
    folders = ("tests/simulation/acceptance", "tests/support/scenarios")
    paths = [path for folder in folders for path in (ROOT.parent / folder).glob("*.py")]
    found = {path.name: set(uses_of_internals(path)) for path in paths}

    assert found
    assert {name: uses for name, uses in found.items() if uses} == {}, (
        "observe as a user would, or move the test to the folder of the package that it inspects"
    )
