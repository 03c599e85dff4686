"""What a worker does about a child process that dies, without opening a node."""

import socket
import subprocess
import sys
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from microos.task._children import process_pool as _process_pool
from microos.task._children.messages import ChildOpened, ChildSetup
from microos.task._children.process_pool import ProcessPool

PATIENCE = 20.0
BOOTS: Any = (7,)


KEEPER = """
import os, subprocess, sys, time
from microos.task._children.keeper import fork_under_keeper
fork_under_keeper(int(sys.argv[1]))
subprocess.Popen(["sleep", "60"], process_group=0)
subprocess.run("sleep 60 &", shell=True, start_new_session=True)
print("started", flush=True)
{then}
"""


@pytest.mark.linux("adopting orphans")
@pytest.mark.parametrize(("then", "status"), [("time.sleep(60)", -9), ("os._exit(3)", 3)])
def test_no_descendant_outlives_a_child_that_is_killed_or_crashes(then: str, status: int) -> None:
    lifeline, keeper_end = socket.socketpair()
    command = [sys.executable, "-c", KEEPER.format(then=then), str(keeper_end.fileno())]
    with lifeline, keeper_end:
        keeper = subprocess.Popen(command, stdout=subprocess.PIPE, pass_fds=[keeper_end.fileno()])
        assert keeper.stdout is not None
        keeper.stdout.readline()

        if status < 0:
            lifeline.shutdown(socket.SHUT_WR)

        # The pipe stays open for as long as any process holds its other end.
        keeper.communicate(timeout=PATIENCE)
        assert int(lifeline.recv(16, socket.MSG_DONTWAIT)) == status


async def test_the_locks_of_a_child_are_registered_and_are_freed_when_it_dies(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    kernel = Mock(log=AsyncMock())
    kernel.members.all.return_value = []
    workers = kernel.runtime.workers = AsyncMock()
    pool = ProcessPool(kernel, Mock())
    child = pool.acquire()

    async def start_and_die(launcher: object, setup: ChildSetup) -> None:
        await child._handle(ChildOpened("child", BOOTS))

    monkeypatch.setattr(pool, "child_setup", lambda: None)
    monkeypatch.setattr(child, "_send", AsyncMock())
    monkeypatch.setattr(child, "run", start_and_die)

    await pool._supervise(child)

    workers.add_boots.assert_awaited_once_with(BOOTS)
    kernel.log.close_sessions.assert_awaited_once_with(BOOTS, timeout=_process_pool.EXIT_TIMEOUT)
