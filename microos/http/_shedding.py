"""Load shedding for web requests, which Starlette, Django, Flask and the HTTP API share.

A request can queue in front of the server, where we measure its wait (`_listen_queue.py`). Under
ASGI, it can also queue inside the application, where we can only estimate it from the latency.

For that, each method and route template has its own `LoadShedder`, so one slow route doesn't get
another shed. A request has no deadline, so it gets `http.latency_budget`. It only counts while it
is up to us how long it takes. Otherwise, a few slow visitors could get everyone else rejected:

    admitted ──────── waits for its body ──────── response starts ──────── response ends
              counts     doesn't count    counts               doesn't count

It counts both for its route and for the queue that routes may share (`_shared_queue.py`).
"""

import asyncio
import socket
import threading
from collections.abc import Callable
from functools import partial
from math import inf
from typing import Any

import msgspec
import trio

from microos._admin.web.responses import error_response
from microos._base.addresses.networks import client_of
from microos._base.overload.shedding import RETRY_AFTER, Admission, LoadShedder
from microos._base.security.web_request import RequestSender
from microos._base.telemetry.durations import SERVER_ERROR
from microos._base.telemetry.log_record import log_event
from microos._kernel.execution.current_node import hosting_node, nodes
from microos._kernel.execution.portal.proxy import handle_of
from microos._node.internals import features_of
from microos._node.node import Node
from microos.errors import OverloadedError
from microos.http._listen_queue import HARMLESS_WAIT, ListenQueue, Wait
from microos.http._request_wait import ProxyClock, has_hung_up, socket_of, wait_in_kernel
from microos.http._shared_queue import RouteLatency, SharedQueue
from microos.trace._web import METHODS, SHED_SCOPE_KEY, Message

ROUTES_MAX = 4096
"""Beyond this many routes, the oldest is forgotten, since a visitor can make up a `target`."""

TRIVIAL_LATENCY = 0.0005
"""Rejecting a request that takes fewer seconds than this costs almost as much as serving it."""

HUNG_REQUESTS = 10
"""A route can only count as hung while at least this many requests wait for it."""

HUNG_AFTER = 45.0
"""The seconds without a response after which a route hangs. Most long polls end sooner."""

HUNG_LOG_INTERVAL = 20.0
"""The seconds between two warnings about one route."""

_HANGUP_CHECK_KEY = "microos.check_for_hangup"
_OVERDUE_KEY = "microos.overdue"

REJECTION = error_response(
    OverloadedError("the server is overloaded; retry later", reason="shed", retry_after=RETRY_AFTER)
)


def shedding_exempt[View](view: View) -> View:
    """Exempt a web route from load shedding, and return it.

    Use this for a route that must be served however late, such as a payment provider's webhook, or
    for one that visitors can make slow, since they could get it shed for everyone. Its calls and
    writes can still be shed, as can a `def` route that finds 4,096 requests waiting for threads.

    Args:
        view: A view function, class or method of FastAPI, Starlette, Django or Flask.

    Example:
        >>> from fastapi import FastAPI
        >>> app = FastAPI()
        >>> @app.post("/webhooks/payments")
        ... @microos.http.shedding_exempt
        ... async def record_payment() -> None: ...
    """
    view.microos_shedding_exempt = True  # type: ignore[attr-defined]  # `functools.wraps` copies it.
    return view


def is_exempt(view: object, method: str) -> bool:
    """Return whether a view is exempt, or else its class, or that class's handler for a method."""
    # `as_view` keeps the class in `view_class`. Django REST framework's view sets use `cls`, and
    # map each method to one of their actions.
    owner = getattr(view, "view_class", None) or getattr(view, "cls", view)
    actions = getattr(view, "actions", {}) if hasattr(view, "cls") else {}
    handler = getattr(owner, actions.get(method.lower(), method.lower()), None)
    return any(hasattr(each, "microos_shedding_exempt") for each in (view, owner, handler))


def report_hangup(request: Message) -> None:
    """Tell the listen queue if the visitor of a request that has waited there is gone by now."""
    if check := request.pop(_HANGUP_CHECK_KEY, None):
        check()


class _RouteLoad(msgspec.Struct):
    shedder: LoadShedder
    shared_queue: SharedQueue
    shed_if_late: Callable[[Message], bool]
    latency: RouteLatency = msgspec.field(default_factory=RouteLatency)
    is_trivial: bool = False
    """Whether the last request took less than `TRIVIAL_LATENCY`."""
    longest: float = 0.0
    """The most seconds that a request has ever taken without failing."""
    watched: AdmittedRequest | None = None
    """A request since whose arrival none has ended."""
    warned_at: float = -inf


class AdmittedRequest(msgspec.Struct):
    """Measures a request. Its `receive` and `send` can stand in for those of an ASGI server."""

    route: _RouteLoad
    _scope: Message
    _admission: Admission
    _shared_admission: Admission
    _now: Callable[[], float]
    server_receive: Any = None
    server_send: Any = None
    _expects_body: bool = True
    _paused_at: float | None = None
    _has_ended: bool = False

    async def queue(self) -> bool:
        """Let the other requests that have arrived be admitted before this one runs.

        A route that never awaits would otherwise run one request at a time, and each would seem
        quick and alone, however long it had waited in the event loop.

        Returns:
            Whether to go on. Otherwise, the request has ended, and must get `REJECTION`.
        """
        sleep = trio.sleep if trio.lowlevel.in_trio_run() else asyncio.sleep
        await sleep(0)
        # asyncio accepts the whole listen queue at once. If a route blocks the event loop, its
        # requests then do their waiting here, so look again.
        has_waited = self._now() - self._admission.arrival >= HARMLESS_WAIT
        if has_waited and self.route.shed_if_late(self._scope):
            self._has_ended = True
            self._admission.discard()
            self._shared_admission.discard()
        return not self._has_ended

    async def receive(self) -> Any:
        # After the body, an application only listens for a disconnect, and works in the meantime.
        if not self._expects_body or self._has_ended or self._paused_at is not None:
            return await self.server_receive()
        self._paused_at = self._now()
        self._admission.pause()
        self._shared_admission.pause()
        try:
            message = await self.server_receive()
        finally:
            waited = self._resume()
        self._expects_body = message.get("more_body", False)
        if message["type"] == "http.disconnect" and waited > TRIVIAL_LATENCY:
            self._admission.discard()  # An abandoned upload isn't a request that we were late for.
            self._shared_admission.discard()
        return message

    def send(self, message: Message) -> Any:
        if message["type"] == "http.response.start":
            self.end(message["status"])
        return self.server_send(message)

    def end(self, status: int = SERVER_ERROR) -> None:
        """Record that the response starts, or that there is none. Only the first call counts."""
        if self._has_ended:
            return
        self._has_ended = True
        if _HANGUP_CHECK_KEY in self._scope:  # This only saves most requests a call.
            report_hangup(self._scope)
        if self._paused_at is not None:
            self._resume()
        now = self._now()
        latency = now - self._admission.arrival
        route = self.route
        route.is_trivial = latency < TRIVIAL_LATENCY
        route.watched = None
        if latency > route.longest and status < SERVER_ERROR:
            route.longest = latency
        # A dependency that is overloaded refuses quickly, which mustn't pass for work done.
        is_finished = status < SERVER_ERROR
        self._admission.end(now, is_finished)
        route.shared_queue.end(route.latency, self._shared_admission, now, is_finished)

    def _resume(self) -> float:
        """Count the request again, and return how long it has waited for its client."""
        if self._paused_at is None:
            return 0.0
        waited = self._now() - self._paused_at
        self._paused_at = None
        for admission in (self._admission, self._shared_admission):
            admission.resume()
            admission.arrival += waited
        if waited > TRIVIAL_LATENCY:
            self._admission.backlog = self.route.shedder.running  # It rejoins the queue at the end.
            self._shared_admission.backlog = self.route.shared_queue.shedder.running
        return waited


def node_if_open() -> Any:
    """Return the request's node or None. Unlike `current_node`, this never opens one."""
    return hosting_node.get() or next(iter(nodes.copy()), None)


class RouteShedders:
    """Decides which of an application's requests to admit. Only an event loop may call `admit`."""

    def __init__(self) -> None:
        self._node: Any = None
        self._is_enabled = False
        self._has_seen_socket = False
        self._lock = threading.Lock()
        """A WSGI server's threads share the listen queue."""
        self._forget_measurements()

    def _forget_measurements(self) -> None:
        self._routes: dict[tuple[str, str, str], _RouteLoad] = {}
        self._shared_queue = SharedQueue()
        self._listen_queue = ListenQueue()
        self._proxy_clock = ProxyClock(self._warn_of_skew)

    def is_enabled_for(self, node: Any) -> bool:
        """Return whether to call the other methods, given the node that is open now, if any."""
        if node is not self._node:
            self._is_enabled = False
            self._node = node
            self._forget_measurements()
            if isinstance(handle_of(node), Node):  # A test may have substituted a fake.
                self._kernel = features_of(handle_of(node)).kernel
                self._settings = self._kernel.settings.http
                self._is_enabled = self._settings.shed_load
        return self._is_enabled

    def shed_if_late(self, template: str, scope: Message) -> bool:
        """Return whether an ASGI request has waited for too long, and count it as shed if so."""
        is_late = self.has_waited_too_long(scope)
        if is_late:
            self.count_shed(scope, scope["method"], template)
        return is_late

    def has_waited_too_long(self, request: Message) -> bool:
        """Return whether to shed a request, given its ASGI scope or its WSGI environment.

        This also collects the evidence for the next requests. If the request is served, call
        `report_hangup` before it gets its response.
        """
        connection = socket_of(request)
        wait = None if connection is None else wait_in_kernel(connection)
        if not self._settings.trust_request_start:
            if connection is not None and not self._has_seen_socket:
                self._warn_if_hidden(connection)
            return wait is not None and not self._admit_queued(request, connection, wait)

        # A proxy may not pass on that its visitor has hung up, so the budget has to stand in.
        clock, budget = self._kernel.runtime.clock, self._settings.latency_budget
        waited = self._proxy_clock.waited(request, clock.wall())
        if waited >= HARMLESS_WAIT and not (wait and wait.has_hung_up):
            # Under ASGI we may look at one request three times, but it is only one visitor.
            gives_up = waited > budget and _OVERDUE_KEY not in request
            if gives_up:
                request[_OVERDUE_KEY] = True
            wait = Wait(waited, patience=budget if gives_up else inf)
        is_served = wait is None or self._admit_queued(request, connection, wait)
        with self._lock:
            self._proxy_clock.record(waited, is_served, clock.timer(), budget)
        return not is_served

    def _admit_queued(self, request: Message, connection: Any, wait: Wait) -> bool:
        # A load balancer that isn't listed would make one visitor's hangups everybody's.
        sender, proxies = RequestSender.of(request), self._settings.trusted_proxies
        is_forwarded = bool(sender.hops) and sender.hides_client(proxies)
        visitor = client_of(sender.hops[-1] if is_forwarded else sender.client(proxies))
        queue, timer = self._listen_queue, self._kernel.runtime.clock.timer
        budget, admitted_at = self._settings.latency_budget, timer()

        def check_for_hangup() -> None:
            if has_hung_up(connection):
                with self._lock:
                    queue.record_late_hangup(wait, visitor, admitted_at, timer(), budget)

        if connection is not None and wait.seconds < inf and wait.patience == inf:
            request[_HANGUP_CHECK_KEY] = check_for_hangup
        with self._lock:
            return queue.admits(wait, visitor, admitted_at, budget)

    def _warn_if_hidden(self, connection: socket.socket) -> None:
        self._has_seen_socket = True
        if connection.family == socket.AF_UNIX:
            fix = "let the proxy send X-Request-Start, and set http.trust_request_start"
            log_event(self._kernel.runtime.observe, "warning", "http.listen_queue_hidden", fix=fix)

    def _warn_of_skew(self, seconds: float) -> None:
        observe = self._kernel.runtime.observe
        log_event(observe, "warning", "http.proxy_clock_behind", seconds=round(seconds, 1))

    def count_shed(self, request: Message, method: str, template: str | None) -> None:
        """Record that a request gets `REJECTION`. Its `template` is None if no route matches."""
        request[SHED_SCOPE_KEY] = True
        request.pop(_HANGUP_CHECK_KEY, None)
        if (requests := self._kernel.telemetry.recorder.requests) is not None:
            requests.add_shed(f"{method if method in METHODS else '*'} {template or '*'}")

    def admit(self, scope: Message, template: str, target: str = "") -> AdmittedRequest | None:
        """Admit a request, or return None if it must get `REJECTION` as its response.

        Args:
            template: The route, as the metrics name it.
            target: What tells this route from others with the same template.
        """
        key = (scope["method"], template, target)
        route = self._routes.get(key)
        if route is None:
            if len(self._routes) >= ROUTES_MAX:
                del self._routes[next(iter(self._routes))]
            name = f"{scope['method']} {template}"
            shedder = LoadShedder(name, may_share_queue=self._shared_queue.are_many_delayed)
            route = _RouteLoad(shedder, self._shared_queue, partial(self.shed_if_late, template))
            self._routes[key] = route

        recorder = self._kernel.telemetry.recorder
        now = recorder.now()
        budget = self._settings.latency_budget
        admission = route.shedder.admit(now, budget, is_starved=self._kernel.starvation.is_chronic)
        if admission is not None:
            if shared_admission := self._shared_queue.admit(route.latency, now, budget):
                request = AdmittedRequest(route, scope, admission, shared_admission, recorder.now)
                if admission.backlog >= HUNG_REQUESTS:
                    self._warn_if_hung(request, now)
                return request
            admission.discard()  # The route has already counted it.
        self.count_shed(scope, scope["method"], template)
        return None

    def _warn_if_hung(self, request: AdmittedRequest, now: float) -> None:
        """Report a route that has stopped responding, since the metrics only see requests that end.

        We don't shed it, because a route's first long polls look just the same.
        """
        route = request.route
        if route.watched is None or route.watched._paused_at is not None:
            route.watched = request
            return
        silence = now - route.watched._admission.arrival
        if silence < HUNG_AFTER + route.longest or not route.shedder.is_usually_quick:
            return
        if now >= route.warned_at + HUNG_LOG_INTERVAL:
            route.warned_at = now
            log_event(
                self._kernel.runtime.observe,
                "warning",
                "http.route_hung",
                route=route.shedder.name,
                waiting=route.shedder.running,
                seconds=round(silence),
            )
