"""Restores the context variable of a `with` block that is ending, if that is safe.

`ContextVar.reset` assumes that blocks end in the reverse order of their start. One in a generator
ends whenever the generator does, and the garbage collector may close that in the middle of another
request. Resetting the variable would then give that request the span, or the user, of the first.

Threads: any.
"""

from contextvars import ContextVar, Token
from typing import Any, Protocol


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
