"""Recovers a cluster from the data directory of one node.

`_cluster/formation/recovery.py` describes the procedure.
"""

from __future__ import annotations

from pathlib import Path

from microos._base.clock import SystemClock
from microos._cluster.formation.recovery import RecoveryReport
from microos._cluster.formation.recovery import recover as recover_files
from microos._cluster.kernel import Kernel
from microos._cluster.local_node import open_local_node
from microos._cluster.runtime import Runtime, system
from microos._node.node import Node
from microos._storage.files import load_identity
from microos._storage.system import SystemDisk
from microos.settings import Settings


async def recover(directory: Path, *, confirmed: bool) -> RecoveryReport:
    """Start a new cluster epoch from the state in a data directory.

    Args:
        directory: An existing data directory.
        confirmed: If false, this is a dry run that only reports what would happen.

    Raises:
        StorageError: If the directory is in use or contains no state.
    """
    disk = await SystemDisk.acquire(directory)
    try:
        runtime = system(SystemClock(), disk, lambda source, event: None)
        return await recover_in_runtime(runtime, directory, confirmed=confirmed)
    finally:
        await disk.close()


async def recover_in_runtime(
    runtime: Runtime, directory: Path, *, confirmed: bool
) -> RecoveryReport:
    """Like `recover`, but use the disk of the given runtime."""
    # We open the files as a node would, which requires the cluster label that the directory was
    # created with.
    identity = await load_identity(runtime.disk)
    label = identity.label if identity is not None else ""
    settings = Settings.local(cluster=label, bind="127.0.0.1:0", data_dir=directory)
    local = await open_local_node(runtime, settings)

    kernel = Kernel(local)
    try:
        # The node is never started. It is only constructed so that its features register their
        # state machines with the kernel.
        Node(kernel)
        return await recover_files(
            kernel.local.files,
            kernel.local.recovered_log,
            kernel.state_machines.all,
            kernel.state_machines.save_files,
            confirmed=confirmed,
        )
    finally:
        kernel.close()
