"""Lets a directory's clients take and restore backups, through the member's control socket."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from microos._admin.control.client import ControlClient


@dataclass(frozen=True)
class MemberBackups:
    """See `Node.backup` and `Node.restore`. These methods block."""

    directory: Path
    cluster: str

    def backup(self, timeout: float, **options: bool) -> bytes:
        with self._connect(timeout) as client, client.stream("backup", **options) as pieces:
            return b"".join(piece for piece in pieces if isinstance(piece, bytes))

    def restore(self, data: bytes, timeout: float, **options: bool) -> None:
        with self._connect(timeout) as client:
            client.upload("restore", data, **options)

    def _connect(self, timeout: float) -> ControlClient:
        from microos._admin.control.client import ControlClient  # It loads every admin operation.

        return ControlClient(str(self.directory), cluster=self.cluster, timeout=timeout)
