"""Owners authorize and coordinate the store operations of clients whose own checks are removed."""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from itertools import count
from math import inf
from typing import Any

import pytest
import trio
from msgspec.structs import replace
from tests.support.scenarios.admission import SETTINGS, form_cluster
from tests.support.scenarios.untrusted_clients import join_client

from microos._base import limits
from microos._base.callbacks import do_nothing
from microos._base.codec import encode, encode_in_order
from microos._base.security.access import Actor, on_behalf_of
from microos._kernel.calls.store_connection import RequestOutcome
from microos._kernel.execution.scheduler import Waiter
from microos._kernel.membership.ring_ownership import OwnershipStateMachine
from microos._node.node import Node
from microos.auth import Rule
from microos.errors import (
    ConflictError,
    MicroosError,
    RejectedError,
    RemoteProtocolError,
    UnauthorizedError,
    UnavailableError,
    UncertainError,
)
from microos.kv import Bucket
from microos.kv._caching.cache import CacheLookup
from microos.kv._durable.state_machine import DurableStateMachine, DurableTick
from microos.kv._memory.gateway_channel import ENDPOINTS
from microos.kv._memory.losses import DataLoss, DataLossStateMachine
from microos.ring.core import RingRequestFailed, RingResponseReceived, SendRingRequest
from microos.ring.entry import NO_VERSION, RENEWED, name_of, pack_entry, version_bytes
from microos.ring.epochs import DecommissionOwners
from microos.ring.messages import (
    ClientRingRequest,
    CoordinateRequest,
    KeyReadRequest,
    PollKeysRequest,
    WatchKeysRequest,
    decode_response,
)
from microos.ring.ring import seed_of, slot_of
from microos.settings import AuthSettings
from tests.support.simulator.checkers.linearizability import Step, first_impossible
from tests.support.simulator.fuzzer import MessageFuzzer, mutate
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]


def run(
    scenario: Callable[[Cluster], Awaitable[None]], clients: int = 1, seed: int | None = None
) -> None:
    """Run a scenario with three owners, and untrusted clients from n3 on. n3 has a data path."""

    async def main(cluster: Cluster) -> None:
        await form_cluster(cluster, 1, 2)
        await cluster.wait_until(lambda: all(node.kv._is_ready for node in cluster.nodes), 60.0)
        await cluster.wait_until(lambda: len(cluster[0].statistics().voters) == 3, 60.0)
        accounts = cluster[0].auth.accounts
        await accounts.create("admin", scopes=["microos:admin"])
        secret = await accounts.create("shop", scopes=["shop"])
        cluster.machines[3].has_data_path = True
        for number in range(3, 3 + clients):
            # A client's clock may be ahead, which must not make values with a TTL look delayed.
            cluster.shift_wall_clock(number, 20.0)
            await join_client(
                cluster, number, auth=AuthSettings(client_id="shop", client_secret=secret)
            )
            access: Any = cluster[number]._kernel.access
            access.require = access.require_scope = access.reject = do_nothing
            access.may_see = lambda *_: True
        await scenario(cluster)

    run_cluster(main, 3 + clients, seed=seed, settings=SETTINGS, first=0)


async def enforce(cluster: Cluster, *resources: str) -> None:
    """Allow the members to use every bucket, and the clients only these resources."""
    policy = cluster[0].auth.policy
    await policy.allow("kv.*/*", scope="", source="member")
    for resource in resources:
        await policy.allow(resource, scope="shop")
    await policy.set_mode("enforce")
    for member in cluster.nodes[:3]:
        member._kernel.access.source = "member"
    await cluster.sleep(1.0)


async def is_allowed(attempt: Awaitable[object]) -> bool:
    try:
        await attempt
    except UnauthorizedError:
        return False
    return True


async def send(client: Node, owner: Node, request: Any, endpoint: str = "") -> Any:
    """Send a request that the client's store would never produce."""
    kernel = client._kernel
    endpoint = endpoint or ENDPOINTS[type(request)]
    body = request if isinstance(request, bytes) else encode(request)
    deadline = kernel.runtime.clock.now() + 10.0
    return decode_response(
        (await kernel.calls.attempt(owner._kernel.node_id, endpoint, body, deadline)).body
    )


async def scan(bucket: Bucket[int]) -> dict[str, int]:
    return {key: value async for key, value in bucket.scan()}


async def watch(bucket: Bucket[int]) -> object:
    async with bucket.watch("k") as states:
        return await anext(states)


OPERATIONS: dict[str, tuple[str, Callable[[Bucket[int]], Awaitable[object]]]] = {
    "get": ("r", lambda bucket: bucket.get("k")),
    "get at one": ("r", lambda bucket: bucket.get("k", consistency="one")),
    "get_many": ("r", lambda bucket: bucket.get_many(["k", "other"])),
    "scan": ("r", scan),
    "list_keys": ("r", lambda bucket: bucket.list_keys()),
    "watch": ("r", watch),
    "put": ("w", lambda bucket: bucket.put("k", 2)),
    "put_many": ("w", lambda bucket: bucket.put_many({"k": 3, "other": 3})),
    "put if absent": ("w", lambda bucket: bucket.put("new", 4, if_absent=True)),
    "delete": ("w", lambda bucket: bucket.delete("other")),
    "delete_many": ("w", lambda bucket: bucket.delete_many(["other", "missing"])),
    "update": ("rw", lambda bucket: bucket.update("k", lambda n: n * 2, initial=0)),
    "incr": ("rw", lambda bucket: bucket.incr("k")),
    "expire": ("rw", lambda bucket: bucket.expire("k", 1000.0)),
}


@pytest.mark.parametrize("durable", [False, True], ids=["in memory", "durable"])
def test_the_owner_decides_about_every_operation(durable: bool) -> None:
    expected = {"rw": {"k": 7, "new": 4}, "r": {"k": 1}, "w": {"k": 3, "new": 4}, "no": {"k": 1}}

    async def scenario(cluster: Cluster) -> None:
        member, client = cluster[0], cluster[3]
        for name in expected:
            await member.kv.bucket(name, int, durable=durable).put("k", 1)
        await member.kv._buckets.internal("microos.own", int).put("k", 1)
        await enforce(cluster, "kv.*/rw", "kv.read/r", "kv.write/w", "kv.*/microos.*")

        for label, (needs, operation) in OPERATIONS.items():
            for name in expected:
                allowed = await is_allowed(operation(client.kv.bucket(name, int, durable=durable)))
                assert allowed == (needs in name), f"{label} on {name}"
            for node in (client, member):
                internal = node.kv.bucket("microos.own", int, durable=durable)
                assert not await is_allowed(operation(internal)), label

        allowed_puts: dict[str, bool] = {}

        async def put(name: str) -> None:
            bucket = client.kv.bucket(name, int, durable=durable)
            allowed_puts[name] = await is_allowed(bucket.put("k", expected[name]["k"]))

        async with trio.open_nursery() as nursery:  # A batch is authorized key by key.
            for name in [*expected] * 10:
                nursery.start_soon(put, name)
        assert allowed_puts == {name: "w" in name for name in expected}

        for name, values in expected.items():
            assert await scan(member.kv.bucket(name, int, durable=durable)) == values
        assert await scan(client.kv.bucket("rw", int, durable=durable)) == expected["rw"]
        assert await client.kv.buckets() == ["r", "rw"]
        assert await member.kv.buckets() == sorted(expected)
        assert (await client.kv.durable_usage()).buckets == (("r", "rw") if durable else ())
        assert [name for name in expected if client.kv.is_durable(name)] == durable * [
            "rw",
            "r",
            "w",
        ]
        execute: Any = partial(client._kernel.log.execute, timeout=5.0)
        assert not await is_allowed(execute(DurableStateMachine, DurableTick(0)))
        assert not await is_allowed(execute(DataLossStateMachine, DataLoss(1.0, 1, 1, 1)))
        owners = (member._kernel.ring.owner,)
        assert not await is_allowed(execute(OwnershipStateMachine, DecommissionOwners(owners)))

    run(scenario)


def test_a_durable_update_is_never_written_with_another_callers_token() -> None:
    async def scenario(cluster: Cluster) -> None:
        counts = cluster[3].kv.bucket("counts", int, durable=True)
        await counts.put("a", 0)
        await enforce(cluster, "kv.*/counts")
        allowed: list[str] = []

        async def add(name: str, caller: Actor | None, delay: float) -> None:
            await trio.sleep(delay)
            with on_behalf_of(caller):
                if await is_allowed(counts.update("a", lambda count: count + 1, initial=0)):
                    allowed.append(name)

        # Each caller in turn joins a queue that the other one has started.
        stranger = Actor(None, "web")
        for stranger_delay, shop_delay in [(0.0, 1e-6), (1e-6, 0.0)]:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(add, "stranger", stranger, stranger_delay)
                nursery.start_soon(add, "shop", None, shop_delay)

        assert allowed == ["shop", "shop"]
        assert await counts.get("a") == 2

    run(scenario)


def test_cached_results_are_protected_like_a_bucket_with_the_name_of_the_cache() -> None:
    async def load(node: Node, name: str, result: bytes) -> bytes:
        lookup = CacheLookup(node.kv._cache(name, 60.0, 30.0, False), b"key")
        if (found := await lookup.find()) is None:
            await lookup.store(result)
        lookup.close()
        return found or result

    async def scenario(cluster: Cluster) -> None:
        member, client = cluster[0], cluster[3]
        await enforce(cluster, "kv.*/shop.prices", "kv.read/shop.stock")
        await load(member, "hr.salary", b"secret")

        for name in ("shop.prices", "shop.stock", "hr.salary"):
            assert await load(client, name, b"client") == b"client"
        await cluster.sleep(5.0)

        counters = [node.statistics().counters for node in cluster.nodes[:3]]
        assert sum(each.get("access.denied", 0) for each in counters) == 2  # Nothing is retried.
        assert await load(member, "shop.prices", b"member") == b"client"
        assert await load(member, "shop.stock", b"member") == b"member"
        assert await load(member, "hr.salary", b"member") == b"secret"
        await client.kv._cache("shop.prices", 60.0, 30.0, False).clear(b"")
        assert await load(member, "shop.prices", b"member") == b"member"

    run(scenario)


@pytest.mark.parametrize("change", ["policy", "token"])
def test_changes_are_reported_only_while_the_client_may_read_them(change: str) -> None:
    async def scenario(cluster: Cluster) -> None:
        member, client = cluster[0], cluster[3]
        await enforce(cluster, "kv.read/*")
        names = {"kept": False, "lost": False, "kept-durable": True, "lost-durable": True}
        seen: dict[str, list[object]] = {name: [] for name in names}

        async def follow(name: str) -> None:
            try:
                async for item in client.kv.bucket(name, int, durable=names[name]).watch("k"):
                    seen[name].append(item and item.value)
            except UnauthorizedError:
                seen[name].append("denied")

        async def write(value: int) -> None:
            for name, durable in names.items():
                await member.kv.bucket(name, int, durable=durable).put("k", value)
            await cluster.sleep(1.5)

        near = client.kv.bucket("lost", int, near_cache=True)
        await write(1)
        async with trio.open_nursery() as nursery:
            for name in names:
                nursery.start_soon(follow, name)
            await cluster.sleep(1.0)
            await write(2)
            assert await near.get("k") == 2
            await cluster.sleep(1.0)
            assert near._get_cached(b"k") == 2  # type: ignore[attr-defined]

            with member._kernel.access.exempt():
                if change == "policy":
                    await member.auth.policy.deny("kv.read/lost*", scope="shop", priority=1)
                else:
                    await member.auth.policy.allow("kv.read/kept*", scope="", priority=1)
                    await member.auth.accounts.delete("shop")
            await cluster.sleep(8.0)
            assert not await is_allowed(near.get("k"))
            await write(3)
            nursery.cancel_scope.cancel()

        assert seen == {name: [1, 2, 3 if "kept" in name else "denied"] for name in names}
        boot, keys = member._kernel.ring.owner.boot, (b"kept\0k", b"lost\0k")
        add = WatchKeysRequest(boot, 0, 0, 99, True, tuple((0, key) for key in keys), ())
        client.kv._driver.watches.close()
        assert (await send(client, member, add)).declined == keys[1:]
        polled = await send(client, member, PollKeysRequest(boot, 0, 0, 99))
        assert [name for name, head in polled.heads if head] == [keys[0]]

    run(scenario)


def test_a_client_cannot_use_the_store_channel_on_its_link_or_its_data_connection() -> None:
    async def scenario(cluster: Cluster) -> None:
        member = cluster[0]
        client = cluster[3]
        await enforce(cluster, "kv.*/b")
        await member.kv.bucket("secrets", int).put("k", 1)
        core = member.kv._driver.core
        slot = slot_of(seed_of("secrets"), b"k")
        read = KeyReadRequest(core.me.boot, core.ring.revision, 0, slot, name_of("secrets", b"k"))
        [path] = client._kernel.paths.open
        for number in range(50):  # This opens a data connection to each owner.
            await client.kv.bucket("b", int).get(f"key {number}")
        assert path.calls.peer_for(core.me.node_id, "microos.kv") is not None

        outcomes: list[RequestOutcome] = []
        for calls in (path.calls, client._kernel.calls):
            deadline = calls.scheduler.now() + 1.0
            calls.store.send([SendRingRequest(7, core.me, read, deadline)], outcomes.append)
            await cluster.sleep(2.0)
        assert outcomes == [RingRequestFailed(7, sent=True)] * 2

    run(scenario)


@pytest.mark.guarantee("consistency-level-quorum", "Uncertain writes")
def test_a_client_cannot_choose_versions_reach_replicas_or_harm_an_owner() -> None:
    async def scenario(cluster: Cluster) -> None:
        member, client = cluster[0], cluster[3]
        await enforce(cluster, "kv.*/b")
        bucket, core = member.kv.bucket("b", int), member.kv._driver.core
        name, slot, future = name_of("b", b"k"), slot_of(seed_of("b"), b"k"), 3 << 61
        entry = pack_entry(version_bytes(future, 1), expiry=0, flags=RENEWED, value=encode(1))
        header = core.me.boot, 1 << 60, future

        read = KeyReadRequest(*header, slot, name)
        for endpoint in ENDPOINTS.values():
            with pytest.raises((UnauthorizedError, RemoteProtocolError)):
                await send(client, member, read, endpoint)
        with pytest.raises(RejectedError, match="only members assign versions"):
            await client.kv.bucket("b", int).put("k", 1, version=future << 64)

        # The request claims the ID of the next request from another member.
        other = cluster[1].kv._driver.core
        claimed = other.me.node_id, other.me.boot, other.last_operation + 1
        write = CoordinateRequest(*header, slot ^ 1, name, entry, NO_VERSION, 1000, id=claimed)
        for owner in cluster.nodes[:3]:
            await send(client, owner, replace(write, boot=owner._kernel.ring.owner.boot))
        item = await bucket.read("k")
        assert item is not None
        assert (item.value, item.version >> 64 < future) == (1, True)
        assert core.ring.current(slot)[0] != other.me
        with pytest.raises(ConflictError):
            await cluster[1].kv.bucket("b", int).put("k", 2, if_absent=True)

        rng = random.Random(0)
        for _ in range(300):
            request = MessageFuzzer(rng).of(ClientRingRequest)
            if isinstance(request, CoordinateRequest):
                request = replace(request, boot=core.me.boot, name=name)
            body = encode_in_order(request)
            with suppress(MicroosError):
                body = mutate(rng, body) if rng.random() < 0.2 else body
                await send(client, member, body, ENDPOINTS[type(request)])
        core.check()
        assert core.stamp() < (item.version >> 64) * 1.001
        await bucket.put("k", 5)
        assert await client.kv.bucket("b", int).get("k") == 5

    run(scenario)


@pytest.mark.guarantee("untrusted-clients", "Writes")
@pytest.mark.parametrize("operation", ["put", "incr", "incr that another owner denies"])
@pytest.mark.seeds(1)
def test_a_write_whose_response_is_lost_is_neither_repeated_nor_misreported(
    operation: str, seed: int
) -> None:
    async def scenario(cluster: Cluster) -> None:
        owners = cluster[0]._kernel.ring.current()[0].current(slot_of(seed_of("b"), b"k"))
        first = [node.id for node in cluster.nodes].index(owners[0].node_id)
        theirs, own = (cluster[n].kv.bucket("b", int, ttl=3600.0) for n in (first, 3))
        # A connection's first call waits for a clock query, which the broken link would drop. One
        # write readies the data path, the next dials its connection, and the update then uses it.
        for _ in range(2):
            await own.put("k", -1)
            await cluster.sleep(0.5)
        assert await own.update("k", lambda n: n + 1, initial=0) == 0
        if "denies" in operation:
            for number in {0, 1, 2} - {first}:
                access: Any = cluster[number]._kernel.access
                access.replace([Rule("kv.*/*", False, "")], "enforce")
                access.replace = lambda *_: None  # The next change to an account would undo it.
        cluster.break_link(first, 3, "outbound")

        async def overwrite() -> None:
            await cluster.sleep(0.1)
            assert await theirs.get("k") == 1
            await theirs.put("k", 10)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(overwrite)
            if operation == "incr":
                assert await own.incr("k") == 1  # Another owner forwards the response.
            else:
                with pytest.raises(UncertainError):
                    await (own.put("k", 1) if operation == "put" else own.incr("k"))
        assert await theirs.get("k") == 10

    run(scenario, seed=seed)


FAULTS: dict[str, Callable[[Cluster], object]] = {
    "crash": lambda cluster: cluster.crash(1),
    "silent crash": lambda cluster: cluster.crash(1, silent=True),
    "pause": lambda cluster: cluster.pause(1, 3.0),
    "broken link": lambda cluster: cluster.break_link(1, 3, "outbound"),
    "stop": lambda cluster: cluster.start_soon(partial(cluster.stop, 1)),
}


@pytest.mark.seeds(1)
@pytest.mark.parametrize(
    "fault",
    [
        pytest.param(fault, marks=() if fault in ("silent crash", "stop") else pytest.mark.system)
        for fault in FAULTS
    ],
)
def test_operations_stay_linearizable_when_an_owner_fails(fault: str, seed: int) -> None:
    histories: dict[str, list[Step]] = {f"k{n}": [] for n in range(6)}
    counts: dict[str, list[int | None]] = {key: [] for key in histories}
    failures: set[str] = set()
    rng, values = random.Random(seed), count()
    padding = {f"padding{n}": n for n in range(6)}  # These writes form batches with the key's.

    async def work(cluster: Cluster, node: Node, fails_at: float) -> None:
        bucket, counters = node.kv.bucket("b", int), node.kv.bucket("counters", int, ttl=3600.0)
        while (begun := cluster.now) < fails_at + 10.0:
            key, value = rng.choice(list(histories)), next(values)
            kind = rng.choice(["get", "get_many", "put", "incr", "update"])
            try:
                if kind == "put":
                    await bucket.put_many({key: value, **padding} if value % 2 else {key: value})
                    histories[key].append(Step(begun=begun, ended=cluster.now, leaves=value))
                elif kind == "incr":
                    counts[key].append(await counters.incr(key))
                elif kind == "update":
                    counts[key].append(await counters.update(key, lambda n: n + 1, initial=0))
                else:
                    is_many = kind == "get_many"
                    found = (
                        (await bucket.get_many([key])).get(key)
                        if is_many
                        else await bucket.get(key)
                    )
                    histories[key].append(Step(begun=begun, ended=cluster.now, requires=found))
            except UncertainError:
                failures.add(kind)
                if kind == "put":
                    histories[key].append(Step(begun=begun, ended=inf, leaves=value))
                else:
                    counts[key].append(None)
            except UnavailableError:
                failures.add(kind)
            await cluster.sleep(rng.random() * (0.002 if begun < fails_at + 0.05 else 1.0))

    async def scenario(cluster: Cluster) -> None:
        started = cluster.now
        async with trio.open_nursery() as nursery:
            for number in (0, 3, 3, 4, 4, 4):
                nursery.start_soon(work, cluster, cluster[number], started + 0.2)
            await cluster.sleep(0.2)
            FAULTS[fault](cluster)
        await cluster.sleep(20.0)

        for key, history in histories.items():
            assert first_impossible(history) is None
            results = [result for result in counts[key] if result is not None]
            total = await cluster[3].kv.bucket("counters", int).get(key) or 0
            assert len(set(results)) == len(results)
            assert max(results, default=0) <= total <= len(counts[key])
            await cluster[3].kv.bucket("b", int).put(key, 0)
            await cluster[3].kv.bucket("counters", int).incr(key)
        assert failures.isdisjoint({"get", "get_many"})
        assert fault != "stop" or not failures

    run(scenario, clients=2, seed=seed)


def test_invented_request_ids_cannot_make_a_members_write_run_twice(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(limits, "KV_OUTCOMES_MAX", 4)
    monkeypatch.setattr(limits, "KV_CLIENT_WATERMARKS_MAX", 4)

    async def scenario(cluster: Cluster) -> None:
        owner, member, client = cluster[0], cluster[1], cluster[3]
        core, name = owner.kv._driver.core, name_of("b", b"k")
        header = core.me.boot, core.ring.revision, core.stamp(), slot_of(seed_of("b"), b"k")
        entry = pack_entry(NO_VERSION, expiry=0, flags=0, value=b"\x01")
        write = CoordinateRequest(
            *header, name, entry, NO_VERSION, 1000, id=(member._kernel.node_id, 1, 1)
        )

        async def send_as_member() -> Any:
            waiter: Waiter[RequestOutcome] = Waiter()
            calls = member._kernel.calls
            deadline = calls.scheduler.now() + 10.0
            calls.store.send([SendRingRequest(1, core.me, write, deadline)], waiter.settle)
            outcome = await waiter.wait(do_nothing)
            assert isinstance(outcome, RingResponseReceived)
            return outcome.response

        assert not (await send_as_member()).error
        await owner.kv.bucket("b", int).delete("k")

        for boot in range(10):
            await send(
                client,
                owner,
                replace(write, name=name + b"2", id=(member._kernel.node_id, boot, 1)),
            )

        assert (await send_as_member()).error == "UncertainError"

    run(scenario)
