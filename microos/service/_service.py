"""Services: named groups of endpoints, declared at import time and served once a node is open.

    payments = microos.Service("payments", version="2.0.1")

    @payments.rpc(idempotent=True, timeout=2.0)
    async def charge(order_id: str, card: str, amount_cents: int) -> Receipt: ...

    @payments.on("order.cancelled", group="refunds", durable=True)
    async def refund(order: Order) -> None: ...

    @payments.check(every=5.0)
    async def bank() -> str | None: ...

    @payments.leader_task
    async def settle() -> None: ...

Each decorator except `lifespan` returns the original function, so tests can call it directly. An
RPC handler's `Endpoint`, such as `payments.charge`, is stored as an attribute of the function.

Threads: any. Nodes only read a service.
"""

from collections.abc import (
    AsyncIterator,
    Callable,
    Coroutine,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
)
from inspect import isasyncgenfunction, isgeneratorfunction
from math import inf
from numbers import Real
from types import MappingProxyType
from typing import Any, Literal, Unpack, overload

from microos._base import limits
from microos._base.failures.excerpts import quoted
from microos._base.python.arguments import require_count, require_seconds, require_str
from microos._base.python.signatures import signature_of
from microos._base.security.scopes import check_scope_name
from microos._base.values import Codec
from microos._endpoints.endpoint import Endpoint
from microos._endpoints.protection import RateLimit
from microos._endpoints.remote import DECLARATION
from microos.discovery._record import (
    DEFAULT_OPTIONS,
    EndpointOptions,
    ServiceRecord,
    Subscription,
    is_internal,
)
from microos.discovery._registration import Registration, validate
from microos.errors import MicroosError
from microos.event._topic import (
    ATTEMPTS,
    DurableSubscription,
    StartPosition,
    check_patterns,
    check_publishable,
)
from microos.monitor._checks import HealthCheck
from microos.router._retries.retry import TRANSIENT
from microos.service._current import Resource
from microos.service._declared_event import DeclaredEvent
from microos.service._subscriber import SubscriberEndpoint
from microos.settings import TaskSettings
from microos.sync._leader_task import LeaderTask
from microos.task._functions.context import TaskContext, task_contexts
from microos.task._functions.function import TaskEndpoint, TaskOptions, resolve_options, takes_tick
from microos.task._schedules.cron import CronSchedule

MESSAGE_TIMEOUT = 60.0
"""The default timeout for message handlers, in seconds."""

_EVENTS = "__microos_events__"
"""Gives a handler its service's events, because a task's child process imports only the handler."""


class Service:
    """A named group of RPC endpoints, message handlers, tasks, health checks and lifespan hooks.

    Declare handlers with the service's decorators, then pass the service to `open`. Every node that
    is opened with the service hosts one instance of it.

    Args:
        name: The service name, 1 to 128 characters long. The same limit applies to each full
            endpoint name, `service.function`.
        version: The version to announce. Defaults to `"0"`. Calls are balanced across all versions,
            unless the caller requests a specific version or you split the traffic with
            `node.routes`.
        labels: Optional string key-value pairs to announce, which callers can use to select
            instances.
        shed_load: Whether an instance refuses the calls that it can't finish in time, with
            `OverloadedError`, before their handlers start. Defaults to True. Without it, calls
            queue until they time out, except for those of other clusters, which yield to yours.
        task_defaults: A dict of `microos.task.TaskOptions`, such as `{"attempts": 3}`, for each
            task and cron job that doesn't set them itself. Empty by default.

    Raises:
        TypeError: If `name` or `version` is not a string, or a task option is unknown or mistyped.
        ValueError: If `name` is empty, too long or reserved, or a task option is out of range.

    Example:
        >>> greeter = microos.Service("greeter", version="1.0")
        >>> @greeter.rpc(idempotent=True)
        ... async def greet(name: str) -> str:
        ...     return f"Hello, {name}!"
        >>> async with microos.aio.open(greeter) as node:
        ...     print(await node.call(greet, "Ann"))
        Hello, Ann!
    """

    _is_reserved = False
    """Whether this is one of microos's internal services."""

    _is_announced = True
    """False for the copy of a service that runs its tasks in a child process."""

    _is_protocol = False
    """Whether only microos itself may call the endpoints, whose handlers authorize the actor."""
    _passes_errors_through = False
    """Whether microos errors raised by handlers reach the caller unchanged. This is safe only for
    internal services whose handlers never raise `UnavailableError` after causing a side effect.
    """

    def __init__(
        self,
        name: str,
        *,
        version: str = "0",
        labels: Mapping[str, str] | None = None,
        shed_load: bool = True,
        task_defaults: TaskOptions | None = None,
    ) -> None:
        require_str("the service name", name)
        require_str("the service version", version)
        if is_internal(name) and not self._is_reserved:
            raise ValueError(
                f"the service name {name!r} is reserved for internal use; choose another name"
            )
        if not 0 < len(name) <= limits.SERVICE_NAME_LENGTH:
            raise ValueError(
                f"expected a service name of 1 to {limits.SERVICE_NAME_LENGTH} characters, got "
                f"{quoted(name)}"
            )

        self.name: str = name
        """The name by which callers find the service."""
        self.version: str = version
        """The version that this instance announces."""
        self.labels: Mapping[str, str] = MappingProxyType(dict(labels or {}))
        """The labels that this instance announces."""
        self.shed_load: bool = shed_load
        """Whether the service sheds load when queueing would make calls miss their deadlines."""
        self._task_defaults: TaskOptions = {**(task_defaults or {})}
        resolve_options(self._task_defaults)  # A mistake should raise here, and not at some task.

        # What the decorators have declared so far.
        self._endpoints: dict[str, Endpoint] = {}
        """The RPC endpoints, subscribers and tasks, which share one set of function names."""
        self._subscriptions: dict[str, Subscription] = {}
        """The subscriptions to transient messages, keyed by function name."""
        self._durable_subscriptions: dict[str, DurableSubscription] = {}
        """The durable subscriptions, keyed by function name."""
        self._events: dict[str, DeclaredEvent] = {}
        """What the service publishes, by topic."""
        self._schedules: list[tuple[Endpoint, CronSchedule]] = []
        """The tasks that were declared with `cron`, each with its schedule."""
        self._checks: dict[str, HealthCheck] = {}
        self._leader_tasks: dict[str, LeaderTask] = {}
        self._resources: list[Resource[Any]] = []
        """The lifespan hooks, in the order in which they start."""
        self._external: Registration | None = None
        """The server to register, if `external` created this service."""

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
        """Declare an HTTP service that doesn't use microos, so that every node can discover it.

        The server is registered by the time the node is ready, and is removed once no running node
        declares it. Nodes that declare the same URL share one instance, except that a loopback URL
        gives one for each machine. The service can't have handlers or checks of its own.

        Args:
            name: The service name.
            url: The base URL, such as `"http://10.0.0.9:8080"`.
            health: A path under `url` that is checked every 10 seconds, and must respond with a
                2xx status within a third of that time. By default there is no health check.
            version: The version to announce. Defaults to `"0"`.
            labels: Optional string key-value pairs to announce.

        Returns:
            A `Service` to pass to `open`.

        Raises:
            TypeError: If `name`, `url`, `health` or `version` is not a string.
            ValueError: If `name` is invalid or `url` is not an HTTP URL without credentials.

        Example:
            >>> billing = microos.Service.external("billing", "http://127.0.0.1:8080")
            >>> await node.wait_ready()
            >>> node.discovery.instances("billing")[0].url
            'http://127.0.0.1:8080'
        """
        require_str("url", url)
        require_str("health", health)
        service = cls(name, version=version, labels=labels)
        path = f"/{health.lstrip('/')}" if health else ""
        service._external = Registration(name, "", url, version, dict(service.labels), path)
        validate(service._external)
        service._is_announced = False
        return service

    @overload
    def rpc[H: Callable[..., Any]](self, handler: H, /) -> H: ...
    @overload
    def rpc[H: Callable[..., Any]](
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
        rate_key: str | Callable[..., object] | None = ...,
        internal: bool = ...,
        scope: str | None = ...,
        public: bool = ...,
        raises: Sequence[type[MicroosError]] = ...,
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
        rate_key: str | Callable[..., object] | None = None,
        internal: bool = False,
        scope: str | None = None,
        public: bool = False,
        raises: Sequence[type[MicroosError]] = (),
    ) -> Any:
        """Declare an RPC endpoint. Use it as `@service.rpc` or `@service.rpc(...)`.

        The endpoint is named `service.function`. Its arguments and result are validated against the
        handler's annotations. An `async def` handler is cancelled if the call times out or is
        cancelled by the caller.

        Args:
            handler: A function with annotated parameters and an annotated result. `def`
                functions run in a worker thread. A generator streams its results, and a parameter
                of type `AsyncIterator[T]` (`Iterator[T]` in a `def` function) receives a stream.
            idempotent: Whether a call can be repeated without additional side effects, which makes
                it safe to retry and hedge. Defaults to False.
            timeout: The default timeout for calls, in seconds. If None, the `rpc.timeout` setting
                applies, except to streaming calls, which then have no timeout.
            rate: A rate limit in calls per second per instance. Excess calls fail with
                `OverloadedError`, whose `facts["retry_after"]` is the number of seconds to wait. By
                default there is no limit.
            burst: The largest burst of calls to admit. Defaults to a tenth of `rate`, but at least
                1.
            shared: Whether `rate` applies to all instances combined. Defaults to False.
            wait: Whether excess calls are delayed instead of rejected, as long as their deadline
                allows. Defaults to False.
            rate_key: Gives each key a rate limit of its own. Pass the name of a parameter, a
                function that takes some of the handler's parameters by name and returns the key,
                `"@account"` for the authenticated account, or `"@service"` for the calling service.
                By default, all calls share one limit.
            internal: Whether to hide the endpoint from service discovery. A hidden endpoint can
                still be called. Defaults to False.
            scope: A scope that the caller's account must have, such as `"orders:write"`. By default
                none is required.
            public: Whether to allow unauthenticated calls, unless an authorization rule denies
                them. Defaults to False.
            raises: Your own error classes that belong to the endpoint's contract. A rejection
                reaches the caller even if it isn't listed. Empty by default.

        Returns:
            The handler itself, so you can still call it directly; or a decorator, if `handler` is
            omitted.

        Raises:
            TypeError: If the function isn't a valid handler, if `burst`, `shared`, `wait` or
                `rate_key` is given without `rate`, if `rate_key` names an unknown parameter, or if
                both `scope` and `public` are given.
            ValueError: If the service already has an endpoint with that name, the function is
                already declared, or the timeout isn't positive.

        Example:
            >>> stock = microos.Service("stock")
            >>> @stock.rpc(idempotent=True, timeout=2.0)
            ... async def count(item: str) -> int:
            ...     return {"book": 5}.get(item, 0)
            >>> await node.call(count, "book")
            5
        """

        def declare[H: Callable[..., Any]](decorated: H) -> H:
            if scope is not None and public:
                raise TypeError(f"{self.name}: an endpoint with a scope cannot be public")
            if scope:
                check_scope_name(scope)
            limit = self._rate_limit(rate, burst=burst, shared=shared, wait=wait, key=rate_key)
            endpoint = Endpoint(
                self.name,
                decorated,
                idempotent=idempotent,
                timeout=timeout,
                internal=internal,
                limit=limit,
                scope=scope,
                public=public,
                raises=raises,
            )
            _check_catchable(endpoint)
            self._add_endpoint(endpoint)
            return decorated

        return declare if handler is None else declare(handler)

    def _rate_limit(
        self,
        rate: float | None,
        burst: int | None,
        shared: bool,
        wait: bool,
        key: str | Callable[..., object] | None,
    ) -> RateLimit | None:
        """Validate the rate-limiting options of `rpc`, and return None if there is no limit."""
        if rate is None:
            if burst is not None or shared or wait:
                raise TypeError(f"{self.name}: `burst`, `shared` and `wait` require `rate`")
            if key is not None:
                raise TypeError(f"{self.name}: `rate_key` requires `rate`")
            return None
        if not isinstance(rate, Real):
            raise TypeError(f"{self.name}: rate must be a number, got {rate!r}")
        if burst is None:
            burst = max(1, round(rate / 10))
        return RateLimit(rate=rate, burst=burst, shared=shared, wait=wait, key=key)

    def on[M: Callable[..., Coroutine[Any, Any, None] | None]](
        self,
        *patterns: str,
        group: str = "",
        timeout: float = MESSAGE_TIMEOUT,
        durable: bool | None = None,
        attempts: int = ATTEMPTS,
        ordered: bool = True,
        start: StartPosition | None = None,
    ) -> Callable[[M], M]:
        """Return a decorator that subscribes a handler to topics, as in `@service.on("order.*")`.

        The handler receives the published value and, if it has a second parameter, the topic.
        Without a group, or with `durable=False`, delivery is at most once: the handler sees the
        messages (`Node.publish`) and events (`Node.events`) that are published while its node is
        running.

        With `durable=True`, the handler receives only events, and delivery is at least once, even
        across crashes. A durable handler can annotate its second parameter as `microos.Event` to
        receive the whole event instead of the topic.

        Args:
            patterns: One or more topic patterns, in which `*` matches one word and `**` any number
                of words.
            group: The consumer group. Each message is delivered to only one subscriber per group;
                without a group, every instance receives every message. Required with
                `durable=True`, because the cluster stores the group's offsets under this name.
            timeout: Seconds after which the handler is cancelled. Defaults to 60.
            durable: Whether to handle events at least once. A handler with a `group` must say
                which it wants, and for others the default is False.
            attempts: How many times to try an event before publishing it to the dead-letter topic,
                which is named after the event's topic with the suffix `.dlq`. Retries back off
                exponentially from 1 to 60 seconds. Defaults to 20.
            ordered: Whether events with the same key are handled one at a time, in order. Defaults
                to True.
            start: Where the group starts if it doesn't exist yet: `"earliest"` handles the retained
                events first, and `"latest"` skips them. The default is `"latest"` for platform
                topics (`microos.*`) and `"earliest"` for all others. An existing group always
                resumes where it left off.

        Raises:
            TypeError: If the function isn't a valid handler, a pattern is not a string, `attempts`,
                `ordered` or `start` is given without `durable=True`, a durable handler has no
                `group`, or a `group` is given without `durable`.
            ValueError: If an argument is invalid or the function is already declared.

        Example:
            >>> mailer = microos.Service("mailer")
            >>> mails = asyncio.Queue()
            >>> @mailer.on("order.placed", group="mailer", durable=True)
            ... async def send_confirmation(order_id: str) -> None:
            ...     await mails.put(f"Thank you for order {order_id}")
            >>> _ = await node.events.topic("order.placed").publish("o-1")
            >>> await mails.get()
            'Thank you for order o-1'
        """
        if patterns and callable(patterns[0]):  # The decorator was used without parentheses.
            raise TypeError(
                f'{self.name}: @service.on requires a topic argument; use @service.on("topic")'
            )
        check_patterns(patterns)
        require_str("group", group)
        self._check_attempts(attempts)
        if start not in (None, "earliest", "latest"):
            raise ValueError(f'{self.name}: start must be "earliest" or "latest", got {start!r}')

        has_durable_options = attempts != ATTEMPTS or not ordered or start is not None
        if has_durable_options and not durable:
            raise TypeError(f"{self.name}: attempts, ordered and start require durable=True")
        if group and durable is None:
            # A group suggests Kafka's guarantee, and a handler that lacks it passes every test in
            # which nothing raises or restarts.
            raise TypeError(
                f"{self.name}: the handler for {patterns[0]!r} has a group, so it must choose a "
                "guarantee; pass durable=True to handle each event at least once, or durable=False "
                "to get messages and events at most once; for a handler that has run before, pass "
                'durable=False, or durable=True, start="latest", so that it doesn\'t replay the '
                "events that it has already handled"
            )
        if durable and not group:
            raise TypeError(
                f"{self.name}: the durable handler for {patterns[0]!r} requires a consumer group, "
                f'such as group="{self.name}"; offsets are stored under the group name, so it '
                "must be unique to this handler and stable across releases"
            )

        def declare(handler: M) -> M:
            endpoint = SubscriberEndpoint(self.name, handler, timeout)
            _check_group_length(endpoint, group)
            endpoint.check_signature(is_durable=bool(durable))

            # The endpoint runs the handler, and the subscription says what is delivered to it.
            self._add_endpoint(endpoint)
            if durable:
                self._durable_subscriptions[endpoint.function] = DurableSubscription(
                    name=endpoint.name,
                    patterns=patterns,
                    group=group,
                    attempts=attempts,
                    ordered=ordered,
                    start=start,
                )
            else:
                subscription = Subscription(endpoint.name, patterns, group)
                self._subscriptions[endpoint.function] = subscription
            return handler

        return declare

    def publishes(self, topic: str, type: Any) -> None:
        """Declare the type of the events or messages that this service publishes to a topic.

        The event becomes part of the service's contract. Whatever a node with this service
        publishes to the topic is validated as that type, and carries only its fields.

        Args:
            topic: A dot-separated name, such as `order.placed`, without wildcards.
            type: The type of the values.

        Raises:
            TypeError: If the type isn't supported.
            ValueError: If the topic is invalid, or the service has already declared it.

        Example:
            >>> orders = microos.Service("orders")
            >>> orders.publishes("order.placed", int)
            >>> await node.events.topic("order.placed").publish(995, id="o-1")
            'o-1'
        """
        check_publishable(topic)
        if topic in self._events:
            raise ValueError(f"service {self.name!r} already declares the event {topic!r}")
        self._events[topic] = DeclaredEvent(topic, type)

    @overload
    def task[H: Callable[..., Any]](self, function: H, /) -> H: ...
    @overload
    def task[H: Callable[..., Any]](
        self,
        function: None = None,
        /,
        *,
        name: str | None = ...,
        raises: Sequence[type[MicroosError]] = ...,
        **options: Unpack[TaskOptions],
    ) -> Callable[[H], H]: ...
    def task(
        self,
        function: Callable[..., Any] | None = None,
        /,
        *,
        name: str | None = None,
        raises: Sequence[type[MicroosError]] = (),
        **options: Unpack[TaskOptions],
    ) -> Any:
        """Declare a background task. Use it as `@service.task` or `@service.task(...)`.

        The task is named `service.function`, and you pass the function to `node.tasks.enqueue`. An
        instance of the service runs it at least once, even across crashes, so make it idempotent.

        Args:
            function: A function whose arguments and result are validated against its annotations,
                where it has any. Raise `RejectedError` to fail without further attempts, or
                `microos.task.RetryLater` to choose the delay before the next one.
            name: Takes the place of the function's name, so that you can rename the function while
                its tasks are waiting. Defaults to the function's name.
            raises: Your own error classes that are ordinary outcomes, such as a declined card. They
                belong to the contract, and cause no error log, finding or alert. Empty by default.
            **options: Any of the `microos.task.TaskOptions`, such as `attempts`, `retry_on` and
                `timeout`. They default to the service's `task_defaults`.

        Returns:
            The function itself, so you can still call it directly; or a decorator, if `function` is
            omitted.

        Raises:
            TypeError: If the function is invalid or uses streams, or an option is unknown.
            ValueError: If an option is out of range, or the function is already declared.

        Example:
            >>> mailer = microos.Service("mailer")
            >>> @mailer.task(attempts=5, timeout=30.0, rate=10)
            ... async def send_mail(address: str) -> str:
            ...     return f"sent to {address}"
            >>> handle = await node.tasks.enqueue(send_mail, "ann@example.com")
            >>> await handle.result()
            'sent to ann@example.com'
        """
        _check_name_option(name)
        options = self._with_task_defaults(options)

        def declare[H: Callable[..., Any]](decorated: H) -> H:
            self._add_endpoint(TaskEndpoint(self.name, decorated, name, options, raises))
            return decorated

        return declare if function is None else declare(function)

    def cron[H: Callable[..., Any]](
        self,
        expression: str,
        *,
        timezone: str | None = None,
        overlap: Literal["skip", "allow"] = "skip",
        catch_up: float = inf,
        name: str | None = None,
        **options: Unpack[TaskOptions],
    ) -> Callable[[H], H]:
        """Return a decorator that declares a task and enqueues it on a schedule.

        Each tick is enqueued once in the whole cluster, and then runs at least once, like any other
        task. If the function's first parameter is annotated as `datetime`, it receives the tick, in
        UTC. Any other parameters need defaults. Requires the `cron` extra.

        Args:
            expression: A crontab(5) expression, `MINUTE HOUR DAY-OF-MONTH MONTH DAY-OF-WEEK`,
                optionally preceded by a field for the second, or a nickname such as `@daily`.
            timezone: The IANA name of the expression's time zone. Defaults to `TIME_ZONE` in a
                project with the Django app, and to UTC elsewhere. A fixed time of day runs once
                even if daylight saving time skips or repeats it.
            overlap: What to do with a tick while an earlier run is queued or running: `"skip"` it,
                which is the default, or `"allow"` both to run.
            catch_up: How many seconds late a tick may be enqueued, at least 10. After an outage,
                only the last missed tick runs. By default it runs however late it is.
            name: As for `task`. Defaults to the function's name.
            **options: As for `task`.

        Raises:
            TypeError: If the function isn't a valid task, or has other required parameters.
            ValueError: If the expression, the time zone or another option is invalid.
            ImportError: If the `cron` extra isn't installed.

        Example:
            >>> from datetime import datetime
            >>> reports = microos.Service("reports")
            >>> @reports.cron("0 3 * * *", timezone="Europe/Berlin")
            ... async def close_books(tick: datetime) -> None:
            ...     print(f"closing the books at {tick}")
        """
        schedule = CronSchedule(
            self.name, expression, timezone=timezone, overlap=overlap, catch_up=catch_up
        )
        _check_name_option(name)
        options = self._with_task_defaults(options)

        def declare(function: H) -> H:
            endpoint = TaskEndpoint(self.name, function, name, options)
            _check_schedulable(endpoint)
            self._add_endpoint(endpoint)
            self._schedules.append((endpoint, schedule))
            return function

        return declare

    def _with_task_defaults(self, own: TaskOptions) -> TaskOptions:
        """Add the service's defaults to a task's options. Raise if they rule out its retries."""
        options = self._task_defaults | own
        resolved, _ = resolve_options(options)
        asks_for_retries = own.get("attempts", 1) > 1 or own.get("retry_on")
        if asks_for_retries and resolved.at_most_once and "at_most_once" not in own:
            raise ValueError(
                f"{self.name}: this task would never be retried, because task_defaults has "
                "at_most_once; pass at_most_once=False too"
            )
        return options

    def _check_attempts(self, attempts: int) -> None:
        require_count("attempts", attempts)
        if not 1 <= attempts <= limits.EVENT_ATTEMPTS_MAX:
            raise ValueError(
                f"{self.name}: attempts must be between 1 and {limits.EVENT_ATTEMPTS_MAX}, got "
                f"{attempts}"
            )

    @property
    def _subscribers(self) -> tuple[tuple[Endpoint, Subscription], ...]:
        """The message handlers declared so far."""
        return tuple((self._endpoints[name], each) for name, each in self._subscriptions.items())

    @property
    def _durable_subscribers(self) -> tuple[tuple[Endpoint, DurableSubscription], ...]:
        """The durable event handlers declared so far."""
        return tuple(
            (self._endpoints[name], each) for name, each in self._durable_subscriptions.items()
        )

    @property
    def _tasks(self) -> tuple[TaskEndpoint, ...]:
        """The background tasks declared so far, including the scheduled ones."""
        return tuple(each for each in self._endpoints.values() if isinstance(each, TaskEndpoint))

    @overload
    def check[C: Callable[[], Coroutine[Any, Any, str | None] | str | None]](
        self, function: C, /
    ) -> C: ...
    @overload
    def check[C: Callable[[], Coroutine[Any, Any, str | None] | str | None]](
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
        """Declare a health check. Use it as `@service.check` or `@service.check(...)`.

        The node runs the check once at startup and then periodically. While a check is failing,
        this instance receives calls only if no other instance is available.

        Args:
            function: A function without parameters. It returns None if healthy, returns a string to
                report a warning (which halves the instance's traffic), or raises to fail. `def`
                functions run in a worker thread.
            every: Seconds between the starts of consecutive runs, with ±10% jitter. Defaults to 10.
            timeout: Seconds after which a run counts as failed. Defaults to 2.
            critical: If False, a failure is only a warning. Pass False for dependencies that all
                instances share, so that one broken database doesn't mark every instance as
                critical. Defaults to True.
            fail_after: The number of consecutive failures needed to change the check's state.
                Defaults to 1.

        Returns:
            The function itself, or a decorator if `function` is omitted.

        Raises:
            TypeError: If the function has parameters, or `every` or `timeout` is not a number.
            ValueError: If the service already has a check with that name, or a number isn't
                positive.

        Example:
            >>> import shutil
            >>> uploads = microos.Service("uploads")
            >>> @uploads.check(every=30.0)
            ... def disk_space() -> str | None:
            ...     return "disk almost full" if shutil.disk_usage(".").free < 10**9 else None
        """
        if function is not None and not callable(function):
            raise TypeError(
                f"a health check for {self.name!r} must be a function, got {function!r}; use "
                "@service.check() as a decorator (the check's name is derived from the function "
                "name)"
            )
        require_seconds("every", every)
        require_seconds("timeout", timeout)
        if not (every > 0.0 and timeout > 0.0 and fail_after >= 1):
            raise ValueError(
                f"a health check for {self.name!r} requires a positive `every` and `timeout` and a "
                f"`fail_after` of at least 1, got {every}, {timeout} and {fail_after}"
            )

        def declare(function: Callable[[], Any]) -> Callable[[], Any]:
            name = function.__name__
            if signature_of(function).parameters:
                raise TypeError(f"health check {self.name}.{name} must not take any parameters")
            if name in self._checks:
                raise ValueError(
                    f"service {self.name!r} already defines a health check named {name!r}; rename "
                    "one of the functions"
                )
            self._checks[name] = HealthCheck(
                service=self.name,
                name=name,
                function=function,
                every=every,
                timeout=timeout,
                critical=critical,
                fail_after=fail_after,
            )
            return function

        return declare if function is None else declare(function)

    def leader_task[L: Callable[..., Any]](self, function: L) -> L:
        """Declare a background task that runs on only one instance of the service at a time.

        The service's instances elect a leader, which runs the task. Another instance takes over if
        the leader stops, crashes or is cut off by a network partition, or if the function returns
        or raises an exception. Use `node.sync.leader_of("SERVICE.FUNCTION")` to find out which node
        is running the task. An instance with a critical health check or a traffic share of 0 hands
        the task to a better one, if there is any.

        Args:
            function: A function that takes no arguments or just the leadership's `Lease`. An `async
                def` function is cancelled before another instance takes over. A `def` function runs
                in a worker thread and can't be cancelled, so it must call `lease.check()`
                regularly. A node that is shutting down retains leadership until the function exits
                or `shutdown.grace_period` elapses.

        Returns:
            The function itself.

        Raises:
            TypeError: If `function` isn't callable, is a generator, or has more than one parameter.
            ValueError: If the service already has a leader task with that name.

        Example:
            >>> billing = microos.Service("billing")
            >>> @billing.leader_task
            ... async def send_invoices() -> None:
            ...     while True:
            ...         print("sending invoices")
            ...         await asyncio.sleep(3600)
        """
        if not callable(function):
            raise TypeError(
                f"a leader task for {self.name!r} must be a function, got {function!r}; use "
                "@service.leader_task without parentheses"
            )
        name = function.__name__
        if isgeneratorfunction(function) or isasyncgenfunction(function):
            raise TypeError(
                f"the leader task {self.name}.{name} must not be a generator; remove `yield`"
            )
        if len(signature_of(function).parameters) > 1:
            raise TypeError(
                f"the leader task {self.name}.{name} has too many parameters; expected at most "
                "one (the lease)"
            )
        if name in self._leader_tasks:
            raise ValueError(
                f"service {self.name!r} already defines a leader task named {name!r}; rename one "
                "of the functions"
            )

        self._leader_tasks[name] = LeaderTask(self.name, name, function)
        return function

    def lifespan[V](self, function: Callable[[], AsyncIterator[V] | Iterator[V]]) -> Resource[V]:
        """Declare a startup and shutdown hook, which can provide a resource to the handlers.

        `open` runs the function up to its `yield` before it announces the node's services or runs
        any of their other functions. The rest runs at shutdown, once the node has drained. Hooks
        start in the order of declaration and finish in reverse order, and they can use
        `current_node()` in both phases.

        Hooks never run without the cluster's config. If the node can get no copy of it within two
        seconds, `open` returns and the hooks run once it arrives. A failure then stops the node.

        If a hook raises before its `yield`, the hooks that have started are finished and `open`
        raises that exception. An aborted shutdown cancels the hook at its `yield`, so use `with` or
        `finally` for cleanup that must always run.

        Args:
            function: A generator function without parameters that yields once. A `def` function
                runs in a thread of its own.

        Returns:
            A `Resource`, whose `get()` returns the yielded value.

        Raises:
            TypeError: If `function` isn't a generator function, or has parameters.

        Example:
            >>> stock = microos.Service("stock")
            >>> @stock.lifespan
            ... async def shelves():
            ...     print("opening")
            ...     yield {"book": 5}
            ...     print("closing")
            >>> @stock.rpc
            ... async def count(item: str) -> int:
            ...     return shelves.get()[item]
            >>> async with microos.aio.open(stock) as node:
            ...     print(await node.call(count, "book"))
            opening
            5
            closing
        """
        name = f"{self.name}.{getattr(function, '__name__', function)}"
        if not (isgeneratorfunction(function) or isasyncgenfunction(function)):
            raise TypeError(
                f"the lifespan hook {name} must be a generator function; put `yield` between its "
                "startup and shutdown code, and don't decorate it with `contextmanager`"
            )
        if signature_of(function).parameters:
            raise TypeError(
                f"the lifespan hook {name} must not take any parameters; call "
                "microos.current_node() to get the node"
            )
        resource = Resource[V](self.name, function)
        self._resources.append(resource)
        return resource

    def _add_endpoint(self, endpoint: Endpoint) -> None:
        """Add an endpoint to the service, and attach it to its handler for callers to find."""
        handler = endpoint.handler
        if endpoint.function in self._endpoints:
            raise ValueError(
                f"service {self.name!r} already defines an endpoint named {endpoint.function!r}; "
                "rename one of the functions"
            )
        declared = getattr(handler, DECLARATION, None)
        if declared is not None:
            raise ValueError(
                f"cannot declare {endpoint.name}: the function is already declared as "
                f"{declared.name}; define a separate wrapper function"
            )
        endpoint.is_stub = False
        setattr(handler, DECLARATION, endpoint)
        setattr(handler, _EVENTS, self._events)
        self._endpoints[endpoint.function] = endpoint

    def __repr__(self) -> str:
        return f"<Service {self.name} {self.version}: {', '.join(self._endpoints)}>"


def _check_catchable(endpoint: Endpoint) -> None:
    for kind in endpoint.raises:
        if issubclass(kind, TRANSIENT):
            raise TypeError(
                f"{endpoint.name}: callers cannot catch {kind.__name__}, because a transient error "
                "arrives as the cause of a RemoteError; derive it from microos.RejectedError"
            )


def _check_group_length(subscriber: Endpoint, group: str) -> None:
    if len(group) > limits.SERVICE_NAME_LENGTH:
        raise ValueError(
            f"{subscriber.name}: the group name must be at most {limits.SERVICE_NAME_LENGTH} "
            f"characters long, got {len(group)}"
        )


def _check_name_option(name: str | None) -> None:
    if name is None:
        return
    require_str("name", name)
    if not name or "." in name:
        raise ValueError(
            f"name must be a word without dots, got {name!r}; the service's name is added to it"
        )


def _check_schedulable(task: TaskEndpoint) -> None:
    """Raise `TypeError` if a task needs any argument but the tick, which is all that it gets."""
    other_parameters = task.parameters[1:] if takes_tick(task) else task.parameters
    for parameter in other_parameters:
        if parameter.required:
            raise TypeError(
                f"{task.name}: a schedule has no value for the parameter {parameter.name!r}; "
                "give it a default, or, to receive the tick, make it the first positional "
                "parameter and annotate it as datetime"
            )


def unannounced_service(
    name: str, version: str, tasks: Iterable[TaskEndpoint], resources: Iterable[Resource[Any]]
) -> Service:
    """Return a service with which a child process can run some tasks, but offers nothing."""
    service = Service(name, version=version)
    service._is_announced = False
    service._endpoints = {task.function: task for task in tasks}
    for task in service._tasks:
        service._events |= getattr(task.handler, _EVENTS, {})
    service._resources = list(resources)
    return service


def leader_tasks_of(services: Iterable[Service]) -> list[LeaderTask]:
    return [task for service in services for task in service._leader_tasks.values()]


def add_leader_task(service: Service, task: LeaderTask) -> None:
    """Declare a leader task with options that `Service.leader_task` doesn't offer."""
    service._leader_tasks[task.name] = task


def tasks_of(services: Iterable[Service]) -> list[TaskEndpoint]:
    return [task for service in services for task in service._tasks]


def has_process_tasks(services: Iterable[Service], settings: TaskSettings) -> bool:
    """Return whether a node with these services would take tasks that run in child processes."""
    tasks = tasks_of(service for service in services if service._is_announced)
    return any(task.is_selected(settings) and task.uses_process(settings) for task in tasks)


def task_context_of(service: Service) -> TaskContext | None:
    """Return the web framework's context for a service's `def` tasks, if there is one."""
    context = task_contexts.get(service.name)
    # A child's service is a copy, which has only its name in common with the application's.
    is_ours = context is not None and (service in context.services or not service._is_announced)
    return context if is_ours else None


def declared_functions(services: Iterable[Service]) -> list[Callable[..., Any]]:
    """Return the handlers, health checks, leader tasks and lifespan hooks declared so far."""
    functions: list[Callable[..., Any]] = []
    for service in services:
        functions += [endpoint.handler for endpoint in service._endpoints.values()]
        functions += [check.function for check in service._checks.values()]
        functions += [task.function for task in service._leader_tasks.values()]
        functions += [resource._function for resource in service._resources]
    return functions


def event_codecs(services: Iterable[Service]) -> dict[str, Codec[Any]]:
    """Return the codec for each topic that one of a node's services has declared."""
    codecs: dict[str, Codec[Any]] = {}
    for service in services:
        for topic, event in service._events.items():
            if codecs.setdefault(topic, event.codec).hint != event.codec.hint:
                raise ValueError(
                    f"{service.name} and another service of this node declare different types for "
                    f"the event {topic!r}; declare the same type, or use separate nodes"
                )
    return codecs


def always_spread_endpoints(services: Iterable[Service]) -> set[str]:
    """Return the names of the endpoints for which a caller must not prefer its own instance.

    With a rate limit, each instance has its own allowance, so only spread calls reach the full
    rate. Streams don't count as load, so the local instance would get all of them, however many.
    """
    endpoints = (endpoint for service in services for endpoint in service._endpoints.values())
    return {each.name for each in endpoints if each.limit is not None or each.has_streams}


def service_records(services: Iterable[Service]) -> tuple[ServiceRecord, ...]:
    """Return the discovery records for these services, omitting internal endpoints."""
    records: list[ServiceRecord] = []
    for service in services:
        if not service._is_announced:
            continue
        listed = [endpoint for endpoint in service._endpoints.values() if not endpoint.internal]
        records.append(
            ServiceRecord(
                service.name,
                service.version,
                labels=dict(service.labels),
                endpoints=tuple(endpoint.function for endpoint in listed),
                schemas={endpoint.function: endpoint.schema for endpoint in listed},
                subscriptions=tuple(subscription for _, subscription in service._subscribers),
                options=None if service._is_reserved else _announced_options(service),
            )
        )
    return tuple(records)


def external_servers(services: Iterable[Service]) -> list[Registration]:
    """Return what the services from `Service.external` ask to have registered."""
    requests = []
    for service in services:
        if service._external is None:
            continue
        if service._endpoints or service._checks or service._leader_tasks:
            raise ValueError(
                f"the external service {service.name!r} runs outside this process, so it cannot "
                "have handlers or checks; move them to a `Service` with another name"
            )
        requests.append(service._external)
    return requests


def _announced_options(service: Service) -> dict[str, EndpointOptions]:
    """Return the options that callers need to know, for the endpoints that change any."""
    announced = {}
    for endpoint in service._endpoints.values():
        timeout = None if endpoint.timeout is None else float(endpoint.timeout)
        is_exportable = endpoint.scope is None and not endpoint.has_streams
        options = EndpointOptions(bool(endpoint.idempotent), timeout, is_exportable)
        if options != DEFAULT_OPTIONS and not endpoint.is_subscriber:
            announced[endpoint.function] = options
    return announced
