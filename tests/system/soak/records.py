"""The records that a soak test appends to its samples file, one JSON object per line."""

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Literal

import msgspec

STEADY = "steady"
"""The name of the server that is never restarted, because restarts would hide a leak."""

SQLITE_CACHE = 64
"""The size in KiB of the page cache of each connection to the shop's database."""

SAMPLE_INTERVAL = 10.0

SHIPPING_TIME = 0.5
"""Seconds that the last step of a checkout takes."""

CANARY_VERSION = "2.0"

Role = Literal["supervisor", "agent", "worker", "runner", "task child", "helper"]
"""What a process is. A `helper` is any other, such as a fork server or a child's keeper."""

Expectation = Literal["completed", "declined", "cancelled", "uncertain"]
"""How a checkout must end, given what its customer was told."""


class Setup(msgspec.Struct, frozen=True, tag="setup"):
    """The parameters of the run."""

    minutes: float
    rate: float
    environment: str
    shortened: list[str]
    cores: int | None = None
    """The number of cores to which the shop was confined, if it was."""
    has_leak: bool = False


class Heap(msgspec.Struct, frozen=True, array_like=True):
    """The live memory of one process."""

    blocks: int
    """The number of blocks that Python has allocated."""
    malloc: int
    """The bytes in use by `malloc`, which serves libraries and Python's large objects."""
    pause: float
    """Milliseconds of CPU time that this measurement took."""


class Usage(msgspec.Struct, frozen=True, array_like=True):
    """The resources of one process. Sizes are in bytes."""

    pid: int
    server: str
    role: Role
    memory: int
    """The anonymous memory, whether it is resident or swapped out.

    The kernel may drop the rest of the RSS at any time, which would offset a leak.
    """
    rss: int
    descriptors: int
    heap: Heap | None = None
    """Only known for those of the steady server's processes that have threads."""
    cpu: float = 0.0
    """The seconds of CPU time since it started."""


class FailedRequest(msgspec.Struct, frozen=True):
    start: float
    end: float
    action: str
    server: str
    kind: str
    """The HTTP status and the error's cause, without anything that varies between requests."""
    detail: str


class Sample(msgspec.Struct, frozen=True, tag="sample"):
    """The current resource use, and the requests that ended since the previous sample."""

    time: float
    processes: list[Usage]
    disk: dict[str, int]
    """The size in bytes of each server's data directory."""
    logged: int
    """The size in bytes of all log files."""
    latencies: list[float]
    """Milliseconds from when each request was due until it succeeded or failed."""
    errors: list[FailedRequest]
    calibration: float
    """Milliseconds of CPU time that a fixed loop took, which measures the machine's speed."""


class Rest(msgspec.Struct, frozen=True, tag="rest"):
    """The steady server's resource use without load or faults, once all work was done."""

    time: float
    """The seconds of load that came before."""
    duration: float
    readings: list[Usage]
    """Several for each process."""


class Fault(msgspec.Struct, frozen=True, tag="fault"):
    time: float
    kind: str
    victim: str
    in_flight: int = 0
    """The number of unanswered requests at the moment of a kill."""


class Recovery(msgspec.Struct, frozen=True, tag="recovery"):
    """The cluster is healthy again after the latest fault."""

    time: float


class Leak(msgspec.Struct, frozen=True, tag="leak"):
    """Where the leak was planted. The report mentions this, but the verdict ignores it."""

    pid: int


class Problem(msgspec.Struct, frozen=True, tag="problem"):
    """Something that fails the run, such as a crash or a member that didn't recover."""

    time: float
    what: str


class Purchase(msgspec.Struct, frozen=True, array_like=True):
    id: str
    customer: str
    item: str
    count: int


class Checkout(msgspec.Struct, frozen=True):
    """What has become of a checkout. A refund undoes `is_paid`, and a recall `is_shipped`."""

    state: str
    is_paid: bool
    is_shipped: bool
    was_charged: bool

    @property
    def is_settled(self) -> bool:
        if self.state in ("failed", "cancelled"):
            return not self.is_paid and not self.is_shipped
        return self.state in ("succeeded", "unknown") and self.is_paid == self.is_shipped


class Export(msgspec.Struct, frozen=True):
    """A long task that has run to its end."""

    id: str
    attempt: int
    outlived: int
    """How many of its server's workers exited during that attempt."""


class Books(msgspec.Struct, frozen=True, tag="books"):
    """What the customers were told, and what the shop holds after the load has stopped."""

    acknowledged: list[Purchase]
    uncertain: list[Purchase]
    """The orders that failed in a way that leaves open whether the shop has accepted them."""
    shed: list[Purchase]
    """The orders that were shed, which promises that they had no effect."""
    stored: list[Purchase]
    taken: dict[str, int]
    """How far the stock of each item has dropped."""
    mails: list[str]
    """The IDs of the mail tasks that have run."""
    expected_checkouts: dict[str, Expectation]
    checkouts: dict[str, Checkout]
    leftovers: list[str]
    """The orders that were paid or shipped without a checkout, or after it was settled."""
    acknowledged_exports: list[str]
    exports: list[Export]
    written_keys: dict[str, str]
    """The in-memory keys whose writes were acknowledged, and their values."""
    read_keys: dict[str, str | None]


Record = Setup | Sample | Rest | Fault | Recovery | Leak | Problem | Books


def is_shed(kind: str) -> bool:
    """Return whether this kind of failure means that the front door or a service shed the request.

    The status alone doesn't tell, because a handler may have started before its own call was shed.
    """
    return kind.startswith(
        ("503 the server is overloaded", "503 OverloadedError", "429 OverloadedError")
    )


def mail_ids(order_id: str) -> set[str]:
    """Return the IDs of the two mail tasks that the shop enqueues for an order."""
    return {f"confirm-{order_id}", f"review-{order_id}"}


class Journal:
    """A thread-safe writer that saves each record immediately, so an aborted run keeps them.

    It is also the clock of the run, which only advances under load. A rest therefore leaves no gap
    in the samples, and takes nothing from the half hour in which a leak has to show.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._lock = threading.Lock()
        self._origin = time.monotonic()
        self._stopped_at: float | None = 0.0

    def now(self) -> float:
        """Return the seconds of load so far."""
        stopped_at = self._stopped_at
        return round(time.monotonic() - self._origin, 3) if stopped_at is None else stopped_at

    def start_clock(self) -> None:
        self._origin = time.monotonic() - self.now()
        self._stopped_at = None

    @contextmanager
    def clock_stopped(self) -> Iterator[None]:
        self._stopped_at = self.now()
        try:
            yield
        finally:
            self.start_clock()

    def wait_until(self, due: float, stopping: threading.Event) -> bool:
        """Wait until the clock runs and has reached `due`. Return False if the run ends first."""
        while not stopping.wait(due - self.now() if self._stopped_at is None else 0.1):
            if self._stopped_at is None and self.now() >= due:
                return True
        return False

    def add(self, record: Record) -> None:
        with self._lock, self._path.open("ab") as file:
            file.write(msgspec.json.encode(record) + b"\n")
        if isinstance(record, Fault | Recovery | Problem):
            print(time.strftime("%X"), record, flush=True)


def read(path: Path) -> list[Record]:
    return msgspec.json.Decoder(Record).decode_lines(path.read_bytes())
