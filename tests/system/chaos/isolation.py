"""Runs tests in fresh Linux namespaces, so that they leave nothing behind.

The first process is the init process of a new PID namespace. However it exits, the kernel kills all
other processes in the namespace, and their mounts, network namespaces and links disappear with
them. The chaos test becomes that process (`enter`), whereas pytest stays outside (`sandbox`).
"""

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

REQUIRED_TOOLS = ("unshare", "nsenter", "mount", "ip", "nft")

TRIAL = """
ip netns add trial && ip link add trial type bridge && ip link add type veth &&
nft 'table bridge trial {
    chain forward { type filter hook forward priority 0; numgen random mod 100 < 1 drop; }
}'
"""


def reason_to_skip(trial: str = TRIAL, tools: Sequence[str] = REQUIRED_TOOLS) -> str:
    """Return why this machine cannot run the shell script `trial` in new namespaces, or an empty
    string if it can.
    """
    for tool in tools:
        if shutil.which(tool) is None:
            return f"{tool} is not installed"
    tried = subprocess.run(isolated("sh", "-c", trial), text=True, capture_output=True, check=False)
    if tried.returncode:
        return f"namespaces are not available: {tried.stderr.strip()}"
    return ""


def enter(arguments: Sequence[str]) -> None:
    """Replace this process with `python ARGUMENTS`, running in new namespaces."""
    command = isolated(sys.executable, *arguments)
    os.execvp(command[0], command)


@contextmanager
def sandbox() -> Iterator[list[str]]:
    """Create new namespaces, and yield the prefix that runs a command in them.

    Their init process exits when its standard input is closed, which also happens if this process
    is killed.
    """
    command = isolated("sh", "-c", "echo && exec cat")
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as unshare:
        # Until `unshare` has done its work, its namespaces are still those of the host.
        if unshare.stdout is None or not unshare.stdout.readline():
            raise RuntimeError("could not create the namespaces")
        user = [] if os.geteuid() == 0 else ["--user", "--preserve-credentials"]
        pid = f"--pid=/proc/{unshare.pid}/ns/pid_for_children"
        yield ["nsenter", f"--target={unshare.pid}", "--mount", "--net", pid, *user]


def isolated(*command: str) -> list[str]:
    """Return the command line that runs a command as the first process of new namespaces."""
    unshare = ["unshare", "--mount", "--net", "--pid", "--mount-proc", "--fork", "--kill-child"]
    # Only root can create these namespaces. Other users are root inside a new user namespace.
    user = [] if os.geteuid() == 0 else ["--user", "--map-root-user"]
    # Named network namespaces are files in /run, so a fresh /run keeps them private.
    return [*unshare, *user, "sh", "-c", 'mount -t tmpfs tmpfs /run && exec "$@"', "sh", *command]
