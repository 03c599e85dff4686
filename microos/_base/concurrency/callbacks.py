"""Running callbacks: the default for optional ones, and awaiting one in another context.

Threads: any.
"""

from collections.abc import Coroutine, Generator
from contextvars import Context
from types import coroutine
from typing import Any


def do_nothing(*_: object) -> None:
    """Accept and ignore any positional arguments."""


@coroutine
def in_context[T](context: Context, running: Coroutine[Any, Any, T]) -> Generator[Any, Any, T]:
    """Await `running` in `context`, which is cheaper than starting a task for it."""
    # This loop does what `await` does, except that it enters the context for each step.
    step: Any = running.send
    value = None
    while True:
        try:
            message = context.run(step, value)
        except StopIteration as ended:
            return ended.value  # type: ignore[no-any-return]
        finally:
            value = None  # It may hold an exception whose traceback leads back to this frame.
        try:
            value = yield message
            step = running.send
        except BaseException as error:
            value = error
            step = running.throw
