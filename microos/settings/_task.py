"""Settings for background tasks."""

from typing import Annotated, Literal

from msgspec import Meta

from microos._base import limits
from microos._base.python.fields import Section
from microos.settings._types import Seconds

_TaskQuota = Annotated[int, Meta(ge=limits.KIB, le=limits.TASK_QUOTA_MAX)]
_IdCount = Annotated[int, Meta(ge=0, le=limits.TASK_IDS_MAX)]
_Processes = Annotated[int, Meta(ge=1, le=limits.TASK_CONCURRENCY_MAX)]
_Positive = Annotated[int, Meta(ge=1)]


class TaskSettings(Section, frozen=True, kw_only=True):
    """Background tasks and delayed events.

    The Raft leader's `quota`, `result_ttl` and `remembered_ids` apply to the whole cluster. The
    other settings concern the worker on which they are set.

    Example:
        >>> settings = microos.Settings.lan(task={"result_ttl": 3600.0})
        >>> settings.task.result_ttl
        3600.0
    """

    quota: _TaskQuota = limits.TASK_QUOTA
    """The combined quota in bytes for tasks, their results and delayed events, up to 128 MiB. Each
    task incurs about 400 bytes of overhead in addition to its arguments and result. One function's
    waiting and running tasks may use 7/8 of what the others leave. Its failed tasks have room for a
    quarter of the quota, in a separate reserve. Set the same quota on every node that can become a
    voter. Lowering it never removes an unfinished or failed task.
    """

    result_ttl: Seconds = limits.TASK_RESULT_TTL
    """Seconds for which a finished task keeps its status and result, and its ID stays taken. A
    failed task frees its ID then too, but stays until it is retried or deleted.
    """

    remembered_ids: _IdCount = limits.TASK_IDS
    """How many finished tasks keep their ID and outcome after their details had to make room. Each
    takes 25 bytes outside of the quota. As many generated IDs are remembered separately. If your
    own IDs of the last hour exceed this, the rest count against the quota, and a function whose IDs
    take an eighth of the free quota gets no new ones.
    """

    only: tuple[str, ...] = ()
    """The tasks that this worker runs, each named as `FUNCTION`, `SERVICE.FUNCTION` or a queue of
    `django.tasks`. By default it runs all that its services declare. A name that matches none of
    them is an error. Calls, events and schedules aren't affected.
    """

    executor: Literal["process", "thread", "test"] = "process"
    """With `thread`, all `def` tasks run in threads of the worker, whatever they declare. Test
    clusters set `test`, which does the same, but still rejects a task that a child couldn't import.
    """

    processes: _Processes | None = None
    """The number of child processes in which this worker runs `def` tasks. By default, a machine's
    workers divide its CPUs among themselves, and get at least one each. A web server's workers
    share a task runner, and count as one.
    """

    max_tasks_per_child: _Positive = 10_000
    """The number of attempts after which a child process is replaced."""

    max_memory_per_child: _Positive = 1024 * limits.MIB
    """The resident memory in bytes above which a child process is replaced after its attempt."""

    schedules: bool = True
    """Whether this node runs the cron schedules of its services. Test clusters don't by default."""
