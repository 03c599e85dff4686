"""Connects the functions that a node's services declare to the node's kernel."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from microos._base.exceptions import origin_of
from microos._cluster.calls.driver import CallDriver
from microos._cluster.calls.incoming import Handler, IncomingCall
from microos._cluster.kernel import Kernel
from microos._endpoints.endpoint import Endpoint
from microos._endpoints.types import is_async
from microos._execution.portal.proxy import adapt_middleware
from microos._node.lifespans import Lifespans
from microos._telemetry.durations import SpanDurations
from microos.discovery._discovery import Discovery
from microos.errors import RejectedError
from microos.event._record import Event
from microos.event._transient import MessageSubscriber
from microos.router._middleware import filter_middleware
from microos.rpc.messages import HandlerResponse
from microos.service._service import Service
from microos.service._serving import HandlerRunner, bind_checks, bind_leader_tasks, serve_endpoints


class ServiceHost:
    """Runs handlers, health checks and leader tasks in the appropriate thread.

    Args:
        application: The runner for `async def` functions and middleware.
        threads: The runner for `def` functions.
        in_loop: The runner for calls that the application's event loop receives itself, if any.
        services: The services whose lifespan hooks to run.
    """

    def __init__(
        self,
        kernel: Kernel,
        discovery: Discovery,
        application: HandlerRunner,
        threads: HandlerRunner,
        in_loop: HandlerRunner | None,
        middleware: Sequence[Callable[..., Any]],
        services: Sequence[Service],
    ) -> None:
        self._kernel = kernel
        self.lifespans: Lifespans | None = None
        if resources := [each for service in services for each in service._resources]:
            self.lifespans = Lifespans(kernel, resources, application, threads)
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
        self._application, self._in_loop = application, in_loop
        self._middleware = filter_middleware("handler", middleware)
        self._serve_endpoints = partial(
            serve_endpoints,
            threads=threads,
            observe=kernel.tasks.portal.marshal(kernel.runtime.observe),
            entropy=kernel.runtime.entropy,
            settings=kernel.settings.rpc,
            access=kernel.access,
            instances=discovery._count_recent,
        )

    def serve(self, services: Sequence[Service]) -> None:
        """Accept calls to the endpoints of `services`."""
        calls, loop = self._kernel.calls, self._kernel.paths.loop
        self._handlers |= self._serve_on(calls, self._application, services)
        if loop is not None and self._in_loop is not None:
            self._serve_on(loop.calls, self._in_loop, services, only=_can_bypass_node)

    def _serve_on(
        self, calls: CallDriver, runner: HandlerRunner, services: Sequence[Service], **options: Any
    ) -> dict[str, Handler]:
        middleware = [adapt_middleware(each, runner.adapter) for each in self._middleware]
        handlers = self._serve_endpoints(
            services, application=runner, clock=calls.scheduler, middleware=middleware, **options
        )
        for service in services:
            for endpoint in service._endpoints.values():
                if (name := endpoint.name) not in handlers:
                    continue
                if self.lifespans is not None and not service._is_reserved:
                    handlers[name] = self.lifespans.guard(name, handlers[name])
                if endpoint.is_subscriber:
                    handlers[name] = self._traced_subscriber(name, handlers[name])
                else:
                    handlers[name] = self._traced(name, handlers[name])
                    self._register(calls, service, endpoint, handlers[name])
        return handlers

    def _register(
        self, calls: CallDriver, service: Service, endpoint: Endpoint, handler: Handler
    ) -> None:
        gateway = self._kernel.gateway
        if service._is_protocol:
            calls.serve(endpoint.name, gateway.as_caller(handler))
            gateway.serve(endpoint.name, handler)
        elif service._is_reserved and not endpoint.public:
            calls.serve(endpoint.name, gateway.as_caller(handler), is_application=True)
        else:
            calls.serve(endpoint.name, handler, is_application=True)

    def message_subscribers(self, services: Sequence[Service]) -> dict[str, MessageSubscriber]:
        """Return the services' handlers for transient messages, by subscription name."""
        return {
            subscription.name: self.subscriber(endpoint)._replace(patterns=subscription.patterns)
            for service in services
            for endpoint, subscription in service._subscribers
        }

    def subscriber(self, endpoint: Endpoint) -> MessageSubscriber:
        """Return the subscriber for a message or event handler. Calls never reach such handlers."""
        second = [parameter.kind for parameter in endpoint.parameters[1:]]
        return MessageSubscriber(
            self._handlers[endpoint.name],
            takes_topic=second == [str],
            takes_event=second in ([Event], [Event[Any]]),
            timeout=endpoint.timeout or math.inf,
            value_type=endpoint.parameters[0].kind if endpoint.parameters else Any,
        )

    def _traced(self, name: str, handler: Handler) -> Handler:
        """Wrap a handler to record a span and a duration sample for each call."""
        recorder, durations = self._kernel.telemetry.recorder, self._durations

        async def run(call: IncomingCall) -> bytes | HandlerResponse:
            with recorder.handler(name, call.span, call.metadata, durations):
                return await handler(call)

        return run

    def _traced_subscriber(self, name: str, handler: Handler) -> Handler:
        """Like `_traced`, but also record the failures that a caller would otherwise report."""
        recorder, durations = self._kernel.telemetry.recorder, self._durations
        clock = self._kernel.runtime.clock

        async def run(call: IncomingCall) -> bytes | HandlerResponse:
            with recorder.handler(name, call.span, call.metadata, durations) as span:
                if call.span_fields is not None:
                    span.fields = call.span_fields
                try:
                    return await handler(call)
                except RejectedError as error:
                    span.keep()
                    if (
                        origin_of(error) == "request"
                    ):  # The payload doesn't match the handler's type.
                        span.set_error(error)
                        span.fail(span.error)
                    raise
                except BaseException as error:
                    if not isinstance(error, Exception) and clock.now() >= call.deadline:
                        span.set_error(
                            TimeoutError(f"{name} timed out").with_traceback(error.__traceback__)
                        )
                    raise

        return run


def _can_bypass_node(service: Service, endpoint: Endpoint) -> bool:
    """Return whether the application's event loop may receive an endpoint's calls itself.

    Limits stay in the node's thread, which can still shed load while the loop is overloaded.
    """
    is_limited = service.adaptive_limit or endpoint.limit is not None
    return is_async(endpoint.handler) and not (service._is_reserved or is_limited)
