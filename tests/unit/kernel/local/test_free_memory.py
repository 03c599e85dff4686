"""A node returns the free pages of its process's heap to the operating system."""

import platform
import subprocess
import sys

import pytest

PROGRAM = """
import os, time
from microos import Settings, blocking
from microos._kernel.local import free_memory
from tests.support.resource_usage import memory

free_memory.INTERVAL = 0.0
free_memory.TIME_SHARE = 1.0
MIB = 1024 * 1024

with blocking.open(settings=Settings.load(bind="127.0.0.1:0")):
    # Blocks of this size come from the heap, and the last one keeps the heap from shrinking.
    blocks = [b"x" * (MIB // 16) for _ in range(16 * 64)]
    peak, _ = memory(os.getpid())
    del blocks[:-1]
    while memory(os.getpid())[0] > peak - 32 * MIB:
        time.sleep(0.05)
"""


@pytest.mark.proc
@pytest.mark.slow
@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="needs malloc_trim")
def test_a_process_shrinks_again_after_a_peak() -> None:
    subprocess.run([sys.executable, "-c", PROGRAM], check=True, timeout=60.0)
