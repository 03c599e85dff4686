"""`node.logs`: the newest log lines of all nodes.

found = await node.logs.read(level="warning", service="shop")
for line in found.lines:
    print(line.node, line.text, line.fields)
"""

from __future__ import annotations

from collections.abc import Mapping
from math import inf

import msgspec

from microos._base.codec import Decoder, encode
from microos._base.handle import Handle
from microos._cluster.calls.broadcast import call_all
from microos._cluster.calls.incoming import IncomingCall
from microos._cluster.kernel import Kernel
from microos.config._config import Config
from microos.discovery._discovery import Discovery, nodes_serving
from microos.errors import RejectedError
from microos.log._levels import LevelOverrides
from microos.log._logger import level_number
from microos.log._recent import Line, LogQuery, newest, recent

LOGS = "microos.logs"
"""Endpoint of every node: answers a `LogQuery` with a list of `Line`."""

_decode_query: Decoder[LogQuery] = Decoder(LogQuery)


class FoundLines(msgspec.Struct, frozen=True):
    """The answer to `node.logs.read`."""

    lines: list[Line]
    """Oldest first."""
    missing: tuple[str, ...]
    """Names of the nodes that did not answer."""


class Logs(Handle):
    """`node.logs`."""

    def __init__(self, kernel: Kernel, name: str, discovery: Discovery, config: Config) -> None:
        self._kernel = kernel
        self._name = name
        self._levels = LevelOverrides(config, kernel.runtime.clock)
        self._discovery = discovery
        kernel.calls.serve(LOGS, self._answer)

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
    ) -> FoundLines:
        """Return the newest log lines of all nodes, sorted by time.

        Each process keeps its last 1000 lines in memory. After `microos.log.setup()`, these are all
        lines of the process, else only those of its node.

        Args:
            service: Only ask nodes with this service.
            node: Only ask the node with this name.
            level: The lowest.
            text: Only lines that contain it.
            trace: Only lines of the trace with this id.
            after: Only later lines: the time of the last line that is known of each node, by name.
            limit: Return at most this many lines, the newest.
            timeout: Nodes that answer later are named in `missing` [s].

        Raises:
            ValueError: The level or the limit is invalid, or no node has the service.
        """
        query = LogQuery(level, dict(after or {}), text, limit, trace)
        # This checks the query.
        recent.read(msgspec.convert(msgspec.to_builtins(query), LogQuery), self._name)
        nodes = nodes_serving(self._discovery, service)
        asked = nodes
        if node:
            members = self._kernel.members.all()
            asked = {
                m.node_id for m in members if m.name == node and (not nodes or m.node_id in nodes)
            }
        answers, missing = await call_all(
            self._kernel, LOGS, encode(query), list[Line], timeout, nodes=asked
        )
        lines = [
            msgspec.structs.replace(line, node=name)
            for name, found in answers.items()
            for line in found
        ]
        lines.sort(key=lambda line: line.time, reverse=True)
        return FoundLines(newest(lines, limit), missing)

    async def set_level(
        self, logger: str, level: str, *, seconds: float = inf, timeout: float = 5.0
    ) -> None:
        """Set the level of a logger in all processes of the cluster.

        Args:
            logger: Its name, such as `shop.orders`. It includes all loggers below it.
            level: An empty text ends an earlier change.
            seconds: Afterwards, the logger gets its own level back.

        Raises:
            ValueError: The level is unknown.
            NoQuorumError, UncertainError: As of `node.config.set`.
        """
        if level:
            level_number(level)
        await self._levels.set(logger, level, seconds, timeout)

    async def _answer(self, call: IncomingCall) -> bytes:
        try:
            return encode(recent.read(_decode_query(call.body), self._name))
        except ValueError as error:
            raise RejectedError(str(error)) from error
