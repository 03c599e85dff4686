"""State machine 2: the cluster's configuration, as documents by (namespace, name).

Documents are stored as MessagePack in its shortest encoding, with keys in the order written, so
they are byte-identical on every node.

`version` counts the changes of a document. It continues after a delete and a new creation, so a
compare-and-set never mistakes a new document for an old one. `revision` is the position of a change
in the log. Patches are applied here and not by the client, so nodes can change different fields of
one document at the same time.

Each change adds a record to the audit trail. The versions of the `DOCUMENTS_MAX` most recently
deleted documents are remembered.

The history keeps the last `HISTORY_VERSIONS` versions of each document with their values. All
earlier versions together take at most `HISTORY_BYTES_MAX`.

All members must accept and refuse the same values. So the decision must not depend on limits of
a library or on the depth of the caller's stack.
"""

from collections import deque
from typing import Any

import msgspec

from microos._base import limits
from microos._base.codec import Decoder, encode_in_order
from microos._base.hlc import to_unix_time
from microos._base.types import Revision, SessionId, Version, pack_position
from microos._security.audit import AuditRecord, AuditSnapshot, AuditTrail
from microos._values.tags import is_tag, mark_as_set
from microos.config._messages import (
    ConfigCommand,
    DeleteDocument,
    DocumentChanged,
    DocumentWritten,
    PatchDocument,
    PutDocument,
    StoredDocument,
)
from microos.errors import ConflictError, LimitError, RejectedError, RemoteProtocolError
from microos.raft.entry import CommandStamp
from microos.raft.machine import TypedMachine

NUMBER = 2

_Key = tuple[str, str]
"""(namespace, name)."""

_NEVER_WRITTEN = StoredDocument("", "", b"", Version(0), Revision(0))
_decode_value: Decoder[Any] = Decoder(Any)


class _ConfigState(msgspec.Struct, frozen=True, array_like=True):
    documents: tuple[StoredDocument, ...] = ()
    """Sorted by revision."""
    audit: AuditSnapshot | None = None
    earlier: tuple[StoredDocument, ...] = ()
    """Earlier versions, in the order in which they were replaced."""


class ConfigMachine(TypedMachine[ConfigCommand, DocumentWritten, _ConfigState]):
    """All documents of the cluster."""

    number = NUMBER
    name = "config"

    def __init__(self) -> None:
        self._clear()

    def _clear(self) -> None:
        self._documents: dict[_Key, StoredDocument] = {}
        self._deleted: dict[_Key, StoredDocument] = {}
        """Deleted documents, oldest first."""
        self._bytes = 0
        """Size of all documents together."""
        self._earlier: dict[Revision, StoredDocument] = {}
        """Earlier versions of all documents, in the order in which they were replaced."""
        self._earlier_of: dict[_Key, deque[Revision]] = {}
        self._earlier_bytes = 0
        self.audit = AuditTrail(limits.AUDIT_RECORDS_MAX)

    def execute(
        self, command: ConfigCommand, session: SessionId, stamp: CommandStamp, events: list[object]
    ) -> DocumentWritten:
        """Apply one command. Cost: O(document)."""
        _validate(command)
        key = (command.namespace, command.name)
        present = self.get(*key)
        before = self._known(key)
        version, revision = before.version, before.revision
        _expect(command, present, version)
        document = _wanted(command, present)
        if isinstance(command, DeleteDocument) and document == (present and present.document):
            return DocumentWritten(version, revision)  # Nothing to delete.
        self._expect_room(key, present, document)
        version = Version(version + 1)
        revision = Revision(pack_position(stamp.epoch, stamp.index))
        author, hlc, reason = command.author, command.hlc, command.reason
        self._store(StoredDocument(*key, document or b"", version, revision, author, hlc, reason))
        if before.version:
            self._add_to_history(before)
        account, _, node = author.rpartition("@")
        action = "delete config" if document is None else "set config"
        self.audit.append(
            AuditRecord(
                to_unix_time(hlc), account, node, action, key[1], reason, revision, key[0], version
            )
        )
        events.append(DocumentChanged(*key, version, revision, document, author))
        return DocumentWritten(version, revision)

    # Changes of the tables. Only `_forget` and `_store` update them.

    def _forget(self, key: _Key) -> None:
        self._deleted.pop(key, None)
        present = self._documents.pop(key, None)
        if present is not None:
            self._bytes -= len(present.document)

    def _store(self, item: StoredDocument) -> None:
        key = item.key
        self._forget(key)
        if not item.document:
            self._deleted[key] = item
            if len(self._deleted) > limits.DOCUMENTS_MAX:
                forgotten = next(iter(self._deleted))
                self._forget(forgotten)
                while forgotten in self._earlier_of:  # Its versions would begin at 1 again.
                    self._drop_earlier(self._earlier_of[forgotten][0])
            return
        self._documents[key] = item
        self._bytes += len(item.document)

    def _add_to_history(self, item: StoredDocument) -> None:
        """Keep an earlier version; remove the oldest ones beyond the limits."""
        self._earlier[item.revision] = item
        self._earlier_bytes += len(item.document)
        revisions = self._earlier_of.setdefault(item.key, deque())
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
        # The version that was replaced first is also the first of its document.
        self._earlier_of[key].popleft()
        if not self._earlier_of[key]:
            del self._earlier_of[key]

    def _expect_room(
        self, key: _Key, present: StoredDocument | None, document: bytes | None
    ) -> None:
        """Refuse growth beyond the limits. Deleting and shrinking are always allowed."""
        if document is None:
            return
        if len(document) > limits.DOCUMENT_MAX:
            raise LimitError(
                f"config document {key[1]!r} would have {len(document)} bytes, and at most "
                f"{limits.DOCUMENT_MAX} are allowed; split it"
            )
        if present is None and len(self._documents) >= limits.DOCUMENTS_MAX:
            raise LimitError(
                f"config document {key[1]!r} cannot be created: there are already "
                f"{limits.DOCUMENTS_MAX}; delete some first",
                reason="count",
            )
        grown = len(document) - (0 if present is None else len(present.document))
        if grown > 0 and self._bytes + grown > limits.DOCUMENTS_BYTES_MAX:
            raise LimitError(
                f"config document {key[1]!r} cannot grow: all documents together may have "
                f"{limits.DOCUMENTS_BYTES_MAX} bytes; delete some first",
                reason="quota",
            )

    # Local reads of the state that this member has applied.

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
        _expect(command, current, self.version_of(command.namespace, command.name))
        return _wanted(command, current)

    def version_of(self, namespace: str, name: str) -> Version:
        """Return the number of changes of a document, including deletes; 0 if it never existed."""
        return self._known((namespace, name)).version

    def history(self, namespace: str, name: str) -> tuple[StoredDocument, ...]:
        """Return the versions of a document that are kept, oldest first."""
        key = (namespace, name)
        earlier = (self._earlier[revision] for revision in self._earlier_of.get(key, ()))
        known = self._known(key)
        return (*earlier, known) if known.version else tuple(earlier)

    def names(self, namespace: str) -> tuple[str, ...]:
        """Return the names of all documents, sorted. Cost: O(n log n)."""
        return tuple(sorted(name for space, name in self._documents if space == namespace))

    def documents(self) -> tuple[StoredDocument, ...]:
        """Return all documents."""
        return tuple(self._documents.values())

    def _known(self, key: _Key) -> StoredDocument:
        """Return the current version of a document, which may be deleted or 0."""
        return self._documents.get(key) or self._deleted.get(key, _NEVER_WRITTEN)

    # Snapshots and invariants.

    def dump(self) -> _ConfigState:
        documents = [*self._documents.values(), *self._deleted.values()]
        # A log entry changes at most one document, so revisions are unique.
        documents.sort(key=lambda item: item.revision)
        return _ConfigState(tuple(documents), self.audit.snapshot(), tuple(self._earlier.values()))

    def load(self, state: _ConfigState) -> None:
        audit = AuditTrail(limits.AUDIT_RECORDS_MAX, state.audit)
        self._clear()
        self.audit = audit
        for item in state.documents:
            self._store(item)
        for item in state.earlier:
            self._add_to_history(item)

    def check(self) -> None:
        """Assert all invariants. Cost: O(state)."""
        for key, item in self._documents.items():
            assert item.version > 0
            assert key not in self._deleted
            assert item.document == _canonical(item.document)
        assert self._bytes == sum(len(item.document) for item in self._documents.values())
        assert len(self._documents) <= limits.DOCUMENTS_MAX >= len(self._deleted)
        assert self._bytes <= limits.DOCUMENTS_BYTES_MAX
        assert len(self._earlier) <= limits.AUDIT_RECORDS_MAX
        assert self._earlier_bytes == sum(len(e.document) for e in self._earlier.values())
        assert self._earlier_bytes <= limits.HISTORY_BYTES_MAX
        assert sorted(r for rs in self._earlier_of.values() for r in rs) == sorted(self._earlier)
        assert all(len(rs) < limits.HISTORY_VERSIONS for rs in self._earlier_of.values())
        self.audit.check()


def _validate(command: ConfigCommand) -> None:
    """Reject a command that is invalid regardless of the state."""
    path = () if isinstance(command, PutDocument) else command.path
    if not command.name or not all(path) or (isinstance(command, PatchDocument) and not path):
        raise RejectedError("config: a path needs a name and no empty part")
    if sum(len(part) + 1 for part in (command.name, *path)) - 1 > limits.CONFIG_PATH_LENGTH:
        raise LimitError(
            f"config: a path has at most {limits.CONFIG_PATH_LENGTH} characters; shorten it"
        )
    if len(command.namespace) > limits.NAME_LENGTH or len(command.author) > limits.LABEL_LENGTH:
        raise LimitError(
            f"config: a namespace has at most {limits.NAME_LENGTH} characters "
            f"and an author at most {limits.LABEL_LENGTH}"
        )
    if len(command.reason) > limits.CONFIG_REASON_LENGTH:
        raise LimitError(
            f"config: a reason has at most {limits.CONFIG_REASON_LENGTH} characters; shorten it"
        )


def _expect(command: ConfigCommand, present: StoredDocument | None, version: Version) -> None:
    """Refuse a change that requires another version."""
    wanted = command.if_version
    if wanted is None or wanted == version or (wanted == 0 and present is None):
        return
    state = "" if present is not None or not version else " (deleted)"
    raise ConflictError(
        f"config document {command.name!r} is at version {version}{state}, not {wanted}; "
        "read it again and repeat the change"
    )


def _wanted(command: ConfigCommand, present: StoredDocument | None) -> bytes | None:
    """Return the document after the command in canonical form, or None if it is deleted."""
    match command:
        case PutDocument():
            return _canonical(command.document)
        case DeleteDocument(path=()):
            return None
        case DeleteDocument():
            return None if present is None else _without(present.document, command.path)
        case PatchDocument():
            return _with(present, (command.name, *command.path), _value(command.value))


def _with(present: StoredDocument | None, path: tuple[str, ...], value: Any) -> bytes:
    """Return a document with one field set.

    Args:
        path: Begins with the name of the document.
    """
    root = None if present is None else _decode_value(present.document)
    root = {} if root is None else root
    parent = root
    for depth, field in enumerate(path[1:], 1):
        if not isinstance(parent, dict) or is_tag(parent):
            upper = ".".join(path[:depth])
            raise RejectedError(
                f"config {upper!r} is {_kind(parent)}, so {'.'.join(path)!r} cannot be set; "
                f"set {upper!r} to a map first"
            )
        mark_as_set(parent, field)
        if depth == len(path) - 1:
            parent[field] = value
        elif parent.get(field) is None:
            parent[field] = {}
        parent = parent[field]
    return _canonical(encode_in_order(root))


def _kind(value: object) -> str:
    """Return the kind of a plain value that is not a map, for messages."""
    match value:
        case bool():
            return "a boolean"
        case int() | float():
            return "a number"
        case str():
            return "a text"
        case bytes():
            return "a byte string"
        case dict():
            return "a single value"
        case _:
            return "a list"


def _without(document: bytes, path: tuple[str, ...]) -> bytes:
    root = parent = _decode_value(document)
    for field in path[:-1]:
        parent = parent.get(field) if isinstance(parent, dict) else None
    if isinstance(parent, dict):
        parent.pop(path[-1], None)
    return encode_in_order(root)


def _canonical(data: bytes) -> bytes:
    return encode_in_order(_value(data))


def _value(data: bytes) -> Any:
    """Decode a plain value.

    All faults have the same message: members with other library versions may find another fault
    first, but must give the same answer.
    """
    try:
        value = _decode_value(data)
    except (RemoteProtocolError, TypeError):
        plain = False
    else:
        plain = is_plain(value)
    if not plain:
        raise RejectedError(
            "config: a value may contain only maps with text keys, lists, texts, byte strings, "
            f"numbers, booleans and null, nested at most {limits.DOCUMENT_DEPTH_MAX} deep"
        )
    return value


def is_plain(value: Any, depth: int = limits.DOCUMENT_DEPTH_MAX) -> bool:
    """Return whether a document may contain the value."""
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
