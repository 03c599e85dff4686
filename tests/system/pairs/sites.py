"""One machine that runs the shop under a web server, with the controls that an operator has."""

import asyncio
import json
import logging
import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from random import Random

import httpx

import microos.aio
from microos._hosting.workers.siblings import live_processes
from tests.support.pairs import judge
from tests.support.pairs.balance import Problem
from tests.support.pairs.books import GUEST, PASSWORD, USERS, Books, Customers, now
from tests.support.pairs.journal import Entry, read_journal
from tests.support.processes import free_port
from tests.system.pairs.mail import newsletter

ROOT = Path(__file__).parents[3]

WORKERS = 2

SERVERS = {
    "gunicorn": "gunicorn mysite.wsgi --bind 127.0.0.1:{port}",
    # On a busy machine, a worker takes longer to start than the five seconds that uvicorn allows.
    "uvicorn": "uvicorn mysite.api:app --port {port} --timeout-worker-healthcheck 60",
}
"""The commands of `docs/guides/hosts.md`, for Django and for FastAPI."""

RELEASE = """
import os
import microos.log

os.environ["SHOP_RELEASE"] = "{number}"
microos.log.setup()
"""
"""The project's `__init__.py`, which is all that a deployment changes."""

READ_INVOICES = """
import json, sys
from mysite.invoices import app

results = {id: app.AsyncResult(f"invoice-{id}") for id in sys.argv[1:]}
print(json.dumps({id: str(each.result) for id, each in results.items() if each.ready()}))
"""

PARK_MESSAGES = f"""
from mysite.invoices import postage

for _ in range({judge.PARKED}):
    postage.apply_async(["parked"], queue="archive", countdown=86400)
"""

READ_STATUS = """
import json
from mysite.invoices import app, invoice

inspect = app.control.inspect(timeout=10)
status = {"pongs": len(inspect.ping() or ())}
status["knows invoice"] = any(invoice.name in each for each in inspect.registered().values())
with app.connection_for_write() as connection:
    channel = connection.default_channel
    status["lengths"] = [channel.queue_declare("archive").message_count]
    status["purged"] = channel.queue_purge("archive")
    status["lengths"].append(channel.queue_declare("archive").message_count)
print(json.dumps(status))
"""
"""These scripts know only Celery."""

SECRET = "c2VjcmV0IG9mIHRoZSBzaG9wJ3MgcmVhbCBjbHVzdGU="

OPERATOR_PATIENCE = 120.0
"""Seconds for each step of the operator's, which outlasts the other events of a case."""

_LOG_ENTRY = re.compile(r"^(?=\d\d:\d\d:\d\d|\[\d{4}-|[A-Z]+: )", re.MULTILINE)
"""The start of a line from microos, gunicorn or uvicorn."""


class OperatorError(Exception):
    """The site doesn't let the operator finish a runbook."""


class Site:
    """The machine, its customers and its operator.

    Args:
        variables: The environment variables that name the database and the engines.
    """

    name = "eu"
    imports: Sequence[judge.Site] = ()

    def __init__(self, folder: Path, server: str, variables: Mapping[str, str], seed: int) -> None:
        self._folder = folder
        self.random = Random(seed)
        self.books = Books()
        self.customers = Customers(self.name, self.books, self._send, self.random)
        self.incidents: list[Problem] = []
        """What the server itself has told the operator."""
        self.startup_time = 0.0
        """Seconds that the first start has taken, which shows how busy the machine is."""
        self.reloading = asyncio.Lock()
        """Held from a reload's signal until the server has succeeded or given up."""

        port = free_port()
        self._command = [*SERVERS[server].format(port=port).split(), "--workers", str(WORKERS)]
        self._variables = {
            **variables,
            "MICROOS_DATA_DIR": str(folder / "data"),
            "MICROOS_SECRET": SECRET,
            "SHOP_JOURNAL": str(folder / "journal"),
            "PYTHONPATH": str(ROOT),
        }
        # The judge recognizes the application's frames in a traceback by this folder's name.
        self._code = folder / "pairs"
        self._log = folder / "log"
        self._servers: list[subprocess.Popen[bytes]] = []
        """Each start of the server, the current one last."""
        self._tokens: dict[str, str] = {}
        self._browser = httpx.AsyncClient(
            base_url=f"http://127.0.0.1:{port}",
            timeout=None,
            limits=httpx.Limits(max_connections=None, max_keepalive_connections=0),
            trust_env=False,
        )

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Start the site and sign up its users. Kill all of its processes in the end."""
        shutil.copytree(Path(__file__).with_name("mysite"), self._code / "mysite")
        (self._code / "gunicorn.conf.py").write_text("import microos.blocking\n")
        (self._folder / "journal").touch()
        self.install(release=1)
        if "mysite.wsgi" in self._command:
            await asyncio.to_thread(self._migrate)
        # The nodes of the judge and of the operator run in this process, and their logs count too.
        own_log = logging.FileHandler(self._log)
        own_log.setFormatter(logging.Formatter("%(asctime)s %(message)s", "%H:%M:%S"))
        logging.getLogger("microos").addHandler(own_log)
        started = now()
        self._start_server()
        supervisor = asyncio.create_task(self._supervise())
        try:
            await self.ready()
            self.startup_time = now() - started
            for user in USERS:
                await self._sign_up(user)
            await self._run(sys.executable, "-c", PARK_MESSAGES)
            yield
        finally:
            supervisor.cancel()
            self.signal_all(signal.SIGKILL)
            self._servers[-1].wait()
            logging.getLogger("microos").removeHandler(own_log)
            own_log.close()
            await self._browser.aclose()

    def _migrate(self) -> None:
        """Create the table of Django's outbox."""
        command = [sys.executable, "-m", "django", "migrate", "--settings=mysite.settings", "-v0"]
        subprocess.run(command, cwd=self._code, env=os.environ | self._variables, check=True)

    def _start_server(self) -> None:
        with self._log.open("ab") as log:
            server = subprocess.Popen(
                [sys.executable, "-m", *self._command],
                cwd=self._code,
                env=os.environ | self._variables,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        self._servers.append(server)

    async def _supervise(self) -> None:
        """Start the server again whenever it exits, as systemd would."""
        while True:
            await asyncio.sleep(2.0)
            if (status := self._servers[-1].poll()) is not None:
                self._report("workers don't start", f"the server has exited with status {status}")
                self._start_server()

    def _report(self, symptom: str, details: str) -> None:
        if (problem := Problem(self.name, symptom, details)) not in self.incidents:
            self.incidents.append(problem)

    async def _sign_up(self, user: str) -> None:
        async def create(node: microos.Node) -> None:
            with suppress(microos.ConflictError):  # This is a retry.
                accounts = node.auth.accounts
                await accounts.create(user, secret=PASSWORD, scopes=["customer"], user=True)

        await self.operate(create)
        await self.retry(lambda: self._log_in(user))

    # What the customers and the judge use.

    async def _send(self, user: str, endpoint: str, request_id: str) -> list[str]:
        headers = {} if user == GUEST else {"Authorization": f"Bearer {self._tokens[user]}"}
        seen: list[str] = (await self._post(f"/{endpoint}/{request_id}", headers)).json()
        return seen

    async def _log_in(self, user: str) -> None:
        self._tokens[user] = (await self._post(f"/login/{user}", {}, PASSWORD)).json()

    async def _post(self, path: str, headers: dict[str, str], body: str = "") -> httpx.Response:
        """Return a successful response, or raise the error that says whether it had an effect."""
        try:
            response = await self._browser.post(path, headers=headers, content=body)
        except httpx.ConnectError as error:
            raise microos.UnavailableError(repr(error)) from None
        except httpx.TransportError as error:
            raise microos.UncertainError(repr(error)) from None
        if response.is_success:
            return response
        summary = f"{response.status_code} {' '.join(response.text.split())[:200]}"
        if re.search(r'"kind": ?"(unavailable|rejected)"', response.text):
            raise microos.UnavailableError(summary)
        raise microos.UncertainError(summary)

    @asynccontextmanager
    async def new_process(self, *services: microos.Service) -> AsyncIterator[microos.Node]:
        settings = microos.Settings.load(environment=self._variables)
        async with microos.aio.open(*services, settings=settings, client=True) as node:
            await node.wait_ready(30.0)
            yield node

    async def invoices(self, order_ids: Sequence[str]) -> Mapping[str, str]:
        output = await self._run(sys.executable, "-c", READ_INVOICES, *order_ids)
        invoices: dict[str, str] = json.loads(output)
        return invoices

    async def celery_status(self) -> Mapping[str, object]:
        status: dict[str, object] = json.loads(await self._run(sys.executable, "-c", READ_STATUS))
        return status

    def journal(self) -> Sequence[Entry]:
        return read_journal(self._folder / "journal")

    def tracebacks(self) -> list[str]:
        """Return the tracebacks of all processes, which inherit the server's output."""
        tracebacks = []
        for entry in _LOG_ENTRY.split(self._log.read_text(errors="replace")):
            if (start := entry.find("Traceback (most recent call last)")) >= 0:
                tracebacks.append(entry[start:].replace("\n    ", "\n").strip())  # Logs indent it.
        return tracebacks

    # What the operator uses.

    async def retry[T](self, action: Callable[[], Awaitable[T]]) -> T:
        """Repeat an action until it raises no microos error."""
        last_error: Exception = TimeoutError("the first attempt hasn't ended")
        with suppress(TimeoutError):
            async with asyncio.timeout(OPERATOR_PATIENCE):
                while True:
                    try:
                        return await action()
                    except microos.MicroosError as error:
                        last_error = error
                    await asyncio.sleep(0.5)
        raise OperatorError(repr(last_error))

    async def operate[T](self, action: Callable[[microos.Node], Awaitable[T]]) -> T:
        """Run a script, and try again until it works."""

        async def script() -> T:
            async with self.new_process() as node:
                return await action(node)

        return await self.retry(script)

    async def command(self, *arguments: str) -> str:
        """Run the `microos` command until it succeeds, and return its output."""
        program = str(Path(sys.executable).with_name("microos"))
        return await self.retry(lambda: self._run(program, *arguments))

    async def show_key(self, bucket: str, key: str) -> str:
        return await self.command("kv", "get", bucket, key)

    async def _run(self, *command: str) -> str:
        """Run a program in the project's folder, and return its output."""
        result = await asyncio.to_thread(
            subprocess.run,
            command,
            cwd=self._code,
            env=os.environ | self._variables,
            capture_output=True,
            text=True,
            timeout=OPERATOR_PATIENCE,
        )
        if result.returncode:
            raise microos.UnavailableError(f"{' '.join(command[:2])}: {result.stderr}")
        return result.stdout

    def _workers(self) -> set[int]:
        return self.pids_of("worker")

    def pids_of(self, role: str) -> set[int]:
        processes = live_processes(self._folder / "data")
        return {each.pid for each in processes if each.role == role and each.node_id}

    async def _probe(self) -> httpx.Response:
        try:
            return await self._browser.get("/microos/health/ready")
        except httpx.TransportError as error:
            raise microos.UnavailableError(repr(error)) from None

    async def ready(self) -> None:
        """Wait until all workers have started, and one of them passes the readiness probe."""

        async def check() -> None:
            if not (response := await self._probe()).is_success:
                raise microos.UnavailableError(f"the site isn't ready: {response.text}")
            if len(self._workers()) < WORKERS:
                raise microos.UnavailableError("not all workers have started")

        await self.retry(check)

    def install(self, release: int) -> None:
        (self._code / "mysite/__init__.py").write_text(RELEASE.format(number=release))

    async def reload(self) -> None:
        """Send SIGHUP, and wait until the workers have been replaced or the server has given up."""
        old_workers = self._workers()
        logged = self._log.stat().st_size

        async def outcome() -> None:
            if b"aborting the restart" in self._log.read_bytes()[logged:]:
                self._report("workers don't start", "uvicorn has kept the old ones")
            elif old_workers & self._workers():
                raise microos.UnavailableError("the old workers haven't stopped")
            await self._probe()  # Whatever it says, a worker has loaded the application.

        async with self.reloading:
            self._servers[-1].send_signal(signal.SIGHUP)
            await self.retry(outcome)
        await self.ready()

    def signal_all(self, number: signal.Signals) -> None:
        """Send a signal to the server and all that it has started, even while it starts more."""
        sessions = {server.pid for server in self._servers}
        signalled: set[int] = set()
        while pids := _processes_in(sessions) - signalled:
            for pid in pids:
                with suppress(ProcessLookupError):
                    os.kill(pid, number)
            signalled |= pids

    def kill_and_restart(self) -> None:
        """Kill every process, and start the server again before the supervisor can complain."""
        self.signal_all(signal.SIGKILL)
        self._servers[-1].wait()
        self._start_server()

    async def start_newsletter(self) -> None:
        """Start the long `def` task, in place of any earlier one, and wait until it runs."""

        async def start(node: microos.Node) -> None:
            with suppress(microos.RejectedError):  # There is none.
                await node.tasks.get("newsletter").delete()
            await node.tasks.enqueue(newsletter, str(self._folder / "last page"), id="newsletter")
            await self._wait_for_newsletter(node, "running", "failed")

        await self.operate(start)

    async def finish_newsletter(self) -> None:
        (self._folder / "last page").touch()
        await self.operate(lambda node: self._wait_for_newsletter(node, "succeeded", "failed"))

    async def _wait_for_newsletter(self, node: microos.Node, *states: str) -> None:
        async def check() -> None:
            if (state := (await node.tasks.get("newsletter").status()).state) not in states:
                raise microos.UnavailableError(f"the newsletter is {state}")

        await self.retry(check)

    def note(self, text: str) -> None:
        """Add a line to the log, for whoever has to find out why a case has failed."""
        logging.getLogger("microos").warning("=== %s", text)


def _processes_in(sessions: set[int]) -> set[int]:
    pids = set()
    for entry in Path("/proc").glob("[0-9]*"):
        with suppress(ProcessLookupError):
            if os.getsid(int(entry.name)) in sessions:
                pids.add(int(entry.name))
    return pids
