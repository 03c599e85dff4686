"""Makes the backups that only earlier formats wrote."""

from msgspec.structs import replace

from microos import Node
from microos._node.backup_file import BackupFile, decode_backup, empty_state, encode_backup
from microos._node.internals import features_of
from microos.event._groups.state_machine import GroupStateMachine
from microos.event._log.state_machine import EventStateMachine
from microos.raft.composite import CompositeStateMachine


async def backup_without_events(node: Node) -> bytes:
    """Return a default backup of format 6, which has neither the event log nor the groups."""
    kernel = features_of(node).kernel
    file = decode_backup(await node.backup(), kernel.keyring, allow_unauthenticated=False)
    state = CompositeStateMachine(1, empty_state())
    omitted = (EventStateMachine.number, GroupStateMachine.number)
    chunks = state.snapshot_only(n for n in state.replace(file.chunks) if n not in omitted)
    header = replace(file.header, state=len(chunks), format=6, lacks=None)
    old = BackupFile(file.mark, header, chunks, {})
    return encode_backup(old, kernel.keyring, kernel.runtime.entropy(12))
