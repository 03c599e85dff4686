"""Reads from sockets and TLS sessions without fragmenting the heap.

`socket.recv(65536)` allocates 64 KiB, and then shrinks that block to the few bytes that arrived.
glibc later reuses the small piece for an object that may live for hours, and the hole behind it is
too short for the next read. Under a light load, the heap thus grew by a megabyte a minute. Reading
into a reused buffer, and copying what arrived, allocates exactly what is needed.

Threads: any.
"""

from collections.abc import Callable

from microos._base import limits

BUFFER_SIZE = limits.RPC_WINDOW + limits.RPC_FRAME_MAX
"""The most that one read returns, which is as much as a link ever asks for."""

# A buffer per thread wouldn't do, because a signal handler may read in the middle of another read.
_unused_buffers: list[memoryview] = []


def read_some(read_into: Callable[[memoryview], int], size_max: int) -> bytes:
    """Return up to `size_max` bytes from a function such as `socket.recv_into`."""
    try:
        buffer = _unused_buffers.pop()
    except IndexError:
        buffer = memoryview(bytearray(BUFFER_SIZE))
    try:
        size = read_into(buffer[:size_max])
        return buffer[:size].tobytes()
    finally:
        _unused_buffers.append(buffer)
