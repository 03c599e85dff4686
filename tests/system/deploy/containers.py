"""Runs a process on a `Host` with the restrictions of a container or a hardened systemd unit.

The process is PID 1 of its own namespace, and has an unprivileged user, no capabilities and only
the given environment. Its root directory is read-only, and contains the system's programs, what
the deployment guide installs in place of an image, and its volumes.
"""

import os
import shlex
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

from microos.errors import UnavailableError
from tests.support import processes
from tests.support.environments import Environment, clean_environment
from tests.support.servers.programs import SERVERS
from tests.system.deploy.files import ROOT
from tests.system.network.deployment import TIMEOUT
from tests.system.network.hosts import Host

APP = ROOT / "tests/system/network/app.py"

IMAGE = [
    *("/bin", "/lib", "/lib64", "/sbin", "/usr"),
    *("/etc/hosts", "/etc/ld.so.cache", "/etc/nsswitch.conf", "/etc/resolv.conf"),
    *map(str, (sys.base_prefix, sys.prefix, ROOT / "microos", APP, SERVERS.resolve())),
]

REQUEST = """
import http.client, sys
connection = http.client.HTTPConnection(sys.argv[2], timeout=30)
connection.request(sys.argv[1], sys.argv[3])
response = connection.getresponse()
print(response.read().decode())
sys.exit(response.status != 200)
"""


def installation() -> Environment:
    """Return the environment that the deployment guide installs. It links into `sys.prefix`."""
    return clean_environment("docs/operations/deployment.md")


@dataclass
class Spec:
    """What a supervisor would run."""

    command: Sequence[str]
    environment: Mapping[str, str] = field(default_factory=dict)
    user: str = "20000:20000"
    volumes: Mapping[str, str] = field(default_factory=dict)
    """The source of each writable directory, keyed by its path in the container."""
    files: Mapping[str, str] = field(default_factory=dict)
    """The same for read-only files and directories."""
    directory: str = "/"
    health_commands: Sequence[Sequence[str]] = ()
    """Commands that all succeed in the container once it is ready."""


def until(attempt: Callable[[], object], what: str) -> None:
    """Retry until `attempt` stops failing."""
    # On a busy machine, `doctor` reports a stalled node for a minute.
    processes.persistently(attempt, what, timeout=2 * TIMEOUT)


def request(address: str, path: str, method: str = "GET") -> list[str]:
    """Return a command that prints an HTTP response, and fails unless its status is 200."""
    return ["python", "-S", "-c", REQUEST, method, address, path]


def volume(host: Host, owner: str, mode: str = "755") -> str:
    """Create an empty directory on a host's disk, and return its path."""
    path = f"{host.disk}/volume"
    host.run(f"mkdir -m {mode} {path} && chown {owner} {path}")
    return path


class Container:
    """A running process. Its standard output is a pipe if `capture` is set.

    Containers that run on the same host at the same time need different names.
    """

    def __init__(self, host: Host, spec: Spec, *, capture: bool = False, name: str = "") -> None:
        self.host = host
        self.spec = spec
        self._pid = f"$(cat {host.disk}/pid{name})"
        paths = [*IMAGE, str(installation().path)]
        image = {path: path for path in paths if os.path.exists(path)}
        mounts = [(*each, "ro") for each in {**image, **spec.files}.items()]
        mounts += [(*each, "rw") for each in spec.volumes.items()]
        script = f"""
            # /proc still belongs to the sandbox, so this is the ID by which it knows the process.
            read -r pid rest < /proc/self/stat; echo $pid > {host.disk}/pid{name}
            root={host.disk}/root{name}
            mkdir -p $root; mount -t tmpfs -o mode=755 tmpfs $root
            attach() {{
                if [ -d "$2" ]; then mkdir -p "$root$1"; else install -D /dev/null "$root$1"; fi
                mount --bind -o $3 "$2" "$root$1"
            }}
            {"; ".join(f"attach {shlex.join(mount)}" for mount in mounts)}
            mkdir $root/dev $root/proc; mount --rbind /dev $root/dev; mount -t proc proc $root/proc
            mount -o remount,bind,ro $root
            exec chroot $root {self._unprivileged(spec.command)}
        """
        command = ["unshare", "--pid", "--fork", "sh", "-ec", script]
        self.process = host.spawn(host.name + name, *command, capture=capture)

    def run(self, *command: str) -> str:
        """Run a command like `docker exec`, and return its output.

        Raises:
            UnavailableError: If the command fails.
        """
        assert self.process.poll() is None, f"{self.host.name} has exited"
        enter = f"nsenter --target {self._pid} --mount --pid --uts --root"
        try:
            # `Host.run` reports only the standard error of a failed command.
            return self.host.run(f"""
                output=$({enter} {self._unprivileged(command)}) || {{ echo "$output" >&2; exit 1; }}
                printf %s "$output"
            """)
        except RuntimeError as error:
            raise UnavailableError(str(error)) from None

    def wait_healthy(self) -> None:
        """Wait until all health commands pass."""

        def check() -> None:
            for command in self.spec.health_commands:
                self.run(*command)

        until(check, f"the health commands of {self.host.name} pass")

    def wait_executed(self, program: str) -> None:
        """Return as soon as the process has become `program`, long before that has started up."""
        self.host.run(f"until grep -qsx {program} /proc/{self._pid}/comm; do :; done 2> /dev/null")

    def signal(self, name: str) -> None:
        self.host.run(f"kill -{name} {self._pid}")

    def stop(self) -> None:
        """Send SIGTERM, and check that the process exits cleanly."""
        self.signal("TERM")
        assert self.process.wait(TIMEOUT) == 0

    def _unprivileged(self, command: Sequence[str]) -> str:
        uid, gid = self.spec.user.split(":")
        assert int(uid) != 0
        user = [f"--reuid={uid}", f"--regid={gid}", "--clear-groups"]
        environment = {"PATH": f"{installation().bin}:/usr/bin:/bin", **self.spec.environment}
        return shlex.join(
            [
                *("setpriv", *user, "--no-new-privs", "--bounding-set=-all"),
                *("env", "--ignore-environment", f"--chdir={self.spec.directory}"),
                *(f"{name}={value}" for name, value in environment.items()),
                *command,
            ]
        )
