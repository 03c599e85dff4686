"""Finds every decoder in the package."""

from collections.abc import Callable, Iterator
from functools import cache
from inspect import getclosurevars
from pkgutil import walk_packages
from typing import Any

import microos
from microos._base.encoding.codec import BatchDecoder, Decoder
from tests.support.modules import namespace_of


@cache
def decoders() -> list[tuple[Callable[[bytes], Any], Any]]:
    """Return every decoder in the package, along with the type that it decodes."""
    found: list[tuple[Callable[[bytes], Any], Any]] = []
    for info in walk_packages(microos.__path__, "microos."):
        # Django's models can only be imported in a project, and ours has no decoder.
        if not info.name.endswith(("__main__", "django._outbox_model")):
            for name, value in namespace_of(info.name).items():
                if not type(value).__module__.startswith("django."):  # Its proxies need settings.
                    found += [(value, kind) for kind in _expected(name, value)]
    return found


def _expected(name: str, value: Any) -> Iterator[Any]:
    match value:
        case Decoder():
            yield value._type
        case BatchDecoder():
            yield value._all.type
        case Callable() if name.startswith("decode_") and hasattr(value, "__closure__"):
            for inner in getclosurevars(value).nonlocals.values():
                yield from _expected("", inner)
