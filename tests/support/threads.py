"""Checks the `Threads:` declarations in the docstrings of microos against what really runs where.

`docs/internals/threads-and-workers.md` explains the declarations. A profile function sees every
call in every thread, and checks it as follows:

    node only          the thread is a node's
    application only   the thread isn't a node's
    one at a time      the method's instance is handed over at most once
    any                nothing to check
    no declaration     the function hasn't also run on the other side

`one at a time` uses the lockset algorithm of Eraser (Savage et al., 1997), so the verdict doesn't
depend on whether two threads happen to collide. A thread always holds itself, and for a while a
data path that it has claimed from the pool. All uses of an instance must have one of these in
common. A single handover is allowed, because one thread may set up an object for another, as the
node's does with a data connection. A stray call from another thread counts as two, there and back.

Only calls are visible, so a thread that merely reads or sets an attribute goes unnoticed.
"""

import ast
import gc
import re
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cache
from inspect import CO_OPTIMIZED
from pathlib import Path
from types import CodeType, FrameType
from typing import Any

import microos.errors
from microos._kernel.execution.thread_paths import PooledPath, ThreadPaths

PACKAGE = Path(microos.__file__).parent

NODE_ONLY = "node only"
APPLICATION_ONLY = "application only"
ONE_AT_A_TIME = "one at a time"
ANY = "any"

DECLARATION = re.compile(
    rf"\bThreads: (?:({NODE_ONLY}|{APPLICATION_ONLY}|{ONE_AT_A_TIME}|{ANY})[.,])?"
)

DECORATORS_FOR_ANY = {"any_thread", "in_caller"}

EXEMPT = {"__init__", "__post_init__", "__annotate__"}
"""Nobody else has an object while it is constructed. Python generates the last of these."""

_CLAIM = PooledPath.claim.__code__
_RELEASE = PooledPath.release.__code__
_DISCARD = ThreadPaths._discard.__code__

Definition = ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef


@cache
def declarations_in(path: Path) -> dict[str, str]:
    """Return a file's declarations by qualified name, without `<locals>`. The module's is at ""."""
    found: dict[str, str] = {}

    def visit(node: ast.AST, name: str, is_in_handle: bool) -> None:
        if isinstance(node, Definition):
            name = f"{name}.{node.name}".lstrip(".")
            decorators = {ast.unparse(each) for each in node.decorator_list}
            # A proxy reads the properties of its handle in the caller's thread.
            if decorators & DECORATORS_FOR_ANY or (is_in_handle and "property" in decorators):
                found[name] = ANY
        if isinstance(node, Definition | ast.Module):
            match = DECLARATION.search(ast.get_docstring(node) or "")
            if match is not None:
                assert match[1], f"{path} {name}: unknown declaration after 'Threads:'"
                found[name] = match[1]

        if isinstance(node, ast.ClassDef):
            is_in_handle = any(ast.unparse(base).endswith("Handle") for base in node.bases)
        for child in ast.iter_child_nodes(node):
            if not isinstance(child, ast.expr):
                visit(child, name, is_in_handle)

    visit(ast.parse(path.read_bytes()), "", is_in_handle=False)
    return found


def declaration_of(path: Path, qualified_name: str) -> str | None:
    """Return the declaration of a function, or else that of the nearest enclosing scope."""
    declarations = declarations_in(path)
    name = qualified_name.replace(".<locals>", "")
    while name and name not in declarations:
        name = name.rpartition(".")[0]
    return declarations.get(name)


@dataclass
class _Function:
    code: CodeType
    """This reference prevents the reuse of the code object's ID."""
    declaration: str | None
    sides: set[bool] = field(default_factory=set)
    """Contains True if it has run in a node's thread, and False if it has run in another."""


@dataclass
class _Instance:
    value: object
    """This reference prevents the reuse of the instance's ID."""
    holders: frozenset[object]
    """What all of its users since the last handover have held."""
    handover: str | None = None
    """The call with which it was handed over."""
    is_reported: bool = False


class ThreadTracer:
    """Records the calls that contradict their declarations."""

    def __init__(self, package: Path) -> None:
        self.violations: dict[str, str] = {}
        """What went wrong first, by function."""
        self._package = package
        self._functions: dict[int, _Function] = {}
        self._instances: dict[int, _Instance] = {}
        self._is_stopped = False

    def ran_outside_nodes(self) -> set[str]:
        """Return the qualified names of the functions that have run outside the nodes' threads."""
        functions = list(self._functions.values())
        return {each.code.co_qualname for each in functions if False in each.sides}

    def stop(self) -> None:
        """Stop tracing in all threads, since trio keeps its idle workers for later tests."""
        self._is_stopped = True
        self._instances.clear()

    def profile_this_thread(self, *_: object) -> None:
        sys.setprofile(self._make_profiler())

    def _make_profiler(self) -> Callable[[FrameType, str, Any], None]:
        thread = threading.current_thread()
        is_node = thread.name == "microos"
        ruled_out = APPLICATION_ONLY if is_node else NODE_ONLY
        functions = self._functions
        held: frozenset[object] = frozenset([thread])

        def profile(frame: FrameType, event: str, result: Any) -> None:
            nonlocal held
            if self._is_stopped:
                sys.setprofile(None)
            elif event == "return":
                code = frame.f_code
                if code is _CLAIM and result:
                    held = frozenset([thread, frame.f_locals["self"]])
                elif code is _RELEASE or code is _DISCARD:
                    held = frozenset([thread])
            elif event == "call":
                function = functions.get(id(frame.f_code)) or self._look_up(frame.f_code)
                function.sides.add(is_node)
                declaration = function.declaration
                if declaration == ruled_out:
                    self._report(frame, f"is declared '{declaration}', but ran in {_place(frame)}")
                elif declaration == ONE_AT_A_TIME:
                    self._check_confinement(frame, held)
                elif declaration is None and len(function.sides) == 2:
                    self._report(
                        frame,
                        "has no 'Threads:' declaration, but ran both in a node's thread and in "
                        f"another, as in {_place(frame)}",
                    )

        return profile

    def _look_up(self, code: CodeType) -> _Function:
        path = Path(code.co_filename)
        is_function = code.co_flags & CO_OPTIMIZED  # The body of a class isn't.
        # Lambdas and comprehensions can't have a docstring. What they call is still checked.
        is_exempt = code.co_name in EXEMPT or code.co_name.startswith("<")
        # Errors are raised everywhere, but their module's docstring is part of the reference.
        is_exempt |= code.co_filename == microos.errors.__file__
        if is_function and not is_exempt and path.is_relative_to(self._package):
            declaration = declaration_of(path, code.co_qualname)
        else:
            declaration = ANY
        return self._functions.setdefault(id(code), _Function(code, declaration))

    def _check_confinement(self, frame: FrameType, held: frozenset[object]) -> None:
        if frame.f_code.co_varnames[:1] != ("self",):
            return
        value = frame.f_locals["self"]
        instance = self._instances.get(id(value))
        if instance is None:
            self._instances[id(value)] = _Instance(value, held)
        elif not instance.holders.isdisjoint(held):
            instance.holders &= held
        elif instance.handover is None:
            instance.holders = held
            instance.handover = f"{frame.f_code.co_qualname} in {_place(frame)}"
        elif not instance.is_reported:
            instance.is_reported = True
            self._report(
                frame,
                f"is declared '{ONE_AT_A_TIME}', but ran in {_place(frame)} after its instance "
                f"had moved to {instance.handover}",
            )

    def _report(self, frame: FrameType, problem: str) -> None:
        path = Path(frame.f_code.co_filename).relative_to(self._package)
        self.violations.setdefault(f"{path}: {frame.f_code.co_qualname}", problem)


def _place(frame: FrameType) -> str:
    caller = "C code" if frame.f_back is None else frame.f_back.f_code.co_qualname
    return f"thread {threading.current_thread().name!r} (called by {caller})"


@contextmanager
def tracing_threads(package: Path = PACKAGE) -> Iterator[ThreadTracer]:
    """Trace this thread, and those that are started during the block."""
    tracer = ThreadTracer(package)
    # The garbage collector would run finalizers in whichever thread happened to trigger it.
    gc.disable()
    threading.setprofile(tracer.profile_this_thread)
    tracer.profile_this_thread()
    try:
        yield tracer
    finally:
        tracer.stop()
        threading.setprofile(None)
        gc.enable()
