"""What a worker and its child process say to each other, over a socket pair.

    parent ── ChildSetup, then one ChildAssignment at a time ──▶ child
           ◀── ChildReady, then ChildLog, ChildProgress, ChildReturned, ChildFlushing, ChildFinished

Each message is a pickle, preceded by its length. Both ends run the same code as the same user.
"""

from __future__ import annotations

import pickle
from dataclasses import dataclass, field
from pathlib import Path
from struct import Struct
from typing import Literal, NamedTuple

from microos._base.test_runs import RunOrigin, current_test_run
from microos._base.types import BootId
from microos.settings import Settings
from microos.task._assignments import Assignment
from microos.task._commands import AttemptOutcome

LENGTH = Struct(">I")


def frame(message: object) -> bytes:
    data = pickle.dumps(message)
    return LENGTH.pack(len(data)) + data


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

    services: list[ChildService]
    middleware: bytes
    """A pickled list, which can only be loaded once the application can be imported."""
    front_end: Literal["asyncio", "background", "threads", "trio"]
    preparation: dict[str, object]
    """The argument for `multiprocessing.spawn.prepare`, which imports the main module if needed."""
    uses_django: bool


@dataclass(frozen=True, kw_only=True)
class ChildSetup:
    application: ChildApplication
    settings: Settings
    credential: bytes | None
    """The key file of an untrusted parent, whose machine identity the child shares."""
    credential_dir: Path | None
    log_levels: dict[str, int]
    registration: int | None
    """The inherited descriptor that keeps the worker's registration locked, if it has one."""
    test_run: RunOrigin | None = field(default_factory=current_test_run)
    """The parent's test run, so that nodes which the task opens stay out of live clusters too."""


class ChildAssignment(NamedTuple):
    assignment: Assignment
    task_modules: frozenset[str]
    """The parent's `task_modules`, which may have grown since the child started."""


class ChildReady(NamedTuple):
    node_id: str
    boots: tuple[BootId, ...]
    """The boot IDs of the child's nodes, which identify their sessions."""


class ChildFailed(NamedTuple):
    """The child couldn't load the application or open its node."""

    error: str
    traceback: str


class ChildLog(NamedTuple):
    record: bytes


class ChildProgress(NamedTuple):
    fraction: float
    message: str


class ChildReturned(NamedTuple):
    """The function has returned, and its result is being encoded."""


class ChildFlushing(NamedTuple):
    """The function has failed, and its failure is being sent to Sentry."""


class ChildFinished(NamedTuple):
    outcome: AttemptOutcome
    exception: bytes
    retry_delay: float | None
    is_reported: bool
    memory: int
    """The child's resident set size, in bytes."""
