"""Settings for graceful shutdown."""

from microos._base.python.fields import Section
from microos.settings._types import Delay, Seconds

DEFAULT_GRACE_PERIOD = 25.0


class ShutdownSettings(Section, frozen=True, kw_only=True):
    """Graceful shutdown.

    Example:
        >>> settings = microos.Settings.lan(shutdown={"grace_period": 10.0, "drain_timeout": 60.0})
        >>> settings.shutdown.drain_timeout
        60.0
    """

    grace_period: Delay | None = None
    """The total number of seconds that a stopping node waits for calls, tasks, event handlers and
    critical sections to finish. If the code that holds a lease is still running after the grace
    period, the lease is left to expire instead of being released. By default it is 25 seconds, but
    when a web server stops, tasks without `at_most_once` get only about three. Celery's tasks get
    the whole period there, and a dedicated worker waits for them without limit unless this is set.
    """

    drain_timeout: Delay | None = None
    """The maximum number of seconds that a stopping node spends handing its data over to other
    nodes. By default there is no limit: the handover continues for as long as it makes progress.
    """

    stall_timeout: Seconds = 30.0
    """Seconds without progress after which a stopping node abandons the data handover."""


def grace_period_of(settings: ShutdownSettings) -> float:
    return DEFAULT_GRACE_PERIOD if settings.grace_period is None else settings.grace_period
