"""A conversion is all or nothing, skips no entry, and also happens in a recovery."""

import errno
import subprocess
import sys
from contextlib import suppress
from itertools import count
from pathlib import Path
from random import Random
from types import SimpleNamespace

import pytest
from msgspec.msgpack import decode
from msgspec.structs import replace

from microos._base.encoding.codec import encode
from microos._kernel.formats.directory import write_converted
from microos._kernel.formats.switch import finish_switch
from microos._kernel.local.files import NodeFiles
from microos._kernel.storage.files import FORMAT, load_identity, quarantine
from microos._kernel.storage.memory import MemoryDisk
from microos._kernel.storage.wal import WriteAheadLog
from microos._node.internals import features_of
from microos._node.startup import upgrade
from microos._node.startup.recover import recover_in_runtime
from microos.config._state_machine import ConfigStateMachine
from microos.errors import RemoteProtocolError, StorageError
from microos.raft.composite import CompositeStateMachine
from microos.raft.entry import (
    EntryKind,
    LogCommand,
    PersistBatch,
    PersistToken,
    RaftEntry,
    decode_command,
)
from microos.task._queue.state_machine import TaskStateMachine
from tests.project.compatibility.formats.archives import unpack
from tests.project.compatibility.formats.opening import SETTINGS, Fixture, simulate, start

OLD_FORMATS = range(1, FORMAT)


def disk_of(format):
    disk = MemoryDisk()
    disk.restore(unpack(Fixture(format, "one").archive)[0])
    return disk


async def stored(disk):
    """Return the identity and the log that the next process finds."""
    disk.kill()
    handle = disk.attach()
    await finish_switch(handle)
    identity = await load_identity(handle)
    return identity, await NodeFiles(SimpleNamespace(disk=handle), identity).read_log()


async def convert(disk, settings=SETTINGS):
    """Return the log lines of a conversion, on a clock that gains a second with every look."""
    disk.kill()
    lines = []
    runtime = SimpleNamespace(
        disk=disk.attach(),
        clock=SimpleNamespace(now=count().__next__),
        observe=lambda source, line: lines.append(line),
    )
    await upgrade.upgrade_directory(runtime, settings, await load_identity(runtime.disk))
    return lines


# All or nothing.


@pytest.mark.slow
@pytest.mark.parametrize("format", [3, 6])
@pytest.mark.parametrize("fault", ["kill", "power loss", "full", "error"])
async def test_a_fault_at_any_operation_leaves_the_old_data_or_the_new(format, fault):
    disk = disk_of(format)
    files = disk.seen()
    old_identity, old = await stored(disk)
    await convert(disk)
    new_identity, new = await stored(disk)
    new_names = set(disk.seen()) - {"secured", "log-end"}
    outcomes = set()

    for failing in count():
        disk = MemoryDisk()
        disk.restore(files)
        operations = count()

        async def inject(operation, name, disk=disk, operations=operations, failing=failing):
            if next(operations) != failing:
                return
            match fault:
                case "kill":
                    disk.kill()
                case "power loss":
                    disk.crash(Random(failing))
                case "full":
                    disk.full = True
                case "error":
                    raise OSError(errno.EIO, "input/output error")

        disk.before = inject
        with suppress(StorageError):
            await write_converted(disk.attach(), old_identity, new)
        disk.before = None

        found = await stored(disk)  # A full disk is still full.
        outcomes.add(found[0].format)
        if found[0].format == format:
            left = {name: data for name, data in disk.seen().items() if name != "identity.new"}
            assert (found, left) == ((old_identity, old), files)
        else:
            assert found == (new_identity, new)
            assert set(disk.seen()) - {"log-end"} == new_names
        if next(operations) <= failing:
            break

    assert outcomes == {format, FORMAT}


async def test_a_full_disk_says_how_much_room_is_needed_and_spares_other_files():
    disk = disk_of(4)
    disk.add("next-steps", b"an operator's notes")
    disk.add("secured", b"")
    files = disk.seen()
    disk.capacity = disk.used + 100_000

    with pytest.raises(StorageError, match=r"no data was lost.* 9 MiB are free") as caught:
        await convert(disk)

    assert (caught.value.reason, disk.seen()) == ("full", files)
    disk.capacity += 9 << 20
    await convert(disk)
    assert "next-steps" in disk.seen()


async def test_a_conversion_shows_its_progress_and_what_it_leaves_out():
    disk = disk_of(3)
    disk.add("keys-0123456789abcdef", b"in-memory keys")

    lines = await convert(disk)

    progress = [dict(line.fields) for line in lines if line.event == "node.converting"]
    assert {each["stage"] for each in progress if 0 < each["done"] < each["total"]} == {
        "convert",
        "replay",
    }
    assert [line.event for line in lines[-2:]] == ["node.not_converted", "node.converted"]
    assert "keys-0123456789abcdef" not in disk.seen()


async def test_a_wrong_secret_converts_nothing_of_format_1():
    disk = disk_of(1)
    files = disk.seen()

    with pytest.raises(StorageError, match=r"doesn't decrypt any.*`unsecured`"):
        await convert(disk, SETTINGS.replace(secret="ab" * 32))

    assert disk.seen() == files


async def test_format_1_opens_without_its_config_secrets_if_they_are_given_up_for_good():
    disk = disk_of(1)
    disk.add("unsecured", b"")

    with pytest.raises(StorageError, match="doesn't decrypt any"):
        await convert(disk, SETTINGS.replace(secret=None))
    lines = await convert(disk, SETTINGS.replace(secret="ab" * 32))

    assert any("log.password" in dict(line.fields).get("what", "") for line in lines)
    assert {"secured", "unsecured"}.intersection(disk.seen()) == {"secured"}


# No entry is skipped.


def narrow_config_commands(monkeypatch):
    def reject(data):
        raise RemoteProtocolError("a field has changed")

    monkeypatch.setattr(ConfigStateMachine, "_decode_command", staticmethod(reject))


@pytest.mark.parametrize("format", OLD_FORMATS)
async def test_an_entry_that_only_its_own_release_decodes_stops_the_start(format, monkeypatch):
    disk = disk_of(format)
    files = disk.seen()
    narrow_config_commands(monkeypatch)

    with pytest.raises(StorageError, match=r"entry \d+ of its log \(config\) can't be decoded"):
        await convert(disk)

    assert disk.seen() == files


async def append(disk, kind, data):
    identity, log = await stored(disk)
    last = log.entries[-1]
    entry = RaftEntry(last.term, last.index + 1, last.time, kind, data)
    disk.kill()
    wal, _ = await WriteAheadLog.open(disk.attach(), identity)
    await wal.write([PersistBatch(PersistToken(0, last.term), (entry,), None, None)])
    await wal.close()


async def test_a_command_that_was_malformed_stays_rejected_although_we_could_decode_it():
    disk = disk_of(4)
    # Format 4 had no state machine for uploads, and tag 3 drops one.
    command = LogCommand(17, 1, 1, 0, encode([3, 1]))
    await append(disk, EntryKind.COMMAND, encode(command))

    await convert(disk)

    _, converted = await stored(disk)
    assert decode_command(converted.entries[-1].data) == replace(command, body=b"")


@pytest.mark.parametrize("format", [2, 3, 4])
async def test_an_election_in_the_old_log_leaves_its_tasks_under_the_old_rules(format):
    disk = disk_of(format)
    await append(disk, EntryKind.EMPTY, b"")
    await convert(disk)
    identity, log = await stored(disk)

    state = CompositeStateMachine(identity.epoch, upgrade.state_machines())
    state.restore(log.snapshot)
    for entry in log.entries:
        state.apply(entry)

    versions = {number: version for number, version, _ in map(decode, state.snapshot())}
    assert versions[TaskStateMachine.number] < 0


async def test_a_log_that_fails_to_replay_is_not_converted(monkeypatch):
    disk = disk_of(4)
    files = disk.seen()
    monkeypatch.setattr(ConfigStateMachine, "execute", lambda *arguments: 1 / 0)

    with pytest.raises(StorageError, match=r"entry \d+ of its log can't be loaded"):
        await convert(disk)

    assert disk.seen() == files


def test_a_conversion_knows_all_state_machines_of_a_member():
    async def scenario(cluster, shop):
        await start(cluster, 0)
        registered = features_of(cluster[0]).kernel.state_machines.all
        assert set(map(type, upgrade.state_machines())) == set(map(type, registered))

    simulate(Fixture(FORMAT, "one"), scenario)


@pytest.mark.slow
def test_a_current_directory_imports_no_conversion(tmp_path):
    Fixture(FORMAT, "one").write_to(tmp_path)
    script = f"""
import sys, microos.blocking
settings = microos.Settings.local(
    cluster={SETTINGS.cluster!r}, secret={SETTINGS.secret!r}, data_dir={str(tmp_path)!r}
)
with microos.blocking.open(settings=settings):
    print(*sorted(name.split(".")[3] for name in sys.modules if "_kernel.formats." in name))
"""
    output = subprocess.run([sys.executable, "-c", script], capture_output=True, check=True).stdout

    assert output.split() == [b"secured", b"switch"]


# Damage and recovery.


def damage_last_segment(files):
    name = max(name for name in files if name.endswith(".wal"))
    end = len(files[name].rstrip(b"\0"))
    files[name] = files[name][: end - 1]


@pytest.mark.parametrize("format", [3, 6])
@pytest.mark.parametrize("damage", ["cut", "quarantined"])
async def test_a_damaged_log_keeps_its_format_for_the_recovery(damage, format):
    disk = disk_of(format)
    if damage == "cut":
        files = disk.seen()
        damage_last_segment(files)
        disk.restore(files)
    else:
        await quarantine(disk.attach())
    files = disk.seen()

    with pytest.raises(StorageError, match="microos-node recover") as caught:
        await convert(disk)

    assert (caught.value.reason, disk.seen()) == ("damaged", files)


async def recover(cluster, *, confirmed):
    machine = cluster.machines[0]
    process = machine.begin(cluster.hub)
    runtime = machine.runtime(process, lambda source, event: None)
    try:
        path = Path("data")
        return await recover_in_runtime(runtime, path, confirmed=confirmed, secret=SETTINGS.secret)
    finally:
        await runtime.disk.close()
        process.ended = True
        process.crash()


@pytest.mark.slow
@pytest.mark.parametrize("format", OLD_FORMATS)
def test_a_recovery_converts_the_directory_even_if_it_was_interrupted(format):
    fixture = Fixture(format, "one")
    files = unpack(fixture.archive)[0]

    async def fail_at_the_commit(operation, name):
        if name.startswith("identity.") and operation == "write":
            raise OSError(errno.EIO, "input/output error")

    async def scenario(cluster, shop):
        machine = cluster.machines[0]
        machine.memory_disk.restore(files)
        report = await recover(cluster, confirmed=False)
        assert (report.skipped, machine.memory_disk.seen()) == ((), files)

        with pytest.MonkeyPatch.context() as patch, pytest.raises(StorageError, match="identity"):
            patch.setattr(machine, "inject_faults", lambda disk: None)
            patch.setattr(machine.memory_disk, "before", fail_at_the_commit)
            await recover(cluster, confirmed=True)
        await recover(cluster, confirmed=True)

        assert "secured" in machine.memory_disk.seen()
        await start(cluster, 0)
        await fixture.assert_is_in(cluster[0])

    simulate(fixture, scenario)


def test_a_recovery_reports_the_entries_that_it_cannot_decode(monkeypatch):
    fixture = Fixture(4, "one")
    narrow_config_commands(monkeypatch)

    async def scenario(cluster, shop):
        cluster.machines[0].memory_disk.restore(unpack(fixture.archive)[0])
        report = await recover(cluster, confirmed=False)
        assert {entry.state_machine for entry in report.skipped} == {"config"}

    simulate(fixture, scenario)


@pytest.mark.parametrize("is_committed", [False, True])
def test_a_dry_run_leaves_an_interrupted_conversion_as_it_is(is_committed):
    async def scenario(cluster, shop):
        disk = disk_of(1)
        identity = disk.seen()["identity"]

        async def kill(operation, name):
            seen = disk.seen()
            if "next-files" in seen and (seen["identity"] != identity) == is_committed:
                disk.kill()

        disk.before = kill
        with pytest.raises(StorageError):
            await convert(disk)
        files = disk.seen()
        assert "next-files" in files
        cluster.machines[0].memory_disk.restore(files)

        report = await recover(cluster, confirmed=False)

        assert cluster.machines[0].memory_disk.seen() == files
        confirmed = await recover(cluster, confirmed=True)
        assert (report.index, report.skipped) == (confirmed.index, ())
        await start(cluster, 0)
        await Fixture(1, "one").assert_is_in(cluster[0])

    simulate(Fixture(1, "one"), scenario)


@pytest.mark.parametrize("format", [3, 4, 6])
def test_a_recovery_without_the_identity_never_guesses_an_old_format(format):
    fixture = Fixture(format, "one")
    files = unpack(fixture.archive)[0]
    del files["identity"]

    async def scenario(cluster, shop):
        cluster.machines[0].memory_disk.restore(files)
        with pytest.raises(StorageError, match="format version was lost"):
            await recover(cluster, confirmed=True)
        assert cluster.machines[0].memory_disk.seen() == files

    simulate(fixture, scenario)


@pytest.mark.parametrize("format", [3, 6])
def test_a_converted_directory_is_recovered_without_its_identity(format):
    fixture = Fixture(format, "one")

    async def scenario(cluster, shop):
        disk = disk_of(format)
        await convert(disk)
        files = disk.seen()
        del files["identity"]
        cluster.machines[0].memory_disk.restore(files)

        await recover(cluster, confirmed=True)

        await start(cluster, 0)
        await fixture.assert_is_in(cluster[0])

    simulate(fixture, scenario)
