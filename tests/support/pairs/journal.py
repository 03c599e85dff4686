"""What each of the shop's writes was told, in whichever handler or process it was made.

A visitor only gets a `RemoteError` when a handler's write fails, and learns nothing about the
writes of tasks and event handlers. With the journal, the judge can hold each of them to its
outcome. It is no part of the shop, which never reads it, and no circumstance damages it.
"""

import json
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Literal, NamedTuple

import microos

Outcome = Literal["done", "refused", "uncertain"]


class Entry(NamedTuple):
    record: str
    """What the write adds to, such as `carts`, or `checkouts` for a task."""
    id: str
    """The request that it belongs to, whose ID also names the site."""
    step: Literal["begun", "done", "refused", "seen"]
    """A write that has begun is uncertain until it is done or refused. That includes one that was
    cancelled or whose process was killed, which get no second entry.
    """
    error: str = ""


SIMULATED: list[Entry] = []
"""The journal of a simulation. Real processes append to the file in `SHOP_JOURNAL` instead."""


@contextmanager
def writing(record: str, id: str) -> Iterator[None]:
    """Note the outcome of the one operation in the block."""
    _append(Entry(record, id, "begun"))
    try:
        yield
    except (microos.UnavailableError, microos.RejectedError) as error:
        _append(Entry(record, id, "refused", f"{type(error).__name__}: {error}"))
        raise
    _append(Entry(record, id, "done"))


def saw(record: str, id: str) -> None:
    """Note that a write has taken effect, as when its task or its event's handler starts."""
    _append(Entry(record, id, "seen"))


def _append(entry: Entry) -> None:
    if path := os.environ.get("SHOP_JOURNAL"):
        # A single write in append mode keeps the lines of all processes whole, and in order.
        with Path(path).open("ab", buffering=0) as file:
            file.write(f"{json.dumps(entry)}\n".encode())
    else:
        SIMULATED.append(entry)


def read_journal(path: Path) -> list[Entry]:
    """Return the entries of a file, apart from one that is still being written."""
    *lines, _ = path.read_text().split("\n")
    return [Entry(*json.loads(line)) for line in lines]
