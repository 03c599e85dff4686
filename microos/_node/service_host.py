"""Connects the functions that a node's services declare to the node's kernel."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

from microos._cluster.calls.incoming import Handler, IncomingCall
from microos._cluster.kernel import Kernel
from microos._telemetry.durations import SpanDurations
from microos.discovery._discovery import Discovery
from microos.event._record import Event
from microos.router._middleware import filter_middleware
from microos.rpc.messages import HandlerResponse
from microos.service._endpoint import Endpoint
from microos.service._service import Service
from microos.service._serving import HandlerRunner, bind_checks, bind_leader_tasks, serve_endpoints

if TYPE_CHECKING:
    from microos.event._transient import MessageSubscriber


class ServiceHost:
    """Runs handlers, health checks and leader tasks in the appropriate thread.

    Args:
        application: The runner for `async def` functions and middleware.
        threads: The runner for `def` functions.
    """

    def __init__(
        self,
        kernel: Kernel,
        discovery: Discovery,
        application: HandlerRunner,
        threads: HandlerRunner,
        middleware: Sequence[Callable[..., Any]],
    ) -> None:
        self._kernel = kernel
        self._handlers: dict[str, Handler] = {}
        self._durations = SpanDurations(
            kernel.telemetry.metrics,
            "microos_handler_duration_seconds",
            "Handler execution time on this node.",
            "endpoint",
        )
        clock = kernel.runtime.clock
        self.checks = partial(bind_checks, application=application, threads=threads, clock=clock)
        self.tasks = partial(
            bind_leader_tasks, application=application, threads=threads, clock=clock
        )
        self._bind = partial(
            serve_endpoints,
            application=application,
            threads=threads,
            clock=clock,
            observe=kernel.runtime.observe,
            entropy=kernel.runtime.entropy,
            middleware=filter_middleware("handler", middleware),
            settings=kernel.settings.rpc,
            access=kernel.access,
            instances=discovery._count_recent,
        )

    def serve(self, services: Sequence[Service]) -> None:
        """Accept calls to the endpoints of `services`."""
        for name, handler in self._bind(services).items():
            self._handlers[name] = self._traced(name, handler)
            self._kernel.calls.serve(name, self._handlers[name])

    def subscriber(self, endpoint: Endpoint) -> MessageSubscriber:
        """Wrap an endpoint that is already being served as a subscriber to messages or events."""
        from microos.event._transient import MessageSubscriber

        second = [parameter.kind for parameter in endpoint.parameters[1:]]
        return MessageSubscriber(
            self._handlers[endpoint.name],
            takes_topic=second == [str],
            takes_event=second in ([Event], [Event[Any]]),
            timeout=endpoint.timeout or math.inf,
            value_type=endpoint.parameters[0].kind,
        )

    def _traced(self, name: str, handler: Handler) -> Handler:
        """Wrap a handler to record a span and a duration sample for each call."""
        recorder, durations = self._kernel.telemetry.recorder, self._durations

        async def run(call: IncomingCall) -> bytes | HandlerResponse:
            with recorder.handler(name, call.span, call.metadata, durations):
                return await handler(call)

        return run
