"""Keeps a streaming call going: it sends what the handler yields, for as long as that is allowed.

Threads: any. Each object belongs to one call.
"""

from collections.abc import Callable
from typing import Any

from microos._base.encoding.codec import encode
from microos._base.security.authentication import Identity
from microos._base.security.authorizer import Authorizer
from microos._endpoints.endpoint import Endpoint
from microos._kernel.calls.streams import ItemSender
from microos._kernel.execution.portal.proxy import Adapter
from microos.errors import UnauthorizedError
from microos.service._handler_runner import Function


class ResultStream:
    """Runs a generator handler for one call, and streams what it yields to the caller.

    Args:
        iterate: Given a callback and the handler's arguments, runs the generator in the
            application's thread and calls back with each value (see `_handler_steps.py`).
        items: The sending end of the call's stream.
    """

    def __init__(
        self,
        endpoint: Endpoint,
        iterate: Function,
        adapter: Adapter,
        items: ItemSender,
        is_json: bool,
    ) -> None:
        self._endpoint = endpoint
        self._iterate = iterate
        self._items = items
        self._is_json = is_json
        # The application's thread reaches the stream through these.
        self._wait_for_room = adapter.callback(items.wait_for_room)
        self._post = adapter.post

    async def run(self, *arguments: Any) -> None:
        """Run the generator to its end, and wait until the caller has all of its items."""
        # A failure has to wait too, or it could overtake the items that were yielded before it.
        failure: Exception | None = None
        try:
            await self._iterate(self._send, *arguments)
        except Exception as error:
            failure = error

        self._items.end()
        try:
            await self._items.wait_arrived()
        finally:
            # Raise even if the caller has abandoned the stream, so that the failure is logged.
            if failure is not None:
                raise failure

    def _send(self, value: Any) -> Any:
        """Queue an item, and hold the generator back if the stream has no room for another."""
        item = self._endpoint.result(value, is_json=self._is_json)
        if self._is_json:
            # Stream items must be valid MessagePack, so wrap JSON in a MessagePack binary value.
            item = encode(item)
        has_room = self._items.offer(item, self._post)
        if has_room:
            return None
        # For a `def` generator, this blocks its thread. For an async one, it returns an awaitable,
        # which `_send_async_items` awaits.
        return self._wait_for_room()


class StreamPermission:
    """A context manager that aborts a streaming call if it loses its permission during the block.

    Args:
        identity: The caller, whose token may be revoked, or None for an anonymous call.
        check_rules: Raises `UnauthorizedError` if the current rules deny the call.
        abort: Cancels the call.
    """

    def __init__(
        self,
        access: Authorizer,
        identity: Identity | None,
        *,
        check_rules: Callable[[], None],
        abort: Callable[[], None],
    ) -> None:
        self._access = access
        self._identity = identity
        self._check_rules = check_rules
        self._abort = abort
        self.denial: UnauthorizedError | None = None
        """The error with which a change of the rules has denied the call, if one has."""

    def __enter__(self) -> None:
        self._access.stream_checks.add(self._on_rules_changed)
        if self._identity is not None:
            self._access.streams[self._abort] = self._identity.token  # Called if it is revoked.

    def __exit__(self, *_: object) -> None:
        self._access.stream_checks.remove(self._on_rules_changed)
        self._access.streams.pop(self._abort, None)

    def _on_rules_changed(self) -> None:
        try:
            self._check_rules()
        except UnauthorizedError as error:
            self.denial = error
            self._abort()
