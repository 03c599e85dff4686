"""Sends metrics to statsd daemons, in one of three dialects.

    with StatsdExporter("127.0.0.1:8125", dialect="telegraf", prefix="shop"):
        ...

    statsd       shop.orders.berlin:7|c
    dogstatsd    shop.orders:7|c|#shop:berlin
    telegraf     shop.orders,shop=berlin:7|c

Counters are sent as the difference to what this daemon got before. A histogram is sent as one line
for each occupied bucket, whose sample rate stands for the number of values. UDP reports no loss.

Sources: https://github.com/statsd/statsd/blob/master/docs/metric_types.md, the DogStatsD protocol,
and the statsd input of Telegraf.
"""

from __future__ import annotations

import os
import re
import socket
from collections.abc import Iterable, Iterator
from decimal import Decimal
from typing import Literal

from microos._base.types import Address, parse_address
from microos._telemetry.distribution import Distribution
from microos._telemetry.metric_registry import Family, Registry, registry
from microos.metrics._sender import PeriodicExporter

Key = tuple[str, tuple[str, ...]]
"""Name of a metric, and the label values of a series."""

Dialect = Literal["statsd", "dogstatsd", "telegraf"]
"""The variant of the statsd protocol, which determines how labels are sent."""


PACKET_MAX = 1400
"""Fits into one packet of most networks [bytes]."""

FACTOR = 8
"""Buckets of a histogram from one power of two to the next: the values are off by up to 4.4 %."""

LABEL_MAX = 100
"""Longer label values are cut, so that a line fits into a packet [characters]."""

NOT_POSITIVE = -(1 << 20)
"""The index that stands for values of 0 or less. No bucket has it."""

_UNSAFE = {
    "statsd": re.compile(r"[^\w\-]"),
    "dogstatsd": re.compile(r"[,|\n]"),
    "telegraf": re.compile(r"[,=:|\s]"),
}


class StatsdEncoder:
    """Returns the lines for one daemon. It remembers what the daemon has got."""

    def __init__(self, dialect: Dialect, prefix: str) -> None:
        self._dialect = dialect
        self._prefix = prefix and f"{prefix}."
        self._counters: dict[Key, float] = {}
        """The value of each counter that was sent last."""
        self._histograms: dict[Key, dict[int, int]] = {}
        """The same for the buckets of histograms."""
        self._new_counters: dict[Key, float] = {}
        self._new_histograms: dict[Key, dict[int, int]] = {}

    def mark_sent(self) -> None:
        """Note that the daemon has got the last lines. Otherwise they are part of the next ones."""
        self._counters, self._histograms = self._new_counters, self._new_histograms

    def lines(self, families: Iterable[Family]) -> Iterator[str]:
        """Yield what has changed, and all gauges."""
        self._new_counters, self._new_histograms = {}, {}
        for family in families:
            for sample in family.samples:
                name, tags = self._name_of(family, sample.labels)
                key = family.name, sample.labels  # Several series may get the same name.
                if isinstance(sample.value, Distribution):
                    scale = 1000.0 if family.name.endswith("_seconds") else 1.0
                    yield from self._histogram(key, name, tags, sample.value, scale)
                elif family.kind == "counter":
                    yield from self._counter(key, name, tags, sample.value)
                else:
                    if sample.value < 0.0 and self._dialect != "dogstatsd":
                        yield f"{name}:0|g{tags}"  # A negative value would be subtracted.
                    yield f"{name}:{_number(sample.value)}|g{tags}"

    def _name_of(self, family: Family, labels: tuple[str, ...]) -> tuple[str, str]:
        """Return the name of a series, and its tags at the end of the line."""
        unsafe = _UNSAFE[self._dialect]
        pairs = [
            (label, unsafe.sub("_", value[:LABEL_MAX]))
            for label, value in sorted(zip(family.label_names, labels, strict=True))
        ]
        name = self._prefix + family.name
        if self._dialect == "statsd":
            return ".".join([name, *(value for _, value in pairs)]), ""
        if self._dialect == "telegraf":
            # An empty tag value makes Telegraf drop the line.
            return ",".join([name, *(f"{label}={value or '_'}" for label, value in pairs)]), ""
        tags = ",".join(f"{label}:{value}" for label, value in pairs)
        return name, tags and f"|#{tags}"

    def _counter(self, key: Key, name: str, tags: str, value: float) -> Iterator[str]:
        before = self._counters.get(key, 0.0)
        # After a reset, all of the value is new.
        change = value - before if value >= before else value
        self._new_counters[key] = value
        if change:
            yield f"{name}:{_number(change)}|c{tags}"

    def _histogram(
        self, key: Key, name: str, tags: str, distribution: Distribution, scale: float
    ) -> Iterator[str]:
        factor = min(FACTOR, distribution.factor)
        shift = (distribution.factor // factor).bit_length() - 1
        buckets: dict[int, int] = {}
        for index, count in distribution.buckets.items():
            buckets[index >> shift] = buckets.get(index >> shift, 0) + count
        if distribution.not_positive:
            buckets[NOT_POSITIVE] = distribution.not_positive
        before = self._histograms.get(key, {})
        if any(buckets.get(index, 0) < count for index, count in before.items()):
            before = {}  # It was reset.
        self._new_histograms[key] = buckets
        for index, count in buckets.items():
            change = count - before.get(index, 0)
            if change:
                middle = 2.0 ** ((index + 0.5) / factor) * scale if index != NOT_POSITIVE else 0.0
                rate = f"|@{_number(1 / change, 9)}" if change > 1 else ""
                yield f"{name}:{_number(middle, 4)}|ms{rate}{tags}"


def packets(lines: Iterable[str]) -> Iterator[bytes]:
    """Join lines to packets of at most `PACKET_MAX`. A longer line is sent alone."""
    packet = b""
    for line in lines:
        data = line.encode()
        if packet and len(packet) + 1 + len(data) > PACKET_MAX:
            yield packet
            packet = b""
        packet += b"\n" + data if packet else data
    if packet:
        yield packet


def _number(value: float, digits: int = 0) -> str:
    """Return a number without an exponent, which some daemons cannot read.

    Args:
        digits: Round to so many digits; 0: not at all.
    """
    text = f"{Decimal(f'{value:.{digits}g}' if digits else repr(value)):f}"
    return text.rstrip("0").rstrip(".") if "." in text else text


_encoders: dict[tuple[Registry, str, str, str], StatsdEncoder] = {}
"""By registry, address, dialect and prefix."""


class StatsdExporter(PeriodicExporter):
    """Sends all metrics at intervals, and once more at the end of its block.

    A further block for the same daemon continues where the last one has ended.

    Args:
        address: HOST:PORT of the daemon. The name is resolved again each time.
        prefix: Put before all names.
        interval: Time between two transfers [s].
        registry: Default: the metrics of the process.
    """

    def __init__(
        self,
        address: str,
        *,
        dialect: Dialect = "statsd",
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

    def _send(self, families: list[Family]) -> None:
        """Send what has changed."""
        host, port = self._address.host, self._address.port
        family, kind, _, _, target = socket.getaddrinfo(host, port, type=socket.SOCK_DGRAM)[0]
        with socket.socket(family, kind) as connection:
            connection.connect(target)
            for packet in packets(self._encoder.lines(families)):
                connection.send(packet)
            # This reports that no process listens at the port.
            fault = connection.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
            if fault:
                raise OSError(fault, os.strerror(fault))
        self._encoder.mark_sent()

    def _skip(self, families: list[Family]) -> None:
        """Never send these counts."""
        for _ in self._encoder.lines(families):
            pass
        self._encoder.mark_sent()
