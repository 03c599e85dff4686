"""Exports metrics to a StatsD daemon, in one of three dialects.

    statsd       shop.orders.berlin:7|c
    dogstatsd    shop.orders:7|c|#shop:berlin
    telegraf     shop.orders,shop=berlin:7|c

Counters are sent as deltas since the previous export to the same daemon. A histogram is sent as one
line per non-empty bucket, with the bucket's count encoded in the sample rate. The transport is UDP,
so an export is repeated only if the daemon's host reports that the port is closed.

Sources: https://github.com/statsd/statsd/blob/master/docs/metric_types.md, the DogStatsD protocol,
and Telegraf's statsd input.
"""

import re
import socket
from collections.abc import Iterable, Iterator
from contextlib import suppress
from decimal import Context, Decimal
from math import isfinite
from typing import Literal

from microos._base.telemetry.distribution import Distribution
from microos._base.telemetry.metric_registry import MetricFamily, Registry, registry
from microos._base.types import Address, parse_address
from microos.metrics._sender import PeriodicExporter

Key = tuple[str, tuple[str, ...]]
"""Identifies a series by metric name and label values."""

StatsdDialect = Literal["statsd", "dogstatsd", "telegraf"]
"""The StatsD protocol variant, which determines how labels are encoded."""


PACKET_MAX = 1400
"""The maximum packet size in bytes, chosen to fit the MTU of most networks."""

BURST_MAX = 8
"""Packets between pauses. A daemon's default receive buffer overflows at about 90."""

BURST_PAUSE = 0.002
"""Seconds between bursts."""

ICMP_WAIT = 0.02
"""Seconds to wait after an export for the daemon's host to report a closed port."""

FACTOR = 8
"""Histogram buckets per power of two, which keeps exported values within 4.4%."""

LABEL_MAX = 100
"""Label values are truncated to this many characters, so that a line fits into a packet."""

NOT_POSITIVE = -(1 << 20)
"""A sentinel bucket index for zero and negative values."""

_UNSAFE = {
    "statsd": re.compile(r"[^\w\-]"),
    "dogstatsd": re.compile(r"[,|\n]"),
    "telegraf": re.compile(r"[,:|\n]"),
}


class StatsdEncoder:
    """Encodes metrics for one StatsD daemon, tracking the last sent values to compute deltas."""

    def __init__(self, dialect: StatsdDialect, prefix: str) -> None:
        self._dialect = dialect
        self._prefix = f"{prefix}." if prefix else ""
        self._counters: dict[Key, float] = {}
        """The last value sent for each counter."""
        self._histograms: dict[Key, dict[int, int]] = {}
        """The last bucket counts sent for each histogram."""
        self._new_counters: dict[Key, float] = {}
        self._new_histograms: dict[Key, dict[int, int]] = {}

    def mark_sent(self) -> None:
        """Mark the output of the last `lines` call as sent, so that its deltas aren't repeated."""
        self._counters = self._new_counters
        self._histograms = self._new_histograms

    def lines(self, families: Iterable[MetricFamily]) -> Iterator[str]:
        """Yield lines for all gauges, and for the counters and histograms that have changed."""
        self._new_counters = {}
        self._new_histograms = {}
        for family in families:
            for sample in family.samples:
                name, tags = self._name_of(family, sample.labels)
                # Distinct series may have the same name after escaping.
                key = family.name, sample.labels
                if isinstance(sample.value, Distribution):
                    scale = 1000.0 if family.name.endswith("_seconds") else 1.0
                    yield from self._histogram(key, name, tags, sample.value, scale)
                elif family.kind == "counter":
                    yield from self._counter(key, name, tags, sample.value)
                else:
                    yield self._gauge(name, tags, sample.value)

    def _gauge(self, name: str, tags: str, value: float) -> str:
        line = f"{name}:{_format_number(value or 0)}|g{tags}"  # Never -0.
        if value < 0.0 and self._dialect != "dogstatsd":
            # StatsD interprets a negative gauge value as a decrement, so reset the gauge to zero
            # first. Both lines must share a packet, because Telegraf parses packets concurrently.
            return f"{name}:0|g{tags}\n{line}"
        return line

    def _name_of(self, family: MetricFamily, labels: tuple[str, ...]) -> tuple[str, str]:
        """Return a series' name and the tag suffix for its lines."""
        unsafe = _UNSAFE[self._dialect]
        pairs = [
            (label, unsafe.sub("_", value[:LABEL_MAX]))
            for label, value in sorted(zip(family.label_names, labels, strict=True))
        ]
        name = self._prefix + family.name
        if self._dialect == "statsd":
            return ".".join([name, *(value or "_" for _, value in pairs)]), ""
        if self._dialect == "telegraf":
            return ",".join([name, *(f"{label}={value}" for label, value in pairs)]), ""
        tags = ",".join(f"{label}:{value}" for label, value in pairs)
        return name, f"|#{tags}" if tags else ""

    def _counter(self, key: Key, name: str, tags: str, value: float) -> Iterator[str]:
        if self._dialect == "telegraf":
            value //= 1  # Telegraf truncates each delta, so hold fractions back until they add up.
        before = self._counters.get(key, 0.0)
        # If the counter was reset, its current value is the delta.
        change = value - before if value >= before else value
        self._new_counters[key] = value
        if change and isfinite(change):
            yield f"{name}:{_format_number(change)}|c{tags}"

    def _histogram(
        self, key: Key, name: str, tags: str, distribution: Distribution, scale: float
    ) -> Iterator[str]:
        """Yield a line for each bucket that has grown, with the bucket's midpoint as its value.

        Args:
            scale: The multiplier for the values, which converts seconds to milliseconds.
        """
        # Reduce the resolution to at most `FACTOR` buckets per power of two.
        factor = min(FACTOR, distribution.factor)
        buckets = _coarser_buckets(distribution, factor)

        self._new_histograms[key] = buckets  # This is the baseline of the next export.
        last_sent = self._histograms.get(key, {})
        for index, growth in _bucket_growth(last_sent, buckets).items():
            # Bucket `index` spans from 2**(index / factor) to 2**((index + 1) / factor).
            midpoint = 0.0 if index == NOT_POSITIVE else 2.0 ** ((index + 0.5) / factor) * scale
            # A sample rate of 1/n makes the daemon count the line as n observations.
            rate = f"|@{_sample_rate(growth)}" if growth > 1 else ""
            yield f"{name}:{_format_number(midpoint, digits=4)}|ms{rate}{tags}"


def packets(lines: Iterable[str]) -> Iterator[bytes]:
    """Pack lines into datagrams of at most `PACKET_MAX` bytes.

    A line that exceeds the limit is sent in a datagram of its own.
    """
    packet = b""
    for line in lines:
        data = line.encode()
        if packet and len(packet) + 1 + len(data) > PACKET_MAX:
            yield packet
            packet = b""
        packet += b"\n" + data if packet else data
    if packet:
        yield packet


def _sample_rate(count: int) -> str:
    """Return the sample rate that makes one line stand for `count` values.

    Telegraf truncates the reciprocal, so the rate must never be rounded up.
    """
    context = Context(prec=12)
    rate = context.divide(1, count)
    while 1 / float(rate) < count:
        rate = context.next_minus(rate)
    return f"{rate:f}"


def _format_number(value: float, digits: int = 0) -> str:
    """Format a number in fixed-point notation, because some daemons can't parse exponents.

    Args:
        digits: The number of significant digits to round to, or 0 for no rounding.
    """
    rounded = f"{value:.{digits}g}" if digits else repr(value)
    text = f"{Decimal(rounded):f}"
    return text.rstrip("0").rstrip(".") if "." in text else text


def _wait_for_error(connection: socket.socket, seconds: float) -> None:
    """Pause, and raise `OSError` if an ICMP message reports that nothing is listening."""
    connection.settimeout(seconds)
    with suppress(TimeoutError):
        connection.recv(1)
    connection.settimeout(None)


_encoders: dict[tuple[Registry, str, str, str], StatsdEncoder] = {}
"""Encoders, keyed by registry, address, dialect and prefix."""


class StatsdExporter(PeriodicExporter):
    """A context manager that pushes metrics to a StatsD daemon over UDP.

    A background thread exports all metrics periodically, and once more when the block exits. If you
    later create another exporter for the same daemon, it resumes where this one stopped, so no
    value is counted twice.

    Args:
        address: The daemon's `HOST:PORT`. The host name is resolved again for each export.
        dialect: `statsd` (the default), `dogstatsd` or `telegraf`.
        prefix: A prefix to add to every metric name, followed by a dot. Empty by default.
        interval: Seconds between exports. Defaults to 5.
        registry: The registry to export. Defaults to the process-wide registry.

    Raises:
        ValueError: If `dialect` is unknown or `address` is malformed.

    Example:
        >>> exporter = microos.metrics.StatsdExporter("127.0.0.1:8125", dialect="dogstatsd")
        >>> with exporter:  # doctest: +SKIP
        ...     await node.wait_left()
    """

    def __init__(
        self,
        address: str,
        *,
        dialect: StatsdDialect = "statsd",
        prefix: str = "",
        interval: float = 5.0,
        registry: Registry = registry,
    ) -> None:
        if dialect not in _UNSAFE:
            raise ValueError(f"unknown dialect {dialect!r}; use one of {', '.join(_UNSAFE)}")
        super().__init__(address, interval, registry)
        self._address: Address = parse_address(address)
        key = (registry, address, dialect, prefix)
        self._encoder = _encoders.setdefault(key, StatsdEncoder(dialect, prefix))

    def _send(self, families: list[MetricFamily]) -> None:
        """Send the gauges, and the deltas since the last export."""
        host = self._address.host
        port = self._address.port
        family, kind, _, _, target = socket.getaddrinfo(host, port, type=socket.SOCK_DGRAM)[0]
        with socket.socket(family, kind) as connection:
            connection.connect(target)
            number = 0
            for number, packet in enumerate(packets(self._encoder.lines(families)), 1):
                connection.send(packet)
                if number % BURST_MAX == 0:
                    _wait_for_error(connection, BURST_PAUSE)
            if number:
                _wait_for_error(connection, ICMP_WAIT)
        self._encoder.mark_sent()

    def _skip(self, families: list[MetricFamily]) -> None:
        """Mark these values as sent without sending them."""
        for _ in self._encoder.lines(families):
            pass
        self._encoder.mark_sent()


def _coarser_buckets(distribution: Distribution, factor: int) -> dict[int, int]:
    """Return a distribution's counts by index, with only `factor` buckets per power of two."""
    # Both factors are powers of two, so dropping an index's low bits merges adjacent buckets.
    shift = (distribution.factor // factor).bit_length() - 1
    buckets: dict[int, int] = {}
    for index, count in distribution.buckets.items():
        buckets[index >> shift] = buckets.get(index >> shift, 0) + count
    if distribution.not_positive:
        buckets[NOT_POSITIVE] = distribution.not_positive
    return buckets


def _bucket_growth(before: dict[int, int], after: dict[int, int]) -> dict[int, int]:
    """Return by how much each bucket has grown, omitting those that haven't."""
    was_reset = any(after.get(index, 0) < count for index, count in before.items())
    baseline = {} if was_reset else before
    growth = {index: count - baseline.get(index, 0) for index, count in after.items()}
    return {index: count for index, count in growth.items() if count != 0}
