"""Recovers a cluster from the data directory of one node.

`_kernel/formation/recovery.py` describes the procedure.
"""

from pathlib import Path

from msgspec.structs import replace

from microos._base.timing.clock import SystemClock
from microos._base.types import pack_position
from microos._kernel.formation.recovery import NO_STATE, RecoveryReport, rebuild_state
from microos._kernel.formats.directory import saved_keys_of_format_3
from microos._kernel.formats.secured import is_secured, mark_secured
from microos._kernel.formats.switch import finish_switch, preview_switch
from microos._kernel.kernel import Kernel
from microos._kernel.local.files import NodeFiles
from microos._kernel.local.local_node import open_local_node
from microos._kernel.local.runtime import Runtime, system
from microos._kernel.storage.disk import Disk
from microos._kernel.storage.files import (
    CorruptionError,
    DirectoryIdentity,
    load_identity,
    require_readable_format,
    wrap_os_errors,
)
from microos._kernel.storage.records import UNKNOWN_FORMAT
from microos._kernel.storage.salvage import SalvagedLog, salvage_identity, salvage_log
from microos._kernel.storage.system import SystemDisk
from microos._kernel.storage.unsupported import reject_unsupported_directory
from microos._node.internals import features_of
from microos._node.node import Node
from microos._node.startup.upgrade import ConvertedSalvage, convert_salvaged
from microos.errors import StorageError
from microos.event._log.loss_report import describe_chunk
from microos.monitor._inventory.state_machine import ReplacedHistory
from microos.settings import Settings


async def recover(directory: Path, *, confirmed: bool, secret: str | None = None) -> RecoveryReport:
    """Start a new cluster epoch from the state in a data directory.

    Args:
        directory: An existing data directory.
        confirmed: If false, this is a dry run that only reports what would happen.
        secret: The cluster secret, which is only needed to convert the config secrets of format 1.

    Raises:
        StorageError: If the directory is in use, is unsupported or contains no state.
    """
    reject_unsupported_directory(directory)
    disk = await SystemDisk.acquire(directory)
    try:
        runtime = system(SystemClock(), disk, lambda source, event: None)
        return await recover_in_runtime(runtime, directory, confirmed=confirmed, secret=secret)
    finally:
        await disk.close()


async def recover_in_runtime(
    runtime: Runtime, directory: Path, *, confirmed: bool, secret: str | None = None
) -> RecoveryReport:
    """Like `recover`, but use the disk of the given runtime."""
    if confirmed:
        await finish_switch(runtime.disk)
    identity, log = await _salvage(await preview_switch(runtime.disk))
    converted = await convert_salvaged(runtime, identity, log, secret)
    # No vote carries over to the new epoch, so a node can take back the ID that it gave up in a
    # quarantine. The state still knows it by that one.
    files = NodeFiles(runtime, replace(identity, node_id=log.node_id))
    label = identity.label or "local"
    settings = Settings.local(cluster=label, bind="127.0.0.1:0", data_dir=directory)
    kernel = Kernel(await open_local_node(runtime, settings, files=files, opens_log=False))
    try:
        return await _recover(kernel, converted, confirmed=confirmed)
    finally:
        kernel.close()


async def _salvage(disk: Disk) -> tuple[DirectoryIdentity, SalvagedLog]:
    try:
        identity = await load_identity(disk)
    except CorruptionError:
        identity = await salvage_identity(disk)
        if identity is not None:
            _require_known_format(identity.format)
    if identity is None:
        raise StorageError(NO_STATE)
    return identity, await salvage_log(disk, identity)


def _require_known_format(format: int) -> None:
    """Under another format's rules, a log would replay to another state."""
    require_readable_format(format, "the data directory")
    if format == UNKNOWN_FORMAT:
        raise StorageError(
            "the format version was lost with the file identity, and the log is of format 6 or "
            "earlier, so nothing was changed; put that file back from a copy of this directory, or "
            "run `microos-node recover` of the release that last used it, if that is 0.5 or later, "
            "and then start this one; otherwise, use another member's directory or a backup",
            reason="foreign",
        )


async def _recover(
    kernel: Kernel, converted: ConvertedSalvage, *, confirmed: bool
) -> RecoveryReport:
    # The node is never started. It is only constructed so that its features register their state
    # machines with the kernel.
    features = features_of(Node(kernel))
    events = features.event_parts.log
    assert events is not None
    state, report = await rebuild_state(
        kernel.local.files, converted.log, kernel.state_machines.all
    )
    damaged_chunks = await events.chunk_store.find_damaged()
    report = replace(
        report,
        lost_events=tuple(map(describe_chunk, damaged_chunks)),
        skipped=(*converted.skipped, *report.skipped),
        not_converted=converted.dropped,
    )
    if not confirmed:
        return report

    # In a larger cluster, another survivor may still supply the events.
    if not report.peers:
        events.state_machine.discard({each.first for each in damaged_chunks})
    features.inventory.state_machine.replaced = ReplacedHistory(
        forked_at=pack_position(report.epoch + 1, state.applied),
        time=kernel.runtime.clock.wall(),
        reason=f"`microos-node recover` continued from index {report.index} of one node's log",
    )

    await _prepare_for_our_format(kernel.runtime.disk, kernel.local.settings.data_dir)
    await events.chunk_store.archive_unused(f"epoch-{state.log_epoch}-")
    await kernel.state_machines.save_files()  # The new epoch's snapshot refers to these files.
    new_log = await kernel.local.files.begin_epoch(report.epoch + 1, state)
    await new_log.wal.close()  # The node opens it again when it is next started.
    return report


async def _prepare_for_our_format(disk: Disk, directory: Path | None) -> None:
    if await is_secured(disk, directory):
        await mark_secured(disk)  # Only the old log may have shown it.
    with wrap_os_errors("the data directory"):
        for name in saved_keys_of_format_3(await disk.names()):
            await disk.remove(name)
