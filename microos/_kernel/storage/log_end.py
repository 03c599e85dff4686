"""The file `log-end`, which records how far the write-ahead log is known to be durable.

A log that has lost its last segment, or whose last blocks read as zeros, looks like a shorter log
that is intact. Only a record outside of the log can tell them apart.

The position is a lower bound, because it is written after the log has been synced up to there. The
file therefore needs no fsync of its own: if it is stale, torn or missing, it just proves less.

Source: the persist records of Alagappan et al., "Protocol-Aware Recovery for Consensus-Based
Storage" (FAST 2018).
"""

import struct
from contextlib import suppress
from typing import NamedTuple

from microos._base.encoding.hashing import crc32
from microos._kernel.storage.disk import Disk
from microos._kernel.storage.files import DirectoryIdentity, read_file

LOG_END = "log-end"

_POSITION = struct.Struct("<QQ")
_CRC = struct.Struct("<I")


class LogEnd(NamedTuple):
    """A segment's sequence number and an offset in it. The default precedes every log."""

    sequence: int = 0
    offset: int = 0


def encode_log_end(end: LogEnd, identity: DirectoryIdentity) -> bytes:
    position = _POSITION.pack(*end)
    # The checksum covers the node ID and epoch, so that a new log rejects the old log's file.
    owner = f"{identity.node_id} {identity.epoch}".encode()
    return position + _CRC.pack(crc32(position + owner))


async def read_log_end(disk: Disk, identity: DirectoryIdentity) -> LogEnd:
    """Return the position that this node's log must reach.

    Raises:
        OSError: If the file exists, but can't be read.
    """
    with suppress(FileNotFoundError, struct.error):
        data = await read_file(disk, LOG_END, _POSITION.size + _CRC.size)
        end = LogEnd(*_POSITION.unpack_from(data))
        if data == encode_log_end(end, identity):  # Its checksum also covers the identity.
            return end
    return LogEnd()  # Every log reaches this position.
