"""The health evaluator finds each problem of a cluster, and none in a healthy one."""

import re
from pathlib import Path
from typing import Any

import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

import microos
from microos._base.types import Address
from microos._kernel.membership.ring_membership import RingAdvert
from microos._kernel.net.reachability import TcpResult
from microos.event._groups.info import GroupInfo
from microos.kv._durable.store import DurableUsage
from microos.log._recent import LogLine, recent
from microos.monitor import Finding
from microos.monitor._evaluator import diagnose
from microos.monitor._evidence.recent_calls import RecentCalls
from microos.monitor._evidence.reports import ServiceHealth
from microos.monitor._evidence.snapshot import ClusterSnapshot
from microos.monitor._evidence.symptoms import Symptoms, read_symptoms, reported_lines
from microos.monitor._network.reachability import PathResult, ReachabilityReport
from microos.raft.sessions import CLUSTER_VERSION
from tests.support.scenarios.kv import ready
from tests.support.simulator.scenario import Cluster, run_cluster
from tests.unit.monitor.snapshots import (
    GIB,
    HEALTHY,
    NOW,
    USAGE,
    Problem,
    calls,
    changed,
    group,
    own,
)


def used(name: str, **changes: Any) -> Problem:
    """Return a function that modifies one node's resource usage."""

    def change(seen: ClusterSnapshot) -> ClusterSnapshot:
        [usage] = [each.usage for each in seen.nodes if each.name == name]
        return changed(name, usage=replace(usage, **changes))(seen)  # type: ignore[type-var]

    return change


DAMAGES: dict[str, Problem] = {
    "critical: one more failure among the voters a, b, c": own(voters_may_fail=0),
    "critical: d is dead but still owns": changed("d", state="dead", usage=None),
    "critical: 7 of 1024 slots": lambda seen: replace(seen, under_replicated=7),
    "critical: b is not ready: its log": used("b", reason="its log was set aside"),
    "critical: the disk on a is nearly full: 100 MiB": used("a", disk_free=100 * 2.0**20),
    "critical: service shop is critical on 1 node": lambda seen: replace(
        seen, services=(ServiceHealth("shop", "critical", 2, 0, 1),)
    ),
    "warning: the disk on c is nearly full: 400 MiB": used("c", disk_free=400 * 2.0**20),
    "warning: the clock on b is 3.0 s behind": changed("b", ahead=-3.0),
    "warning: the network paths from c were not tested": lambda seen: replace(
        seen, reachability=dict.fromkeys("abd", ReachabilityReport())
    ),
    "warning: z (host-z:1) uses the same cluster label": own(other_clusters=("z (host-z:1)",)),
    "warning: new features are disabled, because an older version of microos is running on c": own(
        version_held_by=("c",), cluster_version=CLUSTER_VERSION - 1
    ),
    "warning: a has 900 open files, close to its limit of 1024": used("a", open_files=900),
    "warning: the KV store is nearly full: b is at 95%": changed(
        "b", symptoms=Symptoms(store_memory=0.95)
    ),
    "critical: nodes may not see each other's data, because `event.backend` is kafka on a": changed(
        "a", symptoms=Symptoms(engines=(("event.backend", "kafka://broker:9092", "", 0.0),))
    ),
    "warning: shop has crashed 7 times in the last 10 minutes": lambda seen: replace(
        seen, crashes={"shop": [NOW] * 7}
    ),
    "warning: c logged: node.threads_stuck threads=40": changed(
        "c",
        symptoms=Symptoms(
            logged=(LogLine(0.0, "warning", "microos", "node.threads_stuck", {"threads": 40}),)
        ),
    ),
    "warning: consumer group audit is stuck or falling behind": lambda seen: replace(
        seen, groups=(*seen.groups, GroupInfo("audit", ("**",), ("a",), 50, 0, oldest=NOW - 30))
    ),
    "warning: consumer group mailer is failing to handle 1 event": group(failing=1, stuck=1),
}


def test_backends_are_compared_by_where_they_store_each_bucket() -> None:
    def checks(url: str, *embedded: str, other: str = "redis://one") -> list[str]:
        seen = HEALTHY
        for node in seen.nodes:
            used, exempt = (url, embedded) if node.name == "a" else (other, ())
            symptoms = Symptoms(engines=(("kv.backend", used, "", 0.0),), embedded_buckets=exempt)
            seen = changed(node.name, symptoms=symptoms)(seen)
        return [each.check for each in diagnose(seen)]

    assert checks("valkeys://two") == []
    assert checks("postgresql://one") == ["backend_mismatch"]
    assert checks("postgres://two", other="postgresql+psycopg://one") == []
    assert checks("memcached://one") == checks("redis://one", "stock") == ["backend_mismatch"]


@given(st.sets(st.sampled_from(sorted(DAMAGES))))
def test_each_problem_is_found_and_critical_ones_come_first(damages: set[str]) -> None:
    seen = HEALTHY
    for damage in sorted(damages):
        seen = DAMAGES[damage](seen)

    found = [f"{each.level}: {each.problem}" for each in diagnose(seen)]

    if "critical: d is dead but still owns" in damages:
        damages = damages - {"critical: 7 of 1024 slots"}  # That is its consequence.
    levels = [line.partition(":")[0] for line in found]
    assert levels == sorted(damage.partition(":")[0] for damage in damages)
    assert all(any(line.startswith(damage) for line in found) for damage in damages)


def only_finding(*changes: Problem) -> Finding:
    seen = HEALTHY
    for change in changes:
        seen = change(seen)
    [found] = diagnose(seen)
    return found


def test_urls_for_one_kind_of_engine_are_not_a_mismatch() -> None:
    seen = HEALTHY
    for name, scheme in zip("abcd", ("redis", "rediss", "valkey", "valkeys"), strict=True):
        engines = (("kv.backend", f"{scheme}://cache", "", 0.0),)
        seen = changed(name, symptoms=Symptoms(engines=engines))(seen)

    assert not diagnose(seen)


def test_a_replaced_node_is_not_mistaken_for_an_older_version() -> None:
    assert not diagnose(own(version_held_by=("c",), cluster_version=CLUSTER_VERSION)(HEALTHY))


def test_durable_buckets_on_voters_without_a_data_directory_are_critical() -> None:
    found = only_finding(
        changed("b", advert=RingAdvert(participate=True)),
        lambda seen: replace(seen, durable=DurableUsage(keys=2)),
    )

    assert found.level == "critical"
    assert "no data directory: b; durable buckets, config" in found.problem


ZONES = (("a", "eu/1"), ("b", "eu/1"), ("c", "us/1"))


def test_the_placement_of_voters_is_checked() -> None:
    zone = RingAdvert(participate=True, zone="x", durable=True)

    alone = only_finding(
        own(voters=("a",), voters_may_fail=0), lambda seen: replace(seen, nodes=seen.nodes[:1])
    )
    on_one_machine = only_finding(changed("b", address="host-a:2"))
    in_memory = only_finding(changed("b", advert=RingAdvert(participate=True)))
    together = only_finding(changed("a", advert=zone), changed("b", advert=zone))
    abroad = only_finding(*(changed(n, advert=replace(zone, zone=at)) for n, at in ZONES))
    in_one_region = HEALTHY
    for name in "abcd":
        in_one_region = changed(name, advert=replace(zone, zone=f"eu/{name}"))(in_one_region)
    lost = only_finding(own(leader="", reason="b and c do not answer"))
    observer = RingAdvert(participate=True, durable=True, has_log=False)
    no_replica = only_finding(
        own(leader="", reason="no answer"), *(changed(n, advert=observer) for n in "abcd")
    )

    with_secret = only_finding(
        own(voters=("a",), voters_may_fail=0),
        lambda seen: replace(seen, nodes=seen.nodes[:1], has_secret=True, cluster_label="shop"),
    )

    assert alone.problem.endswith("only a can vote")
    assert alone.level == "info"
    assert "secret" not in alone.advice
    assert " --cluster shop " in with_secret.advice
    assert "MICROOS_SECRET" in with_secret.advice
    assert "microos-node --join " in alone.advice
    assert "no data directory: b;" in in_memory.problem
    assert together.problem.startswith("zone x has 2 of 3 voters")
    assert on_one_machine.problem.startswith("machine host-a has 2 of 3 voters")
    assert abroad.problem.startswith("region eu has 2 of 3 voters")
    assert "at least three regions" in abroad.advice
    assert not diagnose(in_one_region)
    assert lost.problem.endswith("b and c do not answer")
    assert "microos-node recover" in lost.advice
    assert "microos backup --stale" in no_replica.advice


@pytest.mark.parametrize(
    ("free", "advice"),
    [
        (0.0, "free disk space on b"),
        (
            9 * GIB,
            "repair the disk on b, or free inodes if `df -i` shows none; "
            "the node then resumes by itself",
        ),
    ],
)
def test_a_voter_that_cannot_write_is_not_told_to_start(free: float, advice: str) -> None:
    usage = replace(USAGE, disk_free=free, reason="input/output error")
    broken = changed("b", advert=RingAdvert(participate=True, writable=False), usage=usage)

    found = diagnose(broken(own(voters_may_fail=0)(HEALTHY)))

    assert found[0].advice == f"{advice}, and don't stop any other voter"
    assert found[1].problem == "b cannot write to its disk: input/output error"
    assert found[1].advice == advice


def test_the_missing_voter_is_named() -> None:
    seen = replace(own(voters_may_fail=0)(HEALTHY), nodes=HEALTHY.nodes[:2])

    [found] = diagnose(seen)

    assert found.problem.endswith(
        "would make config changes, locks and events unavailable, because c cannot be reached"
    )
    assert found.advice == "start c, and don't stop any other voter"


def test_a_lost_node_is_not_reported_as_running_an_older_version() -> None:
    found = only_finding(
        changed("d", state="dead", usage=None),
        own(version_held_by=("d",), cluster_version=CLUSTER_VERSION - 1),
    )

    assert found.problem == "d is dead but still owns replicas"


def test_a_missing_token_is_reported_only_while_the_node_keeps_logging_it() -> None:
    events = "auth.no_token", "node.loop_blocked", "gossip.died"
    lines = tuple(LogLine(0.0, "warning", "microos", event, {}, node="c") for event in events)

    assert reported_lines(lines, 10.0) == lines[:2]
    assert reported_lines(lines, 30.0) == lines[1:2]


def test_the_queried_node_may_have_the_wrong_clock() -> None:
    found = only_finding(*(changed(name, ahead=-9.0) for name in "bcd"))

    assert found.problem == "the clock on a is 9.0 s ahead of the other nodes"


@pytest.mark.sim
@pytest.mark.slow
def test_cluster_problems_are_reported_until_they_are_fixed() -> None:
    recent._lines.clear()  # Other tests in this process have logged problems.

    async def scenario(cluster: Cluster) -> None:
        async def problems() -> list[str]:
            return [
                found.problem for found in await cluster[leader].monitor.findings(test_network=True)
            ]

        await cluster.ready()
        for node in cluster.nodes:
            await node.wait_ready()
        leader = cluster.leader()
        one, two, three, four = (number for number in range(5) if number != leader)
        assert await problems() == []

        cluster.shift_wall_clock(three, 5.0)
        cluster.partition([one], [two])
        cluster.disk(four, full=True)
        await cluster.sleep(15.0)
        assert await problems() == [
            f"the disk on n{four} is nearly full: 0 MiB free",
            f"n{two} cannot reach n{one} at {cluster.machines[one].ip}:7946 (TCP port 7946); "
            f"n{one} cannot reach n{two} at {cluster.machines[two].ip}:7946 (TCP port 7946); "
            "the likely cause is a firewall that drops packets, or a host that is down",
            f"the clock on n{three} is 5.0 s ahead of the other nodes",
        ]

        cluster.shift_wall_clock(three, -5.0)
        cluster.heal()
        cluster.disk(four, full=False)
        await cluster.sleep(10.0)
        assert await problems() == []

        cluster.crash(four)
        await cluster.sleep(3.0)
        assert f"n{four} is dead but still owns replicas" in await problems()

    run_cluster(scenario, 5)


@pytest.mark.slow
@pytest.mark.guarantee("ttls-durability-and-memory", "Data loss reports")
@pytest.mark.sim
@pytest.mark.parametrize(
    ("size", "ending", "data", "is_lost"),
    [
        (1, "stop", "kept", False),  # A graceful stop saves the keys.
        (1, "power loss", "kept", True),
        (3, "stop", "kept", False),
        (3, "power loss", "kept", True),
        (2, "rolling restart", "kept", False),
        (1, "stop", "deleted", False),
    ],
)
def test_doctor_reports_a_loss_of_application_data_in_memory(
    size: int, ending: str, data: str, is_lost: bool
) -> None:
    async def losses(cluster: Cluster) -> list[Finding]:
        found = await cluster[size - 1].monitor.findings(test_network=True)
        return [finding for finding in found if finding.check == "data_loss"]

    async def scenario(cluster: Cluster) -> None:
        await ready(cluster)
        kv = cluster[0].kv
        await kv.bucket("cache", int, evict=True).put("k", 1)
        await kv._buckets.internal("microos.own", int).put("k", 1)
        await kv.bucket("stock", int, durable=True).put("k", 1)
        await kv.bucket("carts", int).put("ann", 1)
        if ending == "power loss" or data == "deleted":
            await cluster.sleep(1.5)
        if data == "deleted":
            await kv.bucket("carts", int).delete("ann")
        assert not await losses(cluster)

        groups = [[n] for n in range(size)] if ending == "rolling restart" else [[*range(size)]]
        for together in groups:
            async with trio.open_nursery() as nursery:
                for number in together:
                    if ending == "power loss":
                        cluster.crash(number)
                    else:
                        nursery.start_soon(cluster.stop, number)
            for number in together:
                cluster.restart(number)
            await cluster.ready()
            for node in cluster.nodes:
                await node.wait_ready()
        await cluster.sleep(0.1)

        found = await losses(cluster)
        assert len(found) == is_lost
        is_there = await cluster[0].kv.bucket("carts", int).get("ann") == 1
        assert is_there == (data == "kept" and not is_lost)
        for finding in found:
            assert re.search(r"at \d{4}-\d\d-\d\d \d\d:\d\d:\d\d UTC", finding.problem)
            assert "durable=True" in finding.advice

    run_cluster(scenario, size)


@pytest.mark.parametrize(("size", "level"), [(950, "warning"), (995, "critical")])
def test_an_exhausted_durable_quota_is_critical(size: int, level: str) -> None:
    [found] = diagnose(replace(HEALTHY, durable=DurableUsage(size=size, quota=1000)))

    assert (found.check, found.level) == ("durable_quota", level)


def test_a_process_with_another_release_leads_to_the_upgrade_runbook() -> None:
    symptoms = Symptoms(rejected=(("10.0.0.9", "wrong_version", 1.0),))

    assert "upgrade runbook" in only_finding(changed("a", symptoms=symptoms)).advice


@pytest.mark.slow
def test_an_ignored_config_value_is_reported_until_it_is_corrected() -> None:
    async def problems(cluster: Cluster) -> list[str]:
        found = await cluster[0].monitor.findings(test_network=True)
        return [each.problem for each in found if each.check == "invalid_config"]

    async def scenario(cluster: Cluster) -> None:
        await ready(cluster)
        config = cluster[1].config
        limit = config.value("orders.limit", int)
        for value in (5, "many"):
            await config.set("orders.limit", value)
            assert limit.current == 5

        await config.set("orders.note", "unrelated")
        await cluster.sleep(120.0)
        [problem] = await problems(cluster)
        assert "orders.limit is invalid on n1" in problem

        await config.set("orders.limit", 6)  # The application doesn't read it again.
        await cluster.sleep(10.0)
        assert not await problems(cluster)

    run_cluster(scenario, 2)


def test_the_guide_lists_every_check() -> None:
    root = Path(microos.__file__).parent
    rules = "".join(path.read_text("utf-8") for path in root.glob("monitor/_rules/*.py"))
    guide = (root.parent / "docs/packages/monitor.md").read_text("utf-8")
    table = guide.partition("| Check | Level |")[2].partition("\n\n")[0]

    checks = re.findall(r'\bFinding\(\s*(?:check=)?"(\w+)"', rules)

    assert len(checks) == len(re.findall(r"\bFinding\(", rules))
    assert sorted(set(checks)) == sorted(re.findall(r"^\| `(\w+)`", table, re.MULTILINE))


def problems(**recent: Any) -> list[str]:
    return [
        f"{e.level}: {e.problem}" for e in diagnose(replace(HEALTHY, calls=RecentCalls(**recent)))
    ]


def test_error_rates_are_judged_by_endpoint_and_over_a_window_that_suits_the_traffic() -> None:
    busy, broken = calls(*[0.01] * 1000), calls(*[0.01] * 5, errors=5)
    earlier = calls(0.01, errors=1, age=40)

    assert problems(endpoints={"shop.price": busy, "shop.refund": broken}) == [
        "critical: 5 of the last 5 calls to shop.refund failed"
    ]
    assert problems(endpoints={"shop.refund": earlier}) == [
        "warning: the last call to shop failed: the errors come from shop.refund"
    ]
    assert problems(endpoints={"shop.refund": earlier | busy}) == []
    assert problems(endpoints={"shop.price": calls(*[0.01] * 1000, errors=9)}) == []


@pytest.mark.guarantee("monitoring", "Error rates")
def test_a_failing_route_is_reported_even_if_its_application_is_not_a_service() -> None:
    busy, broken = calls(*[0.01] * 1000), calls(*[0.01] * 5, errors=5)

    assert problems(routes={"site GET /": busy, "site GET /a.csv": broken}) == [
        "critical: 5 of the last 5 calls to site GET /a.csv failed"
    ]


@pytest.mark.parametrize(
    ("own", "siblings", "is_slow"),
    [
        ([0.3] * 3, [0.01] * 20, True),
        ([0.3] * 2, [0.01] * 20, False),  # Too few calls.
        ([0.01] * 20, [0.001] * 20, False),  # Too small a difference.
        ([0.3] * 20, [0.3] * 20, False),  # The whole service is slow.
        ([0.3] * 3, [0.01] * 15 + [0.3] * 5, False),  # Some calls are expensive everywhere.
    ],
)
def test_only_an_outlier_is_a_slow_instance(
    own: list[float], siblings: list[float], is_slow: bool
) -> None:
    found = problems(instances={"shop@a": calls(*own), "shop@b": calls(*siblings)})

    assert [each.partition(": calls")[0] for each in found] == [
        "warning: shop is slow on a"
    ] * is_slow


@pytest.mark.guarantee("monitoring", "Missing data")
def test_what_could_not_be_read_is_reported() -> None:
    found = only_finding(lambda seen: replace(seen, unknown={"the consumer groups": "timed out"}))

    assert found.problem == "the state of the consumer groups is unknown: timed out"


def test_a_malformed_report_of_symptoms_is_ignored() -> None:
    assert read_symptoms(b"\xc1") is None


def test_lag_is_reported_for_a_hanging_retry_but_not_for_a_new_group() -> None:
    hung = GroupInfo("mailer", ("order.*",), ("a",), lag=1, failing=1, oldest=NOW - 25)
    for earlier, checks in (((hung,), ["consumer_lag"]), ((), [])):
        seen = replace(HEALTHY, groups=(hung,), earlier_groups=(NOW - 10, earlier))
        assert [finding.check for finding in diagnose(seen)] == checks


@pytest.mark.slow
@pytest.mark.sim
def test_a_recurring_outage_is_dated_anew() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        for _ in range(2):
            cluster[0].discovery.announce("billing", port=8080)
            await cluster.sleep(1.0)
            cluster[0].discovery.withdraw("billing")
            await cluster.sleep(12.0)
            found = [each for each in await cluster[0].monitor.findings() if each.kind == "service"]
            assert [each.since for each in found] == [cluster[0].monitor.outages()[0].since]

    run_cluster(scenario, 1)


def test_the_closed_port_of_a_crashed_process_is_not_blamed_on_a_firewall() -> None:
    path = PathResult("d", Address("host-d", 1), TcpResult("refused"))
    reports = {**HEALTHY.reachability, "a": ReachabilityReport((path,))}
    blocked = replace(HEALTHY, reachability=reports)
    crashed = replace(
        changed("d", usage=None)(HEALTHY), reachability={name: reports[name] for name in "abc"}
    )

    assert [each.check for each in diagnose(blocked)] == ["network_path"]
    assert [each.check for each in diagnose(crashed)] == ["node_unresponsive"]


@pytest.mark.parametrize("may_hold_log", [True, False])
def test_only_an_observer_that_may_vote_is_expected_to_replace_a_voter(may_hold_log: bool) -> None:
    observer = changed("d", advert=RingAdvert(True, has_log=False), may_hold_log=may_hold_log)
    dead = changed("c", state="dead", usage=None, owns_keys=False)

    [finding] = diagnose(observer(dead(HEALTHY)))

    assert ("wait for an observer" in finding.advice) == may_hold_log


@pytest.mark.slow
@pytest.mark.sim
def test_a_node_that_was_dead_during_the_reachability_test_is_not_reported_as_untested() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        cluster.crash(2)
        await cluster.sleep(10.0)
        await cluster[0].monitor.findings(test_network=True)
        cluster.restart(2)
        await cluster.ready()
        await cluster.sleep(2.0)
        assert "network_untested" not in [f.check for f in await cluster[0].monitor.findings()]

    run_cluster(scenario, 3)
