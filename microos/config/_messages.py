"""The commands, results and events of the config state machine.

Commands and results are MessagePack arrays that start with their tag. A document is the MessagePack
encoding of a plain value: nil, booleans, integers, floats, strings, bytes, arrays, and maps with
string keys.
"""

import msgspec

from microos._base.types import Revision, Version

# Commands. `if_version` is the expected version: 0 means that the document must not exist, and None
# matches any version.


class PutDocument(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """Create or replace a document."""

    namespace: str
    name: str
    document: bytes
    if_version: int | None = None
    author: str = ""
    hlc: int = 0
    """The author's hybrid logical clock timestamp, which is used only for display."""
    reason: str = ""
    """The author's comment, for display only."""
    limits_values: bool = True
    """Whether `DOCUMENT_VALUES_MAX` applies. Entries of format 3 and earlier are exempt."""


class PatchDocument(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """Set one field of a document, creating any missing maps along its path."""

    namespace: str
    name: str
    path: tuple[str, ...]
    value: bytes
    if_version: int | None = None
    author: str = ""
    hlc: int = 0
    reason: str = ""
    limits_values: bool = True
    """As in `PutDocument`."""
    if_dotted_keys: tuple[str, ...] | None = None
    """What `dotted_keys` has to return for the path, as it did on the author's replica.

    None matches anything. Entries of format 6 and earlier lack it.
    """
    sorts_keys: bool = False
    """Only true in entries of format 1, whose documents didn't keep the order of their keys."""


class DeleteDocument(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """Delete one field of a document, or the document if the path is empty."""

    namespace: str
    name: str
    path: tuple[str, ...] = ()
    if_version: int | None = None
    author: str = ""
    hlc: int = 0
    reason: str = ""
    if_dotted_keys: tuple[str, ...] | None = None
    """As in `PatchDocument`."""


ConfigCommand = PutDocument | PatchDocument | DeleteDocument

# Results.


class DocumentWritten(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """The command was applied."""

    version: Version
    """The document's new version, which is unchanged if there was nothing to delete."""
    revision: Revision


# Events.


class DocumentChanged(msgspec.Struct, frozen=True):
    """A document was changed or deleted."""

    namespace: str
    name: str
    version: Version
    revision: Revision
    document: bytes | None
    """The encoded document, or None if it was deleted."""
    author: str = ""


# Reads.


class StoredDocument(msgspec.Struct, frozen=True, array_like=True):
    """One version of a document."""

    namespace: str
    name: str
    document: bytes
    """The encoded document, byte-identical on every node, or empty if it was deleted."""
    version: Version
    revision: Revision
    author: str = ""
    hlc: int = 0
    reason: str = ""

    @property
    def key(self) -> tuple[str, str]:
        return self.namespace, self.name
