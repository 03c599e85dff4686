"""What the console and the command line need to know before they write an edited document."""

from itertools import islice
from typing import Any

from microos._base import limits
from microos._base.security.audit import AuditRecord
from microos._base.values import UNTYPED
from microos.config._messages import ConfigCommand
from microos.config._paths import parse_path
from microos.config._resolver import ConfigResolver
from microos.config._value import ConfigErrorDetail, DeclaredValues


class StoredValue(bytes):
    """A value in its stored representation, which is written without being encoded again."""


class ConfigEdits:
    """Reads documents as they are stored, and tries out changes without writing them."""

    def __init__(self, resolver: ConfigResolver, values: DeclaredValues) -> None:
        self._resolver = resolver
        self._cluster = resolver.cluster
        self._state_machine = resolver.cluster.state_machine
        self._values = values

    def version(self, path: str, namespace: str) -> int:
        """Return the version of a document, without reading its values."""
        name = parse_path(path)[0]
        self._cluster.require_read(namespace, name)
        return self._state_machine.version_of(namespace, name)

    def effective(self, path: str, namespace: str) -> Any:
        """Return this node's value for display, even if `Config.get` would find it ambiguous."""
        documents = self._resolver.documents_of(path, (namespace,))
        return self._cluster.shown_at(path, (namespace,), documents)

    def stored_history(self, path: str, namespace: str) -> dict[int, Any]:
        """Return the stored representation of `path` in each retained version, oldest first."""
        name = parse_path(path)[0]
        self._cluster.require_read(namespace, name)
        values: dict[int, Any] = {}
        for item in self._state_machine.history(namespace, name):
            documents = [item.document] if item.document else []
            values[item.version] = self._cluster.plain_at(
                path, (namespace,), documents, "encrypted"
            )
        return values

    def audit(self, since: float, limit: int) -> list[AuditRecord]:
        """Like `Config.audit`, but for all namespaces, including those that are empty by now."""
        records = (
            record
            for record in reversed(self._state_machine.audit)
            if record.time >= since and self._cluster.may_read(record.namespace, record.target)
        )
        return list(islice(records, limit))

    async def check_write(
        self,
        path: str,
        value: Any,
        *,
        namespace: str,
        if_version: int | None,
        secret: bool,
        timeout: float,
    ) -> tuple[tuple[ConfigErrorDetail, ...], tuple[str, ...]]:
        """Return the validation errors that a write would cause, and the nodes that didn't respond.

        Pre-existing errors in unrelated fields are omitted so that they don't block this change. If
        the write would fail against the local replica, this method raises what `Config.set` would.
        """
        data = encode_value(path, value)
        self._cluster.require_write(namespace, parse_path(path)[0])
        command = self._cluster.build_command(
            path, data, namespace, if_version, reason="", secret=secret
        )
        return await self._check(path, command, timeout)

    async def check_delete(
        self, path: str, *, namespace: str, if_version: int | None, timeout: float
    ) -> tuple[tuple[ConfigErrorDetail, ...], tuple[str, ...]]:
        """Return the validation errors that deleting would cause, and the unresponsive nodes."""
        self._cluster.require_write(namespace, parse_path(path)[0])
        command = self._cluster.build_command(
            path, None, namespace, if_version, reason="", secret=False
        )
        current = self._state_machine.get(namespace, command.name)
        if current is None or self._state_machine.preview(command) == current.document:
            return (), ()  # There is nothing to delete.
        return await self._check(path, command, timeout)

    async def _check(
        self, path: str, command: ConfigCommand, timeout: float
    ) -> tuple[tuple[ConfigErrorDetail, ...], tuple[str, ...]]:
        namespace = command.namespace
        # Read both before the next checkpoint, so that they differ only by this write.
        current = self._state_machine.get(namespace, command.name)
        proposed = self._state_machine.preview(command) or b""  # A deleted document is empty.

        # Half of the time is left for validating the current document as well.
        errors, unresponsive = await self._values.validate(
            namespace, command.name, proposed, timeout / 2
        )
        if not errors:
            return (), unresponsive

        if current is None:
            baseline = encode_value(path, {})  # A new document is compared with an empty one.
        else:
            baseline = current.document
        old_errors, _ = await self._values.validate(namespace, command.name, baseline, timeout / 2)

        # The write is to blame for new errors, and for old ones in the field that it sets.
        caused = [error for error in errors if error not in old_errors or _overlaps(error, path)]
        return tuple(caused), unresponsive


def _overlaps(error: ConfigErrorDetail, path: str) -> bool:
    """Return whether an error is about the field at `path`, or one above or below it."""
    name, *fields = path.split(".")
    changed = [name.partition("@")[0], *fields]
    invalid = error.path.partition("[")[0].split(".")
    depth = min(len(changed), len(invalid))
    return changed[:depth] == invalid[:depth]


def encode_value(path: str, value: Any) -> bytes:
    if isinstance(value, StoredValue):
        return bytes(value)
    return UNTYPED.encode(value, f"config {path!r}", "document", limits.DOCUMENT_MAX)
