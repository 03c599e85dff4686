'''Runs one Celery application on Celery's own worker with a real Redis, and on microos.

    TASKS = """
    @app.task
    def mail(): note("mailed")
    """

    def scenario(site: Site) -> object:
        site.start_worker()
        site.script("mail.delay().get(30)")
        return site.journal()

    assert on_both(tmp_path, TASKS, scenario) == ["mailed"]

The application is the module `tasks`. Its source follows `PREAMBLE`, which defines `app`, `note`
and `wait_for`.
'''

import os
import signal
import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from textwrap import dedent

from tests.support.environments import environment_with
from tests.support.processes import TIMEOUT, eventually
from tests.support.servers.caches import running_cache
from tests.support.servers.databases import Server

PREAMBLE = '''\
import os, signal, sys, time
from pathlib import Path

from celery import Celery, chord, signals

FOLDER = Path(__file__).parent

app = Celery("tasks", broker=os.environ["SITE_URL"], backend=os.environ["SITE_URL"])
app.conf.worker_concurrency = int(os.environ.get("CONCURRENCY", 1))
if os.environ["SITE_URL"].startswith("redis"):
    # A new worker restores what a killed one hadn't acknowledged, once it is this old.
    app.conf.broker_transport_options = {"visibility_timeout": 0.1}

def note(*words):
    """Add a line to the journal, and return how many times it is there."""
    line = " ".join(map(str, words))
    with (FOLDER / "journal").open("a") as journal:
        journal.write(line + "\\n")
    return (FOLDER / "journal").read_text().splitlines().count(line)

def wait_for(gate):
    while not (FOLDER / gate).exists():
        time.sleep(0.02)

'''


class Site:
    """A folder with the application, in which workers and scripts run."""

    def __init__(self, path: Path, source: str, redis: Server | None) -> None:
        self.path = path
        self.redis = redis
        """The broker and result backend, or None on microos."""
        path.mkdir()
        (path / "tasks.py").write_text(PREAMBLE + dedent(source))
        (path / "journal").touch()
        (path / "log").touch()
        self.environment = {k: v for k, v in os.environ.items() if not k.startswith("MICROOS_")}
        self.environment |= environment_with("microos[cli,celery]", "redis", "packaging").variables
        self.environment |= {
            "SITE_PATH": str(path),
            "SITE_URL": "microos://" if redis is None else redis.url,
            "MICROOS_DATA_DIR": str(path / "data"),
            "PYTHONPATH": os.pathsep.join(filter(None, [str(path), os.environ.get("PYTHONPATH")])),
        }
        self._started: list[subprocess.Popen[bytes]] = []

    def start(self, *command: str, **variables: str) -> subprocess.Popen[bytes]:
        """Start a program that writes to `log`."""
        with (self.path / "log").open("ab") as log:
            process = subprocess.Popen(
                command,
                cwd=self.path,
                env=self.environment | variables,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        self._started.append(process)
        return process

    def start_worker(self, **variables: str) -> subprocess.Popen[bytes]:
        """Start a dedicated worker with `CONCURRENCY` children, or one, and wait for it."""
        if self.redis is None:
            command, ready = "microos run tasks:app", "service.ready"
        else:
            command = "celery -A tasks worker --loglevel INFO --without-mingle --without-gossip"
            ready = " ready."
        before = self.log.count(ready)
        worker = self.start(*command.split(), **variables)
        eventually(lambda: self.log.count(ready) > before, "the worker is ready")
        return worker

    def stop(self, worker: subprocess.Popen[bytes]) -> None:
        """Send SIGTERM, and wait until the worker has exited."""
        worker.terminate()
        worker.wait(TIMEOUT)

    def kill(self) -> None:
        """Kill all of the site's processes at once, as a power cut would. Redis is spared."""

        def signal_all(number: int) -> bool:
            pids = self.pids()
            for pid in pids:
                with suppress(ProcessLookupError):
                    os.kill(pid, number)
            return bool(pids)

        signal_all(signal.SIGSTOP)  # None of them may see another die.
        eventually(lambda: not signal_all(signal.SIGKILL), "the processes have died")
        for process in self._started:
            process.kill()
            process.wait()

    def pids(self) -> list[int]:
        """Return the processes that this site has started, and their descendants."""
        marker = f"SITE_PATH={self.path}".encode()
        found = []
        for entry in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                if marker in (entry / "environ").read_bytes().split(b"\0"):
                    found.append(int(entry.name))
        return found

    def run(self, *command: str, **variables: str) -> tuple[int, str]:
        """Run a program, and return its exit status and its output."""
        done = subprocess.run(
            command,
            cwd=self.path,
            env=self.environment | variables,
            text=True,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            timeout=2 * TIMEOUT,
            check=False,
        )
        return done.returncode, done.stdout

    def script(self, code: str, **variables: str) -> str:
        """Run code with the application's names, and return the last line that it prints."""
        program = f"from tasks import *\n{dedent(code)}"
        status, output = self.run("python", "-c", program, **variables)
        assert status == 0, output
        return output.strip().rpartition("\n")[2]

    @property
    def log(self) -> str:
        return (self.path / "log").read_text()

    def journal(self, word: str = "") -> list[str]:
        """Return the lines that the tasks have noted, or only those that contain `word`."""
        return [line for line in (self.path / "journal").read_text().splitlines() if word in line]

    def wait_noted(self, line: str, times: int = 1) -> None:
        eventually(lambda: self.journal().count(line) >= times, f"{line!r} has been noted")

    def open_gate(self, gate: str) -> None:
        """End the tasks' `wait_for(gate)`."""
        (self.path / gate).touch()


@contextmanager
def running_site(path: Path, source: str, *, on_redis: bool = False) -> Iterator[Site]:
    """Create a site below `path`. Leaving the block kills its processes, and prints their log."""
    with ExitStack() as stack:
        redis = stack.enter_context(running_cache("redis")) if on_redis else None
        site = Site(path / ("redis" if on_redis else "microos"), source, redis)
        try:
            yield site
        finally:
            site.kill()
            print(f"--- {site.path.name}: {site.journal()[-50:]}\n{site.log[-10_000:]}")


def on_both[T](path: Path, source: str, scenario: Callable[[Site], T]) -> T:
    """Run a scenario on Celery and then on microos, and return what it returns on both."""
    with running_site(path, source, on_redis=True) as site:
        on_celery = scenario(site)
    with running_site(path, source) as site:
        on_microos = scenario(site)
    assert on_microos == on_celery, f"microos: {on_microos!r}, but Celery: {on_celery!r}"
    return on_microos
