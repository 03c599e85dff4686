"""Checks that microos never depends directly on time, randomness, the OS or set ordering.

Simulated code must replay exactly from a seed, so it may only use what its caller passes in. These
tests parse every module and report violations. A line marked `# det: <reason>` is exempt.
"""

import ast
from collections.abc import Iterator
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2] / "microos"

# Maps a file or directory to its exempt definitions ("*" for all) and the reason.
EXEMPT = {
    "_base/timing/clock.py": (
        "SystemClock _TimerTask",
        "the real clock; everything else takes a Clock",
    ),
    "_base/concurrency/generators.py": ("_is_closed_without_yield", "caches a pure function"),
    "_kernel/net/reading.py": ("_unused_buffers", "scratch space for reading real sockets"),
    "_kernel/net/system.py": ("*", "real sockets"),
    "_kernel/net/shared_loopback.py": ("*", "real sockets"),
    "_kernel/net/local.py": ("*", "real sockets of the command line"),
    "_base/security/user_credential.py": ("*", "real files; the simulator passes its own key"),
    "_kernel/net/http_client.py": ("*", "OpenSSL, which only real servers need"),
    "event/_cloud_events.py": ("*", "formats the time that an event already has"),
    "_kernel/net/tls.py": ("*", "OpenSSL; its handshakes are random but have a constant size"),
    "_kernel/storage/system.py": ("*", "real files and the writing thread"),
    "_kernel/storage/lmdb_tables.py": ("*", "real files"),
    "_kernel/storage/journal_file.py": ("*", "a real file, which threads share"),
    "_hosting/workers/siblings.py": ("*", "real processes and file locks"),
    "_kernel/local/runtime.py": ("system", "provides the real clock, network, disk and entropy"),
    "settings/_settings.py": ("load", "reads files and the environment, once, before a node opens"),
    "_kernel/execution/current_node.py": (
        "nodes lazy_substitutes deferred_node",
        "for `current_node()` alone",
    ),
    "kv/_caching/cached.py": (
        "_namespace_of",
        "a random key suffix for closures that must not share results",
    ),
    "kv/_caching/fingerprint.py": ("*", "hashes times; it reads no clock"),
    "rpc/reassembly.py": ("_raise_malloc_thresholds", "affects only the C allocator"),
    "_base/concurrency/shared_state.py": (
        "*",
        "a lock between threads; uncontended in the simulator",
    ),
    "_base/encoding/text.py": ("read_bytes", "the files that users name"),
    "_base/process/env_file.py": ("*", "the real process"),
    "_base/process/test_runs.py": ("*", "the real process"),
    "_hosting/destination.py": ("*", "real directories, once, before a node opens"),
    "_hosting/companions/agent.py": ("*", "a real process"),
    "_hosting/companions/companion.py": ("*", "a real process"),
    "_hosting/companions/dedicated.py": ("*", "a real process"),
    "_hosting/shared_directory.py": ("*", "real directories, once, before a node opens"),
    "_hosting/deployment_checks.py": ("*", "real directories, once, before a node opens"),
    "_hosting/host.py": ("*", "the real clock, network and disk"),
    "_base/process/interpreter.py": ("*", "the real interpreter"),
    "_node/startup/interrupts.py": ("*", "real signals"),
    "_hosting/directory_client.py": ("*", "the real control socket of another process"),
    "ring/placement.py": ("_slot_names _slot_order", "caches constant tables"),
    "_base/process/platform.py": ("*", "the real operating system"),
    "_hosting/servers/": ("*", "the real application server"),
    "_hosting/supervision.py": ("*", "the real application server"),
    "_base/process/forks.py": ("*", "real processes"),
    "_kernel/execution/portal/": ("*", "real threads; the simulator has its own adapters"),
    "_kernel/execution/asyncio_batches.py": (
        "*",
        "asyncio tasks; the simulator uses the trio runner",
    ),
    "_kernel/execution/asyncio_scheduler.py": (
        "*",
        "asyncio's loop; the simulator uses a trio scheduler",
    ),
    "_kernel/execution/blocking_scheduler.py": ("*", "real threads and sockets"),
    "aio.py": ("*", "asyncio applications"),
    "blocking.py": ("*", "threaded applications"),
    "event/_log/loss_report.py": ("*", "formats given times"),
    "event/_kafka/": ("*", "clients of real servers"),
    "_kernel/observability/engines.py": ("_ping", "pings real servers in threads"),
    "kv/_engines/client.py": ("*", "clients of real servers"),
    "kv/_engines/redis.py": ("*", "clients of real servers"),
    "kv/_engines/redis_connections.py": ("*", "clients of real servers"),
    "kv/_engines/postgresql.py": ("*", "clients of real servers"),
    "kv/_engines/postgresql_connections.py": ("*", "clients of real servers"),
    "kv/_engines/memcached.py": ("*", "clients of real servers"),
    "kv/_engines/primaries.py": ("*", "clients of real servers"),
    "_node/declared_secrets.py": ("DeclaredSecrets", "a lock, for declarations from any thread"),
    "db/_backends/backend.py": ("*", "the type of times; it reads no clock"),
    "db/_records/fields.py": ("*", "converts times; it reads no clock"),
    "db/_backends/cassandra.py": ("*", "real servers"),
    "db/_backends/elasticsearch.py": ("*", "real servers"),
    "db/_backends/search_engine.py": ("*", "real servers"),
    "db/_backends/sql.py": ("*", "real servers and files"),
    "db/_backends/sql_identity.py": ("*", "real servers and files"),
    "db/_backends/sql_statements.py": ("*", "statements for real servers"),
    "db/_copy.py": ("*", "runs without a node"),
    "db/_serving/copy_fence.py": ("*", "real servers"),
    "db/_backends/sql_connections.py": ("*", "real servers and files"),
    "db/_backends/workers.py": ("*", "threads; the simulator uses databases that do not block"),
    "db/_serving/catalog.py": ("*", "a lock between threads; uncontended in the simulator"),
    "_admin/console/": ("*", "a server for real clients"),
    "_admin/web/": ("*", "a server for real clients"),
    "http/": ("*", "a server for real clients"),
    "integrations/": ("*", "real web frameworks and their workers"),
    "config/_last_good.py": ("*", "real files; a simulated node keeps no copy"),
    "_hosting/workers/kept_config.py": ("*", "real directories and file locks"),
    "config/_sources.py": ("*", "real files and servers, in threads"),
    "log/_levels.py": ("*", "the loggers of the process; unused in the simulator"),
    "log/_forwarding.py": ("*", "the loggers of real child processes"),
    "log/_handlers.py": ("*", "the log handlers of real processes"),
    "log/_file.py": ("*", "real files"),
    "log/_formats.py": ("*", "formats given times"),
    "log/_logger.py": ("*", "the loggers of real applications; nodes emit diagnostic events"),
    "log/_reconfiguration.py": ("*", "the logging configuration of the process"),
    "log/_repeats.py": ("*", "the loggers of the process; unused in the simulator"),
    "log/_output.py": ("*", "the log handlers of the process"),
    "_base/telemetry/metric.py": (
        "*",
        "application-side locks and timers; nodes use `_base/telemetry/durations.py`",
    ),
    "_base/telemetry/recorded_span.py": ("set_external_tracer", "OpenTelemetry, in real processes"),
    "_base/telemetry/span_recorder.py": ("*", "spans in applications without a node"),
    "_base/telemetry/sentry.py": ("*", "the real Sentry SDK, if the application has imported it"),
    "trace/_instrumentation.py": ("*", "patches the real process's libraries, once"),
    "trace/_otel.py": ("*", "OpenTelemetry's spans, in the threads of real applications"),
    "service/_handler_runner.py": ("handler_decorators", "only the Django app adds to it"),
    "_base/telemetry/background_sender.py": ("*", "real threads"),
    "_base/telemetry/tracebacks.py": ("_format_stack", "caches formatted source lines"),
    "auth/_oidc_discovery.py": ("*", "a real provider, in threads; simulations replace `discover`"),
    "auth/_new_secret.py": ("*", "called by applications, never by a node"),
    "_base/telemetry/process_metrics.py": ("*", "statistics of the real process"),
    "metrics/_process.py": ("*", "the metrics of a real process; unused in the simulator"),
    "metrics/_prometheus.py": ("_valid_name _bounds", "cache pure functions"),
    "metrics/_statsd.py": ("*", "a real socket"),
    "metrics/_otlp.py": ("*", "a real collector"),
    "_base/values/": ("*", "converts application values, which include times and UUIDs"),
    "_contracts/alternatives.py": ("SchemaDefinitions", "caches schemas by identity"),
    "_contracts/subschema.py": ("*", "compares durations, and caches schemas by identity"),
    "db/_table.py": ("*", "decides which types, such as times and UUIDs, can be indexed"),
    "db/_serving/database.py": ("_parse_skeleton", "caches a pure function"),
    "_kernel/execution/handle.py": ("*", "tells the threads of an application apart"),
    "config/_typed.py": ("*", "converts durations"),
    "config/_lookup.py": ("_pairs_of_segments", "caches a pure function"),
    "config/_paths.py": ("spellings", "caches a pure function"),
    "_base/telemetry/identity.py": (
        "identity",
        "names of the process, for its log and exported metrics alone",
    ),
    "_cli/": ("*", "an executable: arguments, terminal, signals"),
    "_admin/output.py": ("local_time", "formats a given time for the command line"),
    "_admin/parameters.py": ("parse_time", "runs in the command line"),
    "monitor/_rules/cluster.py": ("_format_utc", "formats a given time"),
    "_admin/cluster_view.py": ("_TrafficCache", "a worker thread; only the HTTP API uses it"),
    "_admin/control/tls_socket.py": ("*", "the control client's socket within TLS"),
    "_admin/control/client.py": ("*", "the client side of the control connection"),
    "_hosting/task_process.py": ("*", "a real child process"),
    "task/_workers/attempt.py": (
        "LocalAttempt",
        "a mutex, because a task may run steps in several threads",
    ),
    "task/_sagas/rejections.py": (
        "AttemptRejections _chain",
        "a mutex for steps in several threads; `id` only tests for identity",
    ),
    "task/_sagas/steps.py": (
        "AttemptSteps _asyncio_loop",
        "steps run in any of a task's threads and loops",
    ),
    "task/_functions/function.py": (
        "task_modules on_task_module",
        "only the Django backend and real children add to it",
    ),
    "task/_children/importability.py": (
        "*",
        "inspects the real process; simulated tasks have no children",
    ),
    "_hosting/task_runner.py": ("*", "a real process"),
    "_hosting/companions/runner_user.py": ("*", "a real process"),
    "_kernel/workers/secret_keys.py": ("*", "only real web applications declare a key"),
    "task/_children/fork_server.py": ("*", "a real process"),
    "task/_children/keeper.py": ("*", "a real process"),
    "task/_children/launcher.py": ("*", "real child processes"),
    "task/_functions/loaded_code.py": ("*", "real files, which matter only to real children"),
    "task/_children/main_thread.py": ("*", "a real child process"),
    "task/_children/process_pool.py": ("*", "real child processes"),
    "task/_celery/worker_hooks.py": ("*", "only a real Celery application has hooks"),
    "testing/": ("*", "controls real processes and the simulator"),
}

MARK = "# det: "

IMPORTS = """
    time random secrets uuid socket ssl threading asyncio concurrent multiprocessing subprocess
    select selectors tempfile datetime queue sched signal anyio
"""
FOREIGN = {*IMPORTS.split()}
OS = {"urandom", "open", "fsync", "getpid", "environ", "getenv", "listdir", "rename", "replace"}
TRIO_NAMES = """
    sleep sleep_until sleep_forever move_on_after move_on_at fail_after fail_at current_time
    socket to_thread from_thread open_file Path run_process open_tcp_stream open_tcp_listeners
    serve_tcp open_signal_receiver
"""
TRIO = {*TRIO_NAMES.split()}
LOWLEVEL = {"wait_readable", "wait_writable", "spawn_system_task"}
CALLS = {"open", "input", "id", "hash"}
ORDERED = {"list", "tuple", "next", "iter", "enumerate", "map", "zip", "reversed"}
CACHES = {"lru_cache", "cache"}
SET_METHODS = {"union", "intersection", "difference", "symmetric_difference"}


def exempt(path: Path) -> str | None:
    """Return the exempt definitions of a file: their names, "*" for all, or None."""
    name = path.relative_to(ROOT).as_posix()
    for prefix, (names, _) in EXEMPT.items():
        if name == prefix or (prefix.endswith("/") and name.startswith(prefix)):
            return names
    return None


class Lint(ast.NodeVisitor):
    """Collects violations as (line, description)."""

    def __init__(self, exempt_name: str | None) -> None:
        self.found: list[tuple[int, str]] = []
        self._exempt_name = exempt_name
        self._sets: set[str] = set()
        """The attributes and module-level names that hold a set."""
        self._local_sets: set[str] | None = None
        """The same for the variables of the current function, or None outside of one."""
        self._depth = 0

    def _add(self, node: ast.stmt | ast.expr, what: str) -> None:
        self.found.append((node.lineno, what))

    def _skip(self, name: str) -> bool:
        return name in (self._exempt_name or "").split()

    def visit_Import(self, node: ast.Import) -> None:
        if self._exempt_name is None:
            for alias in node.names:
                if alias.name.split(".")[0] in FOREIGN:
                    self._add(node, f"imports {alias.name}")

    def visit_ImportFrom(self, node: ast.ImportFrom) -> None:
        module = node.module or ""
        if self._exempt_name is None and module.split(".")[0] in FOREIGN:
            self._add(node, f"imports {node.module}")
        for alias in node.names:
            if alias.name in {"os": OS, "trio": TRIO, "trio.lowlevel": LOWLEVEL}.get(module, ()):
                self._add(node, f"imports {node.module}.{alias.name}")

    def visit_ClassDef(self, node: ast.ClassDef) -> None:
        if not self._skip(node.name):
            self._inside(node)

    def visit_FunctionDef(self, node: ast.FunctionDef) -> None:
        if not self._skip(node.name):
            self._decorators(node)
            self._inside_function(node)

    def visit_AsyncFunctionDef(self, node: ast.AsyncFunctionDef) -> None:
        if self._skip(node.name):
            return
        # `AdminOperation.invoke` always exhausts its generator, so the GC never finalizes one.
        calls = {_last(each.func) for each in node.decorator_list if isinstance(each, ast.Call)}
        is_operation = bool(calls & {"operation", "http_operation"})
        if not is_operation and any(isinstance(n, ast.Yield) for n in _own_nodes(node)):
            self._add(node, f"async generator {node.name}")
        self._inside_function(node)

    def _inside_function(self, node: ast.FunctionDef | ast.AsyncFunctionDef) -> None:
        enclosing = self._local_sets
        self._local_sets = set(enclosing or ())
        for argument in (*node.args.posonlyargs, *node.args.args, *node.args.kwonlyargs):
            if argument.annotation is not None and _is_set_type(argument.annotation):
                self._local_sets.add(argument.arg)
        self._inside(node)
        self._local_sets = enclosing

    def _inside(self, node: ast.AST) -> None:
        self._depth += 1
        self.generic_visit(node)
        self._depth -= 1

    def _decorators(self, node: ast.FunctionDef) -> None:
        for decorator in node.decorator_list:
            name = decorator.func if isinstance(decorator, ast.Call) else decorator
            if _last(name) in CACHES:
                self._add(decorator, f"cache of {node.name} without mark")

    def _remember_set(self, target: ast.expr) -> None:
        if isinstance(target, ast.Name) and self._local_sets is not None:
            self._local_sets.add(target.id)
        else:
            self._sets.add(_last(target))

    def visit_Global(self, node: ast.Global) -> None:
        self._add(node, f"global {', '.join(node.names)}")

    def visit_Assign(self, node: ast.Assign) -> None:
        for target in node.targets:
            self._bind(node, target, node.value)
        self.generic_visit(node)

    def visit_AnnAssign(self, node: ast.AnnAssign) -> None:
        if _is_set_type(node.annotation):
            self._remember_set(node.target)
        if node.value is not None:
            self._bind(node, node.target, node.value)
        self.generic_visit(node)

    def _bind(self, node: ast.stmt, target: ast.expr, value: ast.expr) -> None:
        name = _last(target)
        if self._is_set(value):
            self._remember_set(target)
        mutable = isinstance(value, ast.List | ast.Dict | ast.Set | ast.DictComp | ast.ListComp)
        containers = {"set", "dict", "list", "OrderedSet"}
        mutable |= isinstance(value, ast.Call) and _last(value.func) in containers
        constant = name in {name.upper(), "__all__"} or self._skip(name)
        if self._depth == 0 and mutable and not constant:
            self._add(node, f"state {name} at module level")

    def visit_Attribute(self, node: ast.Attribute) -> None:
        owner = _last(node.value)
        if node.attr in {"os": OS, "trio": TRIO, "lowlevel": LOWLEVEL}.get(owner, ()):
            self._add(node, f"{owner}.{node.attr}")
        if self._exempt_name is not None and owner in FOREIGN and isinstance(node.value, ast.Name):
            self._add(node, f"{owner}.{node.attr} outside {self._exempt_name}")
        self.generic_visit(node)

    def visit_Call(self, node: ast.Call) -> None:
        if isinstance(node.func, ast.Name):
            name = node.func.id
            if name in CALLS:
                self._add(node, f"{name}()")
            if name in ORDERED and any(self._is_set(a) for a in node.args):
                self._add(node, f"order of a set in {name}()")
        elif isinstance(node.func, ast.Attribute):
            if node.func.attr == "pop" and not node.args and self._is_set(node.func.value):
                self._add(node, "pop from a set")
            if node.func.attr == "join" and any(self._is_set(a) for a in node.args):
                self._add(node, "order of a set in join()")
        self.generic_visit(node)

    def visit_For(self, node: ast.For) -> None:
        if self._is_set(node.iter):
            self._add(node, "order of a set in for")
        self.generic_visit(node)

    def visit_comprehension(self, node: ast.comprehension) -> None:
        if self._is_set(node.iter):
            self._add(node.iter, "order of a set in a comprehension")
        self.generic_visit(node)

    def _is_set(self, node: ast.expr) -> bool:
        match node:
            case ast.Set() | ast.SetComp():
                return True
            case ast.Call(func=ast.Name(id="set" | "frozenset")):
                return True
            case ast.Call(func=ast.Attribute(value=value, attr=attr)) if attr in SET_METHODS:
                return self._is_set(value)
            case ast.BinOp(left=left, op=ast.BitAnd() | ast.BitOr() | ast.Sub() | ast.BitXor()):
                return self._is_set(left) or self._is_set(node.right)
            case ast.Name(id=name) if name in (self._local_sets or ()):
                return True
            case ast.Name() | ast.Attribute():
                return _last(node) in self._sets
            case _:
                return False


def _last(node: ast.expr) -> str:
    match node:
        case ast.Attribute(attr=name) | ast.Name(id=name):
            return name
    return ""


def _is_set_type(node: ast.expr) -> bool:
    head = node.value if isinstance(node, ast.Subscript) else node
    return _last(head) in {"set", "frozenset", "Set", "AbstractSet", "MutableSet"}


def _own_nodes(function: ast.AsyncFunctionDef) -> Iterator[ast.AST]:
    """Yield a function's AST nodes, without descending into nested functions."""
    pending: list[ast.AST] = list(function.body)
    while pending:
        node = pending.pop()
        yield node
        if not isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda):
            pending.extend(ast.iter_child_nodes(node))


def lint(source: str, exempt_name: str | None = None) -> list[str]:
    """Return the violations, one line each, except on marked lines."""
    visitor = Lint(exempt_name)
    visitor.visit(ast.parse(source))
    lines = source.splitlines()
    return [
        f"{line}: {what}" for line, what in sorted({*visitor.found}) if MARK not in lines[line - 1]
    ]


MODULES = sorted(path for path in ROOT.rglob("*.py") if exempt(path) != "*")


@pytest.mark.parametrize("path", MODULES, ids=lambda path: str(path.relative_to(ROOT)))
def test_modules_do_not_access_time_randomness_or_io_directly(path: Path) -> None:
    assert lint(path.read_text(), exempt(path)) == []


@pytest.mark.parametrize("name", [name for name in EXEMPT if not name.endswith("/")])
def test_every_exempt_file_needs_its_exemption(name: str) -> None:
    assert lint((ROOT / name).read_text()) != []


def test_exemption_marks_are_few_and_give_a_reason() -> None:
    marks = [line for path in MODULES for line in path.read_text().splitlines() if MARK in line]

    assert all(len(line.rpartition(MARK)[2].strip()) > 10 for line in marks)
    assert len(marks) <= 5, marks


FORBIDDEN = """
import time
import trio
from os import urandom
cache = {}
SEEN = {}
async def ticks():
    yield 1
class Core:
    def __init__(self, names: set[str]):
        self.left = set(names)
    def act(self, other: frozenset[str]):
        global cache
        for name in self.left: pass
        first = next(iter(self.left | other))
        self.left.pop()
        return [hash(n) for n in sorted(other)] + [n for n in other]
    async def wait(self):
        await trio.sleep(1)
        await trio.to_thread.run_sync(open, id(self))
"""


def test_lint_reports_code_that_breaks_replay() -> None:
    assert lint(FORBIDDEN) == [
        "2: imports time",
        "4: imports os.urandom",
        "5: state cache at module level",
        "7: async generator ticks",
        "13: global cache",
        "14: order of a set in for",
        "15: order of a set in iter()",
        "16: pop from a set",
        "17: hash()",
        "17: order of a set in a comprehension",
        "19: trio.sleep",
        "20: id()",
        "20: trio.to_thread",
    ]


ALLOWED = """
import trio
NAMES = {"a", "b"}
def act(names: set[str], event: trio.Event) -> list[str]:
    event.set()
    gone = names - NAMES
    return [name for name in sorted(gone) if name in names]
def log(gone: list[str]) -> None:
    for name in gone: pass
"""


def test_exemption_applies_only_to_the_named_definition() -> None:
    source = "import time\nclass SystemClock:\n    t = time.time()\nu = time.time()\n"

    assert lint(source, "SystemClock") == ["4: time.time outside SystemClock"]


def test_lint_accepts_deterministic_code() -> None:
    assert lint(ALLOWED) == []
