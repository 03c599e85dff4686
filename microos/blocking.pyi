# Generated from the methods of `microos.Node` by `make docs`. Do not edit.

from collections.abc import (
    AsyncIterator,
    Callable,
    Collection,
    Coroutine,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
)
from contextlib import AbstractContextManager
from types import TracebackType
from typing import Any, Self, overload

from microos._base.security.audit import AuditRecord
from microos._base.security.authentication import Identity
from microos._base.security.policy import Decision, EnforcementMode, Rule
from microos._base.telemetry.metric_registry import MetricFamily
from microos._base.telemetry.open_span import OpenSpan
from microos._base.types import FencingToken, Version
from microos._base.values.times import Duration, Instant
from microos._kernel.observability.statistics import NodeStatistics
from microos.auth._accounts import Account
from microos.auth._issuer import Token
from microos.config._config import ConfigItem, ConfigVersion
from microos.config._layers import ConfigSource
from microos.config._secrets import SecretsMode
from microos.config._value import ConfigErrorDetail
from microos.db._backends.backend import FieldKind
from microos.db._databases import ServedBy
from microos.db._outbox.session import Outbox
from microos.db._table import Page, Record
from microos.discovery._discovery import Heartbeat
from microos.discovery._instance import Instance, InstanceChange
from microos.discovery._record import Subscription
from microos.event._groups.info import GroupInfo
from microos.event._log.commands import Retention
from microos.event._messages.transient import Message
from microos.event._record import Event, FailedEvent
from microos.gossip.members import GossipMember
from microos.kv._bucket import ConsistencyLevel, Item
from microos.kv._durable.store import DurableUsage
from microos.kv._kv import KvStatistics
from microos.kv._memory.losses import DataLoss
from microos.log._logs import LogQueryResult
from microos.metrics._metrics import ClusterMetric, ServiceCalls
from microos.metrics._traffic import TrafficHistory
from microos.monitor._evidence.reports import ClusterChecks, ServiceHealth
from microos.monitor._evidence.usage import ClusterUsage
from microos.monitor._findings import Finding
from microos.monitor._inventory.state_machine import Outage
from microos.monitor._monitor import ClusterDenials, NodeHealth
from microos.router._choice import SelectedInstance
from microos.router._policy import Policy
from microos.router._routes import TrafficSplits
from microos.router._selection import Fallback
from microos.router._services.explain import RankedInstance
from microos.router._services.statistics import RouterStatistics
from microos.service._service import Service
from microos.settings import Settings
from microos.sync._messages import LockOwner, LockWaiter
from microos.task._records.record import TaskDetails, TaskState, TaskStatus
from microos.trace._traces import Trace, TraceSearchResult

class Node:
    discovery: Discovery
    router: Router
    routes: Routes
    auth: Auth
    config: Config
    events: Events
    tasks: Tasks
    kv: Kv
    db: Databases
    sync: Sync
    metrics: Metrics
    logs: Logs
    traces: Traces
    history: History
    monitor: Monitor

    @overload
    def call[**P, R](
        self,
        callee: Callable[P, Coroutine[Any, Any, R]],
        /,
        *arguments: P.args,
        **keywords: P.kwargs,
    ) -> R: ...
    @overload
    def call[**P, R](
        self,
        callee: Callable[P, AsyncIterator[R] | Iterator[R]],
        /,
        *arguments: P.args,
        **keywords: P.kwargs,
    ) -> Stream[R]: ...
    @overload
    def call[*Arguments, R](
        self,
        callee: Callable[[*Arguments], Coroutine[Any, Any, R]],
        /,
        *arguments: *Arguments,
        timeout: float | None = ...,
        key: str | None = ...,
        node: str | None = ...,
        version: str | None = ...,
        labels: Mapping[str, str] | None = ...,
        cluster: str | None = ...,
        fallback: Fallback = ...,
    ) -> R: ...
    @overload
    def call[*Arguments, R](
        self,
        callee: Callable[[*Arguments], AsyncIterator[R] | Iterator[R]],
        /,
        *arguments: *Arguments,
        timeout: float | None = ...,
        key: str | None = ...,
        node: str | None = ...,
        version: str | None = ...,
        labels: Mapping[str, str] | None = ...,
        cluster: str | None = ...,
        fallback: Fallback = ...,
    ) -> Stream[R]: ...
    @overload
    def call[*Arguments, R](
        self,
        callee: Callable[[*Arguments], R],
        /,
        *arguments: *Arguments,
        timeout: float | None = ...,
        key: str | None = ...,
        node: str | None = ...,
        version: str | None = ...,
        labels: Mapping[str, str] | None = ...,
        cluster: str | None = ...,
        fallback: Fallback = ...,
    ) -> R: ...
    @overload
    def call[**P, R](
        self, callee: Callable[P, R], /, *arguments: P.args, **keywords: P.kwargs
    ) -> R: ...
    def with_options(
        self,
        *,
        timeout: float | None = ...,
        key: str | None = ...,
        node: str | None = ...,
        version: str | None = ...,
        labels: Mapping[str, str] | None = ...,
        cluster: str | None = ...,
        fallback: Fallback = ...,
    ) -> Caller: ...
    def publish(self, topic: str, message: Any) -> int: ...
    @overload
    def subscribe[T](self, *patterns: str, type: type[T], group: str = ...) -> MessageReader[T]: ...
    @overload
    def subscribe(
        self, *patterns: str, type: Any = ..., group: str = ...
    ) -> MessageReader[Any]: ...
    @property
    def id(self) -> str: ...
    @property
    def name(self) -> str: ...
    @property
    def address(self) -> str: ...
    @property
    def http_token(self) -> str: ...
    @property
    def cluster(self) -> str: ...
    def members(self) -> tuple[GossipMember, ...]: ...
    def wait_ready(self, timeout: float = ...) -> None: ...
    def wait_failed(self) -> str: ...
    def leave(self) -> None: ...
    def abort_shutdown(self) -> None: ...
    def wait_left(self) -> None: ...
    def backup(self, *, events: bool = ..., stale: bool = ..., timeout: float = ...) -> bytes: ...
    def restore(
        self, data: bytes, *, allow_unauthenticated: bool = ..., timeout: float = ...
    ) -> tuple[str, ...]: ...
    def statistics(self) -> NodeStatistics: ...

class Caller:
    @overload
    def call[**P, R](
        self,
        callee: Callable[P, Coroutine[Any, Any, R]],
        /,
        *arguments: P.args,
        **keywords: P.kwargs,
    ) -> R: ...
    @overload
    def call[**P, R](
        self,
        callee: Callable[P, AsyncIterator[R] | Iterator[R]],
        /,
        *arguments: P.args,
        **keywords: P.kwargs,
    ) -> Stream[R]: ...
    @overload
    def call[**P, R](
        self, callee: Callable[P, R], /, *arguments: P.args, **keywords: P.kwargs
    ) -> R: ...

class ClosableIterator[T]:
    def __iter__(self) -> Self: ...
    def __next__(self) -> T: ...
    def __enter__(self) -> Self: ...
    def __exit__(self, *exception: object) -> None: ...
    def close(self) -> None: ...

class Stream[T](ClosableIterator[T]):
    def __next__(self) -> T: ...
    def close(self) -> None: ...

class AccessPolicy:
    def rules(self) -> tuple[Rule, ...]: ...
    @property
    def mode(self) -> EnforcementMode: ...
    def allow(
        self,
        resource: str,
        *,
        scope: str = ...,
        source: str = ...,
        priority: int = ...,
        timeout: float = ...,
    ) -> Rule: ...
    def deny(
        self,
        resource: str,
        *,
        scope: str = ...,
        source: str = ...,
        priority: int = ...,
        timeout: float = ...,
    ) -> Rule: ...
    def remove_rule(self, number: int, *, timeout: float = ...) -> None: ...
    def set_mode(self, mode: EnforcementMode, *, timeout: float = ...) -> None: ...
    def explain(
        self, resource: str, *, account: str = ..., source: str = ..., scope: str | None = ...
    ) -> Decision: ...

class Accounts:
    def list(self) -> tuple[Account, ...]: ...
    def get(self, name: str) -> Account: ...
    def create(
        self,
        name: str,
        *,
        secret: str | None = ...,
        scopes: Collection[str] = ...,
        user: bool = ...,
        redirects: Collection[str] = ...,
        login_scopes: Collection[str] = ...,
        metadata: Mapping[str, str] | None = ...,
        timeout: float = ...,
    ) -> str: ...
    def update(
        self,
        name: str,
        *,
        secret: str | None = ...,
        scopes: Collection[str] | None = ...,
        redirects: Collection[str] | None = ...,
        login_scopes: Collection[str] | None = ...,
        metadata: Mapping[str, str] | None = ...,
        disabled: bool | None = ...,
        timeout: float = ...,
    ) -> None: ...
    def delete(self, name: str, *, timeout: float = ...) -> None: ...
    def authenticate(
        self, name: str, secret: str, *, address: str | None = ..., user: bool | None = ...
    ) -> Account: ...
    def recover(self, name: str, proof: bytes, *, timeout: float = ...) -> str: ...

class Auth:
    accounts: Accounts
    policy: AccessPolicy
    logins: Logins

    def issue(
        self,
        name: str,
        secret: str,
        *,
        scopes: Collection[str] | None = ...,
        audience: Collection[str] = ...,
        ttl: float | None = ...,
        address: str | None = ...,
        user: bool | None = ...,
        issuer: str = ...,
    ) -> Token: ...
    def verify(self, token: str) -> Identity: ...
    def introspect(self, token: str) -> Identity | None: ...
    def revoke(
        self,
        token: str,
        *,
        client: str | None = ...,
        secret: str | None = ...,
        address: str | None = ...,
        timeout: float = ...,
    ) -> None: ...
    def token(self, *, timeout: float = ...) -> str: ...
    def issuer(self) -> str: ...
    def keys(self) -> dict[str, Any]: ...
    def rotate(self, *, invalidate: bool = ..., timeout: float = ...) -> None: ...
    def audit(self, *, limit: int = ...) -> tuple[AuditRecord, ...]: ...

class Logins:
    def client_scopes(self, client: str, redirect: str) -> list[str]: ...
    def authorize(
        self,
        client: str,
        name: str,
        *,
        password: str | None = ...,
        address: str | None = ...,
        device: str = ...,
        scopes: Collection[str],
        redirect: str,
        challenge: str,
        timeout: float = ...,
    ) -> str: ...
    def exchange(
        self,
        client: str,
        code: str,
        *,
        secret: str | None = ...,
        address: str | None = ...,
        redirect: str,
        verifier: str,
        issuer: str = ...,
        timeout: float = ...,
    ) -> Token: ...
    def refresh(
        self,
        client: str,
        token: str,
        *,
        secret: str | None = ...,
        address: str | None = ...,
        scopes: Collection[str] | None = ...,
        issuer: str = ...,
        timeout: float = ...,
    ) -> Token: ...

class Config:
    def get(self, path: str, *, namespace: str | None = ...) -> Any: ...
    def read(
        self, path: str, *, namespace: str | None = ..., secrets: SecretsMode = ...
    ) -> ConfigItem: ...
    def read_latest(
        self,
        path: str,
        *,
        namespace: str | None = ...,
        secrets: SecretsMode = ...,
        timeout: float = ...,
    ) -> ConfigItem: ...
    def paths(self, *, namespace: str | None = ...) -> tuple[str, ...]: ...
    def namespaces(self) -> tuple[str, ...]: ...
    def watch(
        self, path: str, *, namespace: str | None = ..., secrets: SecretsMode = ...
    ) -> Watch[ConfigItem]: ...
    def value[T](
        self, path: str, type: type[T], *, namespace: str | None = ...
    ) -> ConfigValue[T]: ...
    def check(
        self, name: str, value: Any, *, namespace: str | None = ..., timeout: float = ...
    ) -> tuple[ConfigErrorDetail, ...]: ...
    def set(
        self,
        path: str,
        value: Any,
        *,
        if_version: int | None = ...,
        reason: str = ...,
        secret: bool = ...,
        namespace: str | None = ...,
        timeout: float | None = ...,
    ) -> int: ...
    def delete(
        self,
        path: str,
        *,
        if_version: int | None = ...,
        reason: str = ...,
        namespace: str | None = ...,
        timeout: float | None = ...,
    ) -> int: ...
    def history(
        self, path: str, *, namespace: str | None = ..., secrets: SecretsMode = ...
    ) -> tuple[ConfigVersion, ...]: ...
    def rollback(
        self,
        path: str,
        version: int,
        *,
        if_version: int | None = ...,
        reason: str = ...,
        namespace: str | None = ...,
        timeout: float | None = ...,
    ) -> int: ...
    def audit(
        self,
        name: str = ...,
        *,
        author: str = ...,
        since: float = ...,
        until: float = ...,
        limit: int = ...,
        offset: int = ...,
        reverse: bool = ...,
        namespace: str | None = ...,
    ) -> tuple[AuditRecord, ...]: ...
    def override(self, path: str, value: Any) -> None: ...
    def clear_override(self, path: str) -> None: ...
    def sources(
        self, path: str = ..., *, namespace: str | None = ...
    ) -> tuple[ConfigSource, ...]: ...

class ConfigValue[T]:
    @property
    def current(self) -> T: ...
    @property
    def version(self) -> int: ...
    def set(
        self, value: T, *, if_version: int | None = ..., timeout: float | None = ...
    ) -> int: ...
    def update(self, change: Callable[[T], T], *, timeout: float | None = ...) -> T: ...
    def watch(self) -> Watch[T]: ...

class Watch[T](ClosableIterator[T]):
    def __next__(self) -> T: ...

class Databases:
    @overload
    def table[T](self, name: str, type: type[T], *, database: str) -> Table[T]: ...
    @overload
    def table(self, name: str, type: Any = ..., *, database: str) -> Table[Any]: ...
    def serve(self, name: str, url: Any, *, threads: int = ...) -> None: ...
    def outbox(self, sqlalchemy_engine: Any, table: Any) -> Outbox: ...
    def all(self) -> tuple[ServedBy, ...]: ...
    def tables(
        self, database: str, *, timeout: float | None = ...
    ) -> dict[str, dict[str, FieldKind]]: ...
    def deregister(self, name: str, *, table: str = ..., timeout: float = ...) -> None: ...

class Scan[K, T](ClosableIterator[tuple[K, T]]):
    def __next__(self) -> tuple[K, T]: ...

class KeyWatch[S](ClosableIterator[S]):
    def __next__(self) -> S: ...

class Table[T]:
    def read(self, id: str, *, timeout: float | None = ...) -> Record[T] | None: ...
    def search(
        self,
        *,
        order_by: str = ...,
        reverse: bool = ...,
        limit: int = ...,
        after: str = ...,
        timeout: float | None = ...,
        **where: Any,
    ) -> Page[T]: ...
    def scan(
        self, *, order_by: str = ..., reverse: bool = ..., timeout: float | None = ..., **where: Any
    ) -> Scan[str, T]: ...
    def count(self, *, timeout: float | None = ..., **where: Any) -> int: ...
    def create(
        self,
        id: str,
        value: T,
        *,
        ttl: float | None = ...,
        publish: Mapping[str, Any] | None = ...,
        timeout: float | None = ...,
    ) -> int: ...
    def update(
        self,
        id: str,
        value: T,
        *,
        if_version: int | None = ...,
        ttl: float | None = ...,
        publish: Mapping[str, Any] | None = ...,
        timeout: float | None = ...,
    ) -> int: ...
    def put(
        self,
        id: str,
        value: T,
        *,
        if_version: int | None = ...,
        ttl: float | None = ...,
        publish: Mapping[str, Any] | None = ...,
        timeout: float | None = ...,
    ) -> int: ...
    def delete(
        self, id: str, *, if_version: int | None = ..., timeout: float | None = ...
    ) -> None: ...

class InstanceChanges(ClosableIterator[InstanceChange]): ...

class Discovery:
    def announce(
        self,
        service: str,
        *,
        version: str = ...,
        host: str = ...,
        port: int = ...,
        labels: dict[str, str] | None = ...,
        endpoints: tuple[str, ...] = ...,
        schemas: dict[str, bytes] | None = ...,
        subscriptions: tuple[Subscription, ...] = ...,
    ) -> None: ...
    def withdraw(self, service: str) -> None: ...
    def instances(self, service: str) -> tuple[Instance, ...]: ...
    def services(self) -> tuple[str, ...]: ...
    def all_instances(self) -> Iterator[Instance]: ...
    def endpoints(
        self, service: str, version: str | None = ..., *, limit: int | None = ..., offset: int = ...
    ) -> tuple[str, ...]: ...
    def schema(self, service: str, endpoint: str) -> dict[str, Any] | None: ...
    @property
    def is_stale(self) -> bool: ...
    def watch(self, service: str) -> Watch[tuple[Instance, ...]]: ...
    def subscribe(self, service: str) -> InstanceChanges: ...
    def history(
        self, service: str = ..., *, after: float = ..., limit: int = ..., offset: int = ...
    ) -> list[InstanceChange]: ...
    def heartbeats(
        self, node: str = ..., *, after: float = ..., limit: int = ..., offset: int = ...
    ) -> list[Heartbeat]: ...

class EventReader[T](ClosableIterator[Event[T]]):
    def __next__(self) -> Event[T]: ...

class Events:
    @overload
    def topic[T](self, topic: str, type: type[T]) -> Topic[T]: ...
    @overload
    def topic(self, topic: str, type: Any = ...) -> Topic[Any]: ...
    def failing(
        self, group: str, *, limit: int = ..., timeout: float = ...
    ) -> list[FailedEvent]: ...
    def dead_letters(
        self, group: str, *, limit: int = ..., timeout: float = ...
    ) -> list[FailedEvent]: ...
    def retry_one(self, group: str, id: str, *, timeout: float = ...) -> bool: ...
    def skip(
        self, group: str, id: str, *, dead_letter: bool = ..., timeout: float = ...
    ) -> bool: ...
    def discard(self, group: str, *, timeout: float = ...) -> int: ...
    def retry(self, topic: str, *, timeout: float = ...) -> int: ...
    def search(
        self,
        topic: str = ...,
        *,
        key: str = ...,
        origin: str = ...,
        since: float = ...,
        until: float = ...,
        after: int | None = ...,
        limit: int = ...,
        offset: int = ...,
        reverse: bool = ...,
        timeout: float = ...,
    ) -> list[Event[Any]]: ...
    def chain(self, key: str, *, timeout: float = ...) -> list[Event[Any]]: ...
    def groups(self, *, timeout: float = ...) -> list[GroupInfo]: ...
    def delete_group(self, group: str, *, timeout: float = ...) -> None: ...
    def adopt_group(self, group: str, *, timeout: float = ...) -> None: ...
    def retention(
        self,
        *,
        seconds: float | None = ...,
        size: int | None = ...,
        quotas: Mapping[str, int] | None = ...,
        timeout: float = ...,
    ) -> Retention: ...

class MessageReader[T](ClosableIterator[Message[T]]):
    @property
    def dropped(self) -> int: ...
    def __enter__(self) -> Self: ...
    def __next__(self) -> Message[T]: ...

class Topic[T]:
    def publish(
        self,
        value: T,
        *,
        key: str = ...,
        id: str = ...,
        metadata: Mapping[str, str] | None = ...,
        content_type: str = ...,
        delay: Duration | None = ...,
        at: Instant | None = ...,
        timeout: float | None = ...,
    ) -> str: ...
    def publish_many(
        self,
        values: Sequence[T],
        *,
        keys: Sequence[str] = ...,
        ids: Sequence[str] = ...,
        metadata: Mapping[str, str] | Sequence[Mapping[str, str]] | None = ...,
        content_type: str = ...,
        delay: Duration | None = ...,
        at: Instant | None = ...,
        timeout: float | None = ...,
    ) -> list[str]: ...
    def subscribe(
        self,
        *,
        since: float | None = ...,
        after: int | None = ...,
        origin: str = ...,
        metadata: Mapping[str, str] | None = ...,
    ) -> EventReader[T]: ...

class Bucket[T]:
    def get(
        self,
        key: str | bytes,
        *,
        consistency: ConsistencyLevel | None = ...,
        timeout: float | None = ...,
    ) -> T | None: ...
    def read(
        self,
        key: str | bytes,
        *,
        consistency: ConsistencyLevel | None = ...,
        timeout: float | None = ...,
    ) -> Item[T] | None: ...
    def exists(
        self,
        key: str | bytes,
        *,
        consistency: ConsistencyLevel | None = ...,
        timeout: float | None = ...,
    ) -> bool: ...
    def get_many[K: str | bytes](
        self,
        keys: Collection[K],
        *,
        consistency: ConsistencyLevel | None = ...,
        timeout: float | None = ...,
    ) -> dict[K, T]: ...
    @overload
    def scan(
        self, prefix: str = ..., *, after: str | None = ..., timeout: float | None = ...
    ) -> Scan[str, T]: ...
    @overload
    def scan(
        self, prefix: bytes, *, after: bytes | None = ..., timeout: float | None = ...
    ) -> Scan[bytes, T]: ...
    @overload
    def list_keys(self, prefix: str = ..., *, timeout: float | None = ...) -> list[str]: ...
    @overload
    def list_keys(self, prefix: bytes, *, timeout: float | None = ...) -> list[bytes]: ...
    def watch(self, key: str | bytes) -> KeyWatch[Item[T] | None]: ...
    def put(
        self,
        key: str | bytes,
        value: T,
        *,
        ttl: float | None = ...,
        if_absent: bool = ...,
        if_version: Version | int | None = ...,
        version: Version | int | None = ...,
        consistency: ConsistencyLevel | None = ...,
        timeout: float | None = ...,
    ) -> Version: ...
    def put_many[K: str | bytes](
        self,
        values: Mapping[K, T],
        *,
        ttl: float | None = ...,
        consistency: ConsistencyLevel | None = ...,
        timeout: float | None = ...,
    ) -> dict[K, Version]: ...
    def delete(
        self,
        key: str | bytes,
        *,
        if_version: Version | int | None = ...,
        consistency: ConsistencyLevel | None = ...,
        timeout: float | None = ...,
    ) -> Version: ...
    def delete_many[K: str | bytes](
        self,
        keys: Collection[K],
        *,
        consistency: ConsistencyLevel | None = ...,
        timeout: float | None = ...,
    ) -> dict[K, Version]: ...
    def update(
        self,
        key: str | bytes,
        change: Callable[[T], T],
        *,
        initial: T,
        ttl: float | None = ...,
        timeout: float | None = ...,
    ) -> T: ...
    def incr(
        self: Bucket[int],
        key: str | bytes,
        amount: int = ...,
        *,
        ttl: float | None = ...,
        timeout: float | None = ...,
    ) -> int: ...
    def expire(self, key: str | bytes, ttl: float, *, timeout: float | None = ...) -> bool: ...

class Kv:
    @overload
    def bucket[T](
        self,
        name: str,
        type: type[T],
        *,
        ttl: float | None = ...,
        consistency: ConsistencyLevel = ...,
        evict: bool = ...,
        durable: bool = ...,
        near_cache: bool = ...,
    ) -> Bucket[T]: ...
    @overload
    def bucket(
        self,
        name: str,
        type: Any = ...,
        *,
        ttl: float | None = ...,
        consistency: ConsistencyLevel = ...,
        evict: bool = ...,
        durable: bool = ...,
        near_cache: bool = ...,
    ) -> Bucket[Any]: ...
    def existing_bucket(self, name: str, type: Any = ...) -> Bucket[Any]: ...
    def is_durable(self, name: str) -> bool: ...
    def durable_usage(self, *, timeout: float | None = ...) -> DurableUsage: ...
    def last_loss(self) -> DataLoss | None: ...
    def buckets(self, *, timeout: float | None = ...) -> list[str]: ...
    def force_remove(self, node: str, *, timeout: float | None = ...) -> int: ...
    def statistics(self) -> KvStatistics: ...

class Logs:
    def read(
        self,
        *,
        service: str = ...,
        node: str = ...,
        level: str = ...,
        text: str = ...,
        trace: str = ...,
        after: Mapping[str, float] | None = ...,
        limit: int = ...,
        timeout: float = ...,
    ) -> LogQueryResult: ...
    def set_level(
        self, logger: str, level: str, *, seconds: float = ..., timeout: float = ...
    ) -> None: ...

class History:
    def read(
        self, period: int = ..., *, is_live: bool = ..., timeout: float = ...
    ) -> TrafficHistory: ...

class Metrics:
    def collect(self) -> list[MetricFamily]: ...
    def cluster(self, name: str, *, timeout: float = ..., **labels: str) -> ClusterMetric: ...
    def calls(self, service: str, *, timeout: float = ...) -> ServiceCalls: ...

class Monitor:
    def services(self) -> tuple[ServiceHealth, ...]: ...
    def nodes(self) -> tuple[NodeHealth, ...]: ...
    def outages(self) -> tuple[Outage, ...]: ...
    def forget_service(self, service: str, *, timeout: float = ...) -> None: ...
    def forget_node(self, node: str, *, timeout: float = ...) -> None: ...
    def findings(self, *, test_network: bool = ..., timeout: float = ...) -> list[Finding]: ...
    def checks(self, *, service: str = ..., timeout: float = ...) -> ClusterChecks: ...
    def statistics(self, *, timeout: float = ...) -> ClusterUsage: ...
    def denials(self, *, timeout: float = ...) -> ClusterDenials: ...

class Router:
    def apply(self, pattern: str, policy: Policy) -> None: ...
    def select(
        self, service: str, *, key: str | None = ..., after: SelectedInstance | None = ...
    ) -> SelectedInstance: ...
    def explain(self, endpoint: str) -> tuple[RankedInstance, ...]: ...
    def statistics(self) -> RouterStatistics: ...

class Routes:
    def all(self) -> TrafficSplits: ...
    def matching(self, metadata: Mapping[str, str]) -> OpenSpan: ...
    def split(self, service: str, shares: Mapping[str, float], *, timeout: float = ...) -> None: ...

class Lease:
    name: str
    token: FencingToken

    @property
    def lost(self) -> str: ...
    def check(self) -> None: ...

class Lock:
    def __enter__(self) -> Lease: ...
    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None: ...

class Sync:
    def lock(
        self,
        name: str,
        *,
        ttl: float | None = ...,
        wait: float | None = ...,
        limit: int = ...,
        shared: bool = ...,
        namespace: str = ...,
        warn_after: float = ...,
    ) -> Lock: ...
    def owner(self, name: str, *, namespace: str = ...) -> LockOwner | None: ...
    def owners(self) -> tuple[LockOwner, ...]: ...
    def waiters(
        self, name: str, *, namespace: str = ..., limit: int = ...
    ) -> tuple[LockWaiter, ...]: ...
    def force_release(
        self,
        name: str,
        token: int,
        *,
        namespace: str = ...,
        reason: str = ...,
        timeout: float = ...,
    ) -> None: ...
    def leader(self, name: str, *, ttl: float | None = ..., wait: float = ...) -> Lock: ...
    def leader_of(self, name: str) -> LockOwner | None: ...
    def watch_leader(self, name: str) -> Watch[LockOwner | None]: ...

class CurrentTask:
    id: str
    name: str
    attempt: int

    @overload
    def step[**P, R](
        self,
        name: str,
        function: Callable[P, Coroutine[Any, Any, R]],
        /,
        *arguments: P.args,
        **keywords: P.kwargs,
    ) -> R: ...
    @overload
    def step[**P, R](
        self, name: str, function: Callable[P, R], /, *arguments: P.args, **keywords: P.kwargs
    ) -> R: ...
    def on_failure[**P](
        self, name: str, task: Callable[P, Any], /, *arguments: P.args, **keywords: P.kwargs
    ) -> None: ...
    def idempotency_key(self, step: str | None = ...) -> str: ...
    def report_progress(self, fraction: float, message: str = ..., *, data: Any = ...) -> None: ...

class Tasks:
    @overload
    def enqueue[**P, R](
        self, task: Callable[P, Coroutine[Any, Any, R]], /, *arguments: P.args, **keywords: P.kwargs
    ) -> TaskHandle[R]: ...
    @overload
    def enqueue[*Arguments, R](
        self,
        task: Callable[[*Arguments], Coroutine[Any, Any, R]],
        /,
        *arguments: *Arguments,
        id: str = ...,
        delay: Duration | None = ...,
        at: Instant | None = ...,
        priority: int = ...,
        expires: Duration | Instant | None = ...,
        after: Iterable[TaskHandle[Any] | str] = ...,
        replace: bool = ...,
        timeout: float | None = ...,
    ) -> TaskHandle[R]: ...
    @overload
    def enqueue[*Arguments, R](
        self,
        task: Callable[[*Arguments], R],
        /,
        *arguments: *Arguments,
        id: str = ...,
        delay: Duration | None = ...,
        at: Instant | None = ...,
        priority: int = ...,
        expires: Duration | Instant | None = ...,
        after: Iterable[TaskHandle[Any] | str] = ...,
        replace: bool = ...,
        timeout: float | None = ...,
    ) -> TaskHandle[R]: ...
    @overload
    def enqueue[**P, R](
        self, task: Callable[P, R], /, *arguments: P.args, **keywords: P.kwargs
    ) -> TaskHandle[R]: ...
    def enqueue_many[*Arguments](
        self,
        task: Callable[[*Arguments], Any],
        arguments: Iterable[tuple[*Arguments,]],
        *,
        ids: Sequence[str] = ...,
        delay: Duration | None = ...,
        at: Instant | None = ...,
        priority: int = ...,
        expires: Duration | Instant | None = ...,
        after: Iterable[TaskHandle[Any] | str] = ...,
        timeout: float = ...,
    ) -> list[str]: ...
    def with_options(
        self,
        *,
        id: str = ...,
        delay: Duration | None = ...,
        at: Instant | None = ...,
        priority: int = ...,
        expires: Duration | Instant | None = ...,
        after: Iterable[TaskHandle[Any] | str] = ...,
        replace: bool = ...,
        timeout: float | None = ...,
    ) -> TaskEnqueuer: ...
    @overload
    def get[R](self, id: str, task: Callable[..., Coroutine[Any, Any, R]]) -> TaskHandle[R]: ...
    @overload
    def get[R](self, id: str, task: Callable[..., R]) -> TaskHandle[R]: ...
    @overload
    def get(self, id: str, task: None = ...) -> TaskHandle[Any]: ...
    def search(
        self,
        task: Callable[..., Any] | str | None = ...,
        *,
        state: TaskState | None = ...,
        limit: int = ...,
        timeout: float = ...,
    ) -> list[TaskStatus]: ...
    def cancel_all(
        self, task: Callable[..., Any] | str, *, state: TaskState | None = ..., timeout: float = ...
    ) -> int: ...
    def retry_all(
        self, task: Callable[..., Any] | str, *, state: TaskState = ..., timeout: float = ...
    ) -> int: ...
    def delete_all(
        self, task: Callable[..., Any] | str, *, state: TaskState, timeout: float = ...
    ) -> int: ...

class TaskEnqueuer:
    @overload
    def enqueue[**P, R](
        self, task: Callable[P, Coroutine[Any, Any, R]], /, *arguments: P.args, **keywords: P.kwargs
    ) -> TaskHandle[R]: ...
    @overload
    def enqueue[**P, R](
        self, task: Callable[P, R], /, *arguments: P.args, **keywords: P.kwargs
    ) -> TaskHandle[R]: ...

class TaskHandle[R]:
    id: str
    created: bool

    def status(self, *, timeout: float = ...) -> TaskStatus: ...
    def details(self, *, timeout: float = ...) -> TaskDetails: ...
    def result(self, *, timeout: float = ...) -> R: ...
    def cancel(self, *, timeout: float = ...) -> bool: ...
    def retry(self, *, timeout: float = ...) -> bool: ...
    def delete(self, *, timeout: float = ...) -> bool: ...
    def reschedule(
        self, *, delay: Duration | None = ..., at: Instant | None = ..., timeout: float = ...
    ) -> bool: ...

class Traces:
    def read(self, id: str, *, timeout: float = ...) -> Trace: ...
    def search(
        self,
        *,
        service: str = ...,
        node: str = ...,
        text: str = ...,
        failed: bool = ...,
        slower: float = ...,
        since: float = ...,
        until: float = ...,
        limit: int = ...,
        timeout: float = ...,
    ) -> TraceSearchResult: ...
    def delete(self, id: str, *, timeout: float = ...) -> None: ...

class LazyNode(Node):
    def close(self) -> None: ...

def current_task() -> CurrentTask: ...
def open(
    *services: Service,
    seeds: Sequence[str] = ...,
    settings: Settings | None = ...,
    middleware: Sequence[Callable[..., Any]] = ...,
    observe: Callable[[str, object], None] | None = ...,
    client: bool = ...,
) -> AbstractContextManager[Node, None]: ...
def lazy(
    *services: Service,
    seeds: Sequence[str] = ...,
    settings: Settings | None = ...,
    middleware: Sequence[Callable[..., Any]] = ...,
    observe: Callable[[str, object], None] | None = ...,
    client: bool = ...,
) -> LazyNode: ...
def current_node() -> Node: ...
