"""Lets a liveness probe reach the workers within its timeout, whatever state the cluster is in.

A probe is a new process. Opening its node would wait for a quorum, because most operations need
one, and by then the probe would have failed, and every worker would be restarted.
"""

from collections.abc import Callable
from typing import Any

from microos._kernel.execution.current_node import lazy_nodes, lazy_substitutes, nodes
from microos.integrations._buckets import outside_event_loop
from microos.integrations._frameworks import default_nodes, default_to
from microos.integrations.celery._cluster import _node_for_sender, with_node


def with_any_node[T](operation: Callable[[Any], T]) -> T:
    """Call `operation` with the open node, or else with a client that has only just started."""
    if not lazy_substitutes:  # A process that runs tasks has its worker's cluster.
        default_to(_node_for_sender)
        unopened = [] if nodes else default_nodes or list(lazy_nodes)
        if len(unopened) == 1 and (probe := unopened[0]._probe()) is not None:

            def run() -> T:
                with probe as node:
                    return operation(node)

            return outside_event_loop(run)
    return with_node(operation)
