"""Starts, queries and kills the demo's processes."""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import IO, Any, Self

from microos.auth import generate_secret
from microos.errors import MicroosError
from microos.testing import Process, free_port

CLUSTER = "demo"
DAEMON = str(Path(sys.executable).with_name("microos-node"))
MICROOS = str(Path(sys.executable).with_name("microos"))
SHOP = Path(__file__).parents[1] / "shop"

SHOPS = (("orders", "mail"), ("mail", "stock"), ("stock", "orders"))
"""The services in each shop process. Each has two instances, so any one process can fail."""

CUSTOMER = "ann@example.com"

SECRET = generate_secret()
"""Required for issuing tokens. The user who runs the nodes can administer them without it."""

TIMEOUT = 60.0
"""The timeout for every wait, in seconds."""


class CheckFailedError(Exception):
    """Raised when one of the demo's checks fails. `node` is the affected node, if any."""

    def __init__(self, what: str, node: Node | None = None) -> None:
        super().__init__(what)
        self.node = node


class Node(Process):
    """A node in the demo: either a `microos-node` daemon or a shop process."""

    def __init__(self, name: str, port: int, folder: Path, *command: str, cwd: Path = SHOP) -> None:
        super().__init__(name, port, folder, (), {}, CLUSTER)
        self.command = command
        self.cwd = cwd
        self.stores_keys = True
        self.starts = 0
        self.should_run = False
        """True between `start` and `kill`."""
        self.in_service = False
        """True once the node has fully joined, after which it must handle every request."""

    def start(self, *arguments: str) -> None:
        self.starts += 1
        self.should_run = True
        with _deferred_signals():
            super().start(*arguments)

    def spawn(self, options: Sequence[str | Path], log: IO[bytes]) -> subprocess.Popen[bytes]:
        """Start the process, with its settings in the environment."""
        own = {
            "MICROOS_NAME": self.name,
            "MICROOS_BIND": self.address,
            "MICROOS_CLUSTER": CLUSTER,
            "MICROOS_DATA_DIR": str(self.data),
            "MICROOS_SECRET": SECRET,
            "MICROOS_RING__PARTICIPATE": str(self.stores_keys).lower(),
            "SHOP_DATABASE": f"sqlite:///{self.data.parent}/shop.db",
            "MICROOS_RAFT__QUIET": "0.5",  # Shorten the seeds' wait for an existing cluster.
        }
        return subprocess.Popen(
            self.command,
            cwd=self.cwd,
            env={**os.environ, **own},
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            # A separate session shields the node from Ctrl-C; the demo kills it instead. Linux also
            # divides the CPU by session, so on a busy machine the nodes don't share one portion.
            start_new_session=True,
        )

    def kill(self) -> None:
        self.should_run = self.in_service = False
        super().kill()

    def call(self, endpoint: str, *arguments: object, idempotent: bool = True) -> Any:
        """Call an endpoint of the shop through this node."""
        return self.ask("call", endpoint=endpoint, arguments=arguments, idempotent=idempotent)


class Cluster:
    """All of the demo's processes. Leaving the `with` block kills them.

    Args:
        has_http: Whether the first node serves the web console.
    """

    def __init__(self, count: int, folder: Path, *, has_http: bool) -> None:
        self.has_http = has_http
        ports = [free_port() for _ in range(count)]
        # Every daemon is a seed, so they are voters from the start. The shops join them.
        seeds = ",".join(f"127.0.0.1:{port}" for port in ports)
        first = ["--http", f"127.0.0.1:{free_port()}"] if has_http else []
        self.nodes = [
            Node(f"n{i}", port, folder, DAEMON, "--join", seeds, *(first if i == 1 else ()))
            for i, port in enumerate(ports, 1)
        ]
        *self.shops, self.late_shop = (
            Node(
                f"s{i}",
                free_port(),
                folder,
                *(MICROOS, "run", "--join", seeds),
                *(f"shop.{name}:service" for name in names),
            )
            for i, names in enumerate([*SHOPS, ("orders", "mail", "stock")], 1)
        )
        command = (MICROOS, "run", "--join", seeds, "demo.broken_stock:service")
        self.canary = Node("canary", free_port(), folder, *command, cwd=SHOP.parent)
        self.canary.stores_keys = False  # Moving keys would take longer than its rollback.
        sale = (MICROOS, "run", "--join", seeds, "demo.sale:tickets", "demo.sale:crowd")
        self.sale = Node("sale", free_port(), folder, *sale, cwd=SHOP.parent)
        self.sale.stores_keys = False

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        with _deferred_signals():
            # The data is about to be deleted, so there is no point in a graceful shutdown.
            for node in self.all:
                node.end()

    @property
    def all(self) -> list[Node]:
        return [*self.nodes, *self.shops, self.late_shop, self.canary, self.sale]

    @property
    def running(self) -> list[Node]:
        return [node for node in self.all if node.should_run]

    @property
    def crashed(self) -> list[Node]:
        """The nodes that have exited without being killed by the demo."""
        return [node for node in self.running if not node.is_running]

    def leader(self) -> Node | None:
        """Return the leader if all running nodes agree on it."""
        named = {node.status()["leader"] for node in self.running}
        return next((node for node in self.running if named == {node.name}), None)

    def is_complete(self, node: Node) -> bool:
        """Return whether `node` is ready and sees all running nodes alive and all keys replicated.

        A node that has crashed isn't required to own keys, because it only does so again after 30
        seconds.
        """
        if not node.status()["ready"]:
            return False
        ring, states = node.ring(), node.states()
        owns_keys = any(member["name"] == node.name for member in ring["members"])
        return not (owns_keys and ring["under_replicated"]) and all(
            states.get(other.name) == "alive" for other in self.running
        )

    def wait_until_complete(self) -> None:
        """Wait until all running nodes have joined, after which every request must succeed."""
        self.wait(self.is_complete, "all nodes are alive and every key is fully replicated")
        for node in self.running:
            node.in_service = True

    def wait(
        self, condition: Callable[[Node], object], what: str, nodes: Sequence[Node] = ()
    ) -> None:
        """Wait until `condition(node)` holds for each of `nodes` (by default, all running nodes).

        Raises:
            CheckFailedError: If the wait times out or a node exits unexpectedly.
        """
        for node in nodes or self.running:
            self.wait_until(partial(condition, node), what, node)

    def wait_until[T](
        self, condition: Callable[[], T | None], what: str, node: Node | None = None
    ) -> T:
        """Wait until `condition()` is truthy and return its value. Raises like `wait`."""
        until = time.monotonic() + TIMEOUT
        while True:
            last = ""
            try:
                if found := condition():
                    return found
            except MicroosError as error:
                last = f" ({error})"
            if crashed := self.crashed:
                raise CheckFailedError("the node exited", crashed[0])
            if time.monotonic() > until:
                raise CheckFailedError(
                    f"timed out after {TIMEOUT:g} s waiting until {what}{last}", node
                )
            time.sleep(0.02)


@contextmanager
def _deferred_signals() -> Iterator[None]:
    """Defer SIGINT and SIGTERM until the block exits, so that no child process is leaked."""
    received: list[int] = []
    numbers = (signal.SIGINT, signal.SIGTERM)
    before = [
        signal.signal(number, lambda number, _: received.append(number)) for number in numbers
    ]
    try:
        yield
    finally:
        for number, handler in zip(numbers, before, strict=True):
            signal.signal(number, handler)
    if received:
        raise KeyboardInterrupt
