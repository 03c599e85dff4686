"""Settings for graceful shutdown."""

from microos._base.fields import Section
from microos.settings._types import Delay, Seconds


class ShutdownSettings(Section, frozen=True, kw_only=True):
    """Graceful shutdown.

    Example:
        >>> settings = microos.Settings.lan(shutdown={"grace_period": 10.0, "drain_timeout": 60.0})
        >>> settings.shutdown.drain_timeout
        60.0
    """

    grace_period: Delay = 25.0
    """The total number of seconds that a stopping node waits for calls, event handlers, leader
    tasks and critical sections to finish. If the code that holds a lease is still running after the
    grace period, the lease is left to expire instead of being released.
    """

    drain_timeout: Delay | None = None
    """The maximum number of seconds that a stopping node spends handing its data over to other
    nodes. By default there is no limit: the handover continues for as long as it makes progress.
    """

    stall_timeout: Seconds = 30.0
    """Seconds without progress after which a stopping node abandons the data handover."""
