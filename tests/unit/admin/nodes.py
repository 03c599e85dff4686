"""A fake node without a cluster, for CLI tests."""

import os
import random
from collections.abc import AsyncGenerator, AsyncIterator, Coroutine, Mapping
from contextlib import AbstractAsyncContextManager, aclosing, asynccontextmanager
from datetime import UTC, datetime
from types import SimpleNamespace
from typing import Any, cast

import msgspec
import trio

from microos._admin.control.connections import ControlConnections
from microos._base import limits
from microos._base.encoding.codec import encode
from microos._base.encoding.hashing import label_hash
from microos._base.security.authorizer import Authorizer
from microos._base.security.keyring import Keyring
from microos._base.security.user_credential import UserCredential
from microos._base.timing.clock import SystemClock
from microos._base.types import (
    Address,
    BootId,
    FencingToken,
    Incarnation,
    NodeId,
    Revision,
    SessionId,
    Version,
)
from microos._kernel.execution.watch import Watch, WatchRegistry
from microos._kernel.net.handshake import Hello
from microos._kernel.net.links import LinkManager
from microos._kernel.net.network import Network, StreamListener
from microos._kernel.net.system import LocalListener, SystemNetwork
from microos._kernel.net.tls import TlsContext
from microos._kernel.observability.statistics import NodeStatistics, QueueStatistics
from microos._node.declared_secrets import SecretMasks
from microos.config._config import ConfigItem
from microos.config._layers import ConfigSource
from microos.config._secrets import SecretsMode
from microos.config._value import ConfigErrorDetail
from microos.discovery._discovery import Heartbeat
from microos.discovery._instance import Instance, InstanceChange, changes_between
from microos.errors import (
    ConflictError,
    LeaseLostError,
    NoQuorumError,
    RemoteError,
    UnavailableError,
    UncertainError,
)
from microos.event._messages.transient import Message
from microos.gossip.members import GossipMember, MemberState
from microos.kv._bucket import ConsistencyLevel, Item
from microos.kv._kv import KvStatistics
from microos.log._logs import LogQueryResult
from microos.monitor._checks import CheckResult
from microos.monitor._evidence.reports import ClusterChecks, Readiness, ServiceHealth
from microos.monitor._inventory.state_machine import Outage
from microos.ring.epochs import DecommissionReason, RingState
from microos.ring.ring import SLOTS, ReplicaOwner, Ring, RingMember
from microos.router._selection import InstanceSelector
from microos.router._services.statistics import EndpointStatistics, RouterStatistics
from microos.sync._messages import LEADERS, LockOwner, LockUsage, LockWaiter


class FakeDiscovery:
    is_stale = False

    def services(self) -> tuple[str, ...]:
        return ("orders", "stock")

    def endpoints(self, service: str) -> tuple[str, ...]:
        return tuple(sorted({name for i in self.instances(service) for name in i.endpoints}))

    def instances(self, service: str) -> tuple[Instance, ...]:
        if service not in self.services():
            return ()
        return (
            Instance(
                service, "1.2", "f" * 32, "a", "127.0.0.1:1", {"zone": "[x]"}, ("place",), "alive"
            ),
        )

    def heartbeats(self, *, limit: int) -> list[Heartbeat]:
        return [Heartbeat("b" * 32, "b", "dead", 0.0)]

    def history(
        self, service: str, *, after: float, limit: int, offset: int
    ) -> list[InstanceChange]:
        return list(changes_between((), self.instances(service or "orders"), 7.0))


class FakeConfig:
    """A node's config documents. `quorum = False` simulates the minority side of a partition."""

    def __init__(self) -> None:
        self.states: dict[str, ConfigItem] = {}
        self.quorum = True
        self._watches = WatchRegistry()

    def read(
        self, path: str, *, namespace: str = "", secrets: SecretsMode = "decrypted"
    ) -> ConfigItem:
        return self.states.get(path, ConfigItem(None, 0, 0))

    def version(self, path: str, namespace: str) -> int:
        return self.read(path).version

    async def read_latest(
        self, path: str, *, namespace: str, secrets: SecretsMode, timeout: float
    ) -> ConfigItem:
        await self._ask(timeout)
        return self.read(path)

    async def check_write(
        self,
        path: str,
        value: Any,
        *,
        namespace: str,
        if_version: int | None,
        secret: bool,
        timeout: float,
    ) -> tuple[tuple[ConfigErrorDetail, ...], tuple[str, ...]]:
        """Reject a limit that isn't a number."""
        is_invalid = path == "limit" and isinstance(value, str)
        return (ConfigErrorDetail(path, "expected a number"),) if is_invalid else (), ()

    async def check_delete(
        self, path: str, *, namespace: str, if_version: int | None, timeout: float
    ) -> tuple[tuple[ConfigErrorDetail, ...], tuple[str, ...]]:
        return (), ()

    def paths(self, *, namespace: str) -> tuple[str, ...]:
        return tuple(sorted(self.states))

    def sources(self, path: str, *, namespace: str) -> tuple[ConfigSource, ...]:
        """The environment sets `zone`."""
        value = "b" if path == "zone" else None
        return (ConfigSource("environment", "", "ok", 1, 0.0, "", value),)

    async def set(
        self,
        path: str,
        value: Any,
        *,
        if_version: int | None,
        reason: str = "",
        secret: bool = False,
        namespace: str = "",
        timeout: float,
    ) -> int:
        await self._ask(timeout)
        version = self.read(path).version
        if if_version not in (None, version):
            raise ConflictError(f"expected version {if_version}, found {version}")
        self.states[path] = ConfigItem(value, version + 1, 7)
        self._watches.notify("")
        return version + 1

    async def delete(
        self, path: str, *, namespace: str, if_version: int | None, reason: str, timeout: float
    ) -> int:
        return await self.set(path, None, if_version=if_version, timeout=timeout)

    def watch(self, path: str, *, namespace: str, secrets: SecretsMode) -> Watch[ConfigItem]:
        return self._watches.watch("", lambda: self.read(path))

    async def _ask(self, timeout: float) -> None:
        if not self.quorum:
            await trio.sleep(timeout)
            raise NoQuorumError("no majority of the voters answered")


class FakeBucket:
    """A bucket's values. As in the real store, versions are too large for a MessagePack integer."""

    def __init__(self) -> None:
        self.items: dict[str, Item[Any]] = {}
        self.versions = 1 << 100
        self.asked: list[tuple[str, object]] = []
        """The consistency level and timeout of each operation."""

    async def read(
        self, key: str, *, consistency: ConsistencyLevel, timeout: float
    ) -> Item[Any] | None:
        self.asked.append((consistency, timeout))
        return self.items.get(key)

    async def put(
        self,
        key: str,
        value: Any,
        *,
        ttl: float | None,
        if_version: int | None,
        consistency: ConsistencyLevel | None,
        timeout: float,
    ) -> Version:
        encode(value)
        version = await self.delete(
            key, if_version=if_version, consistency=consistency, timeout=timeout
        )
        self.items[key] = Item(value, version, ttl)
        return version

    async def delete(
        self,
        key: str,
        *,
        if_version: int | None,
        consistency: ConsistencyLevel | None,
        timeout: float,
    ) -> Version:
        self.asked.append((consistency or "quorum", timeout))
        found = self.items[key].version if key in self.items else 0
        if if_version not in (None, found):
            raise ConflictError(f"expected version {if_version}, found {found}")
        self.items.pop(key, None)
        self.versions += 1
        return Version(self.versions)


class FakeKv:
    """A node's KV store, and a ring with two members and a former owner."""

    def __init__(self) -> None:
        self.buckets: dict[str, FakeBucket] = {}
        self.force_removed: list[str] = []

    def existing_bucket(self, name: str, type: Any = Any) -> FakeBucket:
        if not name:
            raise ValueError("a bucket has a name")
        return self.buckets.setdefault(name, FakeBucket())

    def ring(self) -> Ring:
        a, b, dead = (ReplicaOwner(NodeId(letter * 32), BootId(1)) for letter in "abd")
        members = (RingMember(a.node_id, a.boot, weight=2, zone="z"), RingMember(b.node_id, b.boot))
        state = RingState(
            Revision(7),
            3,
            members,
            current=((a, b),) * (SLOTS - 1) + ((b, dead),),
            next=((),) * (SLOTS - 1) + ((b, a),),
            positions=(Revision(7),) * SLOTS,
            decommissioned={dead: DecommissionReason.LEFT},
        )
        return state.ring()

    async def force_remove(self, node: str, *, timeout: float) -> int:
        self.force_removed.append(node)
        return 1

    def statistics(self) -> KvStatistics:
        return msgspec.convert(dict.fromkeys(KvStatistics.__struct_fields__, 5), KvStatistics)


class FakeRouter:
    """Statistics of two endpoints."""

    def statistics(self) -> RouterStatistics:
        called = (EndpointStatistics(name, 3, 2, 1, 4) for name in ("orders.place", "stock.take"))
        return RouterStatistics(tuple(called), ())


class FakeMonitor:
    """Two services, one with a failing check, and an unresponsive node."""

    unready_reason = ""

    def readiness(self) -> Readiness:
        return Readiness(self.unready_reason, self.unready_reason, [], "")

    def services(self) -> tuple[ServiceHealth, ...]:
        return ServiceHealth("orders", "passing", 1, 0, 0), ServiceHealth(
            "stock", "critical", 0, 0, 1
        )

    def outages(self) -> tuple[Outage, ...]:
        return ()

    async def checks(self, *, service: str, timeout: float) -> ClusterChecks:
        if service == "shpo":
            raise ValueError("no instances of service 'shpo' are running")
        checks = [
            CheckResult("orders", "disk", "a", "passing"),
            CheckResult("stock", "database", "a", "critical", "no \x1b[31m connection", 1.5, 0.25),
        ]
        return ClusterChecks([each for each in checks if service in ("", each.service)], ("b",))

    async def failing_engines(self, timeout: float) -> list[tuple[str, str, str]]:
        return [("kv.backend", "a", "refused")]


class FakeLease:
    def __init__(self, token: FencingToken) -> None:
        self.token = token


class FakeSync:
    """A node's locks."""

    def __init__(self) -> None:
        self.owned: dict[str, trio.CancelScope] = {}
        self.granted = 0
        self.freed = trio.Event()

    @asynccontextmanager
    async def lock(
        self,
        name: str,
        *,
        ttl: float | None,
        wait: float | None,
        limit: int = 1,
        shared: bool = False,
        warn_after: float = 0.0,
    ) -> AsyncIterator[FakeLease]:
        if ttl == 13.0:
            raise ValueError("ttl must not be 13")
        with trio.move_on_after(15.0 if wait is None else wait):
            while name in self.owned:
                await self.freed.wait()
        if name in self.owned:
            raise UnavailableError(f"lock {name!r} is already held", reason="taken")
        self.granted += 1
        with trio.CancelScope() as scope:
            self.owned[name] = scope
            try:
                yield FakeLease(FencingToken(self.granted))
            finally:
                del self.owned[name]
                self.freed.set()
                self.freed = trio.Event()
        if scope.cancelled_caught:
            raise LeaseLostError(f"the lease on {name!r} ended")

    def leader(self, name: str, *, ttl: float | None) -> AbstractAsyncContextManager[FakeLease]:
        return self.lock(f"leader {name}", ttl=ttl, wait=None)

    def owners(self) -> tuple[LockOwner, ...]:
        found = []
        for key in self.owned:
            elects, _, name = key.rpartition(" ")
            namespace = LEADERS if elects else "default"
            token, session = FencingToken(1), SessionId(1)
            found.append(LockOwner(namespace, name, "a", token, 0.0, 2, session, 1))
        return tuple(found)

    def usage(self) -> list[LockUsage]:
        return [LockUsage(owner, 5.0, 0.0, 0) for owner in self.owners()]

    def waiters(self, name: str, *, namespace: str, limit: int) -> tuple[LockWaiter, ...]:
        return (LockWaiter("b", "host", 7, 0.0),) * 2

    def lose(self, name: str) -> None:
        self.owned[name].cancel()


class FakeLogs:
    async def read(self, **query: object) -> LogQueryResult:
        return LogQueryResult([], ())


class FakeNode:
    """A node with the attributes that admin operations use."""

    name = "a"
    cluster = "microos"
    http_token = "token"
    address = Address("127.0.0.1", 7946)
    """The node's state according to its own member table."""

    def __init__(self) -> None:
        self.discovery = FakeDiscovery()
        self.config = FakeConfig()
        self.sync = FakeSync()
        self.kv = FakeKv()
        self.router = FakeRouter()
        self.monitor = FakeMonitor()
        self.logs = FakeLogs()
        self.calls: list[tuple[str, bool, tuple[Any, ...], float, InstanceSelector | None]] = []
        self.published: list[tuple[str, Any]] = []
        self.access = Authorizer("", lambda denial: None)
        self.server = ControlConnections(cast(Any, self), SystemClock(), self.access)
        self.lifecycle: list[str] = []
        self.state: dict[str, object] = {}
        """Overrides for the fields of `statistics()`."""
        shutdown = SimpleNamespace(leave_confirmed=SimpleNamespace(set=self._confirm_left))
        ring = SimpleNamespace(current=lambda: (self.kv.ring(), None))
        self._kernel = SimpleNamespace(http_address="", ring=ring, shutdown=shutdown)
        self._admin_state = SimpleNamespace(address="")
        self._features = SimpleNamespace(
            kernel=self._kernel,
            calls=SimpleNamespace(start_json=self._start_json),
            config_edits=self.config,
            declared_secrets=SimpleNamespace(masks=SecretMasks),
            health_reports=self.monitor,
            lease_ages=self.sync,
        )

    async def leave(self) -> None:
        await trio.sleep(0.1)
        self.lifecycle.append("left")

    def _confirm_left(self) -> None:
        self.lifecycle.append("confirmed")

    def _start_json(
        self,
        endpoint: str,
        arguments: tuple[Any, ...],
        *,
        idempotent: bool,
        timeout: float,
        only: InstanceSelector | None,
        keywords: Mapping[str, Any],
    ) -> Coroutine[Any, Any, bytes]:
        """Echo the arguments. `orders.refuse`, `orders.pay` and `orders.reserve` fail."""
        self.calls.append((endpoint, idempotent, arguments, timeout, only))

        async def respond() -> bytes:
            if endpoint == "orders.refuse":
                raise RemoteError("orders.refuse: the handler raised KeyError: 1")
            if endpoint == "orders.pay":
                raise RemoteError("orders.pay failed") from UncertainError("the write timed out")
            if endpoint == "orders.reserve":
                raise type("NoneLeft", (ConflictError,), {"__module__": "shop"})("sold out")
            return msgspec.json.encode([*arguments, keywords] if keywords else arguments)

        return respond()

    async def publish(self, topic: str, message: Any) -> int:
        self.published.append((topic, message))
        return 2

    @asynccontextmanager
    async def subscribe(
        self, *patterns: str, type: Any = Any, group: str = ""
    ) -> AsyncIterator[AsyncIterator[Message[Any]]]:
        """Receive one message with bytes and a time."""

        async def messages() -> AsyncGenerator[Message[Any]]:
            yield Message(patterns[0], {1: b"x", "when": datetime(2026, 1, 1, tzinfo=UTC)})
            await trio.sleep_forever()

        async with aclosing(messages()) as found:
            yield found

    def members(self) -> tuple[GossipMember, ...]:
        return tuple(
            GossipMember(
                node_id=NodeId(letter * 32),
                boot=BootId(1),
                name=letter,
                address=self.address,
                state=state,
                incarnation=Incarnation(3),
                labels={"zone": "[x]"},
                record=b"",
                record_hash=0,
                states=(),
                since=0.0,
                score=0,
            )
            for letter, state in (("a", MemberState.ALIVE), ("b", MemberState.DEAD))
        )

    def statistics(self) -> NodeStatistics:
        numbers = dict.fromkeys(NodeStatistics.__struct_fields__, 0)
        words = dict.fromkeys(("node", "name", "address", "cluster", "reason", "storage"), "x")
        queue = QueueStatistics("outbox", 1, limits.LINK_QUEUE_FRAMES, "reject", 0)
        special = {
            "ready": True,
            "role": "leader",
            "leader": "a",
            "voters": ("a",),
            "learners": (),
            "cluster_version": 2,
            "version_held_by": (),
            "other_clusters": (),
            "queues": (queue,),
            "counters": {"foreign": 2},
        }
        return msgspec.convert({**numbers, **words, **special, **self.state}, NodeStatistics)


@asynccontextmanager
async def serving(
    node: FakeNode,
    network: Network,
    *,
    label: str = "local",
    key: bytes | None = None,
    has_socket: bool = False,
) -> AsyncIterator[Address]:
    """Accept links and control connections for a node, as a real node does.

    Args:
        key: The cluster secret that the node requires.
        has_socket: Serve this user through a Unix socket, too.
    """
    listener = await network.listen(Address("127.0.0.1", 0))
    me = Hello(NodeId("f" * 32), BootId(1), "a", listener.address, label)
    tls_factory = None
    if key is not None:
        tls_factory = TlsContext(
            Keyring((key,), label), label=label, name="a", node=me.node_id, entropy=os.urandom
        )
    errors: list[Exception] = []
    is_real = isinstance(network, SystemNetwork)
    links = LinkManager(
        lambda: me,
        label=label_hash(label),
        clock=SystemClock(),
        random=random.Random(1),
        network=network,
        address_of=lambda node: None,
        on_frame=lambda channel, node, boot, body: None,
        on_batch=lambda channel, node, boot, bodies: None,
        on_diagnostic=lambda diagnostic: None,
        on_error=lambda source, error: errors.append(error),
        admit=lambda hello: "",
        tls_factory=tls_factory,
        user_credential=UserCredential.of_this_process() if is_real and key is None else None,
    )
    links.serve_control(node.server.serve)
    listeners: list[StreamListener] = [listener]
    if has_socket:
        listeners.append(LocalListener(label, str(listener.address), None))
    try:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(links.run, *listeners)
            yield listener.address
            assert errors == []
            nursery.cancel_scope.cancel()
    finally:
        for each in listeners:
            each.close()
