"""The FastAPI integration: `install`, `push_to_websocket`, and dependencies for the node."""

from typing import Annotated

from microos import blocking
from microos._base.python.exports import dir_of_exports
from microos._base.python.extras import missing_extra
from microos._kernel.execution.portal.front_ends import front_ends_of
from microos._kernel.execution.portal.proxy import handle_of
from microos._node.node import Node, current_node

try:
    from fastapi import Depends

    from microos.integrations.starlette import install, push_to_websocket
except ImportError as error:
    raise ImportError(missing_extra(__name__, "fastapi")) from error

__all__ = ["BlockingNodeDep", "NodeDep", "get_node", "install", "push_to_websocket"]
__dir__ = dir_of_exports(globals())


async def get_node() -> Node:
    """Return the application's node. Tests can replace it in `app.dependency_overrides`.

    This function never waits, so it can't be cancelled.

    Raises:
        RuntimeError: If the application's lifespan isn't running, and the process doesn't have
            exactly one other node.
    """
    try:
        return current_node()
    except RuntimeError as error:
        raise RuntimeError(
            "the application has no open node; call install(app), and in tests either run the "
            "lifespan (`with TestClient(app) as client`) or set app.dependency_overrides[get_node]"
        ) from error


NodeDep = Annotated[Node, Depends(get_node)]
"""The annotation for a parameter of an `async def` route that receives the node."""


async def _get_blocking_node(node: NodeDep) -> object:
    if not isinstance(handle_of(node), Node):
        return node  # A test has substituted a fake.
    return front_ends_of(node).node_for_threads


BlockingNodeDep = Annotated[blocking.Node, Depends(_get_blocking_node)]
"""The annotation for a parameter of a `def` route, which receives the node's blocking API."""
