"""What a worker and its child process say to each other, over a socket pair.

    parent ── ChildSetup, then one ChildAssignment at a time ──▶ child
           ◀── ChildReady, then ChildLog, ChildProgress, ChildReturned, ChildFlushing, ChildFinished

Whenever a child opens its node, it sends `ChildOpened` and waits for `ChildRegistered`. Until then,
it sends `ChildTelemetry` and receives `ChildLogLevels`.

A fork server gets only the `ChildApplication`, and responds with `ForkServerLoaded`.

Each message is a pickle, preceded by its length. Both ends run the same code as the same user.
"""

import pickle
from dataclasses import dataclass, field
from pathlib import Path
from struct import Struct
from typing import Literal, NamedTuple

from microos._base.process.test_runs import RunOrigin, current_test_run
from microos._base.telemetry.span_recorder import PortableSpan
from microos._base.types import Address, BootId, NodeId
from microos.settings import Settings, TraceSettings
from microos.task._client.assignments import Assignment
from microos.task._functions.context import AppOrigin
from microos.task._functions.loaded_code import ModuleFile
from microos.task._records.commands import AttemptOutcome

LENGTH = Struct(">I")


def frame(message: object) -> bytes:
    data = pickle.dumps(message)
    return LENGTH.pack(len(data)) + data


def take_frame(buffer: bytearray) -> bytes | None:
    """Remove the first message from the buffer and return it, or None if it is incomplete."""
    if len(buffer) < LENGTH.size:
        return None
    end = LENGTH.size + LENGTH.unpack_from(buffer)[0]
    if len(buffer) < end:
        return None
    data = bytes(buffer[LENGTH.size : end])
    del buffer[:end]
    return data


class ImportPath(NamedTuple):
    """Where a child finds a function."""

    module: str
    qualified_name: str


class ChildService(NamedTuple):
    """What a child needs of one of its parent's services."""

    name: str
    version: str
    tasks: list[ImportPath]
    lifespans: list[ImportPath]


@dataclass(frozen=True, kw_only=True)
class ChildApplication:
    """How a child loads the application."""

    name: str
    """Its name in `ps`, which is that of its first service."""
    services: list[ChildService]
    middleware: bytes
    """A pickled list, which can only be loaded once the application can be imported."""
    front_end: Literal["asyncio", "background", "threads", "trio"]
    preparation: dict[str, object]
    """The argument for `multiprocessing.spawn.prepare`, which imports the main module if needed."""
    uses_django: bool
    origins: list[AppOrigin]
    """What else to import or to call, so that the web application is set up."""
    code: dict[str, ModuleFile]
    """What the worker has loaded, by module name."""
    directory: str
    """The worker's working directory, in which each task starts."""
    secret_keys: tuple[str, ...]
    """The worker's `secret_key_digests`."""
    trace: TraceSettings
    test_run: RunOrigin | None = field(default_factory=current_test_run)
    """The parent's test run, so that nodes which the task opens stay out of live clusters too."""


@dataclass(frozen=True, kw_only=True)
class ChildSetup:
    application: ChildApplication
    settings: Settings
    credential_dir: Path | None
    agent_dir: Path | None
    """The directory in which to look for the agent, if the parent is a client of one."""
    inherited_config: Path | None
    """Where the parent keeps the last good values of its config sources."""
    log_levels: dict[str, int]
    log_handlers: frozenset[tuple[str, str, int]]
    """The `LogKey` of each of the parent's handlers."""
    parent_id: NodeId
    parent_name: str


class ChildAssignment(NamedTuple):
    assignment: Assignment
    task_modules: frozenset[str]
    """The parent's `task_modules`, which may have grown since the child started."""


class ForkServerLoaded(NamedTuple):
    obstacle: str
    """Why children have to be spawned instead, or an empty string."""


class ChildReady(NamedTuple):
    """The child can take its first assignment."""

    pid: int


class ChildOpened(NamedTuple):
    node_id: str
    boots: tuple[BootId, ...]
    """The boot IDs of the child's nodes, which identify their sessions."""


class ChildRegistered(NamedTuple):
    """The parent has recorded the boot IDs, so that tasks may take locks."""

    seeds: list[Address]
    """The current seeds. Those in `ChildSetup` may all have been replaced since."""


class ChildPreparing(NamedTuple):
    """Whether the running attempt is still setting up the process, and hasn't begun its task."""

    is_preparing: bool


class ChildTimeLimit(NamedTuple):
    """The running attempt replaces its function's timeout with one that starts now."""

    seconds: float


class ChildTelemetry(NamedTuple):
    spans: list[PortableSpan]
    durations: list[tuple[str, str, str, float]]
    """The arguments of `SpanDurations.add_labeled` for each attempt."""


class ChildLogLevels(NamedTuple):
    overrides: dict[str, int]


class ChildFailed(NamedTuple):
    """The child couldn't load the application or open its node."""

    error: str
    traceback: str


class ChildLog(NamedTuple):
    record: bytes


class ChildProgress(NamedTuple):
    fraction: float
    message: str
    data: bytes


class ChildReturned(NamedTuple):
    """The function has returned, and its result is being encoded."""


class ChildFlushing(NamedTuple):
    """The function has failed, and its failure is being sent to Sentry."""


class ChildFinished(NamedTuple):
    outcome: AttemptOutcome
    exception: bytes
    retry_delay: float | None
    is_reported: bool
    may_retry: bool
    memory: int
    """The child's resident set size, in bytes."""
