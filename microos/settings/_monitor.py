"""Settings for health findings."""

from microos._base.python.fields import Section
from microos.settings._types import Factor, Fraction, Seconds


class MonitorSettings(Section, frozen=True, kw_only=True):
    """The thresholds for health findings. The node that you ask applies its own values.

    Example:
        >>> microos.Settings.lan(monitor={"error_rate": 0.05}).monitor.error_rate
        0.05
    """

    error_rate: Fraction = 0.01
    """The fraction of an endpoint's recent calls that must fail for it to be reported."""

    slow_factor: Factor = 3.0
    """How many times slower than its siblings an instance must be for it to be reported."""

    slow_disk: Seconds = 0.1
    """The median fsync latency, in seconds, above which a disk is reported as slow."""

    consumer_delay: Seconds = 20.0
    """Seconds that an event or a due task may wait before its backlog is reported."""
