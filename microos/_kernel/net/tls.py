"""Sans-I/O mutual TLS 1.3, for links between nodes and for the CLI.

    received bytes ─▶ feed ─┐               ┌─▶ read  ─▶ data from the peer
                            ├─   OpenSSL  ──┤
    data_to_send ◀──────────┘               └◀─ write ◀─ data for the peer

Both sides always present a cluster certificate (`certificates.py`), and there is no option to
disable verification. The peer must use TLS 1.3 with the ALPN protocol `microos/1`. Its certificate
must be signed by a CA derived from one of our cluster keys, and must contain exactly one subject
alternative name, which must belong to this cluster. `links.py` checks that this name matches the
peer's `Hello`. Validity dates aren't checked.

This module is imported only if the cluster has a secret.

Threads: node only.
"""

import ssl
from collections.abc import Callable
from typing import NamedTuple

from cryptography.hazmat.primitives.serialization import Encoding

from microos._base.process.platform import private_file
from microos._base.security.keyring import DecryptionError, Keyring
from microos._kernel.net.certificates import (
    SERIAL_BITS,
    ca_certificate,
    decrypt_names,
    encrypt_uri,
    leaf_certificate,
    node_of,
    service_of,
    uri_of,
)
from microos._kernel.net.network import Buffer
from microos._kernel.net.reading import read_some
from microos.errors import RemoteProtocolError

ALPN = "microos/1"

NO_CHECK_TIME = 0x200000
"""X509_V_FLAG_NO_CHECK_TIME, which the standard library doesn't export."""


class _SslContexts(NamedTuple):
    """The SSL contexts for the two sides of a connection."""

    client: ssl.SSLContext
    server: ssl.SSLContext


class TlsContext:
    """Creates a node's TLS sessions.

    Args:
        label: The cluster label.
        name: The name of the node's first service, or the node's name if it has no services.
        node: The node ID, or `certificates.CONTROL` for the CLI.
        entropy: Returns the requested number of random bytes, for keys and serial numbers.

    Cost:
        3 ms to build the SSL contexts, and 3 ms per handshake for both ends combined.
    """

    def __init__(
        self,
        keyring: Keyring,
        *,
        label: str,
        name: str,
        node: str,
        entropy: Callable[[int], bytes],
    ) -> None:
        self._keyring = keyring
        self._label = label
        self._uri = uri_of(label, name, node)
        self._entropy = entropy
        self._contexts = self._new_contexts()

    def dial(self) -> OpenSslSession:
        """Return a client-side session."""
        context = self._contexts.client
        return OpenSslSession(context, self._keyring, server=False, label=self._label)

    def accept(self) -> OpenSslSession:
        """Return a server-side session."""
        context = self._contexts.server
        return OpenSslSession(context, self._keyring, server=True, label=self._label)

    def _new_contexts(self) -> _SslContexts:
        seeds = self._keyring.authorities()
        serial = int.from_bytes(self._entropy(SERIAL_BITS // 8), "big")
        key_id = self._keyring.primary_id
        uri = encrypt_uri(self._uri, self._keyring, self._entropy(12))
        secret = self._entropy(32)
        certificate, private = leaf_certificate(
            seeds[key_id], key_id, uri, secret=secret, serial=serial
        )
        trusted = b"".join(
            ca_certificate(seed, id).public_bytes(Encoding.DER) for id, seed in seeds.items()
        )
        # The `ssl` module can load private keys only from files.
        with private_file(certificate + private) as path:
            return _SslContexts(
                client=_context(server=False, chain=path, trusted=trusted),
                server=_context(server=True, chain=path, trusted=trusted),
            )


def _context(server: bool, chain: str, trusted: bytes) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if server else ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = context.maximum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False  # Certificates identify nodes by ID, not by hostname.
    context.verify_mode = ssl.CERT_REQUIRED
    context.verify_flags |= ssl.VerifyFlags(NO_CHECK_TIME)
    context.set_alpn_protocols([ALPN])
    context.load_verify_locations(cadata=trusted)
    context.load_cert_chain(chain)
    if server:
        # Disable session resumption, because a session ticket would remain valid after the cluster
        # key is rotated out.
        context.num_tickets = 0
    return context


class OpenSslSession:
    """One side of a TLS connection, covering both the handshake and application data.

    Methods never raise undocumented exceptions, regardless of what the peer sends.

    Threads: one at a time.
    """

    def __init__(
        self, context: ssl.SSLContext, keyring: Keyring, *, server: bool, label: str
    ) -> None:
        self._keyring = keyring
        self._label = label
        self._in = ssl.MemoryBIO()
        self._out = ssl.MemoryBIO()
        self._ssl = context.wrap_bio(self._in, self._out, server_side=server)
        self._is_drained = False
        """Whether all input has been read. Learning that from OpenSSL costs an exception."""
        self._has_ended = False
        """Whether the peer's close_notify alert has been read."""
        self._read_failure = ""
        self.peer = ""
        """The peer's verified node ID (`CONTROL` for the CLI), set once the handshake completes."""
        self.service = ""
        """The service name in the peer's certificate."""

    def feed(self, data: bytes) -> None:
        """Add bytes received from the network."""
        self._in.write(data)
        self._is_drained = False

    def data_to_send(self) -> bytes:
        """Remove and return the bytes that must be sent to the network."""
        return self._out.read()

    def do_handshake(self) -> bool:
        """Advance the handshake, and return False if more data must be exchanged first.

        Raises:
            DecryptionError: If the peer doesn't speak TLS or isn't in this cluster. `data_to_send`
                then returns the alert to send.
        """
        try:
            self._ssl.do_handshake()
            self.peer, self.service = _verified_peer(self._ssl, self._keyring, self._label)
        except ssl.SSLWantReadError:
            return False
        except (ssl.SSLError, ValueError) as error:
            raise _unauthenticated(error) from error
        return True

    def read(self, size_max: int) -> bytes | None:
        """Return up to `size_max` decrypted bytes, b"" at EOF, or None if more input is needed.

        Raises:
            RemoteProtocolError: If the data was tampered with or the peer rejected our certificate.
        """
        # OpenSSL returns one record at a time, and each of the peer's writes is a record. If we did
        # too, a busy node would take one message per event loop iteration, and fall ever further
        # behind.
        records = []
        room = size_max
        while room and not (self._is_drained or self._has_ended or self._read_failure):
            try:
                record = read_some(self._read_record, room)
            except ssl.SSLWantReadError:
                break
            except (ssl.SSLError, ValueError) as error:
                self._read_failure = f"TLS read failed: {error}"
                break
            records.append(record)
            room -= len(record)
            self._has_ended = not record
            self._is_drained = room > 0 and not self._in.pending

        if records:  # If a failure or the end follows them, the next call reports it.
            return b"".join(records)
        if self._read_failure:
            raise RemoteProtocolError(self._read_failure)
        return b"" if self._has_ended else None

    def _read_record(self, buffer: memoryview) -> int:
        # Given a buffer, `read` returns the number of bytes, which its type stub doesn't say.
        return self._ssl.read(len(buffer), buffer)  # type: ignore[return-value]

    def write(self, data: Buffer) -> None:
        """Encrypt data, making it available from `data_to_send`.

        Raises:
            RemoteProtocolError: If the session has already failed.
        """
        try:
            with memoryview(data) as view:
                sent = 0
                while sent < len(view):
                    sent += self._ssl.write(view[sent:])
        except (ssl.SSLError, ValueError) as error:
            raise RemoteProtocolError(f"TLS write failed: {error}") from error

    def end(self) -> None:
        """Queue a close_notify alert, if possible."""
        try:
            self._ssl.unwrap()
        except ssl.SSLError, ValueError:
            pass  # The session is broken, or OpenSSL is waiting for the peer's close_notify.


def _verified_peer(peer: ssl.SSLObject, keyring: Keyring, label: str) -> tuple[str, str]:
    """Return the node ID and service in the peer's certificate, whose chain OpenSSL has verified.

    Raises:
        DecryptionError: If the peer uses another protocol or isn't in this cluster.
    """
    if peer.version() != "TLSv1.3" or peer.selected_alpn_protocol() != ALPN:
        raise DecryptionError(
            f"expected TLS 1.3 and {ALPN}, got {peer.version()} and "
            f"{peer.selected_alpn_protocol()}",
            reason="unauthenticated",
        )
    certificate = peer.getpeercert() or {}
    names = decrypt_names(certificate.get("subjectAltName", ()), keyring)  # type: ignore[arg-type]
    return node_of(names, label), service_of(names)


def _unauthenticated(error: Exception) -> DecryptionError:
    problem = getattr(error, "verify_message", "") or getattr(error, "reason", "") or error
    return DecryptionError(
        f"the peer isn't a node in this cluster ({problem}); check that both nodes use the same "
        "secret and cluster label",
        reason="unauthenticated",
    )
