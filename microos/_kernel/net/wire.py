"""The wire format of datagrams and frames. All integers are big-endian.

A datagram's payload is a single MessagePack array of gossip messages, which may be encrypted:

| offset | size | field |
|---|---|---|
| 0 | 2 | magic `MO` |
| 2 | 1 | protocol version, 13 |
| 3 | 1 | flags: 1 encrypted, 8 contact (for the replay guard); receivers ignore others |
| 4 | 4 | label hash: the low 32 bits of the cluster label's xxh64 |
| 8 | 1 | key ID, or 0 for plaintext |
| 9 | 8 | the sender's boot ID |
| 17 | 8 | counter, starting at 1 for each boot ID |
| 25 | … | payload |
| end | 16 or 4 | the AES-256-GCM tag, or for plaintext the CRC-32 of header and payload |

Without a secret, the payload starts with a proof of the sender's user
(`_base/security/user_credential.py`).

A stream starts with an 8-byte preface in the same format as the first 8 bytes above. Flag 2
requests a control connection, flag 16 starts a reachability test (`reachability.py`), and flag 32
starts an exchange of proofs, after which the stream starts over (`handshake.py`). The preface is
followed by frames:

| offset | size | field |
|---|---|---|
| 0 | 4 | body length, ≥ 1 |
| 4 | 1 | channel |
| 5 | 1 | flags: 2 skippable |
| 6 | 8 | checksum: the body's XXH3 hash, with bytes 0–5 as the seed |
| 14 | … | body |

A datagram is valid if its magic, version, label hash and tag or CRC are correct. A frame is valid
if its length is within its channel's limit, its checksum is correct, and it is either on a known
channel or marked as skippable.

The checksum is essential on plaintext links: in simulations without it, a single flipped bit
violated Raft's Log Matching Property within two seconds. Frames use XXH3 because it is about 15
times as fast as zlib's CRC-32 on large bodies. TLS has its own integrity protection, but encrypted
links keep the checksum so that there is only one frame format.

Threads: any.
"""

import struct
from collections.abc import Iterable, Iterator
from enum import IntEnum

import msgspec

from microos._base import limits
from microos._base.encoding.hashing import crc32, xxh3
from microos._base.security.keyring import DecryptionError, Keyring
from microos._base.types import BootId
from microos.errors import RemoteProtocolError

MAGIC = b"MO"
VERSION = 16
PREFACE_SIZE = 8
TLS = b"\x16\x03"
"""The first bytes of a TLS handshake."""

FLAG_ENCRYPTED = 1
FLAG_CONTACT = 8
FLAG_CONTROL = 2
FLAG_REACHABILITY = 16
FLAG_USER = 32
FLAG_SKIPPABLE = 2

_HEAD = struct.Struct("!2sBBIBQQ")
_PREFACE = struct.Struct("!2sBBI")
_FRAME = struct.Struct("!IBBQ")
_CRC = struct.Struct("!I")
assert _HEAD.size == limits.DATAGRAM_HEADER
assert _PREFACE.size == PREFACE_SIZE
assert _FRAME.size == limits.FRAME_HEADER

READ_SIZE = 64 * limits.KIB
BULK_READ_SIZE = limits.RPC_WINDOW + limits.RPC_FRAME_MAX
"""The read size in the middle of a large frame, which covers a full window of RPC frames.

It isn't the default because `recv` allocates its whole buffer, and the C library may map a buffer
of this size afresh for every read.
"""

HTTP_METHODS = (b"GET ", b"HEAD", b"POST", b"PUT ", b"OPTI", b"DELE", b"PATC", b"PRI ", b"CONN")
HTTP_RESPONSE = (
    b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\nContent-Type: text/plain\r\n\r\n"
    b"this port uses the microos protocol, not HTTP\n"
)


class Channel(IntEnum):
    """Identifies the component that a frame is addressed to."""

    LINK = 0
    GOSSIP = 1
    RAFT = 2
    BOOTSTRAP = 3
    SESSION = 4
    SNAPSHOT = 5
    CONTROL = 6
    RPC = 7
    RENDEZVOUS = 8
    STORE = 9


BODY_MAX = {
    Channel.LINK: 64 * limits.KIB,
    Channel.GOSSIP: limits.FRAME_MAX,
    Channel.RAFT: limits.FRAME_MAX,
    Channel.BOOTSTRAP: 64 * limits.KIB,
    Channel.SESSION: 1 * limits.MIB,
    Channel.SNAPSHOT: 128 * limits.KIB,
    Channel.CONTROL: limits.RPC_FRAME_MAX,
    Channel.RPC: limits.RPC_FRAME_MAX,
    Channel.RENDEZVOUS: 128 * limits.KIB,
    Channel.STORE: limits.FRAME_SMALL + limits.KIB,
}


CHANNELS = {int(channel): (channel, BODY_MAX[channel]) for channel in Channel}
"""Maps each channel number to its channel and maximum body size."""


class WrongClusterError(RemoteProtocolError):
    """The data comes from a cluster with a different label."""

    reason = "cluster"


class Datagram(msgspec.Struct, frozen=True, gc=False):
    """A decoded UDP packet."""

    sender: BootId
    counter: int
    payload: bytes
    is_contact: bool = False
    """Whether this is a replay guard challenge or response."""


def pack_datagram(
    label: int,
    sender: BootId,
    counter: int,
    payload: bytes,
    keyring: Keyring | None = None,
    *,
    is_contact: bool = False,
) -> bytes:
    """Encode a packet, encrypting it if there is a keyring and appending a CRC otherwise."""
    flags = FLAG_CONTACT if is_contact else 0
    if keyring is not None:
        flags |= FLAG_ENCRYPTED
        head = _HEAD.pack(MAGIC, VERSION, flags, label, keyring.primary_id, sender, counter)
        return head + keyring.encrypt(sender, counter, head, payload)
    body = _HEAD.pack(MAGIC, VERSION, flags, label, 0, sender, counter) + payload
    return body + _CRC.pack(crc32(body))


def unpack_datagram(data: bytes, label: int, keyring: Keyring | None = None) -> Datagram:
    """Decode a packet. If a keyring is given, the packet must be encrypted with one of its keys.

    Raises:
        WrongClusterError: If the packet comes from a cluster with a different label.
        DecryptionError: If the packet is unexpectedly in plaintext, can't be decrypted, or is
            forged.
        RemoteProtocolError: If the data isn't a microos packet or is corrupt.
    """
    if len(data) < limits.DATAGRAM_HEADER + limits.DATAGRAM_TRAILER or data[:2] != MAGIC:
        raise RemoteProtocolError(
            f"expected a microos datagram, got {len(data)} bytes of unrecognized data"
        )
    _, version, flags, their_label, key_id, sender, counter = _HEAD.unpack_from(data)
    if version != VERSION:
        raise RemoteProtocolError(f"expected protocol version {VERSION}, got {version}")

    is_encrypted = bool(flags & FLAG_ENCRYPTED)
    is_contact = bool(flags & FLAG_CONTACT)
    crc_start = len(data) - _CRC.size

    # Check the CRC before the label, so that a corrupt label isn't reported as another cluster.
    if not is_encrypted:
        (crc,) = _CRC.unpack_from(data, crc_start)
        if crc != crc32(memoryview(data)[:crc_start]):
            raise RemoteProtocolError("datagram checksum mismatch")
    if their_label != label:
        raise WrongClusterError(f"expected cluster label {label:08x}, got {their_label:08x}")

    # Only an encrypted packet names a key, and boot IDs start at 1.
    has_key_id = key_id != 0
    if is_encrypted != has_key_id or sender == 0:
        raise RemoteProtocolError(f"invalid datagram header (key ID {key_id})")

    # The packet must be encrypted if we have a secret, and can't be read if we don't.
    if keyring is None:
        if is_encrypted:
            raise DecryptionError(
                "expected a plaintext datagram, got an encrypted one", reason="encrypted"
            )
        payload = data[limits.DATAGRAM_HEADER : crc_start]
    else:
        if not is_encrypted:
            raise DecryptionError("expected an encrypted datagram, got plaintext", reason="plain")
        head = data[: limits.DATAGRAM_HEADER]
        ciphertext = data[limits.DATAGRAM_HEADER :]
        payload = keyring.decrypt(key_id, BootId(sender), counter, head, ciphertext)
    return Datagram(BootId(sender), counter, payload, is_contact)


def pack_preface(label: int, flags: int = 0) -> bytes:
    """Return the 8-byte preface that starts a stream."""
    return _PREFACE.pack(MAGIC, VERSION, flags, label)


def has_other_version(data: bytes) -> bool:
    """Return whether a datagram or a preface starts like one of an incompatible release."""
    return len(data) >= PREFACE_SIZE and data.startswith(MAGIC) and data[len(MAGIC)] != VERSION


def unpack_preface(data: bytes, label: int) -> int:
    """Validate a stream's preface and return its flags.

    Raises:
        WrongClusterError: If the stream comes from a cluster with a different label.
        RemoteProtocolError: If the data isn't a microos preface.
    """
    assert len(data) == PREFACE_SIZE
    magic, version, flags, their_label = _PREFACE.unpack(data)
    if magic != MAGIC:
        raise RemoteProtocolError(f"expected a microos preface, got {data!r}")
    if version != VERSION:
        raise RemoteProtocolError(f"expected protocol version {VERSION}, got {version}")
    if their_label != label:
        raise WrongClusterError(f"expected cluster label {label:08x}, got {their_label:08x}")
    return int(flags)


def pack_frame(channel: int, body: bytes, flags: int = 0) -> bytes:
    """Encode a single frame."""
    length = len(body)
    assert 0 < length <= limits.FRAME_MAX
    return (
        _FRAME.pack(length, channel, flags, xxh3(body, length << 16 | channel << 8 | flags)) + body
    )


def pack_frames(channel: int, bodies: Iterable[bytes], flags: int = 0) -> Iterator[bytes]:
    """Yield one frame for each body. For a batch, this is faster than calling `pack_frame`."""
    pack = _FRAME.pack
    kind = channel << 8 | flags  # The part of the checksum's seed that all of the frames share.
    for body in bodies:
        length = len(body)
        assert 0 < length <= limits.FRAME_MAX
        yield pack(length, channel, flags, xxh3(body, length << 16 | kind)) + body


class FrameReader:
    """An incremental parser that splits a byte stream into frames. Threads: one at a time.

    Data may be fed in chunks of any size. Memory use is bounded by the largest allowed frame plus
    one chunk.
    """

    def __init__(self) -> None:
        self._parts: list[bytes] = []
        """The chunks of the incomplete frame."""
        self._buffered = 0
        self._needed = limits.FRAME_HEADER
        """The number of bytes that must be buffered before parsing can make progress."""
        self.read_size = READ_SIZE
        """The number of bytes to request in the next read. Read-only."""

    def feed(self, data: bytes) -> list[tuple[Channel, bytes]]:
        """Feed received data to the parser, and return any complete frames.

        Raises:
            RemoteProtocolError: If the stream is malformed and must be closed.
        """
        # If an earlier read ended in the middle of a frame, this data continues it.
        if self._parts:
            self._parts.append(data)
            self._buffered += len(data)
            # Joining the chunks of a large frame after every read would take quadratic time.
            if self._buffered < self._needed:
                return []
            return self._parse(b"".join(self._parts))

        # Fast path for exactly one valid frame, which is what sequential calls receive. Anything
        # else, including every error, is left to `_parse`.
        body_size = len(data) - limits.FRAME_HEADER
        if body_size > 0:
            length, number, flags, checksum = _FRAME.unpack_from(data)
            if length == body_size and number in CHANNELS:
                channel, limit = CHANNELS[number]
                body = data[limits.FRAME_HEADER :]
                seed = length << 16 | number << 8 | flags  # Bytes 0–5 of the header.
                if length <= limit and xxh3(body, seed) == checksum:
                    return [(channel, body)]
        return self._parse(data)

    def _parse(self, data: bytes) -> list[tuple[Channel, bytes]]:
        """Return the complete frames in `data`, which starts with a header, and buffer the rest."""
        frames: list[tuple[Channel, bytes]] = []
        header_size = limits.FRAME_HEADER
        size = len(data)
        start = 0
        needed = header_size  # The size that the incomplete frame must reach to be worth parsing.
        while (body_start := start + header_size) <= size:
            length, number, flags, checksum = _FRAME.unpack_from(data, start)
            channel: Channel | None
            if number in CHANNELS:
                channel, limit = CHANNELS[number]
            elif flags & FLAG_SKIPPABLE:
                channel = None  # The frame is checked like any other, and then dropped.
                limit = limits.FRAME_MAX
            else:
                raise RemoteProtocolError(f"unknown channel {number}")
            # Check the length before waiting for the body, or a peer could make us buffer 4 GiB.
            if not 0 < length <= limit:
                raise RemoteProtocolError(
                    f"invalid frame length {length} on channel {number}: must be between 1 and "
                    f"{limit} bytes"
                )

            end = body_start + length
            if size < end:  # The body is incomplete.
                needed = end - start
                break
            body = data[body_start:end]
            seed = length << 16 | number << 8 | flags  # Bytes 0–5 of the header.
            if xxh3(body, seed) != checksum:
                raise RemoteProtocolError("frame checksum mismatch")
            if channel is not None:
                frames.append((channel, body))
            start = end

        if start < size:
            # Keep the incomplete frame for `feed`, and ask for larger reads if it is a large one.
            self._parts = [data[start:]]
            self._buffered = size - start
            self._needed = needed
            self.read_size = BULK_READ_SIZE if needed > READ_SIZE else READ_SIZE
        elif self._parts:
            # Everything that was buffered has been parsed, so return to the initial state.
            self._parts = []
            self._buffered = 0
            self._needed = header_size
            self.read_size = READ_SIZE
        return frames
