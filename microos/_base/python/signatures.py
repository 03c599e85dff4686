"""Inspects the signatures of the application's functions.

Threads: any.
"""

import inspect
import sys
from collections.abc import Callable
from typing import Any


def signature_of(function: Callable[..., Any]) -> inspect.Signature:
    """Return a function's signature, even if its annotations can't be evaluated.

    Since Python 3.14, an unquoted annotation may name a class that is defined later, or imported
    only under `TYPE_CHECKING`. By default, `inspect.signature` then raises `NameError`.
    """
    if sys.version_info >= (3, 14):
        from annotationlib import Format

        return inspect.signature(function, annotation_format=Format.FORWARDREF)
    return inspect.signature(function)
