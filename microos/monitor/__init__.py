"""Health checks and monitoring of services and nodes, available as `node.monitor`.

Source layout
=============

Each floor imports only from those below it, even for type checking. `make lint` enforces that.

    _monitor.py            `node.monitor`
    _health_endpoints.py   answers load balancers and rollouts
    _events/               publishes the cluster's changes as events
    ──────────────────────────────────────────────────────────────────────────────────────────
    _evaluator.py          takes a snapshot and applies the rules, for `microos doctor`
    ──────────────────────────────────────────────────────────────────────────────────────────
    _rules/                pure functions from a snapshot to findings, by subject
    ──────────────────────────────────────────────────────────────────────────────────────────
    _evidence/             what each node reports, and the snapshot that collects it
    _findings.py           the results of the rules
    ──────────────────────────────────────────────────────────────────────────────────────────
    _checks.py             the application's own health checks
    _inventory/            the services and voters that should be running
    _network/              tests which nodes can reach each other
"""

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
