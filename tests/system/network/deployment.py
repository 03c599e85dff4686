"""A cluster on the hosts of `hosts.py`, in one of two topologies.

                hosts m1, m2 and m3        host api                     host web
    embedded    peers that serve `echo`    –                            a client that only calls
    dedicated   `microos-node` daemons     clients that serve `echo`    a client that only calls

Nodes use the default timeouts, and only the settings that `docs/operations/networking.md`
describes.
"""

import json
import os
import re
import select
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import cached_property, partial
from pathlib import Path
from subprocess import Popen
from typing import Any, Literal

from microos._base.security.keyring import format_key
from microos.errors import UnavailableError
from tests.support import processes
from tests.system.network.hosts import Host, Lan

Topology = Literal["embedded", "dedicated"]

TIMEOUT = 60.0
"""Seconds to wait for a condition. It is far below the interval of gossip's anti-entropy."""

LABEL = "shop"

PORTS = "7946-7949"

HTTP_PORT = 7980

SIZE = 100_000
"""The size of calls and values in bytes, which takes many full-sized packets."""

PROGRAMS = Path(sys.executable).parent

eventually = partial(processes.eventually, timeout=TIMEOUT)
persistently = partial(processes.persistently, timeout=TIMEOUT)


class App:
    """A process that runs `app.py`."""

    def __init__(self, host: Host, process: Popen[str], log: Path) -> None:
        self.host = host
        self._process = process
        self.log = log

    @cached_property
    def name(self) -> str:
        return str(self.ask("name"))

    @cached_property
    def address(self) -> str:
        """The address that its node advertises."""
        return str(self.ask("address"))

    def ask(self, *command: object) -> Any:
        """Run a method of `Commands`, and return its result.

        Raises:
            UnavailableError: If the method raised any `MicroosError`.
        """
        assert self._process.stdout is not None
        print(json.dumps(command), file=self._process.stdin, flush=True)
        readable, _, _ = select.select([self._process.stdout], [], [], TIMEOUT)
        assert readable, f"{self.log.stem} doesn't respond to {command}"
        line = self._process.stdout.readline()
        assert line, f"{self.log.stem} has exited"
        response = json.loads(line)
        if "error" in response:
            raise UnavailableError(response["error"])
        return response["result"]

    def insist(self, *command: object) -> Any:
        """Repeat a command until it succeeds."""
        return persistently(lambda: self.ask(*command), f"{self.log.stem} can run {command}")

    def stop(self) -> None:
        """Shut the node down gracefully."""
        self._process.communicate(timeout=TIMEOUT)
        assert self._process.returncode == 0


class Deployment:
    """The hosts of a cluster. Adjust their network and `settings`, and then call `start`."""

    _expected_checks: tuple[str, ...] = ()

    def __init__(
        self, lan: Lan, topology: Topology, *, nat: bool = False, ipv6: bool = False
    ) -> None:
        add = partial(lan.add_host, nat=nat, ipv6=ipv6)
        self.topology = topology
        self.members = [add("m1"), add("m2"), add("m3")]
        self.api = self.members[1] if topology == "embedded" else add("api")
        """The host that runs several workers, if any does."""
        self.web = add("web")
        self.listeners = [host for host in lan.hosts if host is not self.web]
        """The hosts that need inbound ports."""
        self.settings = {host: {"bind": f"0.0.0.0:{PORTS}"} for host in self.listeners}
        self.seeds = [f"{host.ip}:7946" for host in self.members]
        self.servers: list[App] = []
        self.caller: App
        self._lan = lan
        self._secret = format_key(os.urandom(32))

    def start(self, workers: int = 1) -> None:
        """Start all nodes, with the given number of workers on `api`."""
        for host in self.members:
            self.start_member(host)
        for _ in range(workers - (self.topology == "embedded")):
            self.start_server(self.api)
        self.caller = self.start_app(self.web)

    def start_member(self, host: Host) -> None:
        if self.topology == "embedded":
            self.start_server(host)
        else:
            command = [str(PROGRAMS / "microos-node"), "--http", f"127.0.0.1:{HTTP_PORT}"]
            host.spawn(host.name, *command, environment=self._environment(host))

    def start_server(self, host: Host, **settings: str) -> App:
        self.servers.append(self.start_app(host, "serve", **settings))
        return self.servers[-1]

    def start_app(self, host: Host, *arguments: str, **settings: str) -> App:
        """Start `app.py` as a peer on a member's host, and as a client anywhere else."""
        log = f"{host.name}-{len(self._lan.processes)}"
        command = [sys.executable, str(Path(__file__).with_name("app.py")), *arguments]
        environment = self._environment(host, **settings)
        process = host.spawn(log, *command, environment=environment, capture=True)
        return App(host, process, self._lan.logs / f"{log}.log")

    def stop_server(self, server: App) -> None:
        self.servers.remove(server)
        server.stop()

    def server_on(self, host: Host) -> App:
        return next(server for server in self.servers if server.host is host)

    def crash(self, host: Host) -> None:
        self.servers = [server for server in self.servers if server.host is not host]
        host.kill_processes()

    def is_live(self, daemon: Host) -> bool:
        """Return whether a daemon's liveness endpoint passes."""
        url = f"http://127.0.0.1:{HTTP_PORT}/health/live"
        code = f"import urllib.request; urllib.request.urlopen({url!r})"
        request = daemon.spawn("request", sys.executable, "-c", code, environment={"no_proxy": "*"})
        return request.wait(TIMEOUT) == 0

    def check_unreachable(self, server: App, cause: str) -> None:
        """Call a server, and check that doctor names the pair, the address and the cause."""
        eventually(lambda: server.name in self.caller.ask("instances"), "the server is discovered")
        # Failed calls are still reported for a minute after the network has been repaired.
        self._expected_checks = ("error_rate", "no_instance", "open_circuit")
        # The call can still succeed, over a link that the server has opened through a tunnel.
        with suppress(UnavailableError):
            self.caller.ask("call", server.name, SIZE)
        self.check_diagnosis(self.caller.name, server.name, server.address, cause)

    def check_operations(self) -> None:
        """Check that every application can call every server, use the store and take a lock."""
        apps = [*self.servers, self.caller]
        for app in apps:
            app.insist("ready")
        names = sorted(server.name for server in self.servers)
        for app, reader in zip(apps, [*apps[1:], apps[0]], strict=True):
            eventually(partial(_has_discovered, app, names), f"{app.name} discovers {names}")
            for name in names:
                app.insist("call", name, SIZE)
            value = os.urandom(SIZE // 2).hex()
            app.insist("put", value[:16], value)
            assert reader.insist("get", value[:16]) == value
            app.insist("lock", value[:16], 5)

    def check_health(self) -> None:
        """Check that all operations work, and that `microos doctor` finds nothing."""
        self.check_operations()
        self._await_findings(lambda findings: not findings, "doctor finds nothing")

    def check_diagnosis(self, *words: str) -> None:
        """Check that one of doctor's findings has all these words."""
        patterns = [rf"(?<![\w-]){re.escape(word)}(?![\w-])" for word in words]
        self._await_findings(
            lambda findings: any(all(re.search(p, each) for p in patterns) for each in findings),
            f"doctor names {words}",
        )

    def _await_findings(self, are_expected: Callable[[list[str]], bool], what: str) -> None:
        def check() -> None:
            findings = [
                f"{each['problem']}: {each['advice']}"
                for each in self._cli("doctor")
                if each["check"] not in self._expected_checks
            ]
            # A busy test machine causes this one, and doctor reports it for a minute.
            findings = [finding for finding in findings if "node.loop_blocked" not in finding]
            if not are_expected(findings):
                raise UnavailableError("\n".join(findings) or "no findings")

        persistently(check, what, timeout=2 * TIMEOUT)

    def _cli(self, *arguments: str) -> Any:
        """Run the `microos` command on the first member's host, and return its JSON output."""
        host = self.members[0]
        command = [str(PROGRAMS / "microos"), *arguments, "--json", "--node", f"{host.disk}/data"]
        process = host.spawn("cli", *command, environment={"MICROOS_CLUSTER": LABEL}, capture=True)
        output, _ = process.communicate(timeout=TIMEOUT)
        if process.returncode and not output:
            raise UnavailableError(f"`microos {arguments[0]}` exited with {process.returncode}")
        return json.loads(output)

    def _environment(self, host: Host, **overrides: str) -> dict[str, str]:
        is_member = host in self.members
        settings = {"cluster": LABEL, "name": host.name, "client": str(not is_member).lower()}
        if is_member:
            settings["data_dir"] = f"{host.disk}/data"
        settings |= {"seeds": ",".join(self.seeds), "secret": self._secret}
        settings |= self.settings.get(host, {}) | overrides
        return {f"MICROOS_{name.upper()}": value for name, value in settings.items()}


def _has_discovered(app: App, names: list[str]) -> bool:
    return bool(app.ask("instances") == names)
