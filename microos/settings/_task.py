"""Settings for background tasks."""

from typing import Annotated

from msgspec import Meta

from microos._base import limits
from microos._base.fields import Section
from microos.settings._types import Seconds

_TaskQuota = Annotated[int, Meta(ge=limits.KIB, le=limits.TASK_QUOTA_MAX)]


class TaskSettings(Section, frozen=True, kw_only=True):
    """Background tasks and delayed events. The Raft leader's settings apply to the whole cluster.

    Example:
        >>> settings = microos.Settings.lan(task={"result_ttl": 3600.0})
        >>> settings.task.result_ttl
        3600.0
    """

    quota: _TaskQuota = limits.TASK_QUOTA
    """The combined quota in bytes for tasks, their results and delayed events, up to 128 MiB. Each
    task incurs about 400 bytes of overhead in addition to its arguments or result. Set the same
    quota on every node that can become a voter. Lowering it never removes a waiting task.
    """

    result_ttl: Seconds = limits.TASK_RESULT_TTL
    """Seconds for which a finished task keeps its status and result, and its ID stays taken."""
