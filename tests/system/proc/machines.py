"""A machine whose web workers share a data directory."""

import json
import os
import signal
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

import httpx

from microos._base.process.platform import process_info
from tests.support.guides import BIN
from tests.support.processes import TIMEOUT, eventually, free_port

# The seconds that uvicorn waits for a worker to answer its health check, or to start after SIGHUP.
HEALTH_CHECK_TIMEOUT = 60

GUNICORN_CONFIG = """
import flask, microos.blocking  # Otherwise, each of the many workers would have to import them.


def post_worker_init(worker):
    import shop

    if hasattr(shop, "node"):
        shop.node.wait_ready()
        shop.start_reporting()
"""

SCRIPT = """
import multiprocessing, os, sys
import microos.blocking


def work(barrier=None, nodes=1):
    from contextlib import ExitStack

    if barrier:
        barrier.wait()
    with ExitStack() as stack:
        for _ in range(nodes):
            node = stack.enter_context(microos.blocking.open(microos.Service(sys.argv[1])))
            node.wait_ready()
            os.write(1, f"{node.statistics().cluster}\\n".encode())
        while os.read(int(os.environ["STOP"]), 1):
            pass


def fork(prepare=lambda number: None, count=3, nodes=1):
    barrier = multiprocessing.Barrier(count)
    for number in range(count):
        if not os.fork():
            prepare(number)
            work(barrier, nodes)
            os._exit(0)
    for _ in range(count):
        os.wait()

"""


class Machine:
    """A working directory in which servers and scripts run."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.port = free_port()
        self._started: list[subprocess.Popen[str]] = []
        self._stop, self._stop_writer = os.pipe()

    def start(self, command: str, **settings: object) -> subprocess.Popen[str]:
        variables = {f"MICROOS_{name.upper()}": str(value) for name, value in settings.items()}
        with (self.path / "log").open("a") as log:
            process = subprocess.Popen(
                ["bash", "-c", command],
                cwd=self.path,
                env={
                    **os.environ,
                    "PATH": f"{BIN}:{os.environ['PATH']}",
                    "STOP": str(self._stop),
                    **variables,
                },
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=log,
                text=True,
                pass_fds=[self._stop],
                start_new_session=True,
            )
        self._started.append(process)
        return process

    def script(self, code: str, command: str = "", **settings: object) -> subprocess.Popen[str]:
        """Run `SCRIPT` followed by `code`. Each node prints its cluster ID."""
        name = f"script{len(self._started)}.py"
        (self.path / name).write_text(SCRIPT + code)
        return self.start((command or "exec python {} stock").replace("{}", name), **settings)

    def stop_scripts(self) -> None:
        with suppress(OSError):
            os.close(self._stop_writer)
        self._stop_writer = -1

    def serve(self, app: str, command: str, **settings: object) -> subprocess.Popen[str]:
        (self.path / "shop.py").write_text(app)
        (self.path / "gunicorn.conf.py").write_text(GUNICORN_CONFIG)
        option = "--bind 127.0.0.1:" if command.startswith("gunicorn") else "--port "
        return self.start(f"exec {command} shop:app {option}{self.port} >&2", **settings)

    def workers(self) -> dict[int, dict[str, Any]]:
        """Return the last status of each running worker, by pid."""
        return {
            int(path.stem): json.loads(path.read_text())
            for path in self.path.glob("*.status")
            if is_running(int(path.stem))
        }

    def settled(self, count: int, *, without: set[int] | None = None) -> dict[int, dict[str, Any]]:
        """Wait until exactly `count` workers are running, see each other and are in sync."""

        def check() -> dict[int, dict[str, Any]]:
            workers = self.workers()
            is_settled = all(
                status["is_ready"]
                and (status["serving"], status["dead"], status["incomplete"]) == (count, 0, 0)
                for status in workers.values()
            )
            is_new = not workers.keys() & (without or set())
            return workers if is_settled and is_new and len(workers) == count else {}

        # If a worker dies just after uvicorn has pinged it, uvicorn replaces it only once the
        # health check has timed out.
        timeout = HEALTH_CHECK_TIMEOUT + 2 * TIMEOUT
        workers = eventually(check, f"{count} workers form a cluster", timeout=timeout)
        assert len({status["cluster"] for status in workers.values()}) == 1
        assert {(len(s["voters"]), len(s["learners"])) for s in workers.values()} == {(1, 0)}
        eventually(self._is_listening, "the server listens")
        return workers

    def _is_listening(self) -> bool:
        with socket.socket() as sock:
            return sock.connect_ex(("127.0.0.1", self.port)) == 0

    def request(self, method: str, path: str, body: object = None) -> Any:
        url = f"http://127.0.0.1:{self.port}{path}"
        response = httpx.request(method, url, json=body, timeout=TIMEOUT, verify=False)
        assert response.status_code == 200, self.log
        return response.json()

    def sell(self, count: int) -> list[int]:
        """Order books concurrently, and return the remaining stock after each sale."""
        with ThreadPoolExecutor(3) as pool:
            sales = pool.map(lambda _: self.request("POST", "/orders/book")["left"], range(count))
            return sorted(sales, reverse=True)

    def holder(self) -> int:
        return int((self.path / "data" / "lock").read_text().split()[0])

    @property
    def log(self) -> str:
        return (self.path / "log").read_text()

    def close(self) -> None:
        self.stop_scripts()
        os.close(self._stop)
        for process in self._started:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.communicate(timeout=TIMEOUT)
        sys.stdout.write(f"{self.workers()}\n{self.log}" if self._started else "")


def is_running(pid: int) -> bool:
    process = process_info(pid)
    return process is not None and not process.is_zombie
