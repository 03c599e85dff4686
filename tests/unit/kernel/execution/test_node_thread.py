"""A node's thread ends with the main thread."""

import pytest

from tests.support.scripts import run

pytestmark = [pytest.mark.slow, pytest.mark.proc]

SCRIPT = """
import microos.blocking
from microos._kernel.execution.portal import node_thread

node_thread.IDLE_INTERVAL = 3600.0
block = microos.blocking.open()
block.__enter__().kv.bucket("numbers", int).get("one")
print("left open")
"""


def test_a_node_that_is_left_open_learns_of_the_exit_without_polling() -> None:
    assert "left open" in run(SCRIPT)
