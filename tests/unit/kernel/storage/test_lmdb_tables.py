"""A table gives back exactly what was last written, or an error."""

import os
import random
import shutil
import subprocess
import sys
import tracemalloc
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from microos._base import limits
from microos._base.process import platform
from microos._kernel.storage.lmdb_tables import DIGEST, LmdbTables

NAME = f"keys-{1:016x}-{1:016x}"
SIZE = limits.MIB
KEYS = [b"k" * (length - 1) + end for length in (1, 510, 511, 512, 1537) for end in (b"a", b"b")]

WRITER = f"""
import sys
from pathlib import Path
from microos._kernel.storage.lmdb_tables import LmdbTables

table = LmdbTables(Path(sys.argv[1])).create({NAME!r}, {SIZE})
count = 0
for line in sys.stdin:
    for count in range(count + 1, count + 1 + int(line)):
        table.write(dict.fromkeys({KEYS!r}, b"value %d" % count))
    print(table.needs_replacing(), flush=True)
"""


@contextmanager
def writer_in(directory: Path) -> Iterator[subprocess.Popen[bytes]]:
    """Run a writer in another process, and kill it at the end."""
    command = [sys.executable, "-c", WRITER, str(directory)]
    with subprocess.Popen(command, 0, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as writer:
        try:
            write(writer, 1)
            yield writer
        finally:
            writer.kill()


def write(writer: subprocess.Popen[bytes], count: int) -> bool:
    """Overwrite all keys `count` times, and return whether the table then needs replacing."""
    assert writer.stdin is not None
    assert writer.stdout is not None
    writer.stdin.write(b"%d\n" % count)
    return {b"True\n": True, b"False\n": False}[writer.stdout.readline()]


@settings(max_examples=25, deadline=None)
@given(st.lists(st.dictionaries(st.sampled_from(KEYS), st.none() | st.binary()), min_size=1))
def test_a_table_behaves_like_a_dictionary(batches: list[dict[bytes, bytes | None]]) -> None:
    model: dict[bytes, bytes | None] = {}
    with TemporaryDirectory() as directory:
        tables = LmdbTables(Path(directory))
        with closing(tables.create(NAME, SIZE)) as table:
            for batch in batches:
                table.write(batch)
                model.update(batch)

        expected = {key: value for key, value in model.items() if value is not None}
        assert tables.load(NAME) == (expected, True)
        assert list(map(tables.load(NAME).values.get, KEYS)) == list(map(expected.get, KEYS))
        tables.remove(NAME)
        assert not os.listdir(directory)


def test_looking_up_a_saved_value_reads_no_others(tmp_path: Path) -> None:
    tables = LmdbTables(tmp_path)
    with closing(tables.create(NAME, SIZE)) as table:
        table.write({b"%d" % number: bytes(1000) for number in range(200)})
    values = tables.load(NAME).values

    tracemalloc.start()
    try:
        assert (values.get(b"0"), values.get(b"00")) == (bytes(1000), None)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert peak < 100 * limits.KIB


@pytest.mark.slow
@pytest.mark.guarantee("restarting-one-machine", "Saved keys")
def test_damage_never_crashes_the_process_or_changes_the_contents(tmp_path: Path) -> None:
    chance = random.Random(1)
    tables = LmdbTables(tmp_path)
    path = tmp_path / NAME
    values = {}
    with closing(tables.create(NAME, SIZE)) as table:
        for _ in range(60):
            one_write_earlier = path.read_bytes()
            change = {chance.choice(KEYS): chance.randbytes(chance.choice([9, 900, 9000]))}
            table.write(change)
            values.update(change)
    intact = path.read_bytes()

    def load(contents: bytes | bytearray) -> bool:
        path.write_bytes(contents)
        try:
            assert tables.load(NAME).values == values
        except OSError:
            return False
        return True

    assert load(intact)
    assert not any(map(load, [one_write_earlier, b"", intact[:8192], bytes(len(intact))]))
    for _ in range(1000):
        damaged = bytearray(intact)
        page = chance.randrange(0, len(intact), 4096)
        # Headers matter most, and they are at the start of each page.
        damaged[page + chance.randrange(chance.choice([16, 160, 4096]))] ^= 1 << chance.randrange(8)
        load(damaged)
        load(intact[:page])


def test_only_the_same_file_in_the_same_boot_is_known_to_be_the_latest(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    original = tmp_path / "original"
    original.mkdir()
    with closing(LmdbTables(original).create(NAME, SIZE)) as table:
        table.write({b"key": b"value"})

    copy = shutil.copytree(original, tmp_path / "copy")
    assert LmdbTables(copy).load(NAME) == ({b"key": b"value"}, False)
    assert LmdbTables(original).load(NAME).is_latest
    monkeypatch.setattr(platform, "boot_id", lambda: "the next boot")
    assert not LmdbTables(original).load(NAME).is_latest


def test_a_writer_may_die_between_a_commit_and_its_digest(tmp_path: Path) -> None:
    tables = LmdbTables(tmp_path)
    with closing(tables.create(NAME, SIZE)) as table:
        table.write({b"key": b"old"})
        old_digest = table._state[DIGEST]
        table.write({b"key": b"new"})
        table._state[DIGEST] = old_digest

    assert tables.load(NAME).values == {b"key": b"new"}


@pytest.mark.parametrize("suffix", ["", "-lock", "-state"])
def test_a_writer_notices_a_changed_key_and_a_deleted_file(tmp_path: Path, suffix: str) -> None:
    with closing(LmdbTables(tmp_path).create(NAME, SIZE)) as table:
        table.write({b"session": b"ann"})
        assert (table.is_intact(), table.needs_replacing()) == (True, False)

        with (tmp_path / NAME).open("r+b", buffering=0) as file:
            os.pwrite(file.fileno(), file.read().replace(b"session", b"section"), 0)
        (tmp_path / f"{NAME}{suffix}").unlink()

        assert (table.is_intact(), table.needs_replacing()) == (False, True)


def test_attempts_to_restore_are_recorded_in_the_directory(tmp_path: Path) -> None:
    for count in (1, 2, 4, 0):
        LmdbTables(tmp_path).set_restore_attempts(count)
        assert LmdbTables(tmp_path).restore_attempts() == count
    assert not os.listdir(tmp_path)


def test_a_disowned_table_is_rejected(tmp_path: Path) -> None:
    tables = LmdbTables(tmp_path)
    with closing(tables.create(NAME, SIZE)) as table:
        table.write({b"key": b"value"})
        table.disown()

    with pytest.raises(OSError, match="missed a write"):
        tables.load(NAME)


@pytest.mark.proc
def test_a_writer_may_be_killed_in_the_middle_of_its_writes(tmp_path: Path) -> None:
    tables = LmdbTables(tmp_path)
    with writer_in(tmp_path) as writer:
        reader = tables.open(NAME)
        assert writer.stdin is not None
        writer.stdin.write(b"1000000000\n")
        while reader.read(KEYS[-1])[1] == b"value 1":
            pass
    seen = reader.read(KEYS[-1])[1]
    del reader

    values, is_latest = tables.load(NAME)
    [value] = set(values.values())
    assert seen is not None
    assert int(value.split()[1]) >= int(seen.split()[1])
    assert is_latest
    with pytest.raises(OSError, match="has exited"):
        tables.open(NAME)


@pytest.mark.proc
def test_a_paused_reader_makes_the_table_need_replacing(tmp_path: Path) -> None:
    with writer_in(tmp_path) as writer:
        reader = LmdbTables(tmp_path).open(NAME)
        assert reader.read(KEYS[0])[1] == b"value 1"
        assert not write(writer, 3000)

        assert reader._environment is not None
        with reader._environment.begin():
            assert write(writer, 3000)


@pytest.mark.proc
def test_a_reader_rejects_a_damaged_value_and_another_lock_file(tmp_path: Path) -> None:
    tables = LmdbTables(tmp_path)
    with writer_in(tmp_path) as writer, (tmp_path / NAME).open("r+b", buffering=0) as file:
        os.pwrite(file.fileno(), file.read().replace(b"value 1", b"value 2"), 0)
        with pytest.raises(OSError, match="damaged"):
            tables.open(NAME).read(KEYS[0])[1]
        assert write(writer, 0)

        lock = tmp_path / f"{NAME}-lock"
        Path(shutil.copy(lock, tmp_path / "copy")).rename(lock)
        with pytest.raises(OSError, match="other files"):
            tables.open(NAME)


@pytest.mark.proc
@pytest.mark.linux("a limit on the address space")
def test_a_table_fits_into_a_limited_address_space(tmp_path: Path) -> None:
    code = WRITER.replace(str(SIZE), str(2**30))
    command = ["sh", "-c", 'ulimit -v 2000000 && exec "$@"', "sh", sys.executable, "-c", code]

    assert subprocess.check_output([*command, tmp_path], input=b"1\n") == b"False\n"


DYING_READER = f"""
import os, sys, lmdb

snapshot = lmdb.open(sys.argv[1] + "/{NAME}", subdir=False, readonly=True).begin()
os._exit(0)
"""


@pytest.mark.proc
def test_the_next_reader_releases_the_snapshot_of_a_killed_one(tmp_path: Path) -> None:
    with writer_in(tmp_path) as writer:
        subprocess.run([sys.executable, "-c", DYING_READER, tmp_path], check=True)
        LmdbTables(tmp_path).open(NAME)

        assert not write(writer, 3000)


FORKING_READER = f"""
import os, sys
from pathlib import Path
from microos._kernel.storage.lmdb_tables import LmdbTables

tables = LmdbTables(Path(sys.argv[1]))
inherited = tables.open({NAME!r})
inherited.read(b"a")[1]
if os.fork():
    os.wait()
print(inherited.exists(), tables.open({NAME!r}).read(b"a")[1])
"""


@pytest.mark.proc
def test_both_sides_of_a_fork_open_the_table_anew(tmp_path: Path) -> None:
    with writer_in(tmp_path):
        output = subprocess.check_output([sys.executable, "-c", FORKING_READER, tmp_path])

    assert output.splitlines() == [b"False b'value 1'"] * 2
