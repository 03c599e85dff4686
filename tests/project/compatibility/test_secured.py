"""A data directory that has been used with a secret, in any format, doesn't open without one."""

import os
import tarfile
from pathlib import Path

import pytest
import trio
from msgspec.msgpack import decode, encode

import microos
from microos._base.security.keyring import format_key
from microos._cli import daemon
from microos._kernel.formats.secured import is_secured, require_secret
from microos._kernel.storage.files import FORMAT, read_file, unpack_small, write_small
from microos._kernel.storage.memory import MemoryDisk
from microos.errors import StorageError
from tests.project.compatibility.formats import workload
from tests.project.compatibility.formats.archives import unpack
from tests.project.compatibility.formats.opening import SETTINGS, Fixture, simulate, start

SAVED = Path(__file__).parent
OTHER_SECRET = format_key(b"other".ljust(32))
ONCE_UNSECURED = {"credential": bytes(32)}


def disk_with(files):
    disk = MemoryDisk()
    disk.restore(files)
    return disk.attach()


def saved(format, name, machine=0):
    return unpack(Fixture(format, name).archive)[machine]


def contents(directory):
    return {path.name: path.read_bytes() for path in directory.iterdir() if path.is_file()}


def open_once(directory, **changes):
    settings = SETTINGS.replace(name="n0", data_dir=directory, **changes)
    with microos.blocking.open(settings=settings) as node:
        node.wait_ready(60)


@pytest.mark.parametrize("format", range(1, FORMAT))
@pytest.mark.parametrize("lost", [(), ("identity",), ("wal-",)], ids=str)
def test_what_only_a_secret_could_have_stored_shows_that_there_was_one(format, lost):
    files = {name: data for name, data in saved(format, "one").items() if not name.startswith(lost)}

    assert trio.run(is_secured, disk_with(files | ONCE_UNSECURED))


@pytest.mark.parametrize("stored", ["config secret", "signing key", "neither"])
def test_the_log_after_the_snapshot_is_searched_too(stored):
    async def scenario(cluster, _):
        await start(cluster, 0)
        node = cluster[0]
        await node.config.set("note", "microos.sealed", secret=stored == "config secret")
        secret = await node.auth.accounts.create("shop")
        if stored == "signing key":
            await node.auth.issue("shop", secret)
        cluster.crash(0)

        files = cluster.machines[0].memory_disk.seen()
        del files["secured"]
        disk = disk_with(files | ONCE_UNSECURED)
        _, *identity = decode(unpack_small("identity", files["identity"]))
        await write_small(disk, "identity", encode([6, *identity]))
        assert await is_secured(disk) == (stored != "neither")
        await disk.remove("credential")
        assert await is_secured(disk)

    simulate(Fixture(6, "one"), scenario)


@pytest.mark.parametrize("format", [1, 2, 3, 4])
@pytest.mark.parametrize("lost", [(), ("member",), ("identity",)], ids=str)
def test_join_tokens_count_as_a_secret(format, lost):
    files = {name: data for name, data in saved(format, "tokens").items() if name not in lost}
    advice = "set MICROOS_SECRET" if "member" in lost else "microos-node secret"

    with pytest.raises(StorageError, match=advice):
        trio.run(require_secret, disk_with(files), None)


@pytest.mark.parametrize(("host", "expected"), [("10.0.0.2", True), ("127.0.0.1", False)])
def test_peers_on_the_network_show_that_there_was_a_secret(host, expected):
    files = saved(6, "three")
    members = decode(unpack_small("members", files["members"]))
    for member in members[1]:
        member[2][0] = host
    disk = disk_with({"identity": files["identity"], **ONCE_UNSECURED})
    trio.run(write_small, disk, "members", encode(members))

    assert trio.run(is_secured, disk) == expected


def test_the_file_of_a_refused_token_is_no_secret(tmp_path):
    with tarfile.open(SAVED / "0.5.0/join-tokens.tar.xz") as archive:
        archive.extractall(tmp_path, filter="data")

    assert not trio.run(is_secured, disk_with(contents(tmp_path / "refused")))
    assert trio.run(is_secured, disk_with(contents(tmp_path / "member")))


@pytest.mark.parametrize("has_exposed_field", [True, False], ids=["format 2", "format 1"])
def test_a_key_that_a_revoked_machine_knows_is_neither_printed_nor_accepted(
    has_exposed_field, tmp_path, capsys
):
    files = saved(4, "tokens")
    private, admission = decode(unpack_small("member", files["member"]))
    safe, exposed = b"safe".ljust(32), admission[1][0]
    admission[1] = [safe, exposed]
    admission[6:] = [1] if has_exposed_field else []
    disk = disk_with(files)
    trio.run(write_small, disk, "member", encode([private, admission]))
    (tmp_path / "member").write_bytes(trio.run(read_file, disk, "member"))

    daemon.main(["secret", str(tmp_path)])

    assert capsys.readouterr().out == f"{format_key(safe)}\n"
    trio.run(require_secret, disk, format_key(safe))
    with pytest.raises(StorageError, match="revoked"):
        trio.run(require_secret, disk, f"{format_key(safe)},{format_key(exposed)}")


@pytest.mark.parametrize("member", [None, b"", "client"])
def test_only_a_member_with_join_tokens_has_a_secret_to_print(member, tmp_path, capsys):
    if member is not None:
        data = saved(4, "tokens", machine=1)["member"] if member == "client" else member
        (tmp_path / "member").write_bytes(data)

    with pytest.raises(SystemExit) as exited:
        daemon.main(["secret", str(tmp_path)])

    printed = capsys.readouterr()
    assert (exited.value.code, printed.out) == (1, "")
    assert "join tokens" in printed.err


@pytest.mark.parametrize("format", [1, 4])
def test_another_secret_takes_over_the_values_that_join_tokens_protected(format):
    fixture, files = Fixture(format, "tokens"), saved(format, "tokens")

    async def scenario(cluster, _):
        disk = cluster.machines[0].memory_disk
        disk.restore(files)
        await start(cluster, 0)
        for stage in fixture.stages:
            history = cluster[0].config.history(stage, secrets=True)
            passwords = {version.value.get("password") for version in history}
            assert passwords >= {"an earlier one", workload.PASSWORD}
        assert disk.seen()["member"] == files["member"]  # The old backups need its keys.

    simulate(fixture, scenario, settings=SETTINGS.replace(secret=OTHER_SECRET))


@pytest.mark.parametrize(("format", "name"), [(4, "tokens"), (6, "one")])
def test_a_start_without_the_secret_changes_nothing(format, name, tmp_path):
    Fixture(format, name).write_to(tmp_path)
    before = contents(tmp_path)

    with pytest.raises(StorageError, match="MICROOS_SECRET"):
        open_once(tmp_path, secret=None)

    assert contents(tmp_path).items() >= before.items()


@pytest.mark.slow
@pytest.mark.parametrize("agent", [False, True])
def test_a_secret_is_added_rotated_and_given_up_but_never_forgotten(agent, tmp_path):
    def assert_is_refused():
        with pytest.raises(StorageError, match="`unsecured`"):
            open_once(tmp_path, secret=None, agent=agent)

    open_once(tmp_path, secret=None)
    open_once(tmp_path)
    assert_is_refused()
    open_once(tmp_path, secret=OTHER_SECRET)

    (tmp_path / "unsecured").touch()
    open_once(tmp_path, secret=None)
    open_once(tmp_path, secret=None)
    open_once(tmp_path)
    assert_is_refused()


@pytest.mark.slow
@pytest.mark.parametrize("step", ["start", "recover"])
def test_a_converted_directory_still_needs_its_secret(step, tmp_path):
    Fixture(5, "one").write_to(tmp_path)
    if step == "start":
        open_once(tmp_path)
    else:
        with pytest.raises(SystemExit, match=r"^0$"):
            daemon.main(["recover", "--yes", "--data-dir", str(tmp_path)])

    with pytest.raises(StorageError, match="MICROOS_SECRET"):
        open_once(tmp_path, secret=None)


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a directory to another user")
def test_a_directory_that_root_ran_on_another_users_volume_needs_no_secret(tmp_path):
    open_once(tmp_path, secret=None)
    _, *identity = decode(unpack_small("identity", contents(tmp_path)["identity"]))
    disk = disk_with({})
    trio.run(write_small, disk, "identity", encode([6, *identity]))
    (tmp_path / "identity").write_bytes(trio.run(read_file, disk, "identity"))
    (tmp_path / "credential").unlink()
    with pytest.raises(StorageError, match="used with a cluster secret"):
        open_once(tmp_path, secret=None)

    os.chown(tmp_path, 1000, 1000)  # There, a node leaves no credential.
    open_once(tmp_path, secret=None)

    assert "credential" not in contents(tmp_path)
