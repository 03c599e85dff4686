"""Acceptance tests for cluster labels, keys and encryption."""

from collections.abc import Sequence

import pytest

from microos.errors import SettingsError
from microos.settings import Settings
from tests.support.processes import CLUSTER, run_node
from tests.support.scenarios.keys import A, B, encrypted
from tests.support.scenarios.work import AGAIN, Work, spread_calls
from tests.support.simulator.packets import Captured
from tests.support.simulator.scenario import Cluster, run_cluster

REPORT_INTERVAL = 60.0
"""Seconds for which a node doesn't report foreign traffic from the same host again."""


# Two clusters that list each other's nodes as seeds.


def is_separate(cluster: Cluster, numbers: Sequence[int]) -> bool:
    """Return whether these nodes form a single cluster that contains no other nodes."""
    nodes = [cluster[number] for number in numbers]
    ids = sorted(node.id for node in nodes)
    known = {node.statistics().cluster for node in nodes}
    return len(known) == 1 and all(
        node.statistics().ready and sorted(member.node_id for member in node.members()) == ids
        for node in nodes
    )


def settled(cluster: Cluster, numbers: Sequence[int]) -> bool:
    return all(cluster.machines[number].node is not None for number in numbers) and is_separate(
        cluster, numbers
    )


@pytest.mark.sim
@pytest.mark.slow
@pytest.mark.parametrize(
    ("ours", "theirs"),
    [
        ({"cluster": "shop"}, {"cluster": "bank"}),
        ({"cluster": "shop", "secret": A}, {"cluster": "bank", "secret": A}),
        ({"cluster": "shop", "secret": A}, {"cluster": "shop", "secret": B}),
        ({"cluster": "shop", "secret": A}, {"cluster": "shop"}),
    ],
    ids=["label", "label of one key", "key", "key and none"],
)
def test_clusters_with_different_labels_or_keys_never_merge(
    ours: dict[str, str], theirs: dict[str, str]
) -> None:
    async def scenario(cluster: Cluster) -> None:
        first, second = (0, 1, 2), (3, 4, 5)
        for numbers, crossed, settings in ((first, 3, ours), (second, 0, theirs)):
            seeds = tuple(f"{cluster.machines[number].ip}:7946" for number in (*numbers, crossed))
            for number in numbers:
                # The crossed seed never says that it is empty, so one node has to go ahead.
                bootstrap = "solo" if number == numbers[0] else "seeds"
                cluster.start(number, seeds=seeds, bootstrap=bootstrap, **settings)
        await cluster.wait_until(
            lambda: settled(cluster, first) and settled(cluster, second), 60.0, "two clusters"
        )
        sides = {"ours": first, "theirs": second}
        # The same lock name refers to a different lock in each cluster.
        async with (
            cluster[0].sync.lock("ledger", ttl=30.0, wait=5.0),
            cluster[3].sync.lock("ledger", ttl=30.0, wait=5.0),
        ):
            for side, numbers in sides.items():
                await cluster[numbers[1]].config.set("limits", side)
                for number in numbers:
                    cluster[number].discovery.announce(f"{side}-orders")
            await cluster.sleep(10.0)
            for side, numbers in sides.items():
                for number in numbers:
                    await cluster[number].wait_ready(30.0)
                await cluster[numbers[1]].kv.bucket("carts", str).put("ann", side)
                for number in numbers:
                    node = cluster[number]
                    found = await node.config.read_latest("limits")
                    assert found.value == side
                    assert node.discovery.services() == (f"{side}-orders", "work")
                    assert await node.kv.bucket("carts", str).get("ann") == side
                    spread_calls(node)
                    for id in range(10):  # Both clusters serve `work`.
                        assert (await node.call(AGAIN, id))[0] in numbers
                # Releasing the other cluster's lock doesn't release this one.
                assert cluster[numbers[2]].sync.owner("ledger") is not None

        assert is_separate(cluster, first)
        assert is_separate(cluster, second)

    work = Work(*range(6))
    cluster = run_cluster(scenario, 6, first=0, services=work)

    rejected = {number: rejections(cluster, number) for number in range(6)}
    assert all(rejected[number] > 0 for number in (0, 3)), rejected
    reported: dict[tuple[str, str], float] = {}
    for line in cluster.logged("*.foreign"):
        host, _, _ = str(line.fields["source"]).partition(":")
        before = reported.get((line.node, host), -REPORT_INTERVAL)
        # Allow a tenth of a second for clock drift.
        assert line.time - before >= REPORT_INTERVAL - 0.1
        reported[line.node, host] = line.time
    assert {host for _, host in reported} <= {machine.ip for machine in cluster.machines}
    assert reported


REJECTED = "wrong_cluster plain encrypted unauthenticated unknown_key forged"


def rejections(cluster: Cluster, number: int) -> int:
    """Return the number of packets and connections that a node has rejected."""
    counters = cluster[number].statistics().counters
    return sum(
        counters.get(f"{way}.{what}", 0)
        for way in ("links", "datagrams")
        for what in REJECTED.split()
    )


# Encryption.


@pytest.mark.sim
@pytest.mark.slow
@pytest.mark.parametrize("secret", [A, None], ids=["encrypted", "plain"])
def test_encrypted_traffic_reveals_no_names(secret: str | None) -> None:
    words = [b"very-secret-orders", b"limits-of-trade", b"nightly-ledger", b"shop-label"]

    async def scenario(cluster: Cluster) -> None:
        captured = cluster.capture()
        await cluster.ready()
        cluster[0].discovery.announce("very-secret-orders", labels={"zone": "x"})
        async with cluster[1].sync.lock("nightly-ledger"):
            await cluster[2].config.set("limits-of-trade", {"per_minute": 100})
            await cluster.wait_until(
                lambda: all(
                    node.discovery.services() == ("very-secret-orders",) for node in cluster.nodes
                ),
                5.0,
            )
            await cluster.sleep(5.0)
        everything.extend(captured)

    everything: list[Captured] = []
    run_cluster(scenario, 3, settings=Settings.local(secret=secret, cluster="shop-label"))

    shown = [word for word in words if any(word in packet.data for packet in everything)]
    # The unencrypted run is the control: it proves that the search can find these words.
    assert shown == ([] if secret else words)
    assert {packet.kind for packet in everything} == {"datagram", "segment"}


@pytest.mark.sim
@pytest.mark.slow
@pytest.mark.usefixtures("traced_clusters")
def test_run_with_a_secret_can_be_replayed() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster[0].config.set("limits", 1)

    def once() -> str:
        return run_cluster(scenario, 3, settings=encrypted()).sim.trace_hash()

    assert once() == once()


@pytest.mark.sim
@pytest.mark.slow
def test_config_secrets_are_reencrypted_before_the_old_cluster_secret_is_removed() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster[0].config.set("db", {"password": "p", "port": 1})
        await cluster[0].config.set("db.password", "hidden", secret=True)
        for secret in (f"{A},{B}", f"{B},{A}", B):
            await cluster.stop(0)
            cluster.start(0, secret=secret)
            await cluster.ready()
            await cluster.sleep(1.0)
            assert cluster[0].config.get("db") == {"password": "hidden", "port": 1}
        assert cluster[0].config.read("db").version == 3

    run_cluster(scenario, 1, settings=encrypted())


# Defaults and settings.


@pytest.mark.parametrize("bind", ["0.0.0.0:7946", "10.0.0.5:7946", "[::]:7946"])
def test_binding_outside_loopback_requires_a_secret(bind: str) -> None:
    with pytest.raises(SettingsError, match=r"non-loopback address .* requires a cluster secret"):
        Settings.load(None, {}, bind=bind, cluster="shop")

    Settings.load(None, {}, bind=bind, secret=A, advertise="10.0.0.5:0")


# Real processes.


@pytest.mark.proc
@pytest.mark.slow
def test_process_without_a_secret_does_not_start_outside_loopback() -> None:
    result = run_node("--bind", "0.0.0.0:0", "--cluster", CLUSTER)

    assert result.returncode == 2
    assert "requires a cluster secret; generate one with" in result.stderr
