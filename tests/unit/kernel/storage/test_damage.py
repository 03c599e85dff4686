"""Damages every kind of file in a data directory, and requires the right data or a clear error.

The expected outcomes are the table in the runbook. Source: Ganesan et al., "Redundancy Does Not
Imply Fault Tolerance" (FAST 2017).
"""

import errno
import re
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from fnmatch import fnmatch
from functools import cache
from itertools import count
from math import inf
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

import microos
from microos._base.limits import KIB
from microos._cli.recover import _describe_log, _describe_next_steps
from microos._kernel.formation.recovery import RecoveryReport
from microos._kernel.local.files import NodeFiles
from microos._kernel.membership.driver import MEMBER_FILE_INTERVAL
from microos._kernel.storage.files import load_identity, quarantine, save_identity
from microos._kernel.storage.wal import WriteAheadLog
from microos._node.internals import features_of
from microos.errors import IncompleteBackupError, MicroosError, StorageError, UnavailableError
from microos.event._log import state_machine as event_state_machine
from microos.raft.entry import InitialCluster
from microos.service import Service
from microos.settings import Settings
from microos.settings._settings import tune
from tests.support.quorum_recovery import recover_files
from tests.support.seeds import other_seed
from tests.support.simulator.disk_faults import corrupt
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = pytest.mark.slow

RUNBOOK = Path(__file__).parents[4] / "docs/runbooks/damaged-files.md"
FAULTS = ["flipped", "truncated", "zeroed", "removed", "unreadable"]
WHOLE_LOG = "`wal-*`, `snap-*` and `log-end` together"
FILES = {
    "`identity`": ("identity", 0),
    "`cluster`": ("cluster", 0),
    "`founding`": ("founding", 0),
    "`members`": ("members", 0),
    "`log-end`": ("log-end", 0),
    "An older `wal-*`": ("wal-*.wal", -2),
    "The last `wal-*`": ("wal-*.wal", -1),
    "`snap-*`": ("snap-*.snap", 0),
    "`events-*`": ("events-*", 1),
}
"""For each row of the table, a pattern and which of its matches to damage."""

REAL_FILES = ["lock", "served", ".gitignore", "credential*", "workers/*", "keys-*"]
"""The files that only a real directory has. None of them holds durable data."""

EVENTS = list(range(8))
ORDERS = 30
Files = dict[str, bytes]


@pytest.fixture(autouse=True)
def small_files(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(WriteAheadLog.open.__kwdefaults__ or {}, "segment_bytes", 8 * KIB)
    monkeypatch.setattr(event_state_machine, "CHUNK_BYTES", 1)


def settings_for(*, snapshot_after: int = 1000) -> Settings:
    settings = Settings.local(cluster="shop", ring={"participate": False})
    return tune(settings, raft={"snapshot_after_entries": snapshot_after, "trailing_bytes": 0})


def matching(files: Files, pattern: str) -> list[str]:
    return [name for name in files if fnmatch(name, pattern)]


@cache
def directories(voters: int, seed: int) -> list[Files]:
    """Return the files of killed voters. Of three, the last has missed all of the orders."""
    found: list[Files] = []

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster.sleep(MEMBER_FILE_INTERVAL + 1)
        await cluster.wait_until(lambda: len(cluster[0].statistics().voters) == voters, 60.0)
        for number in EVENTS:
            await cluster[0].events.topic("placed", int).publish(number)
        disk = cluster.machines[0].memory_disk
        while not matching(disk.seen(), "events-*"):  # They are written with a snapshot.
            await cluster[0].config.set("filler", "x" * 200)
        await cluster.sleep(1.0)
        if voters == 3:
            cluster.crash(2)
            await cluster.sleep(3.0)
        for number in range(ORDERS):
            await cluster[0].config.set(f"order{number}", "x" * 400)
        # The very last write can't be told from a torn one, so keep the damage away from it.
        while len(disk.seen()[matching(disk.seen(), "wal-*.wal")[-1]].rstrip(b"\0")) < 3 * KIB:
            await cluster[0].config.set("filler", "x" * 400)
        found.extend(machine.memory_disk.seen() for machine in cluster.machines)

    settings = settings_for(snapshot_after=100)
    run_cluster(scenario, voters, settings=settings, seed=seed)
    return found


def run_from_directories(
    scenario: Callable[[Cluster], Awaitable[None]],
    voters: int = 1,
    **options: Any,
) -> None:
    """Run a scenario whose machines are all stopped, and of which the last is empty."""
    # With the same seed in both runs, a node that needs a new ID would draw its old one again.
    saved = directories(voters, seed=other_seed())

    async def restored(cluster: Cluster) -> None:
        for machine, files in zip(cluster.machines, saved, strict=False):
            machine.memory_disk.restore(files)
        await scenario(cluster)

    settings = settings_for()
    run_cluster(restored, voters + 1, first=0, seeds=voters, settings=settings, **options)


def damaged(data: bytes, fault: str) -> bytes:
    middle = len(data.rstrip(b"\0")) // 2
    head, tail = data[:middle], data[middle:]
    if fault == "flipped":
        return head + bytes(byte ^ 1 for byte in tail[:16]) + tail[16:]  # Some may be padding.
    if fault == "zeroed":
        return head + bytes(len(tail[: 4 * KIB])) + tail[4 * KIB :]
    return head


def fail_when(cluster: Cluster, condition: Callable[[str, str], bool]) -> None:
    """Fail the first machine's disk operations for which `condition(operation, name)` holds."""

    async def before(operation: str, name: str) -> None:
        if condition(operation, name):
            raise OSError(errno.EIO, "input/output error")

    machine = cluster.machines[0]
    machine.memory_disk.before = machine._before = before  # type: ignore[method-assign]


def damage(cluster: Cluster, row: str, fault: str) -> str:
    """Damage a file of the first machine, and return its name."""
    disk = cluster.machines[0].memory_disk
    files = disk.seen()
    if row == WHOLE_LOG:
        disk.restore({name: files[name] for name in files if not re.match("wal-|snap-|log-", name)})
        return "wal-*"
    pattern, position = FILES[row]
    name = matching(files, pattern)[position]
    if fault == "unreadable":
        fail_when(cluster, lambda *attempt: attempt == ("read", name))
    elif fault == "removed":
        del files[name]
    else:
        files[name] = damaged(files[name], fault)
    disk.restore(files)
    return name


async def start(cluster: Cluster, number: int = 0, **changes: Any) -> microos.Node:
    await cluster.open(number, **changes)
    await cluster[number].wait_ready(30.0)
    return cluster[number]


async def orders(node: microos.Node) -> int:
    """Return the number of orders, which must be the earliest ones."""
    await node.config.set("alive", True, timeout=30.0)
    paths = {path for path in node.config.paths() if path.startswith("order")}
    assert paths == {f"order{number}" for number in range(len(paths))}
    return len(paths)


async def events(node: microos.Node) -> list[int]:
    return [event.value for event in await node.events.search("placed", limit=100)]


async def findings(cluster: Cluster) -> set[str]:
    await cluster.sleep(2.0)
    return {each.check for each in await cluster[0].monitor.findings()}


async def recover(cluster: Cluster) -> RecoveryReport:
    """Recover the first machine, after a dry run, and check that its files are kept."""
    disk = cluster.machines[0].memory_disk
    before = disk.seen()
    report = await recover_files(cluster, confirmed=False)
    assert disk.seen() == before
    assert await recover_files(cluster, confirmed=True) == report
    originals = {data for name, data in before.items() if re.search("wal-|snap-|events-", name)}
    assert originals <= set(disk.seen().values())
    return report


async def refuses_to_open(cluster: Cluster, name: str) -> bool:
    try:
        await cluster.open(0)
    except StorageError as error:
        assert name in str(error)  # noqa: PT017
        return True
    return False


async def outcome_alone(cluster: Cluster, name: str, fault: str) -> str:
    if not await refuses_to_open(cluster, name):
        assert await orders(cluster[0]) == ORDERS
        try:
            assert await events(cluster[0]) == EVENTS
        except UnavailableError:
            assert "events_unavailable" in await findings(cluster)
            return "waits"
        return "ok"

    if fault == "unreadable":
        fail_when(cluster, lambda *_: False)
        node = await start(cluster)
        assert (await orders(node), await events(node)) == (ORDERS, EVENTS)
        return "stops"

    try:
        report = await recover(cluster)
    except StorageError:
        return "backup"
    node = await start(cluster)
    assert await events(node) == EVENTS
    assert "history_replaced" in await findings(cluster)
    if report.damage:
        assert name in report.damage
        assert await orders(node) > 0
        return "salvage"
    assert await orders(node) == ORDERS
    return "repair"


async def outcome_among_three(cluster: Cluster, name: str, fault: str) -> str:
    """Let the damaged voter and the lagging one try to go on before the intact one returns."""
    has_stopped = await refuses_to_open(cluster, name)
    await cluster.open(2)
    with suppress(MicroosError):
        await cluster[2].config.set("other", 1, timeout=4.0)
    await cluster.open(1)
    for node in cluster.nodes:
        await node.wait_ready(60.0)
        assert (await orders(node), await events(node)) == (ORDERS, EVENTS)
    if has_stopped:
        return "stops"
    return "rejoins" if cluster.logged("node.quarantined") else "ok"


def documented_cases() -> Iterator[tuple[str, str, int, str]]:
    lines = RUNBOOK.read_text(encoding="utf-8").splitlines()
    rows = [line.strip("| ").split(" | ") for line in lines]
    table = {row[0]: row[1:] for row in rows}
    for row in (*FILES, WHOLE_LOG):
        for fault, cell in zip(FAULTS, table[row], strict=True):
            for voters, outcome in zip((1, 3), cell.split(" / "), strict=True):
                if outcome != "–":
                    yield row, fault, voters, outcome


@pytest.mark.sim
@pytest.mark.parametrize(("row", "fault", "voters", "expected"), list(documented_cases()))
def test_damage_gives_the_right_data_or_a_clear_error(
    row: str, fault: str, voters: int, expected: str
) -> None:
    async def scenario(cluster: Cluster) -> None:
        for name in cluster.machines[0].memory_disk.seen():
            assert any(fnmatch(name, pattern) for pattern, _ in FILES.values()), f"add {name}"
        outcome = outcome_alone if voters == 1 else outcome_among_three
        assert await outcome(cluster, damage(cluster, row, fault), fault) == expected

    run_from_directories(scenario, voters)


@pytest.mark.sampled("fault", FAULTS, 2)
async def test_the_other_files_of_a_real_directory_cost_no_durable_data(
    tmp_path: Path, fault: str
) -> None:
    def contents(directory: Path) -> Files:
        paths = [path for path in directory.rglob("*") if path.is_file() and path.suffix != ".new"]
        return {str(path.relative_to(directory)): path.read_bytes() for path in paths}

    def open_node(directory: Path) -> Any:
        return microos.open(Service("shop"), settings=Settings.local(data_dir=directory))

    async with open_node(tmp_path / "intact") as node:
        await node.wait_ready(60.0)
        await node.config.set("order0", "x", timeout=60.0)
        await node.kv.bucket("carts", int).put("ann", 1, timeout=60.0)
        workers = contents(tmp_path / "intact/workers")
    files = contents(tmp_path / "intact") | {f"workers/{name}": workers[name] for name in workers}
    patterns = [*REAL_FILES, *(pattern for pattern, _ in FILES.values())]
    assert {name for pattern in patterns for name in matching(files, pattern)} == set(files)

    for number, pattern in enumerate(REAL_FILES):
        directory = tmp_path / str(number)
        directory.mkdir(0o700)
        for name, data in files.items():
            (directory / name).parent.mkdir(0o700, exist_ok=True)
            (directory / name).touch(0o600)
            (directory / name).write_bytes(data)
        victim = directory / matching(files, pattern)[0]
        victim.write_bytes(damaged(victim.read_bytes(), fault))
        if fault in ("removed", "unreadable"):
            victim.unlink()
        if fault == "unreadable":
            victim.symlink_to(victim)  # Even root can't open a loop.

        with suppress(*([StorageError] if fault == "unreadable" else [])):
            async with open_node(directory) as node:
                await node.wait_ready(60.0)
                assert await orders(node) == 1


# Telling what is lost, and who else may have it.


@pytest.mark.sim
@pytest.mark.parametrize("evidence", ["later entries", "members", "none"])
def test_a_damaged_founder_rejoins_the_cluster_that_has_grown(evidence: str) -> None:
    async def scenario(cluster: Cluster) -> None:
        disk = cluster.machines[0].memory_disk
        await (await start(cluster)).config.set("early", 1)
        members_when_alone = disk.seen()["members"]
        await start(cluster, 1)
        await start(cluster, 2)
        await cluster.wait_until(lambda: len(cluster[0].statistics().voters) == 3, 60.0)
        await cluster[0].config.set("order0", 1)
        cluster.crash(0)
        files = {name: data.replace(b"early", b"earlx") for name, data in disk.seen().items()}
        if evidence == "later entries":
            files["members"] = members_when_alone
        else:
            files = {name: files[name] for name in files if not name.startswith("wal-")}
        if evidence == "none":
            del files["members"]
        disk.restore(files)

        if evidence != "none":
            report = await recover_files(cluster, confirmed=False)
            assert report.peers
            assert ", ".join(report.peers) in " ".join(_describe_log(report))
        assert await orders(await start(cluster)) == 1
        assert cluster.logged("node.quarantined")

    run_cluster(scenario, 3, first=0, seeds=1, settings=settings_for())


@pytest.mark.sim
def test_workers_are_not_taken_for_other_machines() -> None:
    async def scenario(cluster: Cluster) -> None:
        await start(cluster)
        await start(cluster, 1, raft={"observer": True}, data_dir=None)
        await cluster.sleep(MEMBER_FILE_INTERVAL + 1)
        cluster.crash(0)

        assert await refuses_to_open(cluster, damage(cluster, "An older `wal-*`", "flipped"))
        report = await recover(cluster)
        assert report.others
        assert not report.peers
        assert "force-remove" not in " ".join(_describe_next_steps(report))

    run_from_directories(scenario)


@pytest.mark.sim
def test_a_needless_quarantine_can_be_salvaged() -> None:
    async def scenario(cluster: Cluster) -> None:
        damage(cluster, "`members`", "removed")
        damage(cluster, "An older `wal-*`", "flipped")
        await cluster.open(0)
        await cluster.sleep(30.0)
        assert "microos-node recover" in cluster[0].statistics().reason
        cluster.crash(0)

        assert "quarantine-1-*" in " ".join(_describe_next_steps(await recover(cluster)))
        assert await events(await start(cluster)) == EVENTS

    run_from_directories(scenario)


@pytest.mark.sim
def test_a_crash_while_creating_a_log_is_not_taken_for_its_removal() -> None:
    async def scenario(cluster: Cluster) -> None:
        machine = cluster.machines[0]
        remaining = inf

        def is_interrupted(operation: str, name: str) -> bool:
            nonlocal remaining
            remaining -= operation in ("rename", "sync", "syncdir")
            return remaining < 0

        async def load() -> NodeFiles:
            disk = machine.memory_disk.attach()
            return await NodeFiles.load(replace(runtime, disk=disk), "shop")

        runtime = features_of(await start(cluster)).kernel.runtime
        cluster.crash(0)
        fail_when(cluster, is_interrupted)
        for steps in count():
            machine.memory_disk.restore({})
            files = await load()
            remaining = steps
            with suppress(StorageError):
                for epoch in (1, 2):
                    await (await files.join(InitialCluster(bytes(16), epoch))).wal.close()
                break
            machine.memory_disk.crash(cluster.sim.random(f"crash {steps}"))
            remaining = inf
            restarted = await load()
            await restarted.recover()
            assert restarted.identity.node_id == files.identity.node_id
        assert steps > 10

    run_cluster(scenario, 1, first=0, settings=settings_for())


# Salvaging a log.


@pytest.mark.sim
@pytest.mark.parametrize("fault", ["truncated", "removed"])
def test_recovery_says_that_the_end_of_the_log_is_missing(fault: str) -> None:
    async def scenario(cluster: Cluster) -> None:
        damage(cluster, "The last `wal-*`", fault)

        report = await recover(cluster)

        assert report.is_cut_short
        assert "if there were any" not in " ".join(_describe_log(report))

    run_from_directories(scenario)


@pytest.mark.sim
def test_recovery_keeps_every_write_before_the_damage() -> None:
    async def scenario(cluster: Cluster) -> None:
        disk = cluster.machines[0].memory_disk
        disk.restore({n: data.replace(b"order20", b"order21") for n, data in disk.seen().items()})

        assert (await recover(cluster)).lost >= ORDERS - 20
        assert await orders(await start(cluster)) == 20

    run_from_directories(scenario)


@pytest.mark.sim
def test_a_record_that_only_lacks_its_padding_is_not_reported_as_lost(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setitem(WriteAheadLog.open.__kwdefaults__ or {}, "segment_bytes", 64 * KIB)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        for number in range(ORDERS):
            await cluster[0].config.set(f"order{number}", "x" * 400)
        await cluster.stop(0)
        files = cluster.machines[0].memory_disk.seen()
        (snapshot,) = matching(files, "snap-*")
        (wal,) = matching(files, "wal-*")
        files[snapshot] = bytes(8) + files[snapshot][8:]
        files[wal] = files[wal].rstrip(b"\0")[:-1].ljust(len(files[wal]), b"\0")
        cluster.machines[0].memory_disk.restore(files)

        assert await refuses_to_open(cluster, snapshot)
        assert not (await recover(cluster)).is_cut_short

    run_cluster(scenario, 1, settings=settings_for(snapshot_after=20))


@pytest.mark.sim
@pytest.mark.parametrize("where", ["header", "first block", "snapshot"])
def test_recovery_loses_nothing_that_is_stored_twice(
    where: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(WriteAheadLog.open.__kwdefaults__ or {}, "segment_bytes", 64 * KIB)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        for number in range(ORDERS):
            await cluster[0].config.set(f"order{number}", "x" * 400)
        cluster.crash(0)
        files = cluster.machines[0].memory_disk.seen()
        (name,) = matching(files, "snap-*" if where == "snapshot" else "wal-*")
        size = 4 * KIB if where == "first block" else 8
        cluster.machines[0].memory_disk.restore(files | {name: bytes(size) + files[name][size:]})

        assert await refuses_to_open(cluster, name)
        report = await recover(cluster)
        assert (report.lost, report.is_cut_short) == (0, False)
        assert await orders(await start(cluster)) == ORDERS

    run_cluster(scenario, 1, settings=settings_for(snapshot_after=20))


@pytest.mark.sim
@pytest.mark.parametrize("where", ["record", "headers", "quarantine"])
def test_an_interrupted_salvage_can_be_repeated(where: str) -> None:
    async def scenario(cluster: Cluster) -> None:
        damage(cluster, "An older `wal-*`", "flipped")
        disk = cluster.machines[0].memory_disk
        if where == "quarantine":
            handle = disk.attach()
            identity = await load_identity(handle)
            assert identity is not None
            await quarantine(handle)
            await save_identity(handle, replace(identity, node_id="f" * 32))
        files = disk.seen()
        if where == "headers":
            files |= {name: b"?" + files[name][1:] for name in matching(files, "wal-*")}
        disk.restore(files)
        expected = await recover_files(cluster, confirmed=False)
        remaining = inf

        def is_interrupted(operation: str, name: str) -> bool:
            nonlocal remaining
            remaining -= operation in ("rename", "remove", "sync", "syncdir")
            return remaining < 0

        fail_when(cluster, is_interrupted)
        for steps in count():
            disk.restore(files)
            remaining = steps
            with suppress(StorageError):
                await recover_files(cluster, confirmed=True)
                break
            disk.crash(cluster.sim.random(f"crash {steps}"))
            remaining = inf
            await recover_files(cluster, confirmed=True)
            found = await recover_files(cluster, confirmed=False)
            assert (found.index, found.damage, found.lost_events) == (expected.index, "", ())
            assert {files[name] for name in matching(files, "*wal-*")} <= set(disk.seen().values())
        remaining = inf
        assert await orders(await start(cluster)) > 0

    run_from_directories(scenario)


@pytest.mark.sim
def test_recovery_reports_damaged_events_and_keeps_the_rest() -> None:
    async def scenario(cluster: Cluster) -> None:
        name = damage(cluster, "`events-*`", "flipped")

        (lost,) = (await recover(cluster)).lost_events

        assert name in lost
        assert await events(await start(cluster)) == [0, *EVENTS[2:]]

    run_from_directories(scenario)


# Damage that a running node comes across.


@pytest.mark.sim
@pytest.mark.parametrize("fault", ["flipped", "removed"])
def test_all_unavailable_events_are_reported_together_and_their_files_kept(fault: str) -> None:
    async def scenario(cluster: Cluster) -> None:
        disk = cluster.machines[0].memory_disk
        files = disk.seen()
        unreadable = matching(files, "events-*")[4]
        damage(cluster, "`events-*`", fault)
        fail_when(cluster, lambda *attempt: attempt == ("read", unreadable))
        node = await start(cluster)
        with pytest.raises(IncompleteBackupError):
            await node.backup(events=True)
        await cluster.sleep(2.0)

        (finding,) = [f for f in await node.monitor.findings() if f.check == "events_unavailable"]
        assert "2 files" in finding.problem
        assert f"{unreadable}: input/output error" in finding.problem

        await cluster.ask(0, "forget.events")
        await cluster.wait_until(lambda: unreadable not in disk.seen(), 30.0)
        assert disk.seen()[f"forgotten-{unreadable}"] == files[unreadable]
        assert len(await events(node)) == len(EVENTS) - 2

    run_from_directories(scenario)


@pytest.mark.sim
@pytest.mark.guarantee("events-and-votes", "Events")
@pytest.mark.parametrize("reader", [0, 1], ids=["member", "client"])
@pytest.mark.parametrize("remedy", ["repair", "forget"])
def test_readers_wait_at_unreadable_events(reader: int, remedy: str) -> None:
    handled: list[int] = []
    seen: list[int] = []
    mailer = Service("mailer")

    @mailer.on("placed", group="mailer", durable=True)
    async def handle(number: int) -> None:
        handled.append(number)

    async def scenario(cluster: Cluster) -> None:
        async def follow() -> None:
            async with cluster[reader].events.topic("placed", int).subscribe(after=0) as placed:
                seen.append((await anext(placed)).value)
                if remedy == "forget":
                    with pytest.raises(microos.RejectedError, match="have expired"):
                        await anext(placed)
                async for event in placed:
                    seen.append(event.value)

        name = damage(cluster, "`events-*`", "unreadable")
        await start(cluster)
        await start(cluster, 1, client=True)
        cluster.start_soon(follow)
        await cluster.sleep(65.0)

        assert seen == handled == [0]
        assert "events_unavailable" in await findings(cluster)
        assert (await cluster[reader].events.groups())[0].lag > 0
        with pytest.raises(UnavailableError, match=name):
            await events(cluster[reader])
        with pytest.raises(IncompleteBackupError, match=name):
            await cluster[0].backup(events=True)

        if remedy == "repair":
            fail_when(cluster, lambda *_: False)
        lost = (await cluster.ask(0, "forget.events"))["lost"]
        expected = EVENTS if remedy == "repair" else [0, *EVENTS[2:]]
        assert len(lost) == len(EVENTS) - len(expected)
        await cluster.wait_until(lambda: seen == sorted(handled) == expected, 10.0)
        assert "events_unavailable" not in await findings(cluster)

    run_from_directories(scenario, services=lambda number: [mailer] * (number == reader))


@pytest.mark.sim
@pytest.mark.parametrize("fault", ["flipped", "unreadable"])
def test_a_leader_replaces_a_snapshot_that_it_cannot_send(fault: str) -> None:
    async def scenario(cluster: Cluster) -> None:
        await start(cluster)
        disk = cluster.machines[0].memory_disk
        (name,) = matching(disk.seen(), "snap-*")
        if fault == "flipped":
            corrupt(disk, name, 100, disk.seen()[name][100] ^ 1)
        else:
            fail_when(cluster, lambda *attempt: attempt == ("read", name))

        assert await orders(await start(cluster, 1)) == ORDERS
        assert len(cluster.logged("node.snapshot_unreadable")) == 1

    run_from_directories(scenario)
