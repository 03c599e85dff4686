"""Lets the owner of a node use the web console without an account.

    microos console ──Unix socket──▶ issue_code ──URL──▶ browser ──▶ redeem ──▶ session token

Only the user who runs a node can connect to its Unix socket, and that user can already run every
command. A URL is easily leaked, through a terminal's scrollback or a browser's history, so it holds
only a code that works once and expires quickly. Codes and sessions live in this node's memory, and
end with it.
"""

from collections.abc import Callable
from hashlib import sha256
from typing import TYPE_CHECKING, cast

import msgspec

from microos._node.internals import admin_state_of

if TYPE_CHECKING:
    from microos._node.node import Node

CODE_TTL = 120.0
"""Seconds within which a URL must be opened."""

SESSION_TTL = 12 * 3600.0

ENTRIES_MAX = 64
"""The number of codes, and of sessions, beyond which the oldest is dropped."""

SESSION_PREFIX = "owner-"
"""Distinguishes a session token from the node's token and from those of accounts."""


class ConsoleLogins:
    """The unused codes and the open sessions of one node. Any thread may use it.

    Args:
        now: Returns the time in seconds.
        entropy: Returns `n` random bytes.
    """

    def __init__(self, now: Callable[[], float], entropy: Callable[[int], bytes]) -> None:
        self._now = now
        self._entropy = entropy
        # Both map a digest to its expiry, so the time that a lookup takes reveals no secret.
        self._codes: dict[bytes, float] = {}
        self._sessions: dict[bytes, float] = {}

    def issue_code(self) -> str:
        """Return a new code. The caller must have verified that the owner asks for it."""
        return self._add(self._codes, "", CODE_TTL)

    def redeem(self, code: str) -> str | None:
        """Exchange a code for a session token, or return None if it is used, old or unknown."""
        # `pop` is atomic, so only one of two concurrent requests gets the code.
        expires_at = self._codes.pop(_digest(code), None)
        if expires_at is None or self._now() >= expires_at:
            return None
        return self._add(self._sessions, SESSION_PREFIX, SESSION_TTL)

    def is_session(self, token: str) -> bool:
        """Return whether a token belongs to a session that hasn't expired."""
        expires_at = self._sessions.get(_digest(token))
        return expires_at is not None and self._now() < expires_at

    def _add(self, entries: dict[bytes, float], prefix: str, ttl: float) -> str:
        secret = prefix + self._entropy(32).hex()
        entries[_digest(secret)] = self._now() + ttl
        for oldest in list(entries)[:-ENTRIES_MAX]:
            entries.pop(oldest, None)
        return secret


class NodeConsole(msgspec.Struct):
    """Where one node serves its owner's console, and who is logged in there."""

    logins: ConsoleLogins
    start_server: Callable[[], str]
    """Starts an HTTP server on loopback, and returns its HOST:PORT."""
    address: str = ""
    """The HOST:PORT of an HTTP server that only this node runs, as its logins need."""


def console_of(node: Node) -> NodeConsole:
    return cast(NodeConsole, admin_state_of(node))


def _digest(secret: str) -> bytes:
    return sha256(secret.encode()).digest()
