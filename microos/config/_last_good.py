"""Keeps a source's last good values in a file, for the processes that start while it is broken.

A server replaces its workers, and a worker its task processes, at any time. The new process may
have no living relative to ask, so memory won't do. The hosting layer chooses the directories, and
removes them when the server stops (`_hosting/workers/kept_config.py`).

A node that fails may also be replaced within its process, and there memory does (`_left_behind`).

The values may include passwords. Only this user can read the file, it is never in the data
directory, and it is encrypted if the cluster has a secret. `load` and `save` block.
"""

import os
import tempfile
from collections.abc import Mapping
from contextlib import suppress
from hashlib import sha256
from pathlib import Path

import msgspec

from microos._base.security.keyring import DecryptionError, Keyring
from microos._kernel.local.runtime import Runtime
from microos.config._layers import LocalSource

_left_behind: dict[str, LocalSource] = {}
"""The sources of this process's failed nodes, by their copies' names, until the next opens."""


class LastGoodCopy:
    """The copy of one source, which is identified by its absolute path or its URL."""

    def __init__(self, runtime: Runtime, keyring: Keyring | None, source: str) -> None:
        self._runtime = runtime
        self._keyring = keyring
        self._name = sha256(os.fsencode(source)).hexdigest()
        self._context = ("last good config", self._name)

    def load(self) -> dict[str, bytes] | None:
        """Return the documents that this node has inherited, or None if there are none."""
        if self._runtime.inherited_config is not None:
            with suppress(OSError, DecryptionError, msgspec.DecodeError):
                data = (self._runtime.inherited_config / self._name).read_bytes()
                if self._keyring is not None:
                    data = self._keyring.decrypt_value(data, self._context)
                return msgspec.msgpack.decode(data, type=dict[str, bytes])
        predecessor = _left_behind.get(self._name)
        return None if predecessor is None else dict(predecessor.documents)

    def leave_behind(self, layer: LocalSource) -> None:
        """Have `load` return a layer's documents to this node's successor in this process."""
        _left_behind[self._name] = layer

    def forget_predecessor(self) -> None:
        """Undo `leave_behind`, so that a node that is opened later is a first start again."""
        _left_behind.pop(self._name, None)

    def save(self, documents: Mapping[str, bytes], *, is_new: bool) -> None:
        """Store the documents if they have just been read, or if the copy has disappeared.

        Otherwise, another worker may have stored newer ones.

        Raises:
            OSError: If they can't be written. No outdated copy is left.
        """
        directory = self._runtime.kept_config
        assert directory is not None
        path = directory / self._name
        if not is_new and path.exists():
            return
        data = msgspec.msgpack.encode(dict(documents))
        if self._keyring is not None:
            data = self._keyring.encrypt_value(data, self._runtime.entropy(12), self._context)

        directory.mkdir(mode=0o700, exist_ok=True)
        try:
            _replace(path, data)
        except OSError:
            path.unlink(missing_ok=True)
            raise


def _replace(path: Path, data: bytes) -> None:
    """Replace a file atomically with one of mode 0600. It needn't survive a reboot."""
    descriptor, draft = tempfile.mkstemp(dir=path.parent)
    try:
        with open(descriptor, "wb") as file:
            file.write(data)
        os.replace(draft, path)
    finally:
        Path(draft).unlink(missing_ok=True)
