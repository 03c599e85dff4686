"""Implements `node.logs`, which reads recent log lines from every node in the cluster."""

from collections.abc import Collection, Mapping
from math import inf

import msgspec

from microos._base.encoding.codec import Decoder, encode
from microos._kernel.calls.broadcast import ClusterQuery
from microos._kernel.calls.incoming import IncomingCall
from microos._kernel.execution.handle import Handle
from microos._kernel.kernel import Kernel
from microos.discovery._discovery import Discovery, nodes_serving
from microos.errors import RejectedError
from microos.log._levels import LevelOverrides
from microos.log._logger import level_number
from microos.log._recent import LogLine, LogQuery, recent, take_newest

LOGS = "microos.logs"
"""The internal endpoint that responds to a `LogQuery` with a list of `LogLine` objects."""

_decode_query: Decoder[LogQuery] = Decoder(LogQuery)


class LogQueryResult(msgspec.Struct, frozen=True):
    """The result of `node.logs.read`.

    Example:
        >>> found = await node.logs.read(level="error", text="out of stock")
        >>> found.lines, found.missing
        ([], ())
    """

    lines: list[LogLine]
    """The matching lines, oldest first."""
    missing: tuple[str, ...]
    """The names of the nodes that didn't respond in time."""


class Logs(Handle):
    """Cluster-wide log search and level control, available as `node.logs`.

    Don't instantiate this class; each node creates its own.

    Example:
        >>> await node.logs.set_level("shop.orders", "debug", seconds=300)
        >>> found = await node.logs.read(level="warning", text="shop.orders")
        >>> for line in found.lines:
        ...     print(line.node, line.text, line.fields)
    """

    def __init__(self, kernel: Kernel, discovery: Discovery, levels: LevelOverrides) -> None:
        self._kernel = kernel
        self._name = kernel.name
        self._levels = levels
        self._discovery = discovery
        self._query = ClusterQuery[list[LogLine]](
            kernel.broadcaster,
            LOGS,
            self._handle_request,
            list[LogLine],
            "logs",
            "microos:log:read",
        )

    async def read(
        self,
        *,
        service: str = "",
        node: str = "",
        level: str = "info",
        text: str = "",
        trace: str = "",
        after: Mapping[str, float] | None = None,
        limit: int = 100,
        timeout: float = 1.0,
    ) -> LogQueryResult:
        """Return the most recent log lines from all nodes, sorted by time.

        Each process buffers its last 1,000 lines in memory. If the process has called
        `microos.log.setup()`, the buffer captures all log records; otherwise, it captures only the
        node's diagnostic events and what its tasks log in child processes. A line must match all
        filters, and an empty string disables a filter. Cancelling a read has no side effects.

        Args:
            service: Only query the nodes that host this service.
            node: Only query the node with this name.
            level: The minimum level. Defaults to `info`.
            text: Only return lines whose message, fields or traceback contain this substring.
            trace: Only return lines that were logged within a trace whose ID has this prefix.
            after: A cursor for following the log. It maps each node name to the `time` of the last
                line received from that node. Only newer lines are returned.
            limit: The maximum number of lines, from 1 to 1,000. Defaults to 100.
            timeout: Seconds to wait for responses. Nodes that time out are listed in `missing`.
                Defaults to 1.

        Raises:
            ValueError: If `level` or `limit` is invalid, or no node hosts `service`.
        """
        query = LogQuery(level=level, after=dict(after or {}), text=text, limit=limit, trace=trace)
        self._validate(query)

        targets = self._nodes_to_ask(service, node)
        responses, missing = await self._query.ask(encode(query), timeout, nodes=targets)

        # Each node has applied the limit to its own lines, so apply it again to the merged ones.
        lines: list[LogLine] = []
        for name, response in responses.items():
            lines += [msgspec.structs.replace(line, node=name) for line in response]
        lines.sort(key=lambda line: line.time, reverse=True)
        return LogQueryResult(take_newest(lines, limit), missing)

    def _nodes_to_ask(self, service: str, node: str) -> Collection[str] | None:
        """Return the IDs of the nodes that match both filters, or None if both are empty."""
        serving = nodes_serving(self._discovery, service)
        if service and all(each.is_registered for each in self._discovery.instances(service)):
            raise ValueError(
                f"{service!r} is a registered HTTP service, whose logs microos doesn't collect; "
                "read them where it runs"
            )
        if not node:
            return serving
        named = {member.node_id for member in self._kernel.members.all() if member.name == node}
        if serving is None:
            return named
        return named.intersection(serving)

    def _validate(self, query: LogQuery) -> None:
        """Raise `ValueError` for an invalid query, which would otherwise fail on every node."""
        # msgspec checks the range of `limit` when it converts data, but not in a constructor.
        converted = msgspec.convert(msgspec.to_builtins(query), LogQuery)
        recent.read(converted, self._name)  # Running the query checks its level.

    async def set_level(
        self, logger: str, level: str, *, seconds: float = inf, timeout: float = 5.0
    ) -> None:
        """Override a logger's level in every process of the cluster.

        If the call is cancelled, the override may or may not take effect.

        Args:
            logger: The logger name, such as `shop.orders`. Child loggers inherit the level.
            level: A level name such as `debug`, or an empty string to remove the override.
            seconds: How long the override lasts before the logger reverts to its configured level.
                By default, the override never expires.
            timeout: Seconds to wait for the change to be committed. Defaults to 5.

        Raises:
            ValueError: If `level` is unknown.
            NoQuorumError: If the change was not applied because there is no quorum.
            UncertainError: If it is unknown whether the change was applied.
        """
        if level:
            level_number(level)
        self._kernel.access.require_scope("log.level", "microos:log:write")
        await self._levels.set(logger, level, seconds, timeout)

    async def _handle_request(self, call: IncomingCall) -> bytes:
        try:
            return encode(recent.read(_decode_query(call.body), self._name))
        except ValueError as error:
            raise RejectedError(str(error)) from error


async def newest_times(logs: Logs, level: str, timeout: float) -> dict[str, float]:
    """Return an `after` for `Logs.read` that skips the lines that the responding nodes have."""
    responses, _ = await logs._query.ask(encode(LogQuery(level, limit=1)), timeout)
    return {name: lines[-1].time if lines else 0.0 for name, lines in responses.items()}
