"""The public names of `microos`, and the modules that importing it loads.

`tests/exports.txt` lists the names, one per line. Change it only on purpose.
"""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

import microos
from tests.core import core_modules

LIST = Path(__file__).with_name("exports.txt")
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

ROOT = Path(__file__).parents[1]
NODE_MODULES = (
    "microos._cli.exits",
    "microos._cli.daemon",
    "microos._cli.secrets",
)
"""The command-line modules that `microos-node` needs. They work without the extra `cli`."""


OPTIONAL = (
    "microos._values.pydantic_support",
    *(
        "microos._cli.",
        "microos.http.",
        "microos._admin.http_",
        "microos.metrics._otlp",
        "microos.testing._pytest_plugin",
    ),
    *("microos.trace._otel", "microos.db._postgresql", "microos.db._mysql"),
    *("microos.db._cassandra", "microos.db._opensearch"),
)
"""Modules that need an extra."""


def loaded_by(code: str) -> set[str]:
    """Return the modules that a new interpreter has loaded after running `code`."""
    script = f"{code}\nimport json, sys; print(json.dumps(sorted(sys.modules)))"
    ended = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, check=True, cwd=ROOT
    )
    return set(json.loads(ended.stdout))


def test_public_names_match_the_list() -> None:
    assert sorted(microos.__all__) == LIST.read_text(encoding="utf-8").split()
    assert len(microos.__all__) < FACADE_MAX


@pytest.mark.parametrize("name", microos.__all__)
def test_every_public_name_has_a_docstring(name: str) -> None:
    assert getattr(microos, name).__doc__


def test_unknown_name_raises_attribute_error() -> None:
    with pytest.raises(AttributeError, match="module 'microos' has no attribute 'opne'"):
        microos.opne  # type: ignore[attr-defined]


def test_import_microos_loads_few_modules() -> None:
    loaded = loaded_by("import microos")

    assert not loaded & EXPENSIVE
    assert {name for name in loaded if name.startswith("microos.")} == {
        "microos.errors",
        "microos._base",
        "microos._base.fields",
        "microos._base.limits",
        "microos.settings",
        "microos._base.types",
    }


RARE = {
    *(
        "microos._admin.doctor",
        "microos._admin.operations",
        "microos._admin.server",
        "microos._admin.registry",
    ),
    *("microos.db._service", "microos.event._redis", "microos.event._remote"),
    *("microos._portal.blocked_loop", "microos.trace._export"),
}
"""Modules that few nodes need. They are imported at their first use."""


def test_opening_a_node_loads_no_rare_module() -> None:
    loaded = loaded_by(
        "import microos, trio\n"
        "async def main():\n"
        "    async with microos.open(settings=microos.Settings.local()): pass\n"
        "trio.run(main)"
    )

    assert "microos._cluster.kernel" in loaded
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
        f"from tests.core import only_core; only_core(); import importlib\n"
        f"for name in {core}: importlib.import_module(name)"
    )

    assert set(core) <= loaded
    assert "click" not in core_modules()
    assert "trio" in core_modules()
