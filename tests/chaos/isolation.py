"""Runs the chaos test in fresh Linux namespaces, so that it leaves nothing behind.

The test is the init process of a new PID namespace. However it exits, the kernel kills all other
processes in the namespace, and their mounts, network namespaces and links disappear with them.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Sequence

REQUIRED_TOOLS = ("unshare", "nsenter", "mount", "ip", "nft")

TRIAL = """
mount -t tmpfs tmpfs /run && ip netns add trial && ip link add trial type bridge &&
nft 'table bridge trial {
    chain forward { type filter hook forward priority 0; numgen random mod 100 < 1 drop; }
}'
"""


def reason_to_skip() -> str:
    """Return why this machine cannot run the test, or an empty string if it can."""
    for tool in REQUIRED_TOOLS:
        if shutil.which(tool) is None:
            return f"{tool} is not installed"
    tried = subprocess.run(
        [*_unshare(), "sh", "-c", TRIAL], text=True, capture_output=True, check=False
    )
    if tried.returncode:
        return f"namespaces are not available: {tried.stderr.strip()}"
    return ""


def enter(arguments: Sequence[str]) -> None:
    """Replace this process with `python ARGUMENTS`, running in new namespaces."""
    # Named network namespaces are files in /run, so a fresh /run keeps them private.
    script = 'mount -t tmpfs tmpfs /run && exec "$@"'
    command = [*_unshare(), "sh", "-c", script, "sh", sys.executable, *arguments]
    os.execvp(command[0], command)


def _unshare() -> list[str]:
    command = ["unshare", "--mount", "--net", "--pid", "--mount-proc", "--fork", "--kill-child"]
    # Only root can create these namespaces. Other users are root inside a new user namespace.
    return command if os.geteuid() == 0 else [*command, "--user", "--map-root-user"]
