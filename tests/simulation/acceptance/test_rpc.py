"""Acceptance tests for RPC on simulated clusters."""

from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from typing import Any

import pytest
import trio

import microos
from microos import Service, current_call
from microos.discovery import BootId
from microos.errors import (
    ConflictError,
    LeaseLostError,
    LimitError,
    MicroosError,
    NoMemberError,
    NoQuorumError,
    OverloadedError,
    RejectedError,
    RemoteError,
    UnauthorizedError,
    UnavailableError,
    UncertainError,
    root_cause,
)
from microos.router import OutgoingCall, Policy, Retry, RoundRobin
from microos.service import HandlerCall
from microos.settings import RpcSettings, Settings
from tests.support.log_events import is_logged
from tests.support.scenarios.calls import BACK, mirror
from tests.support.scenarios.work import (
    AGAIN,
    ONCE,
    Calls,
    Work,
    counted,
    fail_unavailable,
    fail_uncertain,
    hang,
    names,
    sleep_briefly,
)
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]

MIB = 1024 * 1024
CHUNK = 64 * 1024
"""Larger bodies are sent in several frames."""

BODY_MAX = 16 * MIB + CHUNK

SILENCE_MAX = 15.0
"""Seconds of silence after which a connection counts as lost."""

TICK = 0.01
"""Call deadlines are rounded up to a multiple of this many seconds."""

ROUND_TRIP_MAX = 0.05
"""An upper bound on the round-trip time, in seconds."""


# Request and response bodies.
SWALLOW = microos.remote("mirror.swallow", returns=int, idempotent=True)
GROW = microos.remote("mirror.grow", returns=bytes, idempotent=True)


EDGE = CHUNK - 8
"""Roughly the size, in bytes, at which arguments and results spill into a second frame."""

SIZES = (0, 1, *range(EDGE, EDGE + 12), 2 * CHUNK, MIB)


async def start_with_chained_seeds(cluster: Cluster) -> None:
    """Start three nodes, each with the previous node as its only seed."""
    for number in range(3):
        before = () if number == 0 else (cluster.address_of(number - 1),)
        cluster.start(number, seeds=before)
        await cluster.machines[number].opened.wait()
        await cluster.ready()
    everyone = {"n0", "n1", "n2"}
    await cluster.wait_until(
        lambda: all(names(cluster, n, "mirror") == everyone for n in range(3)), 10.0
    )


@pytest.mark.slow
def test_bodies_of_all_sizes_are_returned_by_nodes_with_different_seeds() -> None:
    async def scenario(cluster: Cluster) -> None:
        await start_with_chained_seeds(cluster)
        for caller in (0, 2):
            cluster[caller].router.apply("mirror.*", Policy(pick=RoundRobin()))
        for size in SIZES:
            body = bytes([size % 251]) * size
            for caller in (0, 2):
                responses = [await cluster[caller].call(BACK, body) for _ in range(3)]
                assert sorted(responses) == [("n0", body), ("n1", body), ("n2", body)]

    cluster = run_cluster(scenario, 3, first=0, services=mirror)

    assert cluster.lost_links() == []


@pytest.mark.guarantee("calls", "Payload limits")
@pytest.mark.slow
def test_oversized_body_is_rejected_without_losing_the_link() -> None:
    def only_the_third(number: int) -> tuple[Service, ...]:
        return mirror(number) if number == 2 else ()

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        node = cluster[0]
        await cluster.wait_until(lambda: names(cluster, 0, "mirror") == {"n2"}, 5.0)
        # The limit applies to the encoded body, which is five bytes longer than its content.
        assert await node.call(SWALLOW, bytes(BODY_MAX - 6)) == BODY_MAX - 6
        assert len(await node.call(GROW, BODY_MAX - 5)) == BODY_MAX - 5
        for remote, argument, error in (
            (SWALLOW, bytes(BODY_MAX - 5), LimitError),
            (SWALLOW, bytes(20 * MIB), LimitError),
            (GROW, BODY_MAX - 4, RemoteError),
            (GROW, 20 * MIB, RemoteError),
        ):
            with pytest.raises(error, match="bytes; the limit is"):
                await node.call(remote, argument)
            assert await node.call(SWALLOW, b"small") == 5

    cluster = run_cluster(scenario, 3, services=only_the_third)

    assert cluster.lost_links() == []


# Deadlines and cancellation.


HOPS: list[tuple[int, float, float, float]] = []
"""The machine, deadline, start and end of each hop. Deadlines are on the machine's clock."""


def hops(number: int) -> tuple[Service, ...]:
    """Return one link in a chain of three services. Each takes 200 ms and then calls the next."""
    if not 1 <= number <= 3:
        return ()
    service = Service(f"hop{number}")
    onward = microos.remote(f"hop{number + 1}.go", returns=str, idempotent=True)

    @service.rpc(idempotent=True)
    async def go() -> str:
        started = trio.current_time()
        try:
            await trio.sleep(0.2)
            return "the end" if number == 3 else await microos.current_node().call(onward)
        finally:
            HOPS.append((number, current_call().deadline, started, trio.current_time()))

    return (service,)


@pytest.mark.guarantee("calls", "Deadline propagation")
@pytest.mark.slow
@pytest.mark.seeds(3)
def test_nested_calls_share_the_deadline_of_the_first_call(seed: int) -> None:
    HOPS.clear()
    first = microos.remote("hop1.go", returns=str, idempotent=True)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster.wait_until(
            lambda: all(len(n.discovery.services()) == 3 for n in cluster.nodes), 5.0
        )
        started = cluster.now

        with pytest.raises((UncertainError, RemoteError)) as raised:
            await cluster[0].call(first, timeout=0.5)

        cause = root_cause(raised.value)
        assert (type(cause), cause.reason) == (UncertainError, "deadline")
        assert cluster.now <= started + 0.5 + TICK
        await cluster.sleep(5.0)  # Long enough for any stray handler or retry to show up.
        left = {}
        for machine, deadline, began, _ in HOPS:
            skew = cluster.monotonic_clock(machine) - cluster.now
            left[f"hop{machine}"] = round(deadline - skew - began, 6)
        assert sorted(left) == ["hop1", "hop2", "hop3"]
        assert len(HOPS) == 3
        assert 0.4 < left["hop1"] <= 0.5
        assert 0.2 < left["hop2"] <= 0.3
        assert 0.0 < left["hop3"] <= 0.1
        assert all(ended <= started + 0.5 + TICK for *_, ended in HOPS)
        assert all(node.router.statistics().endpoints[0].retries == 0 for node in cluster.nodes[:3])

    run_cluster(scenario, 4, seed=seed, services=hops)


@pytest.mark.guarantee("calls", "Deadline propagation")
@pytest.mark.slow
def test_cancelling_a_call_cancels_its_handler() -> None:
    work = Work(1)
    work.behavior[1] = hang

    async def scenario(cluster: Cluster) -> None:
        await work.wait_until_known(cluster)
        with trio.move_on_after(0.5):
            await cluster[0].call(ONCE, 7)
        cancelled = cluster.now
        await cluster.sleep(ROUND_TRIP_MAX)

        (run,) = work.runs_of(7)
        assert cancelled <= run.ended <= cancelled + ROUND_TRIP_MAX
        assert [q.size for q in cluster[0].statistics().queues if q.name == "calls.pending"] == [0]
        assert [q.size for q in cluster[1].statistics().queues if q.name == "calls.running"] == [0]

    run_cluster(scenario, 2, services=work)


# Middleware.


@pytest.mark.slow
def test_middleware_of_each_kind_runs_in_the_documented_order() -> None:
    work = Work(1, 2)
    seen: list[str] = []

    def place(call: OutgoingCall | HandlerCall) -> str:
        if isinstance(call, HandlerCall):
            return f"handler {call.attempt}"
        return "call" if call.instance is None else f"attempt {call.attempt} {call.instance.name}"

    def spy(name: str, *kinds: str) -> Callable[..., Any]:
        async def watching(call: Any, proceed: Callable[[Any], Awaitable[Any]]) -> Any:
            if call.endpoint != AGAIN.name:
                return await proceed(call)
            where = place(call)
            seen.append(f"{name} > {where}")
            try:
                return await proceed(call)
            finally:
                seen.append(f"{name} < {where.partition(' ')[0]}")

        return microos.middleware(*kinds)(watching) if kinds else watching

    chain = [
        spy("A"), spy("B"), spy("C", "call"), spy("D", "attempt"), spy("E", "handler"),
    ]  # fmt: skip

    async def scenario(cluster: Cluster) -> None:
        await work.wait_until_known(cluster)
        cluster[0].router.apply("work.*", Policy(pick=RoundRobin()))
        first = min((1, 2), key=lambda number: cluster[number].id)
        second = 3 - first
        work.declining[first] = fail_unavailable

        await cluster[0].call(AGAIN, 1)

        handler = ["A > handler {0}", "B > handler {0}", "E > handler {0}",
                   "E < handler", "B < handler", "A < handler"]  # fmt: skip
        attempt = ["A > attempt {0} n{1}", "B > attempt {0} n{1}", "D > attempt {0} n{1}",
                   *handler, "D < attempt", "B < attempt", "A < attempt"]  # fmt: skip
        assert seen == [
            "A > call", "B > call", "C > call",
            *(line.format(1, first) for line in attempt),
            *(line.format(2, second) for line in attempt),
            "C < call", "B < call", "A < call",
        ]  # fmt: skip

    run_cluster(scenario, 3, services=work, middleware=[*chain, work.middleware])


# Retries.


@pytest.mark.slow
def test_each_attempt_uses_another_instance_after_a_jittered_backoff() -> None:
    work = Work(1, 2, 3)
    work.declining = dict.fromkeys((1, 2, 3), fail_unavailable)
    pauses: list[float] = []

    async def scenario(cluster: Cluster) -> None:
        await work.wait_until_known(cluster)
        cluster[0].router.apply("*", Policy(retry=Retry(attempts=3, budget=1.0), breaker=None))
        for id in range(10):
            with pytest.raises(UnavailableError, match=f"nothing done of {id}"):
                await cluster[0].call(ONCE, id)
            runs = work.runs_of(id)
            assert sorted(run.machine for run in runs) == [1, 2, 3]
            assert [run.call.attempt for run in runs] == [1, 2, 3]
            # The first retry is immediate, and the second follows a jittered backoff.
            assert runs[1].started - runs[0].ended <= ROUND_TRIP_MAX
            pauses.append(runs[2].started - runs[1].ended)

    run_cluster(scenario, 4, services=work, middleware=[work.middleware])

    assert max(pauses) <= 0.05 + ROUND_TRIP_MAX
    assert max(pauses) - min(pauses) > 0.02
    assert len(set(pauses)) == len(pauses)


@pytest.mark.guarantee("calls", "At-most-once execution and safe failures")
@pytest.mark.slow
def test_only_unavailable_or_idempotent_calls_are_retried() -> None:
    work = Work(1, 2, 3)

    async def scenario(cluster: Cluster) -> None:
        await work.wait_until_known(cluster)
        cluster[0].router.apply("*", Policy(pick=RoundRobin(), breaker=None))
        order = sorted((1, 2, 3), key=lambda number: cluster[number].id)

        work.behavior = dict.fromkeys(order, fail_uncertain)
        for remote, id, runs in ((ONCE, 1, 1), (AGAIN, 2, 3)):
            with pytest.raises(RemoteError) as raised:
                await cluster[0].call(remote, id)
            assert type(root_cause(raised.value)) is UncertainError
            assert len(work.runs_of(id)) == runs

        async def fail(id: int) -> None:
            raise ValueError(id)

        work.behavior = dict.fromkeys(order, fail)
        for remote, id in ((ONCE, 3), (AGAIN, 4)):
            with pytest.raises(RemoteError):
                await cluster[0].call(remote, id)
            assert len(work.runs_of(id)) == 1

    run_cluster(scenario, 4, services=work)


@pytest.mark.guarantee("calls", "At-most-once execution and safe failures")
@pytest.mark.slow
@pytest.mark.parametrize("silent", [False, True], ids=["reset", "silent"])
def test_call_interrupted_by_a_crash_is_retried_only_if_idempotent(silent: bool) -> None:
    work = Work(1, 2)
    work.behavior = dict.fromkeys((1, 2), sleep_briefly)

    async def scenario(cluster: Cluster) -> None:
        await work.wait_until_known(cluster)
        cluster[0].router.apply("*", Policy(pick=RoundRobin()))
        responses: dict[int, object] = {}

        async def call(remote: Any, id: int) -> None:
            try:
                responses[id] = await cluster[0].call(remote, id, timeout=60.0)
            except UncertainError as error:
                responses[id] = error.reason

        async with trio.open_nursery() as nursery:
            for id in range(4):
                nursery.start_soon(call, AGAIN if id % 4 < 2 else ONCE, id)
            await cluster.sleep(0.05)
            victim = {run.id: run.machine for run in work.runs}
            assert sorted(victim.values()) == [1, 1, 2, 2]
            cluster.crash(1, silent=silent)
            crashed = cluster.now

        for id in (2, 3):
            assert responses[id] == ("connection_lost" if victim[id] == 1 else (2, id))
            assert len(work.runs_of(id)) == 1
        for id in (0, 1):
            assert responses[id] == (2, id)
        # A call to a vanished machine fails with its connection, not with gossip's verdict.
        assert cluster.now <= crashed + (SILENCE_MAX if silent else 0.0) + 1.0

    run_cluster(scenario, 3, services=work)


# Cancellation and shutdown.


def test_cancelled_call_cancels_its_handler_within_a_round_trip() -> None:
    work = Work(1)
    work.behavior[1] = hang

    async def scenario(cluster: Cluster) -> None:
        await work.wait_until_known(cluster)
        with trio.move_on_after(0.5):
            await cluster[0].call(ONCE, 1, timeout=60.0)
        await cluster.sleep(ROUND_TRIP_MAX)
        (run,) = work.runs
        assert run.ended - run.started <= 0.5 + ROUND_TRIP_MAX

    run_cluster(scenario, 2, services=work)


@pytest.mark.guarantee("calls", "Stopped, hung and outdated instances")
def test_stopping_node_finishes_its_calls_and_declines_new_ones() -> None:
    work = Work(1, 2)

    async def take_two_seconds(id: int) -> None:
        await trio.sleep(2.0)

    async def scenario(cluster: Cluster) -> None:
        await work.wait_until_known(cluster)
        work.behavior[1] = take_two_seconds
        responses = {}

        async def call(id: int) -> None:
            responses[id] = await cluster[0].call(ONCE, id)

        async with trio.open_nursery() as nursery:
            for id in range(8):
                nursery.start_soon(call, id)
            await cluster.sleep(0.1)
            nursery.start_soon(cluster.stop, 1)
            for id in range(8, 100):
                await call(id)
        assert sorted(responses) == list(range(100))
        assert {machine for machine, _ in responses.values()} == {1, 2}
        assert {responses[id][0] for id in range(50, 100)} == {2}
        assert all(len(work.runs_of(id)) == 1 for id in range(100))

    run_cluster(scenario, 4, services=work)


# Errors on the callee.


class OddError(Exception):
    """An application-defined exception."""


async def odd(id: int) -> None:
    raise OddError(f"odd: {id}")


@pytest.mark.guarantee("errors", "Handler failures and retries")
@pytest.mark.slow
@pytest.mark.parametrize("traceback", [False, True], ids=["without traceback", "with traceback"])
def test_handler_exception_reaches_the_caller_with_type_and_log_id(traceback: bool) -> None:
    work = Work(1)
    settings = Settings.local(rpc=RpcSettings(remote_traceback=traceback))

    async def scenario(cluster: Cluster) -> None:
        await work.wait_until_known(cluster)
        work.behavior[1] = odd

        with pytest.raises(RemoteError, match="OddError: odd: 5") as raised:
            await cluster[0].call(ONCE, 5)

        facts = raised.value.facts
        (note,) = [n for n in cluster.notes if is_logged(n.what, "service.handler_failed")]
        failed = note.what
        assert is_logged(failed, "service.handler_failed")
        assert raised.value.reason == "handler"
        assert facts["type"] == f"{OddError.__module__}.OddError"
        assert (note.node, failed.fields["endpoint"], failed.fields["id"]) == (
            1,
            "work.once",
            facts["id"],
        )
        assert "in odd" in failed.fields["traceback"]
        assert set(facts) == {"type", "id"} | ({"traceback"} if traceback else set())
        assert not traceback or "in odd" in str(facts["traceback"])
        # The node and its service keep working.
        del work.behavior[1]
        assert await cluster[0].call(ONCE, 6) == (1, 6)
        assert cluster[1].statistics().ready

    cluster = run_cluster(scenario, 2, settings=settings, services=work)

    assert cluster.lost_links() == []


@pytest.mark.guarantee("errors", "Handler failures and retries")
@pytest.mark.slow
def test_only_the_rejections_of_a_handler_reach_the_caller_unchanged() -> None:
    raised: list[MicroosError] = [
        UnavailableError("not now", reason="taken"),
        OverloadedError("too much", reason="rate_limit", retry_after=1.5),
        NoQuorumError("too few", reason="voters", found=2, wanted=3),
        UncertainError("who knows", reason="connection_lost"),
        RejectedError("no", reason="bad_request", path="$[0].id"),
        UnauthorizedError("not you", reason="forbidden", identity="ann"),
        ConflictError("there", reason="exists", key=b"k", number=7, half=0.5, yes=True, no=None),
        LimitError("too big", reason="size", size=12),
        RemoteError("further down", reason="handler", id="abc"),
        LeaseLostError("gone", reason="expired"),
    ]
    work = Work(1)

    async def fail(id: int) -> None:
        raise raised[id]

    async def scenario(cluster: Cluster) -> None:
        await work.wait_until_known(cluster)
        cluster[0].router.apply("*", Policy(retry=None, breaker=None))
        work.behavior[1] = fail
        for id, wanted in enumerate(raised):
            with pytest.raises(MicroosError) as found:
                await cluster[0].call(ONCE, id)
            error: BaseException | None = found.value
            if not isinstance(wanted, RejectedError):
                assert type(error) is RemoteError
                error = error.__cause__
            assert isinstance(error, MicroosError)
            assert (type(error), str(error)) == (type(wanted), str(wanted))
            assert (error.reason, error.facts) == (wanted.reason, wanted.facts)
        logged = [n for n in cluster.notes if is_logged(n.what, "service.handler_failed")]
        assert len(logged) == sum(not isinstance(each, RejectedError) for each in raised)

    run_cluster(scenario, 2, services=work)


@pytest.mark.guarantee("errors", "Handler failures and retries")
@pytest.mark.slow
def test_unknown_endpoints_and_invalid_arguments_are_rejected() -> None:
    work = Work(1)
    tries: list[tuple[Any, tuple[object, ...], type[MicroosError], str]] = [
        (microos.remote("nobody.once", returns=int), (1,), NoMemberError, "unknown_service"),
        (microos.remote("work.never", returns=int), (1,), RejectedError, "unknown_endpoint"),
        (ONCE, ("text",), RejectedError, "bad_request"),
        (ONCE, (), RejectedError, "bad_request"),
        (ONCE, (1, 2), RejectedError, "bad_request"),
    ]

    async def scenario(cluster: Cluster) -> None:
        await work.wait_until_known(cluster)
        for remote, arguments, error, reason in tries:
            started = cluster.now
            with pytest.raises(error) as rejected:
                await cluster[0].call(remote, *arguments)
            assert type(rejected.value) is error
            assert rejected.value.reason == reason
            assert cluster.now - started <= ROUND_TRIP_MAX
        assert work.runs == []
        assert await cluster[0].call(ONCE, 1) == (1, 1)

    cluster = run_cluster(scenario, 2, services=work)

    assert cluster.lost_links() == []


# Restarts and half-open connections.


@pytest.mark.slow
@pytest.mark.parametrize("silent", [False, True], ids=["reset", "silent"])
@pytest.mark.seeds(3)
def test_calls_to_a_restarted_node_succeed(seed: int, silent: bool) -> None:
    work = Work(1)

    async def scenario(cluster: Cluster) -> None:
        await work.wait_until_known(cluster)

        def boot() -> BootId:
            return next(m.boot for m in cluster[0].members() if m.name == "n1")

        for id in range(4):
            assert await cluster[0].call(AGAIN, id) == (1, id)
            before = boot()
            cluster.crash(1, silent=silent)
            cluster.restart(1)
            await cluster.wait_until(
                partial(lambda before: boot() != before, before), 5.0, "n0 has noticed the restart"
            )
        assert await cluster[0].call(AGAIN, 4) == (1, 4)

    run_cluster(scenario, 3, seed=seed, services=work)


@pytest.mark.slow
def test_no_call_fails_while_one_of_two_instances_restarts() -> None:
    work = Work(1, 2)
    calls, stop = Calls(), trio.Event()

    async def scenario(cluster: Cluster) -> None:
        await work.wait_until_known(cluster)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(partial(calls.make, cluster, lambda: (0,), rate=100, until=stop))
            for victim in (1, 2):
                await cluster.sleep(1.0)
                cluster.crash(victim)
                await cluster.sleep(0.5)
                cluster.restart(victim)
                await work.wait_until_known(cluster)
                runs = partial(runs_at, work, victim)
                more = partial(lambda runs, before: runs() > before, runs, runs())
                await cluster.wait_until(more, 20.0, "the restarted instance is called")
            stop.set()

    run_cluster(scenario, 3, services=work)

    assert calls.errors == []
    assert len(calls.took) > 200


def runs_at(work: Work, machine: int) -> int:
    return sum(run.machine == machine for run in work.runs)


@pytest.mark.slow
@pytest.mark.parametrize("both", [False, True], ids=["one way", "both ways"])
def test_half_open_connection_is_detected(both: bool) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        assert cluster.lost_links() == []
        cluster.rules.cut("n1", "n0")
        if both:
            cluster.rules.cut("n0", "n1")

        def has_noticed(number: int, peer: int) -> bool:
            return (number, cluster[peer].id) in cluster.lost_links()

        bound = SILENCE_MAX + 0.1
        await cluster.wait_until(
            lambda: has_noticed(0, 1) and (has_noticed(1, 0) or not both),
            bound,
            "the lost link is reported",
        )
        assert [counted(cluster[number], "links.lost") for number in (0, 2)] == [1, 0]

    run_cluster(scenario, 3)


# Metadata, JSON and the built-in node service.


def test_calls_can_use_json() -> None:
    service = Service("shop")

    @service.rpc
    async def count(first: bytes, numbers: dict[int, float]) -> dict[int, bytes]:
        return {int(sum(numbers.values())): first}

    @service.rpc
    async def export(last: int) -> AsyncIterator[tuple[int, bytes]]:
        for number in range(last):
            yield number, b"x"

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster.wait_until(lambda: names(cluster, 0, "shop") == {"n1"}, 5.0)

        async def ask(endpoint: str, *arguments: object) -> Any:
            return await cluster.ask(0, "call", endpoint=endpoint, arguments=arguments)

        assert await ask("shop.count", "eA==", {"1": 1.5, "2": 1.5}) == [{"3": "eA=="}]
        assert await ask("shop.export", 2) == [[0, "eA=="], [1, "eA=="]]
        with pytest.raises(RejectedError, match=r"shop\.count: argument 'first' is not a valid"):
            await ask("shop.count", 1, {})

    run_cluster(scenario, 2, services=lambda number: (service,) if number == 1 else ())


def test_every_node_serves_information_about_itself() -> None:
    service = Service("shop")

    @service.rpc
    async def take(item: str) -> int:
        return len(item)

    @service.rpc(internal=True)
    async def reset() -> str:
        return "done"

    statistics = microos.remote("microos.statistics", returns=dict[str, Any])
    describe = microos.remote("microos.describe", returns=dict[str, Any])
    health = microos.remote("microos.health", returns=str)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        node = cluster[0]
        [itself] = [member for member in node.members() if member.node_id == node.id]
        assert len(itself.record) <= 400, "gossip carries only short records without a fetch"
        await cluster.wait_until(lambda: names(cluster, 0, "shop") == {"n1"}, 5.0)
        for number in range(3):
            found = await node.call(statistics, node=f"n{number}")
            assert (found["name"], found["ready"]) == (f"n{number}", True)
            assert await node.call(health, node=f"n{number}") == ""
        shown = await node.call(describe)
        assert list(shown) == ["shop"]
        assert list(shown["shop"]) == ["take"]
        assert shown["shop"]["take"]["returns"] == {"type": "integer"}
        assert await node.call(microos.remote("shop.reset", returns=str)) == "done"
        assert node.discovery.services() == ("shop",)

    run_cluster(scenario, 3, services=lambda number: (service,) if number == 1 else ())
