"""Health checks and monitoring of services and nodes, available as `node.monitor`."""

from typing import TYPE_CHECKING

from microos._base.exports import export_lazily

if TYPE_CHECKING:
    from microos._cluster.membership.health import Health
    from microos._cluster.statistics import NodeStatistics, QueueStatistics
    from microos.monitor._checks import CheckResult
    from microos.monitor._monitor import (
        Denial,
        FoundChecks,
        FoundDenials,
        FoundUsage,
        HandlerUsage,
        Monitor,
        NodeHealth,
        ServiceHealth,
        Usage,
    )

__all__ = [
    "CheckResult",
    "Denial",
    "FoundChecks",
    "FoundDenials",
    "FoundUsage",
    "HandlerUsage",
    "Health",
    "Monitor",
    "NodeHealth",
    "NodeStatistics",
    "QueueStatistics",
    "ServiceHealth",
    "Usage",
]

export_lazily(globals())
