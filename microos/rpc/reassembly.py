"""Reassembly of chunked message bodies, with a limit on buffered bytes.

    CallFrame or ResponseFrame, size 150    bytes   0 ..  64
    ChunkFrame, offset  64                         64 .. 128
    ChunkFrame, offset 128                        128 .. 150: complete

A link delivers frames in order, but a chunk can be lost when a node switches to another link. In
that case, the affected body is dropped and other bodies are unaffected. Switching links can't
duplicate a chunk or make a body exceed its announced size, so both conditions are treated as
protocol errors.

Threads: one at a time, like the `RpcConnection` that owns it. Only the node's `ReassemblyTotal` is
shared.
"""

from enum import Enum
from functools import cache
from io import BytesIO

from microos._base import limits
from microos.errors import RemoteProtocolError
from microos.rpc.messages import CallFrame, ChunkFrame, ResponseFrame

MMAP_THRESHOLD_MAX = 8 * limits.MIB
"""The highest threshold that we ask for. glibc then keeps up to twice as much free memory."""


class ReassemblyStatus(Enum):
    """The state of a body after a chunk has been added."""

    MORE = "more"
    COMPLETE = "complete"
    MISSING = "missing"
    """An earlier chunk was lost."""
    FULL = "full"
    """The chunk would exceed the buffer limit for this link (`limits.RPC_REASSEMBLY_MAX`) or for
    the whole node (`limits.RPC_REASSEMBLY_TOTAL`).
    """


class ReassemblyTotal:
    """The total size of the partial bodies on all of a node's links."""

    size_bytes = 0


class BodyReassembler[FirstFrame: (CallFrame, ResponseFrame)]:
    """Buffers partially received call or response bodies, together with their first frames."""

    def __init__(self, total: ReassemblyTotal) -> None:
        self._total = total
        self.bodies: dict[int, tuple[FirstFrame, BytesIO]] = {}
        """The partial bodies, keyed by call ID. Read-only.

        Unlike a `bytearray`, a `BytesIO` turns into `bytes` without a copy.
        """
        self.deadlines: dict[int, float] = {}
        """The caller's deadline for each partial call. Unused for responses."""
        self.size_bytes = 0
        """Total bytes buffered so far."""

    def begin(self, first: FirstFrame) -> None:
        """Start buffering a chunked body.

        Raises:
            RemoteProtocolError: If the first frame already contains at least the announced number
                of bytes.
        """
        assert first.id not in self.bodies
        if len(first.body) >= first.size:
            raise RemoteProtocolError(
                f"expected the first chunk of a {first.size}-byte body, got {len(first.body)} bytes"
            )
        # Rounding to a power of two keeps the function's cache small.
        _raise_malloc_thresholds(min(4 << first.size.bit_length(), MMAP_THRESHOLD_MAX))
        body = BytesIO()
        self.bodies[first.id] = (first, body)
        self._count(body.write(first.body))

    def add(self, chunk: ChunkFrame) -> ReassemblyStatus:
        """Append a chunk to its body. Unless this returns `MORE`, the caller must `finish` it.

        Raises:
            RemoteProtocolError: If the chunk is a duplicate or exceeds the announced size.
        """
        first, body = self.bodies[chunk.id]
        received = body.tell()
        end = chunk.offset + len(chunk.data)
        if chunk.offset < received or end > first.size:
            raise RemoteProtocolError(
                f"expected bytes {received}..{first.size} of a body, got {chunk.offset}..{end}"
            )
        if chunk.offset > received:
            return ReassemblyStatus.MISSING
        size = len(chunk.data)
        if (
            self.size_bytes + size > limits.RPC_REASSEMBLY_MAX
            or self._total.size_bytes + size > limits.RPC_REASSEMBLY_TOTAL
        ):
            return ReassemblyStatus.FULL
        self._count(body.write(chunk.data))
        return ReassemblyStatus.COMPLETE if end == first.size else ReassemblyStatus.MORE

    def pop(self, id: int) -> tuple[FirstFrame, bytes] | None:
        """Like `finish`, but return None if the ID is unknown."""
        return self.finish(id) if id in self.bodies else None

    def finish(self, id: int) -> tuple[FirstFrame, bytes]:
        """Stop buffering a body, and return its first frame and the data received so far."""
        first, body = self.bodies.pop(id)
        self.deadlines.pop(id, None)
        self._count(-body.tell())
        return first, body.getvalue()

    def clear(self) -> None:
        """Discard all partial bodies."""
        self.bodies.clear()
        self.deadlines.clear()
        self._count(-self.size_bytes)

    def _count(self, size: int) -> None:
        self.size_bytes += size
        self._total.size_bytes += size

    def check(self) -> None:
        """Assert all invariants."""
        assert self.size_bytes == sum(body.tell() for _, body in self.bodies.values())
        assert self.size_bytes <= self._total.size_bytes
        assert self.deadlines.keys() <= self.bodies.keys()
        for id, (first, body) in self.bodies.items():
            assert first.id == id
            assert body.tell() < first.size <= limits.RPC_BODY_MAX


@cache
def _raise_malloc_thresholds(size: int) -> None:
    """Make glibc reuse freed blocks of up to `size` bytes instead of returning them to the kernel.

    With a few large bodies in flight, the heap otherwise shrinks and regrows for every call, and
    the page faults cost more than the rest of the call. Freeing a block raises the thresholds to
    fit it, unless the application has set them (see `M_MMAP_THRESHOLD` in mallopt(3)). The block
    is never touched, so it takes no physical memory.
    """
    bytes(size)
