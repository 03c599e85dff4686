"""Spares the garbage collector the search through our modules, without harming the host.

That search takes a quarter of a short script's time, most of it at exit. `gc.freeze` avoids it, but
takes the host's objects along: they are then never finalized, so a file that the host has left open
might lose its last lines. In a host, we therefore freeze only at exit, and only if nothing is left
to finalize. microos's own processes freeze as soon as they have imported their code.
"""

import gc
import io
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from importlib.machinery import ExtensionFileLoader
from types import AsyncGeneratorType, CoroutineType, GeneratorType, ModuleType
from typing import Any

OWN_EXTENSIONS = {"msgspec", "xxhash", "lmdb", "cryptography", "_cffi_backend"}
"""The packages with native code that microos itself loads."""

STANDARD_DATABASES = {"_dbm", "_gdbm", "_sqlite3"}
"""The standard library's native modules whose objects write to files when they are freed."""

LARGE_IMPORT = 10_000
"""The number of new objects from which it pays to spare them two collections."""


@contextmanager
def collector_paused() -> Iterator[None]:
    """Import modules without searching their objects for garbage again and again."""
    if not gc.isenabled():
        yield
        return
    # Importing trio leaves garbage that refers to every frame on the stack. If that weren't
    # collected, the host's importing function would keep its locals, such as an open file.
    import trio  # noqa: F401

    gc.disable()
    try:
        yield
    finally:
        young_objects, _, _ = gc.get_count()
        if young_objects > LARGE_IMPORT and not gc.get_freeze_count():
            # Move everything to the oldest generation, or the next collection would search it all.
            # We don't if the host has frozen objects, because this would unfreeze those too.
            gc.freeze()
            gc.unfreeze()
        gc.enable()


def skip_last_collections() -> None:
    """Skip the collections at exit, unless they may have something to finalize.

    This is an exit handler. Those that the host registered earlier run after it, and may still
    open a file. So the decision waits for the collection that follows the last handler.
    """
    has_decided = False

    def on_collection(phase: str, info: dict[str, int]) -> None:
        # Python collects several times at exit, and even counting frozen objects takes 10 ms.
        nonlocal has_decided
        if phase == "start" and sys.is_finalizing() and not has_decided:
            has_decided = True
            _freeze_if_harmless()

    gc.callbacks.append(on_collection)


def _freeze_if_harmless() -> None:
    """Skip the garbage collection at exit, unless some object still needs its finalizer."""
    if gc.get_freeze_count():
        # We can't see what the host has frozen. That may include an open file, which is flushed
        # only if the collector frees the newer objects that refer to it.
        return
    with suppress(Exception):  # The host's objects may raise anything when they are examined.
        if any(_hides_finalizers(*each) for each in sys.modules.copy().items()):
            return
        objects = gc.get_objects()
        kinds = dict.fromkeys(map(type, objects))
        finalizing = {kind for kind in kinds if hasattr(kind, "__del__")}
        if all(_is_finished(each) for each in objects if type(each) in finalizing):
            gc.freeze()


def _hides_finalizers(name: str, module: ModuleType) -> bool:
    """Return whether a module has native code, which can clean up without having a `__del__`."""
    package, _, _ = name.partition(".")
    if package in OWN_EXTENSIONS or package in sys.stdlib_module_names:
        return package in STANDARD_DATABASES
    # Any attribute of a subclass could trigger a lazy import.
    return type(module) is ModuleType and isinstance(module.__loader__, ExtensionFileLoader)


def _is_finished(value: Any) -> bool:
    """Return whether we know that an object's `__del__` has nothing left to do."""
    if isinstance(value, GeneratorType):
        return value.gi_frame is None
    if isinstance(value, CoroutineType):
        return value.cr_frame is None
    if isinstance(value, AsyncGeneratorType):
        return value.ag_frame is None

    package, _, _ = type(value).__module__.partition(".")
    if package == "_io":
        return bool(value.closed) or any(value is each for each in _standard_streams())
    # The system closes the sockets, and the others only warn of what was left running.
    return package in ("socket", "trio", "asyncio", "_asyncio")


def _standard_streams() -> Iterator[object]:
    """Yield every layer of the streams that Python flushes at exit in any case."""
    for stream in (sys.stdin, sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            yield stream
            yield stream.buffer
            yield getattr(stream.buffer, "raw", None)
