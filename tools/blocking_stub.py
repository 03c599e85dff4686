"""Generates microos/blocking.pyi from the methods of `microos.Node`. Run it with `make docs`.

A `microos.blocking` node has the same methods as an async one, except that they return results
instead of awaitables. The generated stub describes this to type checkers and editors.
"""

import ast
import copy
import re
import subprocess
import sys
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path

from microos._base.python.exports import PUBLIC_MODULES
from microos._kernel.execution.handle import Handle
from microos._kernel.execution.portal.front_ends import NodeHandle

ROOT = Path(__file__).parents[1]

OPEN = "microos._hosting.open"

HEAD = """\
# Generated from the methods of `microos.Node` by `make docs`. Do not edit.

from contextlib import AbstractContextManager
"""

RENAMED = {
    "__aenter__": "__enter__",
    "__aexit__": "__exit__",
    "__aiter__": "__iter__",
    "__anext__": "__next__",
    "aclose": "close",
}

FUNCTIONS = {
    "open": "AbstractContextManager[Node, None]",
    "lazy": "LazyNode",
    "current_node": "Node",
}
"""The module's functions and their return types. Parameters are copied from `microos.open`."""

CURRENT_TASK = "def current_task() -> CurrentTask: ..."

LAZY = "class LazyNode(Node):\n    def close(self) -> None: ..."


INTERNAL_BASES = {"Handle": Handle, "NodeHandle": NodeHandle}
"""The base classes that have no public members, which the stub leaves out."""


def handles() -> list[type]:
    """Return the public classes that other threads use through proxies, base classes first."""
    modules = [import_module(f"microos.{name}") for name in PUBLIC_MODULES]
    exported = [getattr(module, name) for module in modules for name in module.__all__]
    classes = [base for each in exported if isinstance(each, type) for base in each.__mro__[::-1]]
    public = [each for each in dict.fromkeys(classes) if each not in INTERNAL_BASES.values()]
    return [each for each in public if issubclass(each, Handle)]


def stub() -> str:
    """Return the text of microos/blocking.pyi."""
    names = [each.__name__ for each in handles()]
    modules = {name: _parse(name) for name in (*(each.__module__ for each in handles()), OPEN)}
    classes = {
        name: "\n\n".join(
            ast.unparse(_class(node))
            for node in module.body
            if isinstance(node, ast.ClassDef) and node.name in names
        )
        for name, module in modules.items()
    }
    functions = {
        node.name: node
        for name in ("microos._node.node", OPEN)
        for node in modules[name].body
        if isinstance(node, ast.FunctionDef)
    }
    signatures = []
    for name, result in FUNCTIONS.items():
        signature = _method(functions["current_node" if name == "current_node" else "open"])
        signature.name, signature.returns = name, ast.parse(result, mode="eval").body
        signatures.append(ast.unparse(signature))
    rest = "\n\n".join([LAZY, CURRENT_TASK, *signatures])
    imports = _imports(modules, {**classes, OPEN: rest}, names)
    return _formatted("\n".join([HEAD, *imports, *classes.values(), rest]))


def _parse(module: str) -> ast.Module:
    """Parse a module, shortening annotations such as `microos.kv.Kv` to the stub's own classes."""
    source = (ROOT / f"{module.replace('.', '/')}.py").read_text()
    return ast.parse(re.sub(r"(: |-> )microos\.\w+\.(?=[A-Z])", r"\1", source))


def _class(node: ast.ClassDef) -> ast.ClassDef:
    """Reduce a class definition to its public signatures."""
    body: list[ast.stmt] = []
    has_overloads = {
        part.name
        for part in node.body
        if isinstance(part, ast.FunctionDef | ast.AsyncFunctionDef)
        and "overload" in _decorators(part)
    }
    for part in node.body:
        match part:
            case ast.AnnAssign(target=ast.Name(id=name)) if not name.startswith("_"):
                body.append(ast.AnnAssign(part.target, part.annotation, None, part.simple))
            case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name):
                is_public = name in RENAMED or not name.startswith("_")
                is_shown = "overload" in _decorators(part) or name not in has_overloads
                if is_public and is_shown:
                    body.append(_method(part))
    bases = [base for base in node.bases if ast.unparse(base) not in INTERNAL_BASES]
    return ast.ClassDef(
        node.name, bases, body=body or [ast.Expr(ast.Constant(...))], type_params=node.type_params
    )


def _decorators(node: ast.FunctionDef | ast.AsyncFunctionDef) -> list[str]:
    return [ast.unparse(decorator) for decorator in node.decorator_list]


def _method(node: ast.FunctionDef | ast.AsyncFunctionDef) -> ast.FunctionDef:
    """Return the blocking equivalent of a function's signature."""
    result = node.returns
    if isinstance(result, ast.Subscript) and ast.unparse(result.value) == "Coroutine":
        assert isinstance(result.slice, ast.Tuple)
        result = result.slice.elts[-1]
    arguments = copy.deepcopy(node.args)
    arguments.defaults = [ast.Constant(...) for _ in arguments.defaults]
    arguments.kw_defaults = [default and ast.Constant(...) for default in arguments.kw_defaults]
    kept = [ast.Name(name) for name in _decorators(node) if name in ("overload", "property")]
    body: list[ast.stmt] = [ast.Expr(ast.Constant(...))]
    name = RENAMED.get(node.name, node.name)
    method = ast.FunctionDef(
        name, arguments, body, list(kept), result, type_params=node.type_params
    )
    return ast.fix_missing_locations(method)


def _imports(
    modules: dict[str, ast.Module], classes: dict[str, str], handles: list[str]
) -> Iterator[str]:
    """Yield an import statement for each name that the stub uses.

    Args:
        classes: Maps each module name to the stub source of its classes.
    """
    found: dict[str, dict[str, None]] = {}
    for name, module in modules.items():
        used = {
            node.id for node in ast.walk(ast.parse(classes[name])) if isinstance(node, ast.Name)
        }
        guarded = [node for part in module.body if isinstance(part, ast.If) for node in part.body]
        for node in (*module.body, *guarded):
            defined: dict[str, str] = {}
            match node:
                case ast.ImportFrom():
                    defined = {alias.asname or alias.name: str(node.module) for alias in node.names}
                case ast.ClassDef():
                    defined = {node.name: name}
                case ast.Assign(targets=[ast.Name(target)]):
                    defined = {target: name}
            for target in defined.keys() & used:
                found.setdefault(target, {})[defined[target]] = None
    for name in sorted(found.keys() - handles):
        # A name must refer to the same object in every module that uses it.
        (module_name,) = found[name]
        yield f"from {module_name} import {name}"


def _formatted(text: str) -> str:
    """Sort a stub's imports and format it with ruff."""
    for command in (["check", "--quiet", "--select", "I", "--fix"], ["format"]):
        ended = subprocess.run(
            [sys.executable, "-m", "ruff", *command, "--stdin-filename", "blocking.pyi", "-"],
            input=text,
            capture_output=True,
            text=True,
            check=True,
            cwd=ROOT,
        )
        text = ended.stdout
    return text
