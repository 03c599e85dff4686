"""Finds the lines that nodes have logged with `log_event`."""

from fnmatch import fnmatchcase
from typing import TYPE_CHECKING, Any, TypeGuard

from microos._base.telemetry.log_record import LogRecord
from microos.log._recent import recent

if TYPE_CHECKING:
    from tests.support.simulator.scenario import Cluster


def forget_recent_lines() -> None:
    """Empty the buffer that all nodes of this process share, so `doctor` ignores earlier tests."""
    recent._lines.clear()


def is_logged(what: object, *events: str) -> TypeGuard[LogRecord]:
    """Return whether `what` is the record of one of these events. `*` matches any source."""
    return isinstance(what, LogRecord) and any(fnmatchcase(what.event, each) for each in events)


def logged_fields(cluster: Cluster, event: str) -> list[dict[str, Any]]:
    """Return the fields of each record of this event, from all nodes."""
    return [note.what.fields for note in cluster.notes if is_logged(note.what, event)]
