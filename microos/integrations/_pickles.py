"""Loads the application's pickles, wherever the classes of microos in them have moved since.

A pickle names the module that defined a class, which for ours is a private one that any release may
move. Cached values, sessions and Celery's results outlive an upgrade, so we find such a class among
the exports instead. Its name is enough, because that is unique in the package.
"""

import pickle
from importlib import import_module
from io import BytesIO
from typing import Any

from microos._base.failures.exceptions import is_microos_module
from microos._base.python.exports import PUBLIC_MODULES


def load_pickle(data: bytes) -> Any:
    """Like `pickle.loads`."""
    if b"microos." not in data:  # Only an optimization.
        return pickle.loads(data)
    return _Unpickler(BytesIO(data)).load()


class _Unpickler(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> Any:
        try:
            return super().find_class(module, name)
        except ModuleNotFoundError, AttributeError:
            if is_microos_module(module):
                for public in ("microos", *(f"microos.{each}" for each in PUBLIC_MODULES)):
                    if name in import_module(public).__all__:
                        return super().find_class(public, name)
            raise
