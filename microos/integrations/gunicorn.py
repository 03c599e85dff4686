"""A gunicorn configuration that opens each worker's `blocking.lazy` node as soon as it boots.

    gunicorn shop:app --config python:microos.integrations.gunicorn

If you have a `gunicorn.conf.py`, import `post_worker_init` into it instead.
"""

import sys

from microos._base.python.exports import dir_of_exports
from microos._hosting.servers.gunicorn import call_when_worker_exits
from microos._kernel.execution.current_node import lazy_nodes, nodes
from microos.integrations._frameworks import open_if_available, process_node

__all__ = ["post_worker_init"]
__dir__ = dir_of_exports(globals())


def post_worker_init(worker: object) -> None:
    """Join the cluster before the worker serves its first request.

    An idle worker can then serve calls and run tasks. If the cluster is unreachable, the worker
    starts anyway and connects on first use, because gunicorn shuts down the whole server when a
    worker fails to boot.

    Args:
        worker: The gunicorn worker, which has loaded a WSGI application.
    """
    # An ASGI application opens its node later, in its lifespan.
    if not (nodes or lazy_nodes or "microos.integrations.starlette" in sys.modules):
        process_node()  # The cache and rate limit backends work without an explicit node.
    for node in list(lazy_nodes):
        call_when_worker_exits(node.close)
        open_if_available(node)
