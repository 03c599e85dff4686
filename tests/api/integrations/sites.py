"""Runs a Django project's commands and servers as processes, in a clean environment."""

import os
import signal
import subprocess
from contextlib import suppress
from pathlib import Path
from urllib.parse import urlsplit

import httpx
import psycopg

from tests.support.environments import Environment
from tests.support.processes import TIMEOUT, eventually, free_port

VARIABLES = {
    "PYTHONUNBUFFERED": "1",
    "MICROOS_KV__TIMEOUT": "30",  # The default is too short for a saturated machine.
    "MICROOS_KV__DROP_GRACE": "60",
}


class Site:
    """A project's directory. Its background processes share one log."""

    def __init__(self, path: Path, environment: Environment) -> None:
        self.path = path
        self.address = f"127.0.0.1:{free_port()}"
        self.variables = os.environ | environment.variables | VARIABLES
        self._log = path / "log"
        self._log.touch()
        self._started: list[subprocess.Popen[bytes]] = []

    def write(self, files: dict[str, str]) -> None:
        for name, text in files.items():
            (self.path / name).parent.mkdir(parents=True, exist_ok=True)
            (self.path / name).write_text(text)

    def use_postgresql(self, url: str) -> None:
        """Create a database, and name it in the variables that the driver reads."""
        name = f"site_{os.urandom(4).hex()}"
        with psycopg.connect(url, autocommit=True) as connection:
            connection.execute(f"CREATE DATABASE {name}")
        parts = urlsplit(url)
        self.variables |= {
            "PGHOST": str(parts.hostname),
            "PGPORT": str(parts.port),
            "PGUSER": str(parts.username),
            "PGPASSWORD": str(parts.password),
            "PGDATABASE": name,
        }

    def run(self, command: str, *, status: int = 0) -> str:
        """Run a shell command, check its exit status, and return its output."""
        result = subprocess.run(
            ["bash", "-c", command],
            cwd=self.path,
            env=self.variables,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=4 * TIMEOUT,  # It may be a whole test suite.
            check=False,
        )
        assert result.returncode == status, f"{result.stdout}\n{self.log}"
        return result.stdout

    def start(self, command: str) -> subprocess.Popen[bytes]:
        """Start a command in the background. A server listens on `address`."""
        if command.startswith("gunicorn"):
            command += f" --bind {self.address} --timeout 120"
        elif command.startswith("uvicorn"):
            command += f" --port {self.address.partition(':')[2]} --timeout-worker-healthcheck 60"
        elif "runserver" in command:
            command += f" {self.address}"
        with self._log.open("ab") as log:
            process = subprocess.Popen(
                ["bash", "-c", f"exec {command}"],
                cwd=self.path,
                env=self.variables,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        self._started.append(process)
        return process

    def stop(self, process: subprocess.Popen[bytes]) -> None:
        process.terminate()
        process.wait(2 * TIMEOUT)

    def client(self) -> httpx.Client:
        """Return a client that opens a connection for each request, so that workers take turns."""
        return httpx.Client(
            base_url=f"http://{self.address}",
            headers={"Connection": "close"},
            timeout=2 * TIMEOUT,
            trust_env=False,
            verify=False,  # There is no TLS, and loading the certificates is slow.
        )

    def wait_ready(self) -> None:
        def is_ready() -> bool:
            with suppress(httpx.TransportError), self.client() as client:
                return client.get("/microos/health/ready").is_success
            return False

        try:
            eventually(is_ready, "the server is ready", timeout=4 * TIMEOUT)
        except AssertionError as error:
            error.add_note(self.log)
            raise

    @property
    def log(self) -> str:
        return self._log.read_text()

    def close(self) -> None:
        for process in self._started:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait(TIMEOUT)


def post(client: httpx.Client, path: str, **form: str) -> int:
    assert client.get(path).status_code == 200
    form["csrfmiddlewaretoken"] = client.cookies["csrftoken"]
    return client.post(path, data=form).status_code
