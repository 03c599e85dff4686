"""Monitors the external engines, such as Redis and Kafka, that a node's settings name.

    first ping ─ the URL or the credentials are wrong ─▶ `open` raises, naming the setting
         └─▶ a ping every 2 s ─▶ log events, and the `engine_down` finding

The monitor only reports. Operations never consult it, so they resume as soon as the engine does.

An unreachable engine never keeps a node from starting. Web servers replace their workers all the
time, so the outage of a page cache would otherwise take down the whole site, and its tasks too.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from math import inf

import trio

from microos._base.addresses.urls import redact_url, redact_urls
from microos._base.telemetry.log_record import log_event
from microos._kernel.local.local_node import LocalNode
from microos._kernel.local.tasks import NodeTasks
from microos._kernel.observability.telemetry import NodeTelemetry
from microos.errors import MicroosError, SettingsError, UnavailableError

PING_INTERVAL = 2.0
"""Seconds between the pings of an engine."""

PING_TIMEOUT = 15.0
"""Seconds after which an engine is reported as down, although its ping hasn't returned."""

STARTUP_TIMEOUT = 5.0
"""Seconds after which a node starts although the first pings haven't returned."""


@dataclass
class _Engine:
    setting: str
    url: str
    """The URL without its credentials."""
    ping: Callable[[], object]
    problem: str = ""
    """Why the engine is down, or an empty string if it isn't."""
    since: float = 0.0
    """When `problem` began, on the node's clock."""


class EngineMonitor:
    """Pings a node's engines at startup, and periodically from then on."""

    def __init__(self, local: LocalNode, tasks: NodeTasks, telemetry: NodeTelemetry) -> None:
        self._clock = local.runtime.clock
        self._tasks = tasks
        self._telemetry = telemetry
        self._engines: list[_Engine] = []
        # Busy handlers can exhaust trio's default limiter. Each engine needs at most one thread.
        self._limiter = trio.CapacityLimiter(inf)

    def add(self, setting: str, url: str, ping: Callable[[], object]) -> None:
        """Monitor an engine. Only engines that are added before the node starts can fail `open`.

        Args:
            setting: The name of the setting that holds `url`.
            ping: A blocking function that returns within seconds. It raises `SettingsError` if the
                engine rejects the credentials or is unsuitable, and `UnavailableError` if the
                engine can't be reached.
        """
        engine = _Engine(setting, redact_url(url), ping)
        self._engines.append(engine)
        self._tasks.on_start(partial(self._watch, engine))

    async def verify(self) -> None:
        """Ping every engine before the node joins its cluster, and record those that are down.

        Raises:
            SettingsError: If an engine rejects the credentials or is unsuitable.
        """
        silence = UnavailableError(f"no response within {STARTUP_TIMEOUT:g} s")
        errors: list[MicroosError | None] = [silence] * len(self._engines)

        async def ping(index: int) -> None:
            errors[index] = await self._ping(self._engines[index])

        if self._engines:
            with self._clock.timeout(STARTUP_TIMEOUT):
                async with trio.open_nursery() as nursery:
                    for index in range(len(errors)):
                        nursery.start_soon(ping, index)

        for engine, error in zip(self._engines, errors, strict=True):
            if isinstance(error, SettingsError):
                raise SettingsError([f"{engine.setting}: {_describe(engine, error)}"]) from None
            self._record(engine, error)

    def report(self) -> Iterator[tuple[str, str, str, float]]:
        """Yield each engine's setting, URL, current problem, and that problem's age in seconds."""
        for each in self._engines:
            age = self._clock.now() - each.since if each.problem else 0.0
            yield each.setting, each.url, each.problem, age

    async def _watch(self, engine: _Engine) -> None:
        while True:
            await self._clock.sleep(PING_INTERVAL)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._report_silence, engine)
                self._record(engine, await self._ping(engine))
                nursery.cancel_scope.cancel()

    async def _report_silence(self, engine: _Engine) -> None:
        """A frozen server still acknowledges TCP keepalives, so a query can block indefinitely."""
        await self._clock.sleep(PING_TIMEOUT)
        self._record(engine, UnavailableError(f"no response within {PING_TIMEOUT:g} s"))

    async def _ping(self, engine: _Engine) -> MicroosError | None:
        try:
            await trio.to_thread.run_sync(
                engine.ping, abandon_on_cancel=True, limiter=self._limiter
            )
        except MicroosError as error:
            return error
        except Exception as error:  # A bug in a client library must not stop the node.
            return UnavailableError(f"{type(error).__name__}: {error}")
        return None

    def _record(self, engine: _Engine, error: MicroosError | None) -> None:
        """Store the outcome of a ping, and log it if an outage has begun or ended."""
        was_down = bool(engine.problem)
        engine.problem = "" if error is None else _describe(engine, error)

        if error is not None and not was_down:
            engine.since = self._clock.now()
            log_event(
                self._telemetry.emit,
                "error",
                "node.engine_unavailable",
                setting=engine.setting,
                url=engine.url,
                reason=engine.problem,
            )
        elif error is None and was_down:
            log_event(
                self._telemetry.emit,
                "info",
                "node.engine_recovered",
                setting=engine.setting,
                url=engine.url,
            )


def _describe(engine: _Engine, error: MicroosError) -> str:
    return redact_urls(str(error)).removeprefix(f"{engine.setting}: ") or type(error).__name__
