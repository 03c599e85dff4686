"""Inspects the signatures of the application's functions.

Threads: any.
"""

import inspect
from annotationlib import Format
from collections.abc import Callable
from typing import Any


def signature_of(function: Callable[..., Any], *, follow_wrapped: bool = True) -> inspect.Signature:
    """Return a function's signature, even if its annotations can't be evaluated.

    An annotation may name a class that is defined later, or imported only under `TYPE_CHECKING`.
    By default, `inspect.signature` then raises `NameError`.
    """
    return inspect.signature(
        function, follow_wrapped=follow_wrapped, annotation_format=Format.FORWARDREF
    )
