"""Sends orders and writes to the cluster while nodes are being killed and restarted.

Each operation is retried on successive nodes until it is acknowledged. This is safe because all
three are idempotent:

- A config write is conditional on the version that it replaces.
- A retried KV write stores the same value.
- `orders.place` deduplicates by order ID.
"""

import itertools
import threading
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

from demo.processes import CUSTOMER, TIMEOUT, CheckFailedError, Cluster, Node
from microos.errors import MicroosError, UnavailableError, UncertainError, root_cause

INTERVAL = 0.02
"""Seconds between operations, which leaves the nodes enough CPU time on a small machine."""

ITEMS = ("book", "pen", "lamp")
INITIAL_STOCK = 100_000
PRICE_CENTS = 250

REVIEW_DELAY = 5.0
"""Seconds between an order and its second mail, so that tasks are waiting when a node dies."""


class Worker(threading.Thread):
    """A thread that runs operations 1, 2, 3, …, retrying each until it is acknowledged."""

    def __init__(
        self, what: str, cluster: Cluster, do: Callable[[Node, int], None], *, strict: bool
    ) -> None:
        """Create the thread without starting it.

        Args:
            what: The name of the operation, such as `order`.
            do: Runs an operation on a node, and raises `MicroosError` if it isn't acknowledged.
            strict: Whether to fail if a running node rejects an operation. An uncertain outcome is
                still allowed, because another node involved in it may have been killed.
        """
        super().__init__(name=what, daemon=True)
        self.what = what
        self._do = do
        self._strict = strict
        self._next_node = self._nodes(cluster)
        self._stopping = threading.Event()
        self.acknowledged: list[float] = []
        """The `time.monotonic()` at which each operation was acknowledged."""
        self.attempts = 0
        self.per_node: dict[str, int] = {}
        """The number of operations acknowledged by each node."""
        self.error: BaseException | None = None

    @staticmethod
    def _nodes(cluster: Cluster) -> Iterator[Node]:
        for node in itertools.cycle(cluster.all):
            if node.in_service:
                yield node

    def run(self) -> None:
        try:
            while not self._stopping.wait(INTERVAL):
                self._repeat_until_acknowledged(len(self.acknowledged) + 1)
        except BaseException as error:  # `Traffic` re-raises this.
            self.error = error

    def _repeat_until_acknowledged(self, number: int) -> None:
        until = time.monotonic() + TIMEOUT
        for node in self._next_node:
            self.attempts += 1
            start = node.starts
            try:
                self._do(node, number)
            except MicroosError as error:
                # If the node was killed during the operation, the error is expected.
                was_running = node.in_service and node.starts == start
                # An uncertain write inside a handler arrives as the cause of a RemoteError.
                is_uncertain = isinstance(root_cause(error), UncertainError)
                if self._strict and was_running and not is_uncertain:
                    raise CheckFailedError(f"{self.what} {number} failed: {error}", node) from error
            else:
                break
            if time.monotonic() > until:
                raise CheckFailedError(f"{self.what} {number} was not acknowledged in time", node)
        self.acknowledged.append(time.monotonic())
        self.per_node[node.name] = self.per_node.get(node.name, 0) + 1

    @property
    def count(self) -> int:
        return len(self.acknowledged)

    def has(self, count: int) -> bool:
        """Return whether `count` operations have been acknowledged or the thread has failed."""
        return self.count >= count or self.error is not None

    def stop(self) -> None:
        """Stop the thread after its current operation."""
        self._stopping.set()

    def longest_gap(self, since: float) -> float:
        """Return the longest interval between acknowledgments after `since`, in seconds."""
        times = [since, *(moment for moment in self.acknowledged if moment > since)]
        return max((b - a for a, b in itertools.pairwise(times)), default=0.0)


class Traffic:
    """The three load generators: config writes, KV writes and orders."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self.ledger = Worker("config write", cluster, _write_config, strict=False)
        self.store = Worker("store write", cluster, _write_store, strict=False)
        self.orders = Worker("order", cluster, _place_order, strict=True)
        self.workers = (self.ledger, self.store, self.orders)

    def start(self) -> None:
        """Fill the stock and start all threads."""
        node = self._cluster.running[0]
        node.ask("config.set", path="mail.review_delay", value=REVIEW_DELAY)
        for item in ITEMS:
            node.call("stock.fill", item, INITIAL_STOCK, PRICE_CENTS, idempotent=False)
        for worker in self.workers:
            worker.start()

    def wait_for_progress(self, count: int) -> None:
        """Wait until each thread has completed `count` more operations.

        Raises:
            CheckFailedError: If an operation fails.
        """
        goals = [(worker, worker.count + count) for worker in self.workers]
        for worker, goal in goals:
            self._cluster.wait_until(
                partial(worker.has, goal), f"{worker.what} {goal} is acknowledged"
            )
            _raise_error(worker)

    def stop(self) -> None:
        """Stop all threads, and re-raise the error of any that failed."""
        for worker in self.workers:
            worker.stop()
        for worker in self.workers:
            worker.join(2 * TIMEOUT)
            _raise_error(worker)


def _raise_error(worker: Worker) -> None:
    if worker.error is not None:
        raise worker.error


def _write_config(node: Node, number: int) -> None:
    path = f"ledger.w{number:05}"
    try:
        node.ask("config.set", path=path, value=number, if_version=number - 1)
    except UnavailableError:
        raise  # The write had no effect.
    except MicroosError:
        # The write may have succeeded anyway, so read it back.
        if node.ask("config.get", path=path, latest=True)["value"] != number:
            raise


def _write_store(node: Node, number: int) -> None:
    """Check that this node reads the previous write, then write the next value."""
    if number > 1:
        found = node.ask("kv.get", bucket="ledger", key=f"w{number - 1:05}")["value"]
        if found != number - 1:
            raise CheckFailedError(f"store write {number - 1} was lost: got {found}", node)
    node.ask("kv.put", bucket="ledger", key=f"w{number:05}", value=number)


def cart(number: int) -> dict[str, Any]:
    """Return the contents of the order with this number."""
    return {"id": f"o-{number}", "item": ITEMS[number % len(ITEMS)], "count": 1 + number % 3}


def check_order(node: Node, number: int, found: dict[str, Any] | None) -> None:
    """Raise `CheckFailedError` unless `found` is the order with this number."""
    expected = cart(number)
    expected |= {"customer": CUSTOMER, "total_cents": PRICE_CENTS * expected["count"]}
    if found is None or not found.items() >= expected.items():
        raise CheckFailedError(f"order {number}: expected {expected}, got {found}", node)


def _place_order(node: Node, number: int) -> None:
    check_order(node, number, node.call("orders.place", cart(number), CUSTOMER))
