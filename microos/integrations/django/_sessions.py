"""The session backend, which keeps sessions in the key-value store."""

from contextlib import suppress
from typing import Any

from django import conf
from django.contrib.sessions.backends.base import CreateError, SessionBase, UpdateError
from django.core import checks
from django.utils import timezone

from microos.integrations._buckets import hashed, require_usable_name
from microos.integrations.django._signing import signed_bucket

_SESSION_GRACE = 600.0
"""Seconds to retain an expired session, so that a request that loaded it in time can save it."""


class SessionStore(SessionBase):  # type: ignore[misc]
    """A Django session backend that behaves like the database backend.

    Sessions are stored in the bucket that the Django setting `SESSION_MICROOS_BUCKET` names
    (`django.sessions` by default). They are replicated in memory and never evicted. Set
    `SESSION_MICROOS_DURABLE = True` if they must survive a crash of the whole cluster, or the
    simultaneous restart of several machines.

    A session is stored under a hash of its key, so reading the bucket isn't enough to hijack it.
    While the store is unavailable, methods raise `microos.UnavailableError` or
    `microos.UncertainError`, so that an outage never looks like a logout.

    Args:
        session_key: The key from the session cookie. By default, a new session is started.

    Example:
        >>> SESSION_ENGINE = "microos.integrations.django"
    """

    modified: bool
    """Whether the session middleware has to save the session and send its cookie."""

    def __init__(self, session_key: str | None = None) -> None:
        super().__init__(session_key)
        self._bucket = signed_bucket(
            _bucket_name(),
            durable=getattr(conf.settings, "SESSION_MICROOS_DURABLE", False),
        )

    def load(self) -> Any:
        """Return the session's data. If the session doesn't exist, discard its key."""
        data = self._read(self.session_key)
        if data is None:
            self._session_key = None
            return {}
        return self.decode(data)

    def exists(self, session_key: str | None) -> bool:
        """Return whether a session exists and hasn't expired."""
        return self._read(session_key) is not None

    def create(self) -> None:
        """Save the session under a new, unique key."""
        while True:
            self._session_key = self._get_new_session_key()
            with suppress(CreateError):
                self.save(must_create=True)
                self.modified = True
                return

    def save(self, must_create: bool = False) -> None:
        """Atomically create or update the session, or else raise `CreateError` or `UpdateError`."""
        if self.session_key is None:
            return self.create()
        data = self._get_session(no_load=must_create)
        key = hashed(self._get_or_create_session_key())
        expires = self.get_expiry_date().timestamp()
        payload = f"{expires} {self.encode(data)}".encode()
        ttl = max(0.0, expires - timezone.now().timestamp()) + _SESSION_GRACE
        if must_create:
            if not self._bucket.add(key, payload, ttl):
                raise CreateError
        elif self._bucket.replace(key, lambda _: payload, ttl) is None:
            raise UpdateError  # The session is gone, and saving it would undo a logout.

    def delete(self, session_key: str | None = None) -> None:
        """Delete a session, which defaults to this one."""
        key = self.session_key if session_key is None else session_key
        if key is not None:
            self._bucket.delete(hashed(key))

    @classmethod
    def clear_expired(cls) -> None:
        """Do nothing, because the store removes expired sessions by itself."""

    def _read(self, session_key: str | None) -> str | None:
        payload = self._bucket.read(hashed(session_key)) if session_key else None
        if payload is None:
            return None
        expires, _, data = payload.decode().partition(" ")
        return data if float(expires) > timezone.now().timestamp() else None


def _bucket_name() -> Any:
    return getattr(conf.settings, "SESSION_MICROOS_BUCKET", "django.sessions")


def check_sessions(**_: Any) -> list[Any]:
    """The system check for the name of the sessions' bucket."""
    try:
        require_usable_name(_bucket_name())
    except ValueError as error:
        return [checks.Error(f"SESSION_MICROOS_BUCKET: {error}", id="microos.E102")]
    return []
