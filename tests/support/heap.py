"""Heap snapshots: what a node keeps alive, and which attribute holds it."""

import gc
import sys
from collections import Counter, deque
from collections.abc import Container, Iterable, Iterator
from contextlib import contextmanager
from types import CodeType, FrameType, FunctionType, ModuleType

import trio

from microos import Node
from microos._node.internals import features_of

SHARED = (type, ModuleType, CodeType, trio.lowlevel.Task, trio.CancelScope)
"""Objects that lead to the rest of the process."""

SIMULATOR = ("microos.testing", "microos._kernel.storage.memory", "tests.")
"""The modules that stand in for the operating system, and lead to the other nodes."""


def snapshot(node: Node) -> Counter[str]:
    """Count the objects that are reachable from a node, by the nearest attribute or task."""
    return Counter(holder for _, holder in _walk(_roots_of(node), seen={}))


def leaves(nodes: Iterable[Node], without: Container[str]) -> Iterator[tuple[str | int, str]]:
    """Yield each string and each integer key that nodes or our modules keep, with its holder.

    Args:
        without: The attributes, tasks and module variables not to look into. What they share with
            others is still found there.
    """
    roots = [*(root for node in nodes for root in _roots_of(node)), *_module_variables()]
    skipped = {
        id(referent): referent
        for value, _ in _walk(roots, seen={})
        for name, referent in _referents(value)
        if name in without
    }
    roots = [(value, holder) for value, holder in roots if holder not in without]
    for value, holder in _walk(roots, seen=skipped, repeats=(str, bytes, bytearray)):
        if holder in without:
            continue
        if isinstance(value, bytes | bytearray):
            yield value.decode("latin-1"), holder
        elif isinstance(value, str):
            yield value, holder
        elif isinstance(value, dict | set | frozenset):
            # Elsewhere, an event's position may happen to equal a session's ID.
            parts = (part for key in value for part in (key if type(key) is tuple else (key,)))
            yield from ((part, holder) for part in parts if type(part) is int)


def _roots_of(node: Node) -> list[tuple[object, str]]:
    # The node comes first, so that a task only counts what no attribute holds.
    tasks = _tasks(features_of(node).kernel.tasks._nursery)
    return [(node, "Node"), *((task.coro, task.name) for task in tasks)]


def _module_variables() -> Iterator[tuple[object, str]]:
    for module_name, module in sorted(sys.modules.items()):
        # No simulated node uses the integrations, which may lead to other tests' applications.
        is_ours = module_name.startswith("microos") and "integrations" not in module_name
        if is_ours and not module_name.startswith(SIMULATOR):
            for name, value in vars(module).items():
                # `isinstance` would make a lazy object, such as Django's settings, load itself.
                is_container = issubclass(type(value), list | dict | set | deque)
                if is_container and not name.startswith("__"):
                    yield value, f"{module_name}.{name}"


def _walk(
    roots: Iterable[tuple[object, str]], seen: dict[int, object], repeats: tuple[type, ...] = ()
) -> Iterator[tuple[object, str]]:
    """Yield each object not yet `seen`. Those of a type in `repeats` come once per reference."""
    for root in roots:
        queue: deque[tuple[object, str]] = deque([root])
        while queue:
            current, holder = queue.popleft()
            yield current, holder
            for name, referent in _referents(current):
                is_new = id(referent) not in seen or type(referent) in repeats
                if is_new and not _is_outside(referent):
                    seen[id(referent)] = referent
                    queue.append((referent, name or holder))


@contextmanager
def without_collections() -> Iterator[None]:
    """Keep the garbage collector from running, so that only reference counting frees objects."""
    gc.collect()
    gc.disable()
    try:
        yield
    finally:
        gc.enable()


def collect_cycles() -> Counter[str]:
    """Collect garbage, and count it by class, or by function in the case of a frame."""
    gc.set_debug(gc.DEBUG_SAVEALL)
    try:
        gc.collect()
        return Counter(
            each.f_code.co_qualname if isinstance(each, FrameType) else type(each).__name__
            for each in gc.garbage
        )
    finally:
        gc.set_debug(0)
        gc.garbage.clear()


def _tasks(nursery: trio.Nursery | None) -> Iterator[trio.lowlevel.Task]:
    assert nursery is not None
    for task in sorted(nursery.child_tasks, key=lambda task: task.name):
        yield task
        for inner in task.child_nurseries:
            yield from _tasks(inner)


def _is_outside(value: object) -> bool:
    # A module's spec leads to pytest's import hook, and from there to the captured log records.
    kind = type(value)
    return issubclass(kind, SHARED) or kind.__module__.startswith((*SIMULATOR, "_pytest."))


def _referents(value: object) -> Iterator[tuple[str, object]]:
    """Yield what an object refers to, with the attribute's name if it is one."""
    kind = type(value)
    if isinstance(value, FunctionType):
        yield "", value.__closure__  # Its globals belong to the whole process.
    elif kind.__module__.startswith("microos") and hasattr(kind, "__struct_fields__"):
        # The garbage collector doesn't see the fields of every struct.
        for field in kind.__struct_fields__:
            yield "", getattr(value, field, None)
    elif kind.__module__.startswith("microos") and kind.__dictoffset__:
        for name, referent in vars(value).items():
            yield f"{kind.__name__}.{name}", referent
    else:
        # It also skips the keys of a dictionary if they are all strings.
        for referent in (*gc.get_referents(value), *(value if kind is dict else ())):  # type: ignore[misc]
            yield "", referent
