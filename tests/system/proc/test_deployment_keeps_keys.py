"""Real workers that share a data directory and stop together keep their in-memory buckets."""

import json
from pathlib import Path
from typing import Any

import pytest

from tests.support.processes import TIMEOUT
from tests.system.proc.machines import Machine

pytestmark = [pytest.mark.proc, pytest.mark.slow]

DEPLOYMENT = """
import json, logging, signal, time
from pathlib import Path
from microos._hosting.workers.siblings import live_processes

logging.basicConfig(level="INFO", format="%(levelname)s %(message)s")
count = int(sys.argv[1])
generation = sys.argv[2]
crashes = sys.argv[3] == "True"
keys = [str(number) for number in range(200)]
barrier = multiprocessing.Barrier(count)
shop = microos.Service("shop")


@shop.lifespan
def finish_late():
    yield
    if number == count - 1:
        # The others are idle and have long begun to stop, but this worker still needs the agent.
        time.sleep(1.0)
        sessions = microos.blocking.current_node().kv.bucket("sessions", str)
        sessions.put_many(dict.fromkeys(keys, generation))
        sessions.delete("0")
        if crashes:
            [agent] = [each for each in live_processes(Path("data")) if each.is_member]
            os.kill(agent.pid, signal.SIGKILL)
            os.kill(os.getpid(), signal.SIGKILL)


for number in range(count):
    if not os.fork():
        with microos.blocking.open(shop) as node:
            if number == 0:
                found = node.kv.bucket("sessions", str).get_many(keys, timeout=30.0)
                print(json.dumps(found), flush=True)
            node.wait_ready()
            barrier.wait()
        os._exit(0)
print([os.waitstatus_to_exitcode(os.wait()[1]) for _ in range(count)].count(0))
"""


def deploy(machine: Machine, count: int, generation: str, *, crashes: bool = False) -> Any:
    """Start and stop some workers, and return the sessions that they found."""
    command = f"exec python {{}} {count} '{generation}' {crashes}"
    process = machine.script(DEPLOYMENT, command, data_dir="data", agent="true")
    found, succeeded = process.communicate(timeout=4 * TIMEOUT)[0].splitlines()
    assert int(succeeded) == count - crashes
    return json.loads(found)


@pytest.mark.guarantee("restarting-one-machine", "Saved keys")
@pytest.mark.guarantee("what-survives-what", "One machine")
def test_workers_that_stop_together_keep_their_keys_even_if_the_agent_crashes(
    tmp_path: Path,
) -> None:
    machine = Machine(tmp_path)
    logged_in = [str(number) for number in range(1, 200)]
    try:
        assert deploy(machine, 5, "first") == {}
        files = list(tmp_path.glob("data/keys-*"))
        assert {file.stat().st_mode & 0o777 for file in files} == {0o600}

        assert deploy(machine, 2, "second") == dict.fromkeys(logged_in, "first")
        # A busy machine may cause gossip warnings, which are beside the point here.
        problems = [
            line
            for line in machine.log.splitlines()
            if "info" not in line.lower().split()[:2] and " gossip." not in line
        ]
        assert problems == []

        assert deploy(machine, 3, "third", crashes=True) == dict.fromkeys(logged_in, "second")
        assert deploy(machine, 1, "after the crash") == dict.fromkeys(logged_in, "third")
        assert "ring.replicas_lost" not in machine.log
    finally:
        machine.close()
