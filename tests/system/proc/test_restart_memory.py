"""A memory limit that was enough to run a member is enough to restart it."""

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.proc, pytest.mark.linux("/proc")]

MEMBER = """
import os, re, sys
import microos.blocking

def kilobytes(field):
    return int(re.search(field + r":\\s*(\\d+)", open("/proc/self/status").read())[1])

count, size = map(int, sys.argv[1:])
with microos.blocking.open(settings=microos.Settings.local(data_dir="data", agent=False)) as node:
    sessions = node.kv.bucket("sessions", bytes, ttl=3600)
    if sessions.exists("0", timeout=120):
        assert all(sessions.exists(str(number)) for number in range(count))
        print("peak", kilobytes("VmHWM"), flush=True)
    else:
        code = kilobytes("RssFile")
        for number in range(count):
            sessions.put(str(number), os.urandom(size), timeout=120)
        print("normal", code + kilobytes("RssAnon"), flush=True)
    os._exit(0)
"""


@pytest.mark.guarantee("restarting-one-machine", "Saved keys")
@pytest.mark.parametrize(("count", "size"), [(5000, 10_000), (100, 500_000)])
def test_restoring_keys_takes_no_more_memory_than_holding_them(
    tmp_path: Path, count: int, size: int
) -> None:
    command = [sys.executable, "-c", MEMBER, str(count), str(size)]

    outputs = [subprocess.check_output(command, cwd=tmp_path, text=True) for _ in range(2)]

    used = {label: 1024 * int(kilobytes) for label, kilobytes in map(str.split, outputs)}
    assert used["peak"] - used["normal"] < 0.4 * count * size
