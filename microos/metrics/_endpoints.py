"""The internal endpoints for metrics and call history."""

METRICS = "microos.metrics"
"""The internal endpoint that returns a node's `MetricReport`."""

GATHER = "microos.metrics.gather"
"""The internal endpoint on which a member collects the cluster's metrics for a client."""

CHECKPOINT = "microos.metrics.checkpoint"
"""The internal endpoint on which a member adds a client's own counts to the ledger."""

HISTORY = "microos.history"
"""The internal endpoint that responds to a `HistoryQuery` with a `NodeTraffic`."""

STORE = "microos.history.store"
"""The internal endpoint on which a member adds `CallerBatches` to the archive."""
