"""Reassemble bodies that arrive in chunks, in order and within a limit.

    Call or Answer, size 150    bytes   0 ..  64
    Chunk, offset  64                  64 .. 128
    Chunk, offset 128                 128 .. 150: complete

A link keeps the order of its frames. But a node may change to another link. A chunk is then
missing, and only its body is dropped. A repeated chunk, or more bytes than announced, cannot be
caused that way and breaks the protocol.
"""

from __future__ import annotations

from enum import Enum
from typing import Generic, TypeVar

from microos._base import limits
from microos.errors import RemoteProtocolError
from microos.rpc.messages import CallFrame, ChunkFrame, ResponseFrame

FirstFrame = TypeVar("FirstFrame", CallFrame, ResponseFrame)


class ReassemblyStatus(Enum):
    """The state of a body after one more chunk."""

    MORE = "more"
    COMPLETE = "whole"
    MISSING = "missing"
    """An earlier chunk was lost."""
    FULL = "full"
    """The incomplete bodies of the link exceed `limits.RPC_REASSEMBLY_MAX`, or those of all links
    `limits.RPC_REASSEMBLY_TOTAL`."""


class ReassemblyTotal:
    """The bytes of the incomplete bodies on all links of a node."""

    size_bytes = 0


class BodyReassembler(Generic[FirstFrame]):
    """The incomplete bodies of one direction, each with its first frame."""

    def __init__(self, total: ReassemblyTotal) -> None:
        self._total = total
        self.bodies: dict[int, tuple[FirstFrame, bytearray]] = {}
        """By id. Read-only."""
        self.deadlines: dict[int, float] = {}
        """When the caller stops waiting, by id [s]. Only for calls."""
        self.size_bytes = 0
        """Bytes received of all incomplete bodies."""

    def begin(self, first: FirstFrame) -> None:
        """Add the first frame of a body that continues in chunks.

        Raises:
            RemoteProtocolError: The frame already has all the bytes that it announces, or more.
        """
        assert first.id not in self.bodies
        if len(first.body) >= first.size:
            raise RemoteProtocolError(
                f"expected the beginning of {first.size} bytes, found {len(first.body)}"
            )
        self.bodies[first.id] = (first, bytearray(first.body))
        self._count(len(first.body))

    def add(self, chunk: ChunkFrame) -> ReassemblyStatus:
        """Add a chunk to a body. Unless the result is `MORE`, the caller must pop the body.

        Raises:
            RemoteProtocolError: The chunk is a repetition, or exceeds the announced size.
        """
        first, body = self.bodies[chunk.id]
        end = chunk.offset + len(chunk.data)
        if chunk.offset < len(body) or end > first.size:
            raise RemoteProtocolError(
                f"expected bytes {len(body)}..{first.size} of a body, found {chunk.offset}..{end}"
            )
        if chunk.offset > len(body):
            return ReassemblyStatus.MISSING
        size = len(chunk.data)
        if (
            self.size_bytes + size > limits.RPC_REASSEMBLY_MAX
            or self._total.size_bytes + size > limits.RPC_REASSEMBLY_TOTAL
        ):
            return ReassemblyStatus.FULL
        body += chunk.data
        self._count(size)
        return ReassemblyStatus.COMPLETE if end == first.size else ReassemblyStatus.MORE

    def pop(self, id: int) -> tuple[FirstFrame, bytes] | None:
        """Remove a body; return its first frame and the bytes received, or None if unknown."""
        found = self.bodies.pop(id, None)
        if found is None:
            return None
        first, body = found
        self.deadlines.pop(id, None)
        self._count(-len(body))
        return first, bytes(body)

    def clear(self) -> None:
        """Remove all bodies."""
        self.bodies.clear()
        self.deadlines.clear()
        self._count(-self.size_bytes)

    def _count(self, size: int) -> None:
        self.size_bytes += size
        self._total.size_bytes += size

    def check(self) -> None:
        """Assert all invariants."""
        assert self.size_bytes == sum(len(body) for _, body in self.bodies.values())
        assert self.size_bytes <= self._total.size_bytes
        assert self.deadlines.keys() <= self.bodies.keys()
        for id, (first, body) in self.bodies.items():
            assert first.id == id
            assert len(body) < first.size <= limits.RPC_BODY_MAX
