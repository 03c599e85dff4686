"""A channel layer for Django Channels, which needs no server besides the application's own nodes.

    CHANNEL_LAYERS = {"default": {"BACKEND": "microos.integrations.channels.MicroosChannelLayer"}}

Channels calls the layer from any thread and event loop, including the short-lived loops of
`async_to_sync`, so nothing here belongs to a loop. The channels are the mailboxes of
`_node/mailboxes.py`, which live in the node's thread.
"""

import re
from collections.abc import Coroutine, Mapping
from typing import Any, ClassVar

from microos._base.concurrency import shared_state
from microos._base.python.exports import dir_of_exports
from microos._base.python.extras import missing_extra
from microos._base.python.new_types import DICTS
from microos._base.values import UNTYPED
from microos._kernel.execution.portal.event_loop import run_from_any_loop
from microos._kernel.execution.portal.proxy import handle_of
from microos._node import mailboxes
from microos._node.internals import features_of
from microos._node.mailboxes import Mailboxes, MailboxOptions
from microos.integrations._frameworks import awaitable_node

try:
    from channels import exceptions
    from channels.layers import BaseChannelLayer
except ImportError as error:
    raise ImportError(missing_extra(__name__, "channels")) from error

__all__ = ["MicroosChannelLayer"]
__dir__ = dir_of_exports(globals())


_OPTIONS = "prefix, expiry, group_expiry, capacity, channel_capacity and timeout"


class MicroosChannelLayer(BaseChannelLayer):  # type: ignore[misc]
    """A channel layer with the `groups` and `flush` extensions, shared by the whole cluster.

    The methods are those of the channel layer specification, and the arguments are the keys of the
    layer's `CONFIG`. While the cluster is unreachable, methods raise `microos.UnavailableError` or
    `microos.UncertainError`, except that `receive` keeps waiting. Cancelling `receive` loses no
    message, and any other cancelled call may still take effect.

    Args:
        prefix: Separates this layer's channels and groups from those of other layers in the
            cluster. Defaults to `asgi`.
        expiry: Seconds after which an unread message is dropped. Defaults to 60.
        group_expiry: Seconds after `group_add` at which a membership ends. Defaults to one day.
        capacity: The number of unread messages that a channel holds. Defaults to 100.
        channel_capacity: Maps glob patterns or compiled regular expressions to the capacity of the
            channels that they match. The first match counts. By default there are none.
        timeout: Seconds to wait for the cluster or for another process. Defaults to 5.
        unknown: Any other option is an error.

    Raises:
        channels.exceptions.InvalidChannelLayerError: If an option is unknown or invalid.

    Example:
        >>> BACKEND = "microos.integrations.channels.MicroosChannelLayer"
        >>> CHANNEL_LAYERS = {"default": {"BACKEND": BACKEND, "CONFIG": {"capacity": 1000}}}
    """

    extensions: ClassVar[list[str]] = ["groups", "flush"]
    """The optional parts of the specification that this layer implements."""
    ChannelFull: type[Exception] = exceptions.ChannelFull
    """The exception for a channel that is at its capacity."""
    MessageTooLarge: type[Exception] = exceptions.MessageTooLarge
    """The exception for a message whose encoded size exceeds 1,023 KiB."""

    def __init__(
        self,
        *,
        prefix: str = "asgi",
        expiry: float = 60,
        group_expiry: float = 86400,
        capacity: int = 100,
        channel_capacity: Mapping[str | re.Pattern[str], int] | None = None,
        timeout: float = 5,
        **unknown: object,
    ) -> None:
        if unknown:
            raise exceptions.InvalidChannelLayerError(
                f"remove {', '.join(map(repr, unknown))} from the CONFIG of MicroosChannelLayer, "
                f"whose options are {_OPTIONS}; the MICROOS setting says where the cluster is"
            )

        _require(_is_prefix(prefix), "prefix", prefix, "up to 40 letters, digits, '.', '_' or '-'")
        durations = {"expiry": expiry, "group_expiry": group_expiry, "timeout": timeout}
        for name, seconds in durations.items():
            _require(_is_positive(seconds), name, seconds, "a positive number of seconds")
        _require(_is_positive(capacity), "capacity", capacity, "a positive number")
        by_pattern = channel_capacity or {}
        _require(
            _is_capacity_map(by_pattern),
            "channel_capacity",
            by_pattern,
            "a dict such as {'chat.*': 500}",
        )

        super().__init__(expiry=expiry, capacity=capacity)
        self.channel_capacity: list[tuple[re.Pattern[str], int]]
        """The compiled patterns of the `channel_capacity` option, each with its capacity."""
        self.channel_capacity = self.compile_capacities(by_pattern)
        self.group_expiry: float = group_expiry
        """Seconds after `group_add` at which a membership ends."""
        self._options = MailboxOptions(
            prefix=prefix,
            expiry=expiry,
            group_expiry=group_expiry,
            timeout=timeout,
            capacity_of=self.get_capacity,
        )
        self._mailboxes: Mailboxes | None = None
        """Created on first use, and again whenever the process's node has been replaced."""

    async def new_channel(self, prefix: str = "specific") -> str:
        """Return the name of a new channel that only this process can read.

        Args:
            prefix: The start of the name, for `channel_capacity`. Defaults to `specific`.
        """
        boxes = await self._open()
        return await _in_node(boxes, boxes.create(prefix))

    async def send(self, channel: str, message: dict[str, Any]) -> None:
        """Send a message to a channel.

        Args:
            channel: A name from any process's `new_channel`, or one that `runworker` reads.
            message: A dict, whose `type` selects the consumer's method.

        Raises:
            channels.exceptions.ChannelFull: If the channel is at its capacity.
            channels.exceptions.MessageTooLarge: If the message is too large.
        """
        self.require_valid_channel_name(channel)
        data = _encode(message, f"cannot send to channel {channel}")
        boxes = await self._open()
        if not await _in_node(boxes, boxes.send(channel, data)):
            raise exceptions.ChannelFull(channel)

    async def receive(self, channel: str) -> Any:
        """Wait for a channel's next message, and return it.

        Args:
            channel: A name from this process's `new_channel`, or any name without a `!`.

        Raises:
            ValueError: If the channel belongs to another process.
        """
        self.require_valid_channel_name(channel)
        boxes = await self._open()
        if mailboxes.is_private(channel) and mailboxes.address_of(channel) != boxes.address:
            raise ValueError(
                f"cannot receive from channel {channel}: it belongs to another process, or to a "
                "node that has been replaced; get a name from new_channel()"
            )
        # Only the wait happens in the node's thread. We take the message here, with no `await`
        # before returning it, so that a cancellation can't lose it.
        while (data := boxes.take(channel)) is None:
            await _in_node(boxes, boxes.wait(channel))
        return UNTYPED.decode(data)

    async def group_add(self, group: str, channel: str) -> None:
        """Add a channel to a group. It gets whatever any process sends to the group afterward.

        Args:
            group: The group's name.
            channel: The name of a channel, which may belong to another process.
        """
        self.require_valid_group_name(group)
        self.require_valid_channel_name(channel)
        boxes = await self._open()
        await _in_node(boxes, boxes.add(group, channel))

    async def group_discard(self, group: str, channel: str) -> None:
        """Remove a channel from a group, if it is a member.

        Args:
            group: The group's name.
            channel: The name of a channel, which may belong to another process.
        """
        self.require_valid_group_name(group)
        self.require_valid_channel_name(channel)
        boxes = await self._open()
        await _in_node(boxes, boxes.discard(group, channel))

    async def group_send(self, group: str, message: dict[str, Any]) -> None:
        """Send a message to every channel in a group, except for those that are full.

        Args:
            group: The group's name.
            message: A dict, whose `type` selects the consumers' method.

        Raises:
            channels.exceptions.MessageTooLarge: If the message is too large.
        """
        self.require_valid_group_name(group)
        data = _encode(message, f"cannot send to group {group}")
        boxes = await self._open()
        await _in_node(boxes, boxes.send_to_group(group, data))

    async def flush(self) -> None:
        """Remove all messages and groups of this layer, in all processes."""
        boxes = await self._open()
        await _in_node(boxes, boxes.clear())

    async def _open(self) -> Mailboxes:
        """Return the mailboxes of the process's node, which changes after a fork or a failure."""
        features = features_of(handle_of(await awaitable_node()))
        with shared_state.lock:
            portal = features.kernel.tasks.portal
            if self._mailboxes is None or self._mailboxes.portal is not portal:
                self._mailboxes = Mailboxes(features, self._options)
            return self._mailboxes


async def _in_node[T](boxes: Mailboxes, coroutine: Coroutine[Any, Any, T]) -> T:
    result: T = await run_from_any_loop(boxes.portal, coroutine)
    return result


def _encode(message: dict[str, Any], failure: str) -> bytes:
    if not isinstance(message, DICTS):
        raise TypeError(f"{failure}: a message must be a dict, not {type(message).__name__}")
    data = UNTYPED.encode(message, failure)
    if len(data) > mailboxes.MESSAGE_MAX:
        raise exceptions.MessageTooLarge(
            f"{failure}: the message's size ({len(data)} bytes) exceeds the limit of "
            f"{mailboxes.MESSAGE_MAX} bytes; store the data elsewhere, and send its key"
        )
    return data


def _is_prefix(value: object) -> bool:
    return isinstance(value, str) and re.fullmatch(r"[\w.-]{1,40}", value, re.ASCII) is not None


def _is_capacity_map(value: object) -> bool:
    return isinstance(value, Mapping) and all(
        isinstance(pattern, str | re.Pattern) and _is_positive(capacity)
        for pattern, capacity in value.items()
    )


def _is_positive(value: object) -> bool:
    return isinstance(value, int | float) and not isinstance(value, bool) and value > 0


def _require(is_valid: bool, option: str, value: object, expected: str) -> None:
    if not is_valid:
        raise exceptions.InvalidChannelLayerError(
            f"set {option!r} in the CONFIG of MicroosChannelLayer to {expected}, not {value!r}"
        )
