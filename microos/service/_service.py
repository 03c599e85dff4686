"""A service: a named group of endpoints, declared at import and served once a node is open.

    payments = microos.Service("payments", version="2.0.1")

    @payments.rpc(idempotent=True, timeout=2.0)
    async def charge(order_id: str, card: str, amount_cents: int) -> Receipt: ...

    @payments.on("order.cancelled", group="refunds")
    async def refund(order: Order) -> None: ...

    @payments.check(every=5.0)
    async def bank() -> str | None: ...

    @payments.leader_task
    async def settle() -> None: ...

The decorator returns the function unchanged, so tests can call it directly. An attribute
of the function holds its `Endpoint`, here `payments.charge`.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Iterable, Mapping
from inspect import isasyncgenfunction, isgeneratorfunction, signature
from numbers import Real
from types import MappingProxyType
from typing import Any, TypeVar, get_origin, overload

import msgspec

from microos._base import limits
from microos._base.arguments import require_count, require_seconds, require_str
from microos._base.types import Address
from microos.discovery._record import ServiceRecord, Subscription, is_internal
from microos.event._record import Event
from microos.event._topic import ATTEMPTS, DurableSubscription, Start, check_patterns
from microos.monitor._checks import HealthCheck
from microos.service._endpoint import Endpoint
from microos.service._protection import RateLimit
from microos.service._remote import DECLARATION
from microos.service._types import is_async
from microos.sync._leader_task import LeaderTask

H = TypeVar("H", bound=Callable[..., Any])
"""A handler."""

MESSAGE_TIMEOUT = 60.0
"""[s]"""

M = TypeVar("M", bound=Callable[..., Coroutine[Any, Any, None] | None])
"""A handler of messages."""

C = TypeVar("C", bound=Callable[[], Coroutine[Any, Any, str | None] | str | None])
"""A health check."""

L = TypeVar("L", bound=Callable[..., Any])
"""A leader task."""


class _SubscriberEndpoint(Endpoint):
    """A handler of messages or events. What it returns is ignored."""

    def __init__(self, service: str, handler: Callable[..., Any], timeout: float) -> None:
        super().__init__(service, handler, internal=True, timeout=timeout)
        # An event is sent without its value, so `Event[Order]` is decoded as `Event`.
        self.parameters = tuple(
            msgspec.structs.replace(each, kind=Event) if get_origin(each.kind) is Event else each
            for each in self.parameters
        )
        self._set_arguments()

    def arguments(self, body: bytes, *, is_json: bool = False) -> tuple[Any, ...]:
        """Return the arguments, with the value in the event, which is sent without it."""
        found = super().arguments(body, is_json=is_json)
        if isinstance(found[-1], Event):
            found = (found[0], msgspec.structs.replace(found[-1], value=found[0]))
        return found

    def result(self, value: Any, *, is_json: bool = False) -> bytes:
        return b""


class Service:
    """A named group of endpoints.

    Args:
        name: 1..128 characters, including the dot and the function name of each endpoint.
        version: Calls go to instances of every version, unless they select one or are split
            (`node.routes`).
        labels: Short text pairs that are announced with the service.
        adaptive_limit: Refuse calls while so many run that their callers would give up first. Other
            instances are called instead. Not for handlers that usually need more than half of their
            timeout.

    Raises:
        TypeError: Name or version is not a text.
        ValueError: The name is empty, too long or reserved.
    """

    _is_reserved = False
    """Whether this is a service of microos itself."""

    _passes_errors_through = False
    """Whether microos errors of its handlers reach callers unchanged. Only for services of microos
    whose handlers never raise `UnavailableError` after a side effect."""

    def __init__(
        self,
        name: str,
        *,
        version: str = "0",
        labels: Mapping[str, str] | None = None,
        adaptive_limit: bool = False,
    ) -> None:
        require_str("the name of a service", name)
        require_str("the version of a service", version)
        if is_internal(name) and not self._is_reserved:
            raise ValueError(
                f"the service name {name!r} is reserved for microos itself; choose another name"
            )
        if not 0 < len(name) <= limits.SERVICE_NAME_LENGTH:
            raise ValueError(
                f"a service name has 1..{limits.SERVICE_NAME_LENGTH} characters; found {name!r}"
            )
        self.name = name
        """The name by which callers find the service."""
        self.version = version
        """The version that this instance announces."""
        self.labels: Mapping[str, str] = MappingProxyType(dict(labels or {}))
        """The labels that this instance announces."""
        self.adaptive_limit = adaptive_limit
        """Whether it sheds load when queueing would make calls miss their deadlines."""
        self._endpoints: dict[str, Endpoint] = {}
        self._subscriptions: dict[str, Subscription] = {}
        self._durable: dict[str, DurableSubscription] = {}
        """By function."""
        self._checks: dict[str, HealthCheck] = {}
        self._leader_tasks: dict[str, LeaderTask] = {}
        self._address = Address("", 0)
        """Where an external service listens. Empty: at its node."""

    @classmethod
    def external(
        cls,
        name: str,
        url: str,
        *,
        health: str = "",
        version: str = "0",
        labels: Mapping[str, str] | None = None,
    ) -> Service:
        """Declare an HTTP service that does not use microos, so that all nodes can find it.

            billing = Service.external("billing", "http://10.0.0.9:8080", health="/healthz")

        While a node is open with it, `node.discovery.instances(name)` has an instance with its
        address and the label `url`. If several nodes declare it, each announces an instance.

        Args:
            url: The base URL.
            health: A path below `url` that the node requests every 10 s. The service is critical if
                there is no answer within 2 s, or one with a status above 399. Default: no check.

        Raises:
            TypeError, ValueError: As for any service, or `url` is no HTTP URL.
        """
        from microos.service._external import health_check, parse_address  # Few programs need it.

        require_str("url", url)
        require_str("health", health)
        service = cls(name, version=version, labels={**(labels or {}), "url": url})
        service._address = parse_address(name, url)
        if health:
            service.check(health_check(f"{url.rstrip('/')}/{health.lstrip('/')}"))
        return service

    @property
    def _uses_threads(self) -> bool:
        """Whether some of its functions run in worker threads."""
        functions = [endpoint.handler for endpoint in self._endpoints.values()]
        functions += [check.function for check in self._checks.values()]
        functions += [task.function for task in self._leader_tasks.values()]
        return not all(map(is_async, functions))

    @overload
    def rpc(self, handler: H, /) -> H: ...
    @overload
    def rpc(
        self,
        handler: None = None,
        /,
        *,
        idempotent: bool = ...,
        timeout: float | None = ...,
        rate: float | None = ...,
        burst: int | None = ...,
        shared: bool = ...,
        wait: bool = ...,
        internal: bool = ...,
        scope: str | None = ...,
        public: bool = ...,
    ) -> Callable[[H], H]: ...
    def rpc(
        self,
        handler: Callable[..., Any] | None = None,
        /,
        *,
        idempotent: bool = False,
        timeout: float | None = None,
        rate: float | None = None,
        burst: int | None = None,
        shared: bool = False,
        wait: bool = False,
        internal: bool = False,
        scope: str | None = None,
        public: bool = False,
    ) -> Any:
        """Declare a handler, as `@service.rpc` or `@service.rpc(...)`; return it unchanged.

        Args:
            handler: A function with positional, typed parameters. A `def` function runs in a worker
                thread. If the function yields, it returns a stream. A parameter of type
                `AsyncIterator[T]`, or `Iterator[T]` of a `def` function, takes one.
            idempotent: A second call changes nothing, so a call may be retried and hedged.
            timeout: How long a call may take [s]; None: `settings.rpc.timeout`, or without end if
                the handler yields.
            rate: Calls per second that each instance accepts. Others fail with `OverloadedError`,
                whose fact `retry_after` is the time to wait [s].
            burst: Calls that it accepts at once. Default: those of a tenth of a second.
            shared: All instances together accept `rate` calls per second.
            wait: Calls above the rate wait for their turn, unless their deadline is earlier.
            internal: Do not announce the endpoint to the cluster. It can still be called.
            scope: Only accounts with this scope may call it, such as `orders:write`.
            public: Also callable without a token, unless a rule denies it.

        Raises:
            TypeError: The function cannot be an endpoint, an option needs a rate, or `scope` and
                `public` are given.
            ValueError: The service already has an endpoint of that name, the function is already
                declared, or the timeout is not positive.
        """

        def declare(handler: Callable[..., Any]) -> Callable[..., Any]:
            if scope is not None and public:
                raise TypeError(f"{self.name}: an endpoint with a scope cannot be public")
            limit = None
            if rate is not None:
                if not isinstance(rate, Real):
                    raise TypeError(f"{self.name}: rate must be a number, found {rate!r}")
                burst_size = max(1, round(rate / 10)) if burst is None else burst
                limit = RateLimit(rate, burst_size, shared, wait)
            elif burst is not None or shared or wait:
                raise TypeError(f"{self.name}: burst, shared and wait need a rate")
            endpoint = Endpoint(
                self.name,
                handler,
                idempotent=idempotent,
                timeout=timeout,
                internal=internal,
                limit=limit,
                scope=scope,
                public=public,
            )
            return self._declare(endpoint)

        return declare if handler is None else declare(handler)

    def on(
        self,
        *patterns: str,
        group: str = "",
        timeout: float = MESSAGE_TIMEOUT,
        durable: bool = False,
        attempts: int = ATTEMPTS,
        ordered: bool = True,
        start: Start | None = None,
    ) -> Callable[[M], M]:
        """Declare a handler of messages and events, as `@service.on("order.*")`; return it.

        The handler takes the message, and may take its topic as a second argument. Each message
        (`Node.publish`) and each new event (`Node.event`) is handled at most once, and only while
        the node runs.

        With `durable=True` it gets only events, and the second argument may also be of type
        `microos.Event`. Each event is handled until the handler returns once, also after crashes.

        Args:
            patterns: Topics. `*` replaces one word, `**` any number of words.
            group: Only one subscriber of each group receives a message. Default: this one always
                does. Required with `durable=True`, because the cluster stores the group's progress
                under this name.
            timeout: The handler is cancelled after this time [s].
            durable: Handle events at least once.
            attempts: If the handler raises, it gets the event again after 1, 2, 4 … 60 s. After so
                many attempts the event is published to its topic with `.dlq` at the end.
            ordered: Whether an event waits until earlier ones with the same key are handled.
            start: Where the group starts if it doesn't exist yet: `"earliest"` handles the retained
                events first, and `"latest"` skips them. The default is `"latest"` for platform
                topics (`microos.*`) and `"earliest"` for all others. An existing group always
                resumes where it left off.

        Raises:
            TypeError: The function cannot be a handler, a pattern is not a string, an option needs
                `durable=True`, or a durable handler has no `group`.
            ValueError: An argument is invalid, or the function is already declared.
        """
        if patterns and callable(patterns[0]):
            raise TypeError(f'{self.name}: write @service.on("topic"), with a topic in parentheses')
        check_patterns(patterns)
        require_str("group", group)
        require_count("attempts", attempts)
        if not 1 <= attempts <= limits.EVENT_ATTEMPTS_MAX:
            raise ValueError(
                f"{self.name}: expected 1..{limits.EVENT_ATTEMPTS_MAX} attempts, found {attempts}"
            )
        if start not in (None, "earliest", "latest"):
            raise ValueError(f'{self.name}: start must be "earliest" or "latest", found {start!r}')
        if not durable and (attempts != ATTEMPTS or not ordered or start):
            raise TypeError(f"{self.name}: attempts, ordered and start need durable=True")
        if durable and not group:
            raise TypeError(
                f"{self.name}: the durable handler of {patterns[0]!r} must name its group, as in "
                f'group="{self.name}"; the cluster stores its progress under that name, so choose '
                "one that is unique to this handler and keep it across releases"
            )

        def declare(handler: Callable[..., Any]) -> Any:
            endpoint = _SubscriberEndpoint(self.name, handler, timeout)
            if len(group) > limits.SERVICE_NAME_LENGTH:
                raise ValueError(
                    f"{endpoint.name}: the name of its group has {len(group)} characters, and the "
                    f"limit is {limits.SERVICE_NAME_LENGTH}; pass a shorter one as `group`"
                )
            kinds = [parameter.kind for parameter in endpoint.parameters]
            has_streams = endpoint.yields or endpoint.stream_index is not None
            second = ([], [str], [Event]) if durable else ([], [str])
            if (
                has_streams
                or kinds[:1] == [Event]
                or len(kinds) not in (1, 2)
                or kinds[1:] not in second
            ):
                raise TypeError(
                    f"{endpoint.name}: a handler of messages takes the value first. The second "
                    "argument may be its topic, of type str, or with durable=True the event, of "
                    "type microos.Event. It has no streams"
                )
            self._declare(endpoint)
            if durable:
                self._durable[endpoint.function] = DurableSubscription(
                    endpoint.name, patterns, group, attempts, ordered, start
                )
                return handler
            subscription = Subscription(endpoint.name, patterns, group)
            self._subscriptions[endpoint.function] = subscription
            return handler

        return declare

    @property
    def _subscribers(self) -> tuple[tuple[Endpoint, Subscription], ...]:
        """The handlers of messages declared so far."""
        return tuple((self._endpoints[name], found) for name, found in self._subscriptions.items())

    @property
    def _durable_subscribers(self) -> tuple[tuple[Endpoint, DurableSubscription], ...]:
        """The handlers of durable events declared so far."""
        return tuple((self._endpoints[name], found) for name, found in self._durable.items())

    @overload
    def check(self, function: C, /) -> C: ...
    @overload
    def check(
        self,
        function: None = None,
        /,
        *,
        every: float = ...,
        timeout: float = ...,
        critical: bool = ...,
        fail_after: int = ...,
    ) -> Callable[[C], C]: ...
    def check(
        self,
        function: Callable[[], Any] | None = None,
        /,
        *,
        every: float = 10.0,
        timeout: float = 2.0,
        critical: bool = True,
        fail_after: int = 1,
    ) -> Any:
        """Declare a health check, as `@service.check` or `@service.check(...)`.

        The node runs it at once when it opens, and then at intervals. While a check fails, this
        instance gets no calls, unless no other instance is left.

        Args:
            function: It has no parameters. It returns None if all is well, or a text as a warning:
                the instance then gets half as many calls. If it raises, the check has failed. A
                `def` function runs in a worker thread.
            every: Time from one start to the next, ± 10 % [s].
            timeout: A check that takes longer has failed [s].
            critical: False: a failure is only a warning. Use it for dependencies that all instances
                share. Otherwise, one broken database makes all instances critical at once.
            fail_after: Failures in a row until the state of the check changes. At least 1.

        Raises:
            TypeError: The function has parameters, or a time is no number.
            ValueError: The service already has a check of that name, or a number is too small.
        """
        if function is not None and not callable(function):
            raise TypeError(
                f"a check of {self.name!r} got {function!r}, and needs a function; write "
                "@service.check() above a function, whose name is that of the check"
            )
        require_seconds("every", every)
        require_seconds("timeout", timeout)
        if not (every > 0.0 and timeout > 0.0 and fail_after >= 1):
            raise ValueError(
                f"a check of {self.name!r} needs every and timeout above 0 s and a fail_after of "
                f"at least 1; found {every}, {timeout} and {fail_after}"
            )

        def declare(function: Callable[[], Any]) -> Callable[[], Any]:
            name = function.__name__
            if signature(function).parameters:
                raise TypeError(
                    f"the check {self.name}.{name} has parameters, but nothing can pass arguments; "
                    "remove them"
                )
            if name in self._checks:
                raise ValueError(
                    f"service {self.name!r} already has a check {name!r}; rename one of the "
                    "functions"
                )
            self._checks[name] = HealthCheck(
                self.name, name, function, every, timeout, critical, fail_after
            )
            return function

        return declare if function is None else declare(function)

    def leader_task(self, function: L) -> L:
        """Declare a function that runs on one instance of the service at a time.

        It runs while the nodes are open. If its node stops, crashes or is cut off, or if it ends or
        raises, another instance starts it. `node.sync.leader_of("SERVICE.FUNCTION")` tells where it
        runs.

        Args:
            function: It has no parameters, or takes the `Lease` of its leadership. An `async def`
                function is cancelled before another instance starts. A `def` function runs in a
                worker thread and cannot be cancelled: it must call `lease.check()` regularly.
                A stopping node keeps the leadership until the function has ended, for at most
                `shutdown.grace_period`.

        Raises:
            TypeError: This is no function, or it has more than one parameter.
            ValueError: The service already has a leader task of that name.
        """
        if not callable(function):
            raise TypeError(
                f"leader_task of {self.name!r} got {function!r}, and needs a function; write "
                "@service.leader_task without parentheses"
            )
        name = function.__name__
        if isgeneratorfunction(function) or isasyncgenfunction(function):
            raise TypeError(
                f"the leader task {self.name}.{name} yields, so it would never run; remove `yield`"
            )
        if len(signature(function).parameters) > 1:
            raise TypeError(
                f"the leader task {self.name}.{name} has several parameters; it can only take the "
                "lease, so remove the others"
            )
        if name in self._leader_tasks:
            raise ValueError(
                f"service {self.name!r} already has a leader task {name!r}; rename one of the "
                "functions"
            )
        self._leader_tasks[name] = LeaderTask(self.name, name, function)
        return function

    def _declare(self, endpoint: Endpoint) -> Callable[..., Any]:
        handler = endpoint.handler
        if endpoint.function in self._endpoints:
            raise ValueError(
                f"service {self.name!r} already has an endpoint {endpoint.function!r}; "
                "rename one of the functions"
            )
        declared = getattr(handler, DECLARATION, None)
        if declared is not None:
            raise ValueError(
                f"cannot declare {endpoint.name}: the function is already declared as "
                f"{declared.name}; declare a second function that calls it"
            )
        setattr(handler, DECLARATION, endpoint)
        self._endpoints[endpoint.function] = endpoint
        return handler

    def __repr__(self) -> str:
        return f"<Service {self.name} {self.version}: {', '.join(self._endpoints)}>"


def service_records(services: Iterable[Service]) -> tuple[ServiceRecord, ...]:
    """Return the records to announce for these services, without internal endpoints."""
    found: list[ServiceRecord] = []
    for service in services:
        listed = [endpoint for endpoint in service._endpoints.values() if not endpoint.internal]
        found.append(
            ServiceRecord(
                service.name,
                service.version,
                service._address.port,
                labels=dict(service.labels),
                endpoints=tuple(endpoint.function for endpoint in listed),
                schemas={endpoint.function: endpoint.schema for endpoint in listed},
                subscriptions=tuple(subscription for _, subscription in service._subscribers),
                host=service._address.host,
            )
        )
    return tuple(found)
