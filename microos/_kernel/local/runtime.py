"""A node's clock, randomness, network and disk, bundled so that they can be injected.

`system()` returns the real implementations, and the simulator supplies simulated ones. Lower layers
receive only what they need: a core gets `now` and a `RandomSource`, and the write-ahead log gets a
`Disk`.
"""

import logging
import os
import random
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec
import trio

from microos._base.process.platform import has_network_namespaces, raise_descriptor_limit
from microos._base.process.test_runs import current_test_run
from microos._base.security.user_credential import UserCredential, is_own_data_dir
from microos._base.telemetry.log_record import log_event
from microos._base.telemetry.process_metrics import cpu_time
from microos._base.timing.clock import Clock, SystemClock
from microos._base.types import RandomSource
from microos._kernel.execution.handle import run_inline
from microos._kernel.execution.portal.activity import LoopMonitor
from microos._kernel.net.network import Network
from microos._kernel.net.shared_loopback import SharedLoopback
from microos._kernel.net.system import SystemNetwork
from microos._kernel.storage.disk import Disk
from microos._kernel.storage.tables import TableDirectory

if TYPE_CHECKING:
    from microos._kernel.workers.registry import WorkerRegistry  # Clients never load it.


class Runtime(msgspec.Struct, frozen=True):
    """A node's only interface to the outside world."""

    clock: Clock

    random: Callable[[str], RandomSource]
    """Returns an independent random stream for a named consumer, as in `random("gossip")`."""

    entropy: Callable[[int], bytes]
    """Returns `n` random bytes, for IDs that must never repeat."""

    network: Network
    disk: Disk

    observe: Callable[[str, object], None]
    """Called with the source and each diagnostic event, after the event's effects are applied."""

    counters: Counter[str] = msgspec.field(default_factory=Counter)
    """The counters that appear in the node's statistics."""

    work: Callable[[Callable[[], Any]], Awaitable[Any]] = run_inline
    """Offloads a function that would block the event loop, such as password hashing."""

    cpu_time: Callable[[], float] = lambda: 0.0
    """Returns the seconds of CPU time that the process has used. A simulated one uses none."""

    loop: LoopMonitor = msgspec.field(default_factory=LoopMonitor)
    """Monitors the application's event loop."""

    tables: TableDirectory | None = None
    """The tables in the directory that this node holds or, as a client, may read."""
    simulates_data_path: bool = False
    """Whether to run an application's data path in the node's own loop, as the simulator does."""
    is_shared: bool = False
    """Whether an agent may reopen `disk` after this node exits, even without `data_dir`."""
    workers: WorkerRegistry | None = None
    """The workers that share a directory with this node's application, if there can be any."""
    is_worker: bool = False
    """Whether an application server may have started this process to replace a running one."""
    inherited_config: Path | None = None
    """The directory in which other processes keep the last good values of our config sources."""
    kept_config: Path | None = None
    """Where to keep those values for the processes that may follow this one, or work for it."""
    host_name: str = ""
    """The machine's name, which becomes part of generated node names."""
    pid: int = 0
    """The process ID, or 0 in the simulator."""
    user_credential: UserCredential | None = None
    """Identifies the user of this process. Only a simulated machine can do without one."""
    test_run: str = ""
    """The ID of the test run that has opened this node, if any. A simulated node has none."""


def system(
    clock: SystemClock,
    disk: Disk,
    observe: Callable[[str, object], None],
    *,
    data_dir: Path | None = None,
    tables: TableDirectory | None = None,
    is_shared: bool = False,
    workers: WorkerRegistry | None = None,
    is_worker: bool = False,
    inherited_config: Path | None = None,
    kept_config: Path | None = None,
) -> Runtime:
    """Return a runtime backed by the operating system.

    An exception in `observe` must not crash the node's tasks, so it is caught and counted under
    `observe.failures`. Only the first such exception is logged, with its traceback.

    Args:
        data_dir: The data directory through which this process shares the user credential and its
            loopback ports.

    The other arguments become the `Runtime` fields of the same name.
    """
    counters: Counter[str] = Counter()
    # The first call to `now` replaces the method with a faster implementation, so call it before
    # any component caches a reference.
    clock.now()

    def random_stream(consumer: str) -> RandomSource:
        """Threads: any."""
        return random.Random(f"{consumer}/{os.urandom(16).hex()}")

    def observe_safely(source: str, diagnostic: object) -> None:
        try:
            observe(source, diagnostic)
        except Exception:
            counters["observe.failures"] += 1
            if counters["observe.failures"] == 1:
                _log_observe_failure(source, diagnostic)

    raise_descriptor_limit()
    return Runtime(
        clock=clock,
        random=random_stream,
        entropy=os.urandom,
        network=_network(data_dir, observe_safely),
        disk=disk,
        observe=observe_safely,
        counters=counters,
        work=trio.to_thread.run_sync,
        cpu_time=cpu_time,
        tables=tables,
        is_shared=is_shared,
        workers=workers,
        is_worker=is_worker,
        inherited_config=inherited_config,
        kept_config=kept_config,
        host_name=os.uname().nodename,
        pid=os.getpid(),
        user_credential=UserCredential.of_this_process(data_dir),
        test_run=run.id if (run := current_test_run()) else "",
    )


def _network(data_dir: Path | None, observe: Callable[[str, object], None]) -> Network:
    """Return the real network, if possible with one loopback for the directory's containers."""
    if data_dir is None or not is_own_data_dir(data_dir) or not has_network_namespaces():
        return SystemNetwork()

    def report(error: OSError) -> None:
        log_event(observe, "info", "node.port_not_shared", reason=str(error))

    return SharedLoopback(data_dir, report)


def _log_observe_failure(source: str, diagnostic: object) -> None:
    """Log the exception that is being handled, which `observe` has raised."""
    with suppress(Exception):  # A logging handler can raise too.
        logging.getLogger("microos").exception(
            "observe(%r, %r) raised an exception; further errors will be counted but not logged",
            source,
            diagnostic,
        )
