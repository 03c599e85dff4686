"""Clock, randomness, network and disk of one node, as one frozen value.

`system()` returns the real ones; the simulator builds its own. Lower layers receive single
parts: a core gets `now` and a `RandomSource`, the write-ahead log gets a `Disk`.
"""

from __future__ import annotations

import logging
import os
import random
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

import msgspec
import trio

from microos._base.clock import Clock, SystemClock
from microos._base.handle import run_inline
from microos._base.types import RandomSource
from microos._net.network import Network
from microos._net.system import SystemNetwork
from microos._portal.activity import LoopMonitor
from microos._storage.disk import Disk


class Runtime(msgspec.Struct, frozen=True):
    """Everything that a node uses of the outside world."""

    clock: Clock

    random: Callable[[str], RandomSource]
    """Returns one stream of random numbers per consumer: `random("gossip")`."""

    entropy: Callable[[int], bytes]
    """Returns n random bytes, for ids that must never repeat."""

    network: Network
    disk: Disk

    observe: Callable[[str, object], None]
    """Called once with (source, note) for every note, after its effects."""

    counters: Counter[str] = msgspec.field(default_factory=Counter)
    """These counts appear in the node's statistics."""

    work: Callable[[Callable[[], Any]], Awaitable[Any]] = run_inline
    """Runs a function that would block the event loop, such as the hash of a password."""

    loop: LoopMonitor = msgspec.field(default_factory=LoopMonitor)
    """The application's event loop."""

    is_shared: bool = False
    """Whether a sibling worker continues with `disk` after this node, even without `data_dir`."""


def system(
    clock: SystemClock,
    disk: Disk,
    observe: Callable[[str, object], None],
    *,
    is_shared: bool = False,
) -> Runtime:
    """Return the operating system's clock, randomness and network for one node.

    An error of `observe` must not end a task of the node, so it is counted as
    `observe.failures`; the first one is logged with its traceback.
    """
    counters: Counter[str] = Counter()
    clock.now()  # See there: functions that are passed on become faster.

    def stream(consumer: str) -> RandomSource:
        return random.Random(f"{consumer}/{os.urandom(16).hex()}")

    def observed(source: str, note: object) -> None:
        try:
            observe(source, note)
        except Exception:
            counters["observe.failures"] += 1
            if counters["observe.failures"] == 1:
                with suppress(Exception):  # A handler of `logging` may raise as well.
                    logging.getLogger("microos").exception(
                        "observe(%r, %r) raised; further errors are only counted", source, note
                    )

    return Runtime(
        clock=clock,
        random=stream,
        entropy=os.urandom,
        network=SystemNetwork(),
        disk=disk,
        observe=observed,
        counters=counters,
        work=trio.to_thread.run_sync,
        is_shared=is_shared,
    )
