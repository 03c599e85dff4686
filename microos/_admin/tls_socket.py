"""A blocking socket with TLS, for the command line.

`ssl.SSLSocket` is not used: one thread waits for the node while another cancels, and an OpenSSL
connection must not be used by two threads at once. Here threads wait on the plain socket,
without the lock that protects the TLS session.
"""

from __future__ import annotations

import os
import socket
import threading

from microos._base import limits
from microos._net.certificates import CONTROL
from microos._net.tls import TlsContext
from microos._security.keyring import Keyring, parse_keys
from microos.errors import RemoteProtocolError


class TlsSocket:
    """A TLS connection to a node whose certificate was verified.

    Args:
        plain: A connected socket with a timeout. `close` closes it.

    Raises:
        ValueError: The secret is not valid.
        DecryptionError: The node belongs to another cluster or has another secret.
        OSError: The connection was closed.
    """

    def __init__(self, plain: socket.socket, *, cluster: str, secret: str) -> None:
        keyring = Keyring(parse_keys(secret), cluster)
        tls = TlsContext(keyring, label=cluster, name="", node=CONTROL, entropy=os.urandom)
        self._plain = plain
        self._session = tls.dial()
        self._guard = threading.Lock()
        self._sending = threading.Lock()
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
        with self._sending:
            with self._guard:
                try:
                    self._session.write(data)
                except RemoteProtocolError as error:
                    raise ConnectionAbortedError(str(error)) from error
                sealed = self._session.data_to_send()
            self._plain.sendall(sealed)

    def recv(self, size_max: int) -> bytes:
        while True:
            with self._guard:
                try:
                    data = self._session.read(size_max)
                except RemoteProtocolError as error:
                    raise ConnectionAbortedError(str(error)) from error
            if data is not None:
                return data
            sealed = self._plain.recv(64 * limits.KIB)
            if not sealed:
                return b""
            with self._guard:
                self._session.feed(sealed)

    def close(self) -> None:
        """Close the connection without a TLS shutdown: no answer is expected any more."""
        self._plain.close()
