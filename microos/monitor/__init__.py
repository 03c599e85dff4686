"""Health checks and monitoring of services and nodes, available as `node.monitor`."""

from typing import TYPE_CHECKING

from microos._base.python.exports import export_lazily

if TYPE_CHECKING:
    from microos._kernel.membership.health import Health
    from microos._kernel.observability.statistics import NodeStatistics, QueueStatistics
    from microos.monitor._checks import CheckResult
    from microos.monitor._evidence.reports import ClusterChecks, ServiceHealth
    from microos.monitor._evidence.usage import ClusterUsage, HandlerUsage, ResourceUsage
    from microos.monitor._findings import Finding, FindingLink
    from microos.monitor._inventory.state_machine import Outage
    from microos.monitor._monitor import (
        ClusterDenials,
        Denial,
        Monitor,
        NodeHealth,
    )

__all__ = [
    "CheckResult",
    "ClusterChecks",
    "ClusterDenials",
    "ClusterUsage",
    "Denial",
    "Finding",
    "FindingLink",
    "HandlerUsage",
    "Health",
    "Monitor",
    "NodeHealth",
    "NodeStatistics",
    "Outage",
    "QueueStatistics",
    "ResourceUsage",
    "ServiceHealth",
]

export_lazily(globals())
