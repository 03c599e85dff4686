"""The ASGI application that passes other clusters' requests to the node (`_peering/exports.py`).

It waits for the node without a worker thread, because thousands of calls may be in progress. The
services shed their own load, so this route doesn't.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from http import HTTPStatus
from typing import Any

import anyio
import trio
from starlette.datastructures import Headers
from starlette.types import Receive, Scope, Send

from microos._base.codec import encode
from microos._base.limits import KIB, PEERING_BYTES_MAX
from microos._kernel.execution.portal.front_ends import front_ends_of
from microos._node.internals import features_of
from microos._node.node import Node
from microos._node.web.guard import handle_of_node
from microos._peering.exports import rejection
from microos._peering.messages import BODY_MAX, MEDIA_TYPE
from microos.errors import (
    LimitError,
    MicroosError,
    OverloadedError,
    UnavailableError,
    UncertainError,
)
from microos.http._clients import hide_error
from microos.rpc.failure import error_to_frame

SMALL_BODY_MAX = 64 * KIB
"""How much of a request we always read, even if this node doesn't know its credential yet."""


class PeeringApp:
    """Serves `POST /api/v1/peering/{action}`.

    Args:
        get_node: Returns the node, which may block while it opens.
        get_open_node: Returns the node if it is open, and otherwise None.
    """

    def __init__(self, get_node: Callable[[], Any], get_open_node: Callable[[], Any]) -> None:
        self._get_node = get_node
        self._get_open_node = get_open_node
        self._body_bytes: Counter[str] = Counter()
        """The combined size of the requests that each account has in progress."""

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        try:
            response = await self._respond(scope, receive)
        except (LimitError, OverloadedError) as error:
            response = rejection(error)
        except UncertainError as error:  # The node has stopped in the middle of the request.
            response = (HTTPStatus.OK, encode(error_to_frame(1, error, None)))
        except (MicroosError, RuntimeError) as error:
            response = rejection(UnavailableError(hide_error(error)))
        if response is None:
            return

        status, body = response
        headers = [(b"content-type", MEDIA_TYPE.encode()), (b"content-length", b"%d" % len(body))]
        await send({"type": "http.response.start", "status": int(status), "headers": headers})
        await send({"type": "http.response.body", "body": body})

    async def _respond(self, scope: Scope, receive: Receive) -> tuple[int, bytes] | None:
        """Return the response, or None if the client has disconnected."""
        node = await self._find_node()
        exports = features_of(node).peering.exports
        authorization = Headers(scope=scope).get("authorization", "")
        peer = exports.identify(authorization)
        account = "" if peer is None else peer.name

        body = bytearray()
        try:
            while (message := await receive())["type"] == "http.request":
                part = message.get("body", b"")
                body += part
                self._body_bytes[account] += len(part)
                self._require_room(account, len(body))
                if not message.get("more_body"):
                    action = scope["path_params"]["action"]
                    responding = exports.respond(action, authorization, bytes(body))
                    return await _wait_for_node(node, responding, receive)
            return None
        finally:
            self._body_bytes[account] -= len(body)

    def _require_room(self, account: str, size: int) -> None:
        if size <= SMALL_BODY_MAX:
            return  # Polls must get through, or large calls would take the peering down.
        if not account or size > BODY_MAX:
            raise LimitError(f"the credential is wrong, or the request exceeds {BODY_MAX} bytes")
        if self._body_bytes[account] > PEERING_BYTES_MAX:
            raise OverloadedError("this credential has too many large requests in progress")

    async def _find_node(self) -> Node:
        if self._get_open_node() is None:
            return await anyio.to_thread.run_sync(lambda: handle_of_node(self._get_node()))
        return handle_of_node(self._get_node())


async def _wait_for_node(
    node: Node, responding: Coroutine[Any, Any, tuple[int, bytes]], receive: Receive
) -> tuple[int, bytes] | None:
    """Run `responding` in the node and return its result, or None if the client disconnects."""
    with anyio.CancelScope() as waiting:
        # When the node is done, it cancels `waiting`, which takes us to the result below.
        request = front_ends_of(node).portal.send(responding, _from_any_thread(waiting.cancel))
        try:
            # After the body, the only message is `http.disconnect`. That is how the other cluster
            # cancels a call.
            await receive()
        finally:
            if not waiting.cancel_called:
                request.cancel()
        return None
    response: tuple[int, bytes] = request.result()
    return response


def _from_any_thread(function: Callable[[], object]) -> Callable[[], None]:
    """Return a function that schedules `function` in the current event loop."""
    schedule: Callable[[], object]
    if trio.lowlevel.in_trio_task():
        schedule = partial(trio.lowlevel.current_trio_token().run_sync_soon, function)
    else:
        schedule = partial(asyncio.get_running_loop().call_soon_threadsafe, function)

    def call() -> None:
        with suppress(RuntimeError):  # The server has stopped, so nobody is waiting.
            schedule()

    return call
