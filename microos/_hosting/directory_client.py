"""Opens a client of a node on this machine, whose port is random and changes when it restarts.

The node's control socket is the only thing that stays in place, so the client asks there for the
address, and asks again whenever it has lost its cluster.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

import trio

from microos._admin.control.client import ControlClient
from microos._base.process.test_runs import current_test_run
from microos._base.types import DEFAULT_NODE, parse_address
from microos._hosting.destination import is_directory
from microos._hosting.host import NodePlan
from microos._hosting.isolation import is_part_of
from microos._kernel.kernel import Kernel
from microos._kernel.net.local import listener_pid, nearby_sockets
from microos.errors import MicroosError, NoMemberError, SettingsError
from microos.settings import Settings

TIMEOUT = 10.0
"""Seconds to wait for a node that is known to be running, which allows for a new agent."""

CLUSTER_CHECK_TIMEOUT = 1.0
"""Seconds to wait for a node that the client doesn't depend on."""

FOLLOW_INTERVAL = 0.5
"""Seconds between checks of whether the client has lost its cluster."""


async def find_local_node(plan: NodePlan, nodes: Sequence[str]) -> tuple[NodePlan, list[str]]:
    """Return the plan and the seeds for joining the first of `nodes`, or else a nearby node."""
    find = partial(_find_seeds, nodes, plan.settings.cluster)
    seeds, directory = await trio.to_thread.run_sync(find, abandon_on_cancel=True)
    if directory is None:  # We only have addresses, and so no socket at which to ask again.
        return plan, seeds

    async def start_following(kernel: Kernel) -> None:
        kernel.tasks.spawn(partial(_follow, kernel, find))

    if nodes:  # Otherwise, `directory` is the path of a nearby socket.
        plan = replace(plan, credential_dir=directory)
    return replace(plan, join_timeout=TIMEOUT, on_joined=start_following), seeds


def _find_seeds(nodes: Sequence[str], cluster: str) -> tuple[list[str], Path | None]:
    """Return the addresses to join, and the directory in which one of them was found, if any."""
    addresses = [each for each in nodes if not is_directory(each)]

    # A directory stands for the node that is running in it, so ask there for the address. The first
    # node that responds becomes the first seed.
    last_failure = None
    candidates = nodes or _nearby_nodes(cluster)
    directories = [each for each in candidates if is_directory(each)]
    for directory in directories:
        try:
            with ControlClient(directory, cluster=cluster, timeout=TIMEOUT) as control:
                address = str(control.call("status")["address"])
        except MicroosError as error:
            last_failure = error
            continue
        seeds = list(dict.fromkeys([address, *addresses]))  # In order, without duplicates.
        return seeds, Path(directory)

    # No directory has a running node.
    if addresses:
        return addresses, None
    if nodes:  # Falling back to the default node could lead to another project's cluster.
        raise NoMemberError(
            f"the client could not find its cluster: {last_failure}"
        ) from last_failure
    if current_test_run():
        raise NoMemberError(
            "the client could not find a cluster: a test joins only the nodes that it has started "
            "or named itself, not those in an inherited MICROOS_* variable or microos.toml; start "
            "some with `microos.testing`, and pass seeds=[...] or set MICROOS_NODE in the test",
            reason="none_usable",
        )
    return [DEFAULT_NODE], None


def _nearby_nodes(cluster: str) -> list[str]:
    paths = nearby_sockets(cluster)
    if run := current_test_run():
        paths = [path for path in paths if is_part_of(run, listener_pid(path) or 0)]
    return [str(path) for path in paths]


async def _follow(kernel: Kernel, find: Callable[[], tuple[list[str], Path | None]]) -> None:
    """Give the client the node's new address after a restart.

    If the address belongs to another cluster by then, the handshake rejects it.
    """
    clock = kernel.runtime.clock
    current = [parse_address(seed) for seed in kernel.settings.seeds]
    while True:
        await clock.sleep(FOLLOW_INTERVAL)
        if kernel.members.with_log() and not kernel.log.is_stale:
            continue
        with suppress(NoMemberError):  # The client already reports that it has no cluster.
            seeds, _ = await trio.to_thread.run_sync(find, abandon_on_cancel=True)
            latest = [parse_address(seed) for seed in seeds]
            added = [address for address in latest if address not in current]
            removed = [address for address in current if address not in latest]
            kernel.members.update_seeds(added, removed)
            current = latest


async def check_same_cluster(nodes_to_check: Sequence[str], kernel: Kernel) -> None:
    """Raise `SettingsError` if MICROOS_NODE and the seeds lead to different clusters.

    A node that doesn't respond contradicts nothing, and mustn't make the seeds less available.
    """
    settings = kernel.settings
    cluster_id = kernel.local.cluster_id.hex()
    if not cluster_id:
        return
    for node in nodes_to_check:
        their_id = await trio.to_thread.run_sync(
            _cluster_of, node, settings, abandon_on_cancel=True
        )
        if their_id and their_id != cluster_id:
            raise SettingsError(
                [
                    f"node: MICROOS_NODE names {node}, which belongs to another cluster than the "
                    f"seeds {', '.join(settings.seeds)}; unset the one that you didn't mean"
                ]
            )


def _cluster_of(node: str, settings: Settings) -> str | None:
    """Return the ID of a node's cluster, or None if the node doesn't respond."""
    try:
        with ControlClient(
            node, cluster=settings.cluster, timeout=CLUSTER_CHECK_TIMEOUT, secret=settings.secret
        ) as control:
            return str(control.call("status")["cluster"])
    except MicroosError:
        return None
