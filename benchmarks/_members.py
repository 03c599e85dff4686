"""Waits for a cluster to form, so that a benchmark doesn't measure a smaller one."""

from collections.abc import Sequence
from functools import partial
from pathlib import Path

from microos._admin.control.client import ControlClient
from microos.testing import eventually


def wait_for_members(seeds: Sequence[str], cluster: str, logs: Path) -> None:
    """Return once every seed votes, and holds its replicas of the in-memory keys."""

    def has_joined(seed: str) -> bool:
        with ControlClient(seed, cluster=cluster, timeout=5.0) as client:
            status = client.call("status")
            ring = client.call("ring")
        is_complete = len(status["voters"]) == len(ring["members"]) == len(seeds)
        is_copying = len(seeds) > 1 and ring["under_replicated"]
        return bool(status["ready"] and is_complete and not is_copying)

    for seed in seeds:
        eventually(partial(has_joined, seed), f"{seed} has joined; see {logs}", timeout=120.0)
