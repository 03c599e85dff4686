"""Three real daemons keep their in-memory keys when SIGTERM stops them all."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest

import microos.blocking
from microos.testing import Process, Processes
from tests.support.processes import TIMEOUT, persistently

pytestmark = [pytest.mark.proc, pytest.mark.slow]

KEYS = [f"key {number}" for number in range(200)]


@contextmanager
def sessions_of(daemons: Processes) -> Iterator[microos.blocking.Bucket[str]]:
    with microos.blocking.open(seeds=daemons.seeds, client=True) as node:
        node.wait_ready(TIMEOUT)
        yield node.kv.bucket("sessions", str)
        assert node.kv.last_loss() is None


@pytest.mark.guarantee("stopping-every-machine", "Saved keys")
def test_keys_survive_a_stop_of_all_daemons_together_and_then_in_turn(tmp_path: Path) -> None:
    with Processes(tmp_path) as daemons:
        a, b, c = daemons.form(3)
        with sessions_of(daemons) as sessions:
            sessions.put_many(dict.fromkeys(KEYS, "first"), timeout=TIMEOUT)

        with ThreadPoolExecutor(3) as pool:
            assert list(pool.map(Process.terminate, (a, b, c))) == [0, 0, 0]
        files = [file for daemon in (a, b, c) for file in daemon.data.glob("keys-*")]
        assert {file.stat().st_mode & 0o777 for file in files} == {0o600}
        for daemon in (c, a, b):
            daemon.start()
        daemons.wait_until_formed()
        with sessions_of(daemons) as sessions:
            assert sessions.get_many(KEYS, timeout=TIMEOUT) == dict.fromkeys(KEYS, "first")

            assert a.terminate() == 0
            sessions.put_many(dict.fromkeys(KEYS, "second"), timeout=TIMEOUT)
            sessions.delete(KEYS[0], timeout=TIMEOUT)

        assert [b.terminate(), c.terminate()] == [0, 0]
        a.start()  # It has missed the last changes, and c stays off.
        b.start()
        with sessions_of(daemons) as sessions:
            found = persistently(lambda: sessions.get_many(KEYS), "the ring has replaced c")
            assert found == dict.fromkeys(KEYS[1:], "second")
