"""A backup holds all unfinished work, whichever node takes it, or says what it lacks."""

import pytest

import microos
from microos import testing
from microos.kv import Bucket
from tests.support.tuning import set_limits

pytestmark = [pytest.mark.sim, pytest.mark.slow]

POISON = 3
PADDING = "x" * 100_000


def ledger(node: microos.Node) -> Bucket[list[int]]:
    return node.kv.bucket("ledger", list[int], durable=True)


def books() -> microos.Service:
    service = microos.Service("books")

    @service.on("order.paid", group="books", durable=True, attempts=1)
    async def count(order: tuple[int, str]) -> None:
        if order[0] == POISON:
            raise ValueError("no such customer")
        await ledger(microos.current_node()).update(
            "paid", lambda old: [*old, order[0]], initial=[]
        )

    return service


async def pay(node: microos.Node, *orders: int) -> None:
    for order in orders:
        await node.events.topic("order.paid", tuple[int, str]).publish((order, PADDING))


async def redeploy(nodes: testing.Cluster, number: int, service: microos.Service) -> None:
    await nodes.stop(number)
    nodes.deploy(number, service)
    await nodes.open(number, client=True)


WORKER = 3


async def leave_orders_waiting(nodes: testing.Cluster) -> None:
    """Handle the orders up to 20, of which one fails, and leave 15 more without a consumer."""
    await nodes.leave(WORKER)
    nodes.deploy(WORKER, books())
    await nodes.open(WORKER, client=True)
    await nodes.sleep(2.0)
    await pay(nodes[0], *range(20))
    await nodes.sleep(10.0)
    await redeploy(nodes, WORKER, microos.Service("shop"))
    await pay(nodes[0], *range(20, 35))


@pytest.mark.guarantee("what-survives-what", "Default backups")
@pytest.mark.parametrize(
    ("role", "target"),
    [("leader", "in place"), ("learner", "new"), ("observer", "in place"), ("client", "new")],
)
def test_every_order_is_counted_once_after_restoring_a_default_backup(
    role: str, target: str, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings = microos.Settings.local(raft={"voters": 1, "learners": 1})

    def having_role(nodes: testing.Cluster) -> microos.Node:
        statistics = [(node, node.statistics()) for node in nodes.nodes]
        if role == "learner":
            return next(node for node, each in statistics if each.name in each.learners)
        return next(node for node, each in statistics if each.role == role)

    @testing.cluster(4, seed=seed, settings=settings)
    async def scenario(nodes: testing.Cluster) -> None:
        await leave_orders_waiting(nodes)
        with monkeypatch.context() as patch:
            set_limits(patch, SNAPSHOT_MAX=30 * len(PADDING))
            backup = await having_role(nodes).backup()
        assert len(backup) < 18 * len(PADDING)  # The handled events did not fit.

        if target == "new":
            for number in range(4):
                nodes.crash(number)
            for number in range(4):
                nodes.restart(number, disk=False)
            await nodes.ready()
        await redeploy(nodes, WORKER, books())
        await nodes.sleep(20.0)
        assert await having_role(nodes).restore(backup) == ()

        await nodes.sleep(40.0)
        paid = await ledger(nodes[0]).get("paid")
        assert sorted(paid or []) == [order for order in range(35) if order != POISON]
        assert len(await nodes[0].events.dead_letters("books")) == 1

    scenario()


def test_a_backup_whose_events_do_not_fit_has_everything_else(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    @testing.cluster(4, seed=seed)
    async def scenario(nodes: testing.Cluster) -> None:
        await leave_orders_waiting(nodes)
        set_limits(monkeypatch, SNAPSHOT_MAX=5 * len(PADDING))
        with pytest.raises(
            microos.errors.IncompleteBackupError, match="lacks the events"
        ) as caught:
            await nodes[WORKER].backup()
        *pieces, summary = await nodes.ask(0, "backup")
        assert pieces
        assert summary["lacks"] == list(caught.value.lacks)

        await redeploy(nodes, WORKER, books())
        await nodes.sleep(20.0)
        assert await nodes[0].restore(caught.value.data) == ()
        assert not nodes.logged("node.restore_incomplete")

        # The offsets have gone back with the bucket, and this cluster still has the events.
        await nodes.sleep(40.0)
        paid = await ledger(nodes[0]).get("paid")
        assert sorted(paid or []) == [order for order in range(35) if order != POISON]

    scenario()


def test_a_backup_of_all_events_that_do_not_fit_has_those_that_a_group_needs(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    @testing.cluster(4, seed=seed)
    async def scenario(nodes: testing.Cluster) -> None:
        await leave_orders_waiting(nodes)
        set_limits(monkeypatch, SNAPSHOT_MAX=30 * len(PADDING))

        with pytest.raises(microos.errors.IncompleteBackupError, match="no group needs") as caught:
            await nodes[0].backup(events=True)

        await nodes[0].restore(caught.value.data)
        found = await nodes[0].events.search("order.paid", limit=100)
        assert {each.value[0] for each in found} >= set(range(20, 35))

    scenario()


@pytest.mark.parametrize(
    ("fate", "welcomes", "lost", "warning"),
    [
        ("disks lost", 1, (16, 0), "of the groups books"),
        ("restored", 1, (16, 0), "of the groups books"),
        ("others expired", 0, (0, 0), ""),
        ("handled and expired", 1, (0, 1), "1 of the group 'mail'"),
        ("handled and expired", 17, (16, 0), "16 of the group 'books'"),
    ],
)
def test_an_incomplete_backup_loses_as_little_as_it_can_and_reports_it(
    seed: int,
    monkeypatch: pytest.MonkeyPatch,
    fate: str,
    welcomes: int,
    lost: tuple[int, int],
    warning: str,
) -> None:
    mail = microos.Service("mail")
    welcomed: list[str] = []

    @mail.on("welcome", group="mail", durable=True)
    async def welcome(name: str) -> None:
        welcomed.append(name)

    @testing.cluster(4, seed=seed)
    async def scenario(nodes: testing.Cluster) -> None:
        await redeploy(nodes, WORKER, mail)
        await nodes[WORKER].wait_ready()
        await leave_orders_waiting(nodes)
        for _ in range(welcomes):
            await nodes[0].events.topic("welcome", str).publish("ada")
        with monkeypatch.context() as patch:
            set_limits(patch, SNAPSHOT_MAX=5 * len(PADDING))
            with pytest.raises(
                microos.errors.IncompleteBackupError, match="groups books "
            ) as caught:
                await nodes[0].backup()
        if fate == "disks lost":
            for number in range(4):
                nodes.crash(number)
            for number in range(4):
                nodes.restart(number, disk=False)
            await nodes.ready()
        elif fate == "restored":
            await nodes[0].restore(await nodes[0].backup())
        else:
            await redeploy(nodes, WORKER, mail)
            await nodes[0].events.retention(seconds=24)
            await nodes.sleep(30.0)
            assert not await nodes[0].events.search("welcome")
            await redeploy(nodes, WORKER, microos.Service("idle"))
            welcomed.clear()

        data = caught.value.data
        preview = await nodes.ask(0, "restore", data=data, is_last=True, is_preview=True)
        assert "will be overwritten with the backup of 20" in preview["notices"][0]
        losses = await nodes[WORKER].restore(data)
        for told in (preview["notices"][1:], losses):
            assert warning in told[-1] if warning else not told
            assert any("books" in each for each in told) == bool(lost[0])
        assert bool(nodes.logged("node.restore_incomplete")) == bool(warning)

        groups = {each.name: each.lost for each in await nodes[0].events.groups()}
        assert (groups["books"], groups["mail"]) == lost
        assert bool(await nodes[0].events.search("order.paid")) == (not lost[0])
        await redeploy(nodes, WORKER, mail)
        await nodes.sleep(10.0)
        assert welcomed == ["ada"] * (welcomes - lost[1])

    scenario()


def test_a_default_backup_has_the_events_whose_consumer_is_yet_to_be_deployed(seed: int) -> None:
    @testing.cluster(1, seed=seed)
    async def scenario(nodes: testing.Cluster) -> None:
        await pay(nodes[0], 1, 2)

        await nodes[0].restore(await nodes[0].backup())

        assert [each.value[0] for each in await nodes[0].events.search("order.paid")] == [1, 2]

    scenario()
