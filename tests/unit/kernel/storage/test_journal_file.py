"""Real and simulated journals give appends one order, and can shut their writers out."""

import errno
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress

import pytest

from microos._base import limits
from microos._base.process import platform
from microos._kernel.storage.lmdb_tables import LmdbTables
from microos._kernel.storage.memory import MemoryDisk
from microos._kernel.storage.tables import JOURNAL_MAX, AppendError
from microos.testing._sim.gate import Gate
from microos.testing._sim.simulation import Simulation
from microos.testing._sim.tables import SimulatedTables

NAME = f"keys-{1:016x}-{1:016x}"
HEAD = b"head"

pytestmark = pytest.mark.linux("ordered appends")


@pytest.fixture
def real(tmp_path, monkeypatch):
    monkeypatch.setattr(platform, "file_system_of", lambda path: b"ext4")
    return LmdbTables(tmp_path)


@pytest.fixture(params=["real", "simulated"])
def tables(request, real, seed):
    simulated = SimulatedTables(MemoryDisk(), Gate(Simulation(seed)))
    tables = real if request.param == "real" else simulated
    with closing(tables.create(NAME, limits.MIB)):
        yield tables


def test_all_who_open_a_journal_share_its_head_and_its_end(tables):
    one = tables.create_journal(NAME, 1, HEAD)
    other = tables.open_journal(NAME, 1, len(HEAD))

    one.head[0] = ord("r")
    ends = [one.append(b"a"), other.append(b"bc"), one.append(b"d")]

    assert ends == [5, 7, 8]
    assert (other.head, other.read(2, 100), other.size()) == (b"read", b"adabcd", 8)
    assert tables.names() == [NAME]


def test_removing_a_table_puts_later_appends_to_its_journal_out_of_bounds(tables):
    file = tables.create_journal(NAME, 1, HEAD)
    file.append(b"a")

    tables.remove(NAME)

    assert file.append(b"b") == JOURNAL_MAX + 1
    assert file.read(len(HEAD), 2) == b"a\0"
    with pytest.raises(FileNotFoundError):
        file.size()
    with pytest.raises(FileNotFoundError):
        tables.open_journal(NAME, 1, len(HEAD))


def test_appends_that_race_with_an_extension_are_whole_and_where_they_say(real):
    files = [real.create_journal(NAME, 1, HEAD), real.open_journal(NAME, 1, len(HEAD))]

    def append_many(writer):
        written = {}
        for count in range(200):
            data = b"<%d %d>" % (writer, count) * 20
            with suppress(AppendError):  # On a busy machine, the lock may time out.
                written[files[writer % 2].append(data) - len(data)] = data
            if (writer, count) == (0, 100):
                files[0].extend(JOURNAL_MAX)
        return written

    with ThreadPoolExecutor(4) as pool:
        written = [each for part in pool.map(append_many, range(4)) for each in part.items()]

    assert all(files[0].read(start, len(data)) == data for start, data in written)
    assert min(written)[0] < JOURNAL_MAX <= max(written)[0]


def test_there_is_no_journal_on_a_network_file_system(real, tmp_path, monkeypatch):
    monkeypatch.setattr(platform, "file_system_of", lambda path: b"nfs4")

    assert real.create_journal(NAME, 1, HEAD) is None
    assert not os.listdir(tmp_path)


@pytest.mark.parametrize("number", [errno.EIO, errno.ETIMEDOUT, None])
def test_an_error_that_may_follow_a_whole_append_is_not_a_failed_append(real, monkeypatch, number):
    file = real.create_journal(NAME, 1, HEAD)
    write = os.write

    def write_and_fail(descriptor, data):
        write(descriptor, data)
        raise OSError(number, "from a sync, or from a signal handler")

    with monkeypatch.context() as patch:
        patch.setattr(os, "write", write_and_fail)
        with pytest.raises(OSError, match="signal handler") as raised:
            file.append(b"a")

    assert not isinstance(raised.value, AppendError)


FAILING_APPENDS = f"""
import os, resource, sys
from microos._kernel.storage.journal_file import AppendedFile
from microos._kernel.storage.tables import AppendError

def try_append():
    try:
        print(file.append(b"ab"), flush=True)
    except AppendError:
        print("failed", flush=True)

file = AppendedFile(sys.argv[1], {len(HEAD)})
if os.fork() == 0:
    try_append()
    os._exit(0)
os.wait()
resource.setrlimit(resource.RLIMIT_FSIZE, (7, 7))
for _ in range(3):
    try_append()
"""


@pytest.mark.slow
def test_an_append_fails_in_a_forked_child_and_without_room_for_all_of_it(real, tmp_path):
    real.create_journal(NAME, 1, HEAD)
    [path] = tmp_path.iterdir()

    output = subprocess.check_output([sys.executable, "-c", FAILING_APPENDS, path], text=True)

    assert output.split() == ["failed", "6", "failed", "failed"]
    assert path.stat().st_mode & 0o777 == 0o600
