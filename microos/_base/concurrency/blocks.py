"""Decides whether a `with` block that is ending may restore its context variable.

`ContextVar.reset` assumes that blocks end in the reverse order of their start. One in a generator
ends whenever the generator does, and the garbage collector may close that in the middle of another
request. Resetting the variable would then give that request the span, or the user, of the first.

Threads: any.
"""

from __future__ import annotations

from typing import Any, Protocol


class ContextBlock(Protocol):
    _outer: Any
    """The block that was current when this one was entered, or None."""


def ends_in_turn(block: ContextBlock, current: ContextBlock | None, kind: object) -> bool:
    """Return whether the code that is leaving `block` is the code that entered it.

    Args:
        current: The variable's value.
        kind: The class of the exception that ends the block, or None.
    """
    # A suspended generator leaves its block current, inside of its caller's. That one must still be
    # able to end. But the blocks inside of a generator that is being closed are somebody else's.
    if kind is not GeneratorExit:
        while current is not block and current is not None:
            current = current._outer
    return current is block
