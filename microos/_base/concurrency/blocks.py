"""Restores the context variable of a `with` block that is ending, if that is safe.

`ContextVar.reset` assumes that blocks end in the reverse order of their start. One in a generator
ends whenever the generator does, and the garbage collector may close that in the middle of another
request. Resetting the variable would then give that request the span, or the user, of the first.

Threads: any.
"""

from contextvars import ContextVar, Token
from inspect import CO_ASYNC_GENERATOR, CO_GENERATOR, CO_ITERABLE_COROUTINE
from opcode import opmap
from types import FrameType
from typing import Any, Protocol

_ENTERING = ("__enter__", "__aenter__", "enter_context", "enter_async_context")
"""The functions that enter a block for their caller, or advance a generator that does."""

_KINDS = CO_GENERATOR | CO_ASYNC_GENERATOR | CO_ITERABLE_COROUTINE


class ContextBlock(Protocol):
    _outer: Any
    """The block that was current when this one was entered, or None."""


def restore(
    variable: ContextVar[Any], token: Token[Any], block: ContextBlock, kind: object
) -> bool:
    """Reset `variable` and return true, if the code that is leaving `block` has also entered it.

    Otherwise, the block may still be current elsewhere. It must then keep its `_outer`, through
    which the blocks around it find out that they may end.

    Args:
        token: The result of making `block` the variable's value.
        kind: The class of the exception that ends the block, or None.
    """
    current = variable.get()
    # A suspended generator leaves its block current, inside of its caller's. That one must still be
    # able to end. But the blocks inside of a generator that is being closed are somebody else's.
    if kind is not GeneratorExit:
        while current is not block and current is not None:
            current = current._outer
    if current is not block:
        return False
    try:
        variable.reset(token)
    except ValueError:  # After a `break`, asyncio closes the generator in a copy of the context.
        return False
    return True


def holding_generators(frame: FrameType | None) -> list[FrameType]:
    """Return the generator that holds a block which `frame` is entering, and those that drive it.

    The result is empty unless a `yield` could expose the block to code that didn't ask for it. A
    `contextmanager` or a fixture exists to hand its block over, so it doesn't count.
    """
    while frame is not None:
        if frame.f_code.co_name in _ENTERING:
            frame = frame.f_back
            continue
        if not _is_generator(frame):
            break

        driver = frame.f_back
        while driver is not None and _is_in_yield_from(driver):
            driver = driver.f_back
        if driver is not None and driver.f_code.co_name in _ENTERING:
            frame = driver
            continue
        package = "" if driver is None else driver.f_globals.get("__name__", "").partition(".")[0]
        if package.startswith(("_pytest", "pytest_")) or package == "anyio":  # It has a plugin too.
            break

        generators = []
        while frame is not None and _is_generator(frame):
            generators.append(frame)
            frame = frame.f_back
        return generators
    return []


def is_suspended(frame: FrameType) -> bool:
    """Return whether a generator is at a `yield`, rather than running or awaiting something."""
    generator: Any = frame.f_generator
    if generator is None:
        return False
    is_async = frame.f_code.co_flags & CO_ASYNC_GENERATOR
    return not (generator.ag_running if is_async else generator.gi_running)


def _is_generator(frame: FrameType) -> bool:
    return frame.f_code.co_flags & _KINDS in (CO_GENERATOR, CO_ASYNC_GENERATOR)


def _is_in_yield_from(frame: FrameType) -> bool:
    code = frame.f_code
    return code.co_flags & _KINDS == CO_GENERATOR and code.co_code[frame.f_lasti] == opmap["SEND"]
