"""State machine 2: the cluster's config documents, keyed by (namespace, name).

Documents are stored in the most compact MessagePack encoding, with their keys in insertion order,
so they are byte-identical on every node.

`version` counts a document's changes. It isn't reset when a document is deleted and recreated, so a
compare-and-set never mistakes a new document for an old one (the ABA problem); tombstones are
retained for the `DOCUMENTS_MAX` most recently deleted documents. `revision` is a change's position
in the Raft log. Patches are applied here rather than by the client, so nodes can update different
fields of a document concurrently.

Each change appends a record to the audit trail. The history retains the last `HISTORY_VERSIONS`
versions of each document, as long as the combined size of all old versions doesn't exceed
`HISTORY_BYTES_MAX`.

Every replica must accept and reject exactly the same values, so validation must not depend on a
library's limits or on the depth of the caller's stack.
"""

from collections import deque
from typing import Any

import msgspec

from microos._base import limits
from microos._base.encoding.codec import Decoder, encode, encode_in_order
from microos._base.security.audit import AuditRecord, AuditSnapshot, AuditTrail
from microos._base.timing.hlc import to_unix_time
from microos._base.types import Revision, SessionId, Version, pack_position
from microos._base.values.tags import is_tag, mark_as_set
from microos.config._lookup import dotted_keys
from microos.config._messages import (
    ConfigCommand,
    DeleteDocument,
    DocumentChanged,
    DocumentWritten,
    PatchDocument,
    PutDocument,
    StoredDocument,
)
from microos.config._paths import BUILT_IN, SECRET_FIELDS
from microos.errors import ConflictError, LimitError, RejectedError, RemoteProtocolError
from microos.raft.entry import CommandStamp
from microos.raft.state_machine import TypedStateMachine

NUMBER = 2

_Key = tuple[str, str]
"""A document's namespace and name."""

_NEVER_WRITTEN = StoredDocument("", "", b"", Version(0), Revision(0))
"""Stands in for the latest version of a document that has none, not even a tombstone."""

_SECRET_FIELDS = (BUILT_IN, SECRET_FIELDS)
"""The one document that fits however full the config is, because secrets would show without it."""

_decode_value: Decoder[Any] = Decoder(Any)


class _ConfigState(msgspec.Struct, frozen=True, array_like=True):
    documents: tuple[StoredDocument, ...] = ()
    """The current documents and tombstones, sorted by revision."""
    audit: AuditSnapshot | None = None
    earlier: tuple[StoredDocument, ...] = ()
    """Earlier versions, in the order in which they were replaced."""


class ConfigStateMachine(TypedStateMachine[ConfigCommand, DocumentWritten, _ConfigState]):
    """The state machine that stores all of the cluster's config documents."""

    number = NUMBER
    name = "config"

    def __init__(self) -> None:
        self._documents: dict[_Key, StoredDocument] = {}
        self._deleted: dict[_Key, StoredDocument] = {}
        """Tombstones of deleted documents, oldest first."""
        self._bytes = 0
        """The total size of all documents, in bytes."""

        self._earlier: dict[Revision, StoredDocument] = {}
        """Earlier versions of all documents, in the order in which they were replaced."""
        self._earlier_revisions: dict[_Key, deque[Revision]] = {}
        """An index of `_earlier`: the revisions that it holds of each document, oldest first."""
        self._earlier_bytes = 0
        self.audit = AuditTrail(limits.AUDIT_RECORDS_MAX)

    def execute(
        self, command: ConfigCommand, session: SessionId, stamp: CommandStamp, events: list[object]
    ) -> DocumentWritten:
        """Apply a command, in time proportional to the size of the document."""
        _validate(command)
        key = (command.namespace, command.name)
        current = self.get(*key)  # None if the document doesn't exist.
        predecessor = self._latest(key)  # `current`, or else a tombstone or `_NEVER_WRITTEN`.
        _check_version(command, current, predecessor.version)

        old_document = None if current is None else current.document
        _check_dotted_keys(command, old_document)
        new_document = _document_after(command, current)
        if isinstance(command, DeleteDocument) and new_document == old_document:
            return DocumentWritten(predecessor.version, predecessor.revision)  # Nothing to delete.
        self._check_capacity(key, current, new_document)

        # Nothing can fail from here on, so a rejected command leaves no trace.
        item = StoredDocument(
            namespace=command.namespace,
            name=command.name,
            document=new_document or b"",  # An empty document is a tombstone.
            version=Version(predecessor.version + 1),  # It continues from a tombstone too.
            revision=Revision(pack_position(stamp.epoch, stamp.index)),
            author=command.author,
            hlc=command.hlc,
            reason=command.reason,
        )
        self._store(item)
        if predecessor is not _NEVER_WRITTEN:
            self._add_to_history(predecessor)
        self.audit.append(_audit_record(item))
        events.append(DocumentChanged(*key, item.version, item.revision, new_document, item.author))
        return DocumentWritten(item.version, item.revision)

    # Only `_forget` and `_store` modify the document tables.

    def _forget(self, key: _Key) -> None:
        self._deleted.pop(key, None)
        current = self._documents.pop(key, None)
        if current is not None:
            self._bytes -= len(current.document)

    def _store(self, item: StoredDocument) -> None:
        key = item.key
        if not item.document:
            self._forget(key)
            self._deleted[key] = item
            if len(self._deleted) > limits.DOCUMENTS_MAX:
                forgotten = next(iter(self._deleted))
                self._forget(forgotten)
                # If the document is recreated, its version numbers will restart at 1.
                while forgotten in self._earlier_revisions:
                    self._drop_earlier(self._earlier_revisions[forgotten][0])
            return
        # Replace it in one step, or a reader in another thread could fall back to a lower layer.
        replaced = self._documents.get(key, _NEVER_WRITTEN)
        self._documents[key] = item
        self._deleted.pop(key, None)
        self._bytes += len(item.document) - len(replaced.document)

    def _add_to_history(self, item: StoredDocument) -> None:
        """Add a version to the history, and evict the oldest ones that exceed the limits."""
        self._earlier[item.revision] = item
        self._earlier_bytes += len(item.document)
        revisions = self._earlier_revisions.setdefault(item.key, deque())
        revisions.append(item.revision)
        if len(revisions) >= limits.HISTORY_VERSIONS:
            self._drop_earlier(revisions[0])
        while (
            self._earlier_bytes > limits.HISTORY_BYTES_MAX
            or len(self._earlier) > limits.AUDIT_RECORDS_MAX
        ):
            self._drop_earlier(next(iter(self._earlier)))

    def _drop_earlier(self, revision: Revision) -> None:
        item = self._earlier.pop(revision)
        key = item.key
        self._earlier_bytes -= len(item.document)
        # Versions are evicted oldest first, so this is also the oldest version of its document.
        self._earlier_revisions[key].popleft()
        if not self._earlier_revisions[key]:
            del self._earlier_revisions[key]

    def _check_capacity(
        self, key: _Key, current: StoredDocument | None, document: bytes | None
    ) -> None:
        """Reject a change that would exceed a limit. Deleting or shrinking is always allowed."""
        if document is None:
            return  # The document is being deleted.
        _, name = key
        _check_size(name, document)
        if key == _SECRET_FIELDS:
            return
        if current is None and len(self._documents) >= limits.DOCUMENTS_MAX:
            raise LimitError(
                f"config document {name!r} cannot be created: the limit of "
                f"{limits.DOCUMENTS_MAX} documents has been reached; delete unused documents first",
                reason="count",
            )

        current_size = 0 if current is None else len(current.document)
        growth = len(document) - current_size
        if growth > 0 and self._bytes + growth > limits.DOCUMENTS_BYTES_MAX:
            raise LimitError(
                f"config document {name!r} cannot be written: the total size of all documents "
                f"would exceed the limit of {limits.DOCUMENTS_BYTES_MAX} bytes; delete unused "
                "documents first",
                reason="quota",
            )

    # Local reads of this member's applied state.

    @property
    def count(self) -> int:
        """The number of documents."""
        return len(self._documents)

    def get(self, namespace: str, name: str) -> StoredDocument | None:
        """Return a document, or None if it does not exist."""
        return self._documents.get((namespace, name))

    def preview(self, command: ConfigCommand) -> bytes | None:
        """Return the document that `command` would produce, without applying it."""
        _validate(command)
        current = self.get(command.namespace, command.name)
        _check_version(command, current, self.version_of(command.namespace, command.name))
        if not isinstance(command, DeleteDocument):
            # This is only a shortcut to the same error. Validating a million values before counting
            # them would block the node's thread for seconds.
            data = command.document if isinstance(command, PutDocument) else command.value
            _check_values(command.name, data, current)
        return _document_after(command, current)

    def version_of(self, namespace: str, name: str) -> Version:
        """Return a document's version, counting deletes as changes, or 0 if it never existed."""
        return self._latest((namespace, name)).version

    def history(self, namespace: str, name: str) -> tuple[StoredDocument, ...]:
        """Return a document's retained versions, oldest first."""
        key = (namespace, name)
        earlier = (self._earlier[revision] for revision in self._earlier_revisions.get(key, ()))
        latest = self._latest(key)
        return (*earlier, latest) if latest.version else tuple(earlier)

    def names(self, namespace: str) -> tuple[str, ...]:
        """Return the sorted names of the documents in a namespace."""
        return tuple(sorted(name for space, name in self._documents if space == namespace))

    def documents(self) -> tuple[StoredDocument, ...]:
        """Return all documents."""
        return tuple(self._documents.values())

    def _latest(self, key: _Key) -> StoredDocument:
        """Return a document's latest version, which may be a tombstone or version 0."""
        return self._documents.get(key) or self._deleted.get(key, _NEVER_WRITTEN)

    # Snapshots and invariants.

    def dump(self) -> _ConfigState:
        documents = tuple(self._latest_versions())
        return _ConfigState(documents, self.audit.snapshot(), tuple(self._earlier.values()))

    def _latest_versions(self) -> list[StoredDocument]:
        """Return the documents and the tombstones, in the order in which they were written."""
        # Each Raft log entry modifies at most one document, so revisions are unique.
        items = [*self._documents.values(), *self._deleted.values()]
        return sorted(items, key=lambda item: item.revision)

    def load(self, state: _ConfigState) -> None:
        """Replace the state with a snapshot."""
        # Other threads keep reading meanwhile, so fill the tables in a scratch copy first.
        scratch = ConfigStateMachine()
        scratch.audit = AuditTrail(limits.AUDIT_RECORDS_MAX, state.audit)
        for item in state.documents:
            scratch._store(item)
        for item in state.earlier:
            scratch._add_to_history(item)

        self._documents = scratch._documents
        self._deleted = scratch._deleted
        self._earlier = scratch._earlier
        self._earlier_revisions = scratch._earlier_revisions
        self._bytes = scratch._bytes
        self._earlier_bytes = scratch._earlier_bytes
        self.audit = scratch.audit

    def check(self) -> None:
        """Assert all invariants, in time proportional to the size of the state."""
        for key, item in self._documents.items():
            assert item.version > 0
            assert key not in self._deleted
            assert item.document == _canonical(item.document)
        assert self._bytes == sum(len(item.document) for item in self._documents.values())
        limited = [item for key, item in self._documents.items() if key != _SECRET_FIELDS]
        assert len(limited) <= limits.DOCUMENTS_MAX
        assert len(self._deleted) <= limits.DOCUMENTS_MAX
        assert sum(len(item.document) for item in limited) <= limits.DOCUMENTS_BYTES_MAX
        assert len(self._earlier) <= limits.AUDIT_RECORDS_MAX
        assert self._earlier_bytes == sum(len(e.document) for e in self._earlier.values())
        assert self._earlier_bytes <= limits.HISTORY_BYTES_MAX
        indexed: list[Revision] = []
        for revisions in self._earlier_revisions.values():
            assert len(revisions) < limits.HISTORY_VERSIONS
            indexed += revisions
        assert sorted(indexed) == sorted(self._earlier)
        self.audit.check()


def _audit_record(item: StoredDocument) -> AuditRecord:
    account, _, node = item.author.rpartition("@")
    return AuditRecord(
        time=to_unix_time(item.hlc),
        actor=account,
        node=node,
        action="set config" if item.document else "delete config",
        target=item.name,
        details=item.reason,
        revision=item.revision,
        namespace=item.namespace,
        version=item.version,
    )


def _validate(command: ConfigCommand) -> None:
    """Reject a command that is invalid regardless of the state."""
    fields = () if isinstance(command, PutDocument) else command.path
    segments = (command.name, *fields)
    is_patch_without_field = isinstance(command, PatchDocument) and not fields
    if "" in segments or is_patch_without_field:
        raise RejectedError(
            "config: path must start with a document name and must not contain empty segments"
        )

    if len(".".join(segments)) > limits.CONFIG_PATH_LENGTH:
        raise LimitError(
            f"config: path exceeds the maximum length of {limits.CONFIG_PATH_LENGTH} characters"
        )
    if len(command.namespace) > limits.NAME_LENGTH or len(command.author) > limits.LABEL_LENGTH:
        raise LimitError(
            f"config: namespace must be at most {limits.NAME_LENGTH} characters long and author "
            f"at most {limits.LABEL_LENGTH} characters long"
        )
    if len(command.reason) > limits.CONFIG_REASON_LENGTH:
        raise LimitError(
            f"config: reason exceeds the maximum length of {limits.CONFIG_REASON_LENGTH} characters"
        )


def _check_size(name: str, document: bytes) -> None:
    if len(document) > limits.DOCUMENT_MAX:
        raise LimitError(
            f"config document {name!r} would be {len(document)} bytes, which exceeds the "
            f"limit of {limits.DOCUMENT_MAX} bytes; split it into smaller documents"
        )


def _check_values(name: str, document: bytes, current: StoredDocument | None) -> None:
    """Reject too many values. A document that already has more may change, but not gain any."""
    if len(document) <= limits.DOCUMENT_VALUES_MAX:
        return  # Each value takes at least one byte.
    count = count_values(document)
    if count <= limits.DOCUMENT_VALUES_MAX:
        return
    if current is None or count > count_values(current.document):
        raise LimitError(
            f"config document {name!r} would have more than {limits.DOCUMENT_VALUES_MAX} values, "
            "counting maps and lists; split it into smaller documents",
            reason="count",
        )


def count_values(document: bytes) -> int:
    try:
        values = [_decode_value(document)]
    except RemoteProtocolError, TypeError:
        return 0  # `decode_plain` rejects it.
    for value in values:  # The list grows as we go.
        if isinstance(value, dict):
            values.extend(value.values())
        elif isinstance(value, list):
            values.extend(value)
    return len(values)


def _check_version(
    command: ConfigCommand, current: StoredDocument | None, version: Version
) -> None:
    """Raise `ConflictError` if the command expects a different version."""
    expected = command.if_version
    if expected is None or expected == version or (expected == 0 and current is None):
        return
    is_deleted = current is None and version > 0
    state = " (deleted)" if is_deleted else ""
    raise ConflictError(
        f"config document {command.name!r} is at version {version}{state}, not {expected}; reload "
        "the document and retry"
    )


def _check_dotted_keys(command: ConfigCommand, document: bytes | None) -> None:
    """Raise `ConflictError` if the path now splits into other keys than its author has seen.

    We would otherwise nest maps beside a key such as `example.com` that has just been added. Only
    the author can split the path again, because it has the files, and encrypts secrets by location.
    """
    if isinstance(command, PutDocument) or command.if_dotted_keys is None:
        return
    path = ".".join((command.name, *command.path))
    if dotted_keys(path, document) != command.if_dotted_keys:
        raise ConflictError(
            f"config {path!r} was not changed, because a key on its path has just been added or "
            "removed; retry"
        )


def _document_after(command: ConfigCommand, current: StoredDocument | None) -> bytes | None:
    """Return the canonical document that results from a command, or None if it is deleted."""
    match command:
        case PutDocument():
            document = _canonical(command.document)
        case DeleteDocument(path=()):
            return None
        case DeleteDocument():
            return None if current is None else _delete_field(current.document, command.path)
        case PatchDocument():
            value = decode_plain(command.value)
            document = _set_field(current, (command.name, *command.path), value)
            if command.sorts_keys:
                document = encode(_decode_value(document))
    if command.limits_values:
        _check_values(command.name, document, current)
    return document


def _set_field(current: StoredDocument | None, path: tuple[str, ...], value: Any) -> bytes:
    """Return a document with one field set. `path` starts with the document's name."""
    root = None if current is None else _decode_value(current.document)
    if root is None:  # The document is missing, or is null.
        root = {}

    # Walk down to the map that holds the field, creating any that are missing. The fields on the
    # way are marked as set, so that they no longer count as defaults of their models.
    name, *outer_fields, last_field = path
    parent = root
    parent_path = name
    for field in outer_fields:
        _require_map(parent, parent_path, path)
        mark_as_set(parent, field)
        if parent.get(field) is None:
            parent[field] = {}
        parent = parent[field]
        parent_path += f".{field}"

    _require_map(parent, parent_path, path)
    mark_as_set(parent, last_field)
    parent[last_field] = value

    # The value was valid by itself, but may be nested too deeply at this path. Checking the whole
    # document instead would make a tiny patch as expensive as the largest write.
    nested = value
    for _ in path[1:]:
        nested = [nested]
    decode_plain(encode_in_order(nested))
    return encode_in_order(root)


def _require_map(parent: Any, parent_path: str, path: tuple[str, ...]) -> None:
    """Reject a change to `path` unless `parent`, a value on the way to it, can have fields."""
    # A tagged value, such as a datetime, is stored as a map but has no fields to set.
    if not isinstance(parent, dict) or is_tag(parent):
        raise RejectedError(
            f"config {parent_path!r} is {_describe_type(parent)}, so {'.'.join(path)!r} "
            f"cannot be set; set {parent_path!r} to a map first"
        )


def _describe_type(value: object) -> str:
    """Describe the type of a non-map value, for error messages."""
    match value:
        case bool():
            return "a boolean"
        case int() | float():
            return "a number"
        case str():
            return "a string"
        case bytes():
            return "a byte string"
        case dict():
            return "a scalar value"
        case _:
            return "a list"


def _delete_field(document: bytes, path: tuple[str, ...]) -> bytes:
    root = parent = _decode_value(document)
    for field in path[:-1]:
        parent = parent.get(field) if isinstance(parent, dict) else None
    if isinstance(parent, dict):
        parent.pop(path[-1], None)
    return encode_in_order(root)


def _canonical(data: bytes) -> bytes:
    return encode_in_order(decode_plain(data))


def decode_plain(data: bytes) -> Any:
    """Decode and validate a plain value.

    All failures use the same message, because replicas with different library versions may report
    different errors for the same value, yet all replicas must produce the same result.
    """
    try:
        value = _decode_value(data)
    except RemoteProtocolError, TypeError:
        plain = False
    else:
        plain = is_plain(value)
    if not plain:
        raise RejectedError(
            "config: values may contain only maps with string keys, lists, strings, byte "
            f"strings, numbers, booleans and null, nested at most {limits.DOCUMENT_DEPTH_MAX} "
            "levels deep"
        )
    return value


def is_plain(value: Any, depth: int = limits.DOCUMENT_DEPTH_MAX) -> bool:
    """Return whether a value consists only of types that are allowed in a document."""
    match value:
        case dict():
            return depth > 0 and all(
                isinstance(key, str) and is_plain(child, depth - 1) for key, child in value.items()
            )
        case list():
            return depth > 0 and all(is_plain(child, depth - 1) for child in value)
        case None | bool() | int() | float() | str() | bytes():
            return True
        case _:
            return False
