"""Runs Celery's integration tests for tasks and canvas, from its unpacked source distribution.

    python -m tests.api.integrations.celery_suite.run microos -k test_chain
    python -m tests.api.integrations.celery_suite.run redis

The first uses the bridge. The second is the baseline, with Celery's own worker on Redis, and takes
twenty minutes. Further arguments go to pytest.
"""

import os
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory
from urllib.parse import urlsplit

from tests.support.processes import TIMEOUT, free_port
from tests.support.servers.caches import connect, running_cache
from tests.support.servers.programs import extend_path, source_distribution

ROOT = Path(__file__).parents[4]

PACKAGE = "tests.api.integrations.celery_suite"

SEVERITIES = ("passed", "skipped", "failed")


def run_suite(broker: str, *options: str) -> dict[str, str]:
    """Return the worst outcome of each test, by `CLASS::NAME`. An expected failure is a skip."""
    source = source_distribution("celery")
    with ExitStack() as stack:
        folder = Path(stack.enter_context(TemporaryDirectory()))
        (folder / "t").symlink_to(source / "t")  # We test the installed Celery, not its source.
        redis = stack.enter_context(running_cache("redis", "--appendonly", "no"))
        with connect(redis.url) as client:
            client.config_set("requirepass", "")  # Their tasks can't be given a password.

        port = urlsplit(redis.url).port
        url = "microos://" if broker == "microos" else f"redis://127.0.0.1:{port}"
        address = f"127.0.0.1:{free_port()}"
        environment = os.environ | {
            "TEST_BROKER": url,
            "TEST_BACKEND": url,
            "REDIS_HOST": "127.0.0.1",
            "REDIS_PORT": str(port),
            "WORKER_ADDRESS": address,
            "OUTCOMES": str(folder / "outcomes"),
            "PYTHONPATH": f"{ROOT}:{folder}",
            "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
        }
        if broker == "microos":
            microos = Path(sys.executable).with_name("microos")
            serve = [str(microos), "run", f"{PACKAGE}.worker:app", "--bind", address]
            serve += ["--data-dir", str(folder / "data")]
            worker = subprocess.Popen(serve, cwd=folder, env=environment, stdout=2)
            stack.callback(worker.wait, 2 * TIMEOUT)
            stack.callback(worker.terminate)

        command = [sys.executable, "-m", "pytest", "-c", str(source / "pyproject.toml")]
        command += ["--rootdir", ".", "--confcutdir", ".", "-p", "no:cacheprovider"]
        command += ["-p", "celery.contrib.pytest", "-p", f"{PACKAGE}.plugin", "--tb=short"]
        command += ["t/integration/test_tasks.py", "t/integration/test_canvas.py", *options]
        result = subprocess.run(command, cwd=folder, env=environment)
        assert result.returncode in (0, 1), "pytest itself has failed"

        outcomes: dict[str, str] = {}
        for line in (folder / "outcomes").read_text().splitlines():
            outcome, test = line.split(" ", 1)
            outcomes[test] = max(outcome, outcomes.get(test, outcome), key=SEVERITIES.index)
        return outcomes


if __name__ == "__main__":
    extend_path()
    for name, result in run_suite(*sys.argv[1:]).items():
        print(result, name)
