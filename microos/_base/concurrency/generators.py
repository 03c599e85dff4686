"""Finds out whether a generator can yield inside a `with` block that is being entered.

A generator has no context of its own. While it is suspended, its caller sees the context variables
that it has set, and if another thread or task resumes it, it sees theirs. Python has no hook for a
`yield` (PEP 789 proposes one), so we look for it in the bytecode.

Threads: any.
"""

import dis
from functools import lru_cache
from inspect import CO_ASYNC_GENERATOR, CO_GENERATOR, CO_ITERABLE_COROUTINE
from types import CodeType, FrameType
from typing import Any

_ENTERING = ("__enter__", "__aenter__", "enter_context", "enter_async_context")
"""The functions that enter a block for their caller, or advance a generator that does."""

_FIXTURE_RUNNERS = ("_pytest", "pytest_", "pluggy")
"""How the names of the modules that run fixtures start."""

_KINDS = CO_GENERATOR | CO_ASYNC_GENERATOR | CO_ITERABLE_COROUTINE


def yielding_generator(frame: FrameType | None) -> str | None:
    """Return the name of a generator that may yield inside the block that `frame` is entering.

    A `contextmanager` exists to hand its block over, so what counts is the code that enters it.
    FastAPI runs dependencies that way, and a fixture hands its block to the test.
    """
    while frame is not None:
        is_generator = frame.f_code.co_flags & _KINDS in (CO_GENERATOR, CO_ASYNC_GENERATOR)
        if not (is_generator or frame.f_code.co_name in _ENTERING):
            return None
        if _is_closed_without_yield(frame.f_code, frame.f_lasti):
            return None

        driver = frame.f_back
        if is_generator:
            while driver is not None and _is_in_yield_from(driver):
                driver = driver.f_back
            if driver is None or driver.f_code.co_name not in _ENTERING:
                is_fixture = driver is not None and _runs_fixtures(driver)
                return None if is_fixture else frame.f_code.co_qualname
        frame = driver
    return None


def _runs_fixtures(frame: FrameType) -> bool:
    is_anyio_plugin = frame.f_code.co_name == "_run_tests_and_fixtures"
    return is_anyio_plugin or frame.f_globals.get("__name__", "").startswith(_FIXTURE_RUNNERS)


def _is_in_yield_from(frame: FrameType) -> bool:
    code = frame.f_code
    is_sending = dis.opname[code.co_code[frame.f_lasti]] == "SEND"
    return is_sending and code.co_flags & _KINDS == CO_GENERATOR


@lru_cache(1024)
def _is_closed_without_yield(code: CodeType, offset: int) -> bool:
    """Return whether the instruction at `offset` enters a `with` statement that has no `yield`."""
    bytecode: Any = dis.Bytecode(code)
    instructions = {each.offset: each for each in bytecode}

    # The compiler gives the same source position to the call of `__enter__` and to the statement's
    # exception handler, which starts one instruction before `WITH_EXCEPT_START`.
    position = list(code.co_positions())[offset // 2]
    handlers = {
        each.offset - 2
        for each in instructions.values()
        if each.opname == "WITH_EXCEPT_START" and each.positions == position
    }

    def is_inside(offset: int) -> bool:
        # An instruction is inside the statement if an exception there would reach its handler.
        for entry in bytecode.exception_entries:
            if entry.start <= offset < entry.end:
                return entry.target in handlers or is_inside(entry.target)
        return False

    # The low bits of a `RESUME` are 1 after `yield`, 2 after `yield from`, and 3 after `await`.
    return bool(handlers) and not any(
        each.opname == "RESUME" and each.arg & 3 in (1, 2) and is_inside(each.offset)
        for each in instructions.values()
    )
