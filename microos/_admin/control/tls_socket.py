"""A blocking TLS socket for the command line.

`ssl.SSLSocket` is unsuitable because OpenSSL connections aren't thread-safe, and one thread may be
waiting for a response while another sends a cancellation. This class protects the TLS session with
a lock. A thread releases the lock before blocking on the underlying socket.
"""

import os
import socket
import threading

from microos._base import limits
from microos._base.security.keyring import Keyring, parse_keys
from microos._kernel.net.certificates import CONTROL
from microos._kernel.net.tls import TlsContext
from microos.errors import RemoteProtocolError


class TlsSocket:
    """A TLS connection to a node whose certificate has been verified.

    Args:
        plain: A connected socket with a timeout set. This object takes ownership of the socket.

    Raises:
        ValueError: If the secret is malformed.
        DecryptionError: If the node belongs to another cluster or has a different secret.
        OSError: If the connection is closed during the handshake.
    """

    def __init__(self, plain: socket.socket, *, cluster: str, secret: str) -> None:
        keyring = Keyring(parse_keys(secret), cluster)
        tls = TlsContext(keyring, label=cluster, name="", node=CONTROL, entropy=os.urandom)
        self._plain = plain
        self._session = tls.dial()
        self._session_lock = threading.Lock()
        self._send_lock = threading.Lock()
        while not self._session.do_handshake():
            self._plain.sendall(self._session.data_to_send())
            data = self._plain.recv(64 * limits.KIB)
            if not data:
                raise ConnectionResetError("the connection was closed")
            self._session.feed(data)
        self._plain.sendall(self._session.data_to_send())

    def settimeout(self, timeout: float) -> None:
        self._plain.settimeout(timeout)

    def sendall(self, data: bytes) -> None:
        # TLS records must be sent in the order in which they were encrypted, which the send lock
        # ensures. The session lock is released earlier, so that a blocked write doesn't stop reads.
        with self._send_lock:
            with self._session_lock:
                try:
                    self._session.write(data)
                except RemoteProtocolError as error:
                    raise ConnectionAbortedError(str(error)) from error
                ciphertext = self._session.data_to_send()
            self._plain.sendall(ciphertext)

    def recv(self, size_max: int) -> bytes:
        while True:
            with self._session_lock:
                try:
                    data = self._session.read(size_max)
                except RemoteProtocolError as error:
                    raise ConnectionAbortedError(str(error)) from error
            if data is not None:
                return data
            # We must not hold the session lock here, or no other thread could send a cancellation.
            ciphertext = self._plain.recv(64 * limits.KIB)
            if not ciphertext:
                return b""
            with self._session_lock:
                self._session.feed(ciphertext)

    def close(self) -> None:
        """Close the connection, skipping the TLS shutdown because no response is outstanding."""
        self._plain.close()
