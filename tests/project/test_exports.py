"""The public API: its names, its documentation, and the modules that importing it loads.

`tests/project/exports.txt` is a snapshot of it. After a deliberate change, run `python -m
tests.support.public_api`.
"""

import ast
import inspect
import json
import pkgutil
import re
import subprocess
import sys
import typing
from collections import Counter
from collections.abc import Iterator
from enum import Enum
from importlib import import_module
from pathlib import Path
from typing import Any

import msgspec
import pytest

import microos
from microos._base.python.exports import INTEGRATIONS, LIBRARIES
from microos._kernel.execution.handle import Handle
from microos.blocking import LazyNode
from microos.integrations.django import CacheLock
from microos.router import SelectedInstance
from microos.service import Remote, RemoteStream
from microos.testing import Cluster
from tests.support.public_api import (
    MODULES,
    SNAPSHOT,
    assignments,
    classes,
    exports,
    is_ours,
    members,
    provisional_names,
    snapshot,
    syntax_of,
)
from tests.support.without_extras import core_modules

EXPENSIVE = {
    "trio",
    "asyncio",
    "ssl",
    "cryptography",
    "starlette",
    "cloudevents",
    "anycorn",
    "httpx2",
    "rich",
    "click",
}
FACADE_MAX = 30

ROOT = Path(__file__).parents[2]
NODE_MODULES = (
    "microos._cli.exits",
    "microos._cli.daemon",
    "microos._cli.secrets",
)
"""The command-line modules that `microos-node` needs. They work without the extra `cli`."""


OPTIONAL = (
    "microos._contracts.generator",
    "microos._contracts.models",
    "microos._peering.websocket",
    "microos.config._yaml",
    "microos.event._kafka",
    "microos._base.values.pydantic_support",
    *(
        "microos._cli.",
        "microos._admin.web.events",
        "microos.http.",
        "microos.integrations.",
        "microos.metrics._otlp",
        "microos.testing._pytest_plugin",
    ),
    *(
        "microos.trace._otel",
        "microos.db._backends.sql_connections",
        "microos.db._backends.sql",
        "microos.db._outbox.owner_view",
        "microos.db._outbox.table",
    ),
    *("microos.db._backends.cassandra", "microos.db._backends.opensearch"),
    *("microos.kv._engines.memcached", "microos.kv._engines.redis"),
    *("microos.kv._engines.redis_connections", "microos.kv._engines.redis_sentinel"),
    *("microos.kv._engines.postgresql", "microos.kv._engines.postgresql_connections"),
    *("microos.db._backends.elasticsearch", "microos.db._backends.search_engine"),
)
"""Modules that need an extra."""


def loaded_by(code: str) -> set[str]:
    """Return the modules that a new interpreter has loaded after running `code`."""
    script = f"{code}\nimport json, sys; print(json.dumps(sorted(sys.modules)))"
    result = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, check=True, cwd=ROOT
    )
    return set(json.loads(result.stdout))


def test_public_names_match_the_snapshot() -> None:
    assert snapshot().splitlines() == SNAPSHOT.read_text(encoding="utf-8").splitlines()
    assert len(microos.__all__) <= FACADE_MAX


@pytest.mark.parametrize(
    "name", [name for name in MODULES if name.count(".") == 1] + [*INTEGRATIONS]
)
def test_a_package_offers_only_its_exports(name: str) -> None:
    module = import_module(name)
    body = syntax_of(name).body
    defined = {each.name for each in body if isinstance(each, ast.FunctionDef | ast.ClassDef)}
    defined |= {each for each, _ in assignments(body)}

    assert [each for each in dir(module) if each[0] != "_"] == sorted(module.__all__)
    assert {each for each in defined if each[0] != "_"} <= {*module.__all__}
    if hasattr(module, "__path__"):
        public = {each.rpartition(".")[2] for each in INTEGRATIONS if each.startswith(f"{name}.")}
        if name == "microos.integrations.django":
            public = {"apps", "management"}  # Django looks for these names.
        assert {each for each in vars(module) if each[0].isalpha()} <= {*module.__all__, *public}
        files = [each.name for each in pkgutil.iter_modules(module.__path__)]
        assert {file for file in files if file[0] != "_"} == public


def test_every_public_name_has_a_docstring() -> None:
    exported = exports()  # This imports the modules that are searched below.
    modules = {name: each for name, each in sys.modules.items() if name.startswith("microos.")}

    def is_documented_constant(name: str) -> bool:
        return any(
            (name, True) in assignments(syntax_of(path).body)
            for path, module in modules.items()
            if name in vars(module)  # Parsing the others would take seconds.
        )

    missing = [
        name
        for name, value in exported.items()
        if not (
            value.__doc__
            if inspect.isclass(value) or inspect.isfunction(value)
            else is_documented_constant(name.rpartition(".")[2])
        )
    ]

    assert missing == []


def test_every_public_method_and_attribute_has_a_docstring() -> None:
    # The reference also lists record fields, for which a name and type may be enough.
    missing = [
        f"{kind.__name__}.{name}"
        for kind in classes()
        for name, has_docstring in members(kind).items()
        if not has_docstring
        and not (issubclass(kind, msgspec.Struct) and name in kind.__struct_fields__)
        and not issubclass(kind, tuple | Enum)
    ]

    assert missing == []


@pytest.mark.parametrize("name", MODULES)
def test_the_reference_has_a_page_for_each_public_module(name: str) -> None:
    page = (ROOT / "docs/reference/python" / f"{name.rpartition('.')[2]}.md").read_text(
        encoding="utf-8"
    )

    assert f"::: {name}\n" in page
    if "members:" in page:  # Otherwise, the page shows all of `__all__`.
        names = [each for each in import_module(name).__all__ if not each.endswith("Error")]
        assert [each for each in names if not re.search(rf"\b{each}\b", page)] == []


def test_no_two_public_classes_share_a_name() -> None:
    names = Counter(kind.__name__ for kind in classes())
    meanings = {
        (name.rpartition(".")[2], value)
        for name, value in exports().items()
        if inspect.isclass(value)
    }

    assert [name for name, count in names.items() if count > 1] == []
    assert len(meanings) == len(dict(meanings))


def signatures() -> Iterator[tuple[str, Any]]:
    """Yield every public function, method and class that has annotations."""
    made_by_microos = (
        microos.db.Outbox,
        CacheLock,
        Handle,
        LazyNode,
        SelectedInstance,
        Cluster,
        Remote,
        RemoteStream,
    )
    for name, value in exports().items():
        if inspect.isfunction(value):
            yield name, value
    for kind in classes():
        yield kind.__name__, kind
        special = ["__call__", "__anext__", "__enter__", "__aenter__", "__getitem__"]
        if not issubclass(kind, made_by_microos):
            special.append("__init__")
        for name in (*members(kind), *special):
            member = getattr(kind, name, None)
            member = getattr(member, "fget", getattr(member, "__func__", member))
            if inspect.isfunction(member) and is_ours(member):
                for overload in typing.get_overloads(member) or [member]:
                    yield f"{kind.__name__}.{name}", overload


def types_in(hint: object) -> Iterator[object]:
    """Yield the classes and `NewType`s of microos that a type hint mentions."""
    origin = typing.get_origin(hint) or hint
    if isinstance(origin, type | typing.NewType) and is_ours(origin):
        yield origin
    for argument in hint if isinstance(hint, list) else typing.get_args(hint):
        yield from types_in(argument)


def test_public_signatures_mention_only_public_types() -> None:
    public = list(exports().values())
    private = {
        f"{where}: {kind}"
        for where, value in signatures()
        for name, hint in typing.get_type_hints(value).items()
        if not name.startswith("_")
        for kind in types_in(hint)
        if kind not in public
    }

    # Nobody passes this type; it only makes FastAPI reject `Depends(requires)`.
    assert {each for each in private if "NoParentheses" not in each} == set()


def names_used_by(path: Path) -> Iterator[str]:
    """Yield the dotted names of microos that a Python file or a guide imports or mentions."""
    text = path.read_text(encoding="utf-8")
    for statement in re.findall(r"from microos[\w.]* import (?:\([^)]*\)|[\w, ]+)", text):
        (node,) = ast.parse(statement).body
        assert isinstance(node, ast.ImportFrom)
        yield from (f"{node.module}.{alias.name}" for alias in node.names)
    yield from re.findall(r"(?m)^ *import (microos[\w.]*)", text)
    yield from re.findall(r"\bmicroos(?:\.\w+)*\._[a-z]\w*", text)


def test_examples_guides_and_behavior_tests_use_only_public_names() -> None:
    patterns = ("README.md", "docs/**/*.md", "examples/**/*.py", "tests/api/behavior/*.py")
    public = {*exports(), *provisional_names(), *MODULES, *INTEGRATIONS, *LIBRARIES}
    private = [
        f"{path.relative_to(ROOT)}: {name}"
        for pattern in patterns
        for path in sorted(ROOT.glob(pattern))
        for name in names_used_by(path)
        if name not in public
    ]

    assert private == []


def test_importing_the_public_packages_loads_nothing_expensive() -> None:
    packages = [name for name in MODULES if name not in ("microos.aio", "microos.blocking")]
    loaded = loaded_by(f"import {', '.join(packages)}, microos.testing._pytest_plugin")

    assert not loaded & EXPENSIVE - loaded_by("import pytest")


@pytest.mark.parametrize("library", LIBRARIES)
def test_a_library_and_its_example_load_no_other_part(library: str) -> None:
    name = library.removeprefix("microos.")
    [example] = ROOT.glob(f"examples/{name}_*.py")

    loaded = loaded_by(f"from {library} import *; import examples.{example.stem}")

    parts = {each.split(".")[1] for each in loaded if each.startswith("microos.")}
    assert parts == {name, "_base", "errors", "settings"}
    assert not loaded & {"trio", "cryptography"}


def test_the_page_of_each_library_names_all_of_its_exports() -> None:
    for export in provisional_names():
        _, library, name = export.split(".")
        page = (ROOT / f"docs/libraries/{library}.md").read_text(encoding="utf-8")

        assert re.search(rf"[`(]{name}\b", page), export


def test_a_name_that_needs_an_extra_fails_when_it_is_called() -> None:
    extras = {
        "create_app": "http",
        "HttpxTransport": "httpx",
        "RequestsAdapter": "requests",
        "OtlpExporter": "otel",
        "bridge_opentelemetry": "otel",
    }
    imports = "".join(f"from {name} import *\n" for name in MODULES)

    loaded_by(
        f"from tests.support.without_extras import only_core; only_core()\n{imports}"
        f"for name, extra in {extras}.items():\n"
        "    try: globals()[name]()\n"
        "    except ImportError as error: assert f'the `{extra}` extra' in str(error), error\n"
        "    else: raise AssertionError(name)\n"
        "for name in ('channels', 'django', 'fastapi', 'flask'):\n"
        "    try: __import__(f'microos.integrations.{name}')\n"
        "    except ImportError as error: assert f'the `{name}` extra' in str(error), error\n"
        "    else: raise AssertionError(name)"
    )


def test_unknown_name_raises_attribute_error() -> None:
    with pytest.raises(AttributeError, match="module 'microos' has no attribute 'opne'"):
        microos.opne  # type: ignore[attr-defined]


def test_import_microos_loads_few_modules() -> None:
    loaded = loaded_by("import microos")

    assert not loaded & EXPENSIVE
    own = {name for name in loaded if name.startswith("microos.")}
    assert {name for name in own if not name.startswith("microos.settings.")} == {
        "microos.errors",
        "microos._base",
        "microos._base.encoding",
        "microos._base.encoding.text",
        "microos._base.addresses",
        "microos._base.addresses.urls",
        "microos._base.failures",
        "microos._base.failures.excerpts",
        "microos._base.timing",
        "microos._base.timing.duration",
        "microos._base.python",
        "microos._base.python.exports",
        "microos._base.python.fields",
        "microos._base.limits",
        "microos._base.process",
        "microos._base.process.test_runs",
        "microos.settings",
        "microos._base.types",
    }


RARE = {
    "microos._admin.operations",
    "microos._admin.registry",
    "microos._admin.control.server",
    "microos.trace._export",
}
"""Modules that only a control connection or a trace exporter needs."""


def test_opening_a_node_loads_no_rare_module() -> None:
    loaded = loaded_by(
        "import microos, trio\n"
        "async def main():\n"
        "    async with microos.open(settings=microos.Settings.local()): pass\n"
        "trio.run(main)"
    )

    assert "microos._kernel.kernel" in loaded
    assert not loaded & (RARE | EXPENSIVE - {"trio", "ssl"})


@pytest.mark.slow
def test_only_the_command_line_needs_optional_dependencies() -> None:
    modules = sorted(
        ".".join(path.relative_to(ROOT).with_suffix("").parts)
        for path in (ROOT / "microos").rglob("*.py")
        if path.name != "__init__.py"
    )
    with_extra = [
        name for name in modules if name.startswith(OPTIONAL) and name not in NODE_MODULES
    ]
    core = [name for name in modules if name not in with_extra and not name.endswith("__main__")]

    loaded = loaded_by(
        f"from tests.support.without_extras import only_core; only_core(); import importlib\n"
        f"for name in {core}: importlib.import_module(name)"
    )

    assert set(core) <= loaded
    assert "click" not in core_modules()
    assert "trio" in core_modules()
