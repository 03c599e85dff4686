"""Checks that public docstrings are complete, and runs their examples.

Examples are doctests that run as they would in `python -m asyncio`, with `asyncio` and `microos`
already imported. The first statement that mentions `node` without defining it opens a single-node
cluster, which serves every `Service` that the example has created so far.
"""

import ast
import asyncio
import doctest
import inspect
import io
import re
import sys
from collections.abc import Iterator
from contextlib import AsyncExitStack, redirect_stdout
from pathlib import Path
from traceback import format_exception_only
from types import ModuleType
from typing import Any, NoReturn, cast

import pytest

import microos
import microos.aio
from microos.settings._presets import PRESETS
from tests.support.processes import TIMEOUT
from tests.support.public_api import classes, exports, is_ours, members

ROOT = Path(microos.__file__).parents[1]
BACKEND_LIBRARIES = ("cachelib.", "django.", "django_tasks.", "limits.")
FLAGS = doctest.ELLIPSIS | doctest.NORMALIZE_WHITESPACE


def public_functions() -> dict[str, tuple[Any, type | None]]:
    """Return the exported functions and public methods, each with the class that offers it."""
    found: dict[Any, tuple[str, type | None]] = {}
    for name, value in exports().items():
        if inspect.isfunction(value):
            found.setdefault(value, (name, None))
        elif inspect.isclass(value):
            for member in ("__init__", *members(cast(type, value))):
                method = inspect.getattr_static(value, member, None)
                method = getattr(method, "__func__", method)
                # These libraries document the methods that their backends have to implement.
                is_hook = member != "__init__" and any(
                    base.__module__.startswith(BACKEND_LIBRARIES) and member in vars(base)
                    for base in value.__mro__
                )
                if inspect.isfunction(method) and is_ours(method) and not is_hook:
                    found.setdefault(method, (f"{name}.{member}", value))
    return {name: (function, owner) for function, (name, owner) in found.items()}


def omissions(function: Any, owner: type | None) -> Iterator[str]:
    """Yield what the docstring of a public function fails to describe."""
    text, class_text = inspect.getdoc(function) or "", inspect.getdoc(owner) if owner else ""
    signature = inspect.signature(function)
    if function.__name__ == "__init__":
        text += f"\n{class_text}"
        if "Args:" not in text and re.search(
            r"don't instantiate|not instantiated", text, re.IGNORECASE
        ):
            return
    for name in signature.parameters.keys() - {"self", "cls"}:
        if name[0] != "_" and not re.search(rf"^\s+\**{name}( \(.*\))?:", text, re.MULTILINE):
            yield f"`{name}` under Args"
    returns_value = signature.return_annotation not in (None, NoReturn, signature.empty)
    if returns_value and not re.search(r"\b([Rr]eturns?|[Yy]ields?)\b", text):
        yield "the return value"
    is_coroutine = inspect.iscoroutinefunction(inspect.unwrap(function))
    if is_coroutine and "cancel" not in f"{text}{class_text}".lower():
        yield "the behavior on cancellation"


@pytest.mark.parametrize("package", sorted({name.rpartition(".")[0] for name in exports()}))
def test_public_docstrings_are_complete(package: str) -> None:
    """A constructor is exempt if its class says "don't instantiate" it."""
    missing = [
        f"{name}: {omission}"
        for name, (function, owner) in public_functions().items()
        if name.rsplit(".", 2 if owner else 1)[0] == package
        for omission in omissions(function, owner)
    ]
    for kind in filter(is_ours, classes()):
        name = next(name for name, value in exports().items() if value is kind)
        if name.rpartition(".")[0] != package:
            continue
        examples = doctest.DocTestParser().get_examples(inspect.cleandoc(kind.__doc__ or ""))
        if all(example.options.get(doctest.SKIP) for example in examples):
            missing.append(f"{name}: an example that runs")
        missing += [f"{name}.{each}: a docstring" for each, has in members(kind).items() if not has]

    assert not missing, "\n".join(missing)


def docstrings_with_examples() -> Iterator[Any]:
    """Yield every docstring in the package that has an example, as a test parameter."""
    for path in sorted(ROOT.glob("microos/**/*.py")):
        source = path.read_text(encoding="utf-8")
        if ">>> " not in source:
            continue
        module = ".".join(path.relative_to(ROOT).with_suffix("").parts)
        for node in ast.walk(ast.parse(source)):
            for statement in node.body if isinstance(getattr(node, "body", None), list) else ():  # type: ignore[attr-defined]
                match statement:
                    case ast.Expr(ast.Constant(str(text))) if ">>> " in text:
                        yield pytest.param(text, id=f"{module}:{getattr(node, 'name', 'module')}")


async def run_example(example: doctest.Example, names: dict[str, Any]) -> None:
    """Run one statement and compare its output, or its exception, with the expected one."""
    flags = ast.PyCF_ALLOW_TOP_LEVEL_AWAIT
    code = compile(example.source, "<example>", "single", flags, dont_inherit=True)
    output, expected = io.StringIO(), example.exc_msg or example.want
    try:
        with redirect_stdout(output):
            if inspect.iscoroutine(result := eval(code, names)):
                await result
        actual = output.getvalue()
    except Exception as error:
        if example.exc_msg is None:
            error.add_note(f"in the example:\n{example.source}")
            raise
        actual = "".join(format_exception_only(error))
    matches = doctest.OutputChecker().check_output(expected, actual, FLAGS)
    assert matches, f"{example.source}expected:\n{expected}got:\n{actual}"


def needs_node(source: str) -> bool:
    """Return whether a statement reads `node` without binding that name itself."""
    nodes = list(ast.walk(ast.parse(source)))
    uses = [each.ctx for each in nodes if isinstance(each, ast.Name) and each.id == "node"]
    is_parameter = any(isinstance(each, ast.arg) and each.arg == "node" for each in nodes)
    return bool(uses) and not is_parameter and all(isinstance(use, ast.Load) for use in uses)


@pytest.mark.system
@pytest.mark.parametrize("docstring", list(docstrings_with_examples()))
def test_example_runs(docstring: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    module = ModuleType("example")
    names = vars(module)
    names.update(asyncio=asyncio, microos=microos)
    monkeypatch.setitem(sys.modules, "example", module)
    monkeypatch.setattr("builtins._", None, raising=False)  # The display hook assigns it.
    monkeypatch.setenv("MICROOS_BIND", "127.0.0.1:0")
    monkeypatch.setitem(PRESETS["local"]["ring"], "batch_window", 0.01)
    monkeypatch.chdir(tmp_path)

    async def run() -> None:
        async with AsyncExitStack() as stack, asyncio.timeout(2 * TIMEOUT):
            for example in doctest.DocTestParser().get_examples(docstring):
                if example.options.get(doctest.SKIP):
                    continue
                if "node" not in names and needs_node(example.source):
                    services = [
                        each for each in names.values() if isinstance(each, microos.Service)
                    ]
                    names["node"] = await stack.enter_async_context(microos.aio.open(*services))
                    await names["node"].wait_ready(TIMEOUT)
                await run_example(example, names)

    asyncio.run(run())
