"""The snapshot of a healthy cluster, and ways to change it."""

from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from microos._kernel.membership.ring_membership import RingAdvert
from microos.event._groups.info import GroupInfo
from microos.metrics._traffic import CallStatistics
from microos.monitor._evidence.reports import ServiceHealth
from microos.monitor._evidence.snapshot import ClusterSnapshot, NodeSnapshot
from microos.monitor._evidence.usage import ResourceUsage
from microos.monitor._network.reachability import ReachabilityReport
from tests.unit.admin.nodes import FakeNode

NOW = 1_000_000.0
GIB = float(1 << 30)
USAGE = ResourceUsage(
    "", 1.0, 1, 1, 50, 0.0, 0.0, [], files_max=1024, disk_free=9 * GIB, disk_size=10 * GIB
)


def node(name: str, **changes: Any) -> NodeSnapshot:
    advert = RingAdvert(participate=True, zone=f"zone {name}", durable=True)
    return replace(NodeSnapshot(name, f"host-{name}:1", "alive", advert, True, USAGE), **changes)


HEALTHY = ClusterSnapshot(
    replace(
        FakeNode().statistics(), voters=("a", "b", "c"), voters_may_fail=1, reason="", name="a"
    ),
    tuple(node(name) for name in "abcd"),
    services=(ServiceHealth("shop", "passing", 3, 0, 0),),
    groups=(GroupInfo("mailer", ("order.*",), ("a",), 10, 0),),
    reachability=dict.fromkeys("abcd", ReachabilityReport()),
    expected_testers=frozenset("abcd"),
    time=NOW,
)

Problem = Callable[[ClusterSnapshot], ClusterSnapshot]


def changed(name: str, **changes: Any) -> Problem:
    """Return a function that modifies one node."""
    return lambda seen: replace(
        seen, nodes=tuple(replace(n, **changes) if n.name == name else n for n in seen.nodes)
    )


def group(**changes: Any) -> Problem:
    return lambda seen: replace(seen, groups=(replace(seen.groups[0], **changes), *seen.groups[1:]))


def own(**changes: Any) -> Problem:
    return lambda seen: replace(seen, own=replace(seen.own, **changes))


def calls(*seconds: float, errors: int = 0, age: int = 0) -> dict[int, CallStatistics]:
    """Return a series with one data point."""
    point = CallStatistics(errors)
    for each in seconds:
        point.durations.add(each)
    return {int(NOW) - age: point}
