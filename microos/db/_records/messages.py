"""The messages that a table handle exchanges with the node that serves its database."""

from typing import Annotated, Any, Literal

import msgspec

from microos._base import limits
from microos.db._backends.backend import FieldKind, StoredRow

NAME = r"^[A-Za-z][A-Za-z0-9_]*(?!\n)$"
"""The pattern for table and field names, which are interpolated into SQL statements."""

Name = Annotated[str, msgspec.Meta(pattern=NAME, max_length=limits.DB_NAME_LENGTH)]
Id = Annotated[
    str, msgspec.Meta(pattern=r"^[^\0]*\Z", min_length=1, max_length=limits.DB_STRING_LENGTH)
]
Data = Annotated[str, msgspec.Meta(max_length=limits.DB_DATA_MAX)]

WriteMode = Literal["create", "update", "put"]
"""Whether a write requires the record to be absent, requires it to exist, or accepts either."""

HAS_UNKNOWN_FIELDS = 0
"""What a write returns in place of a version if it would erase fields that its type lacks."""


class TableDefinition(msgspec.Struct, frozen=True, array_like=True):
    """A table as the application declares it."""

    name: Name
    fields: dict[Name, FieldKind] | None = None
    """The indexed fields, or None for an untyped handle, whose table must already exist."""
    defaults: Data = ""
    """The fields' defaults, as the JSON of a `dict[str, FieldDefault | None]`.

    Every request carries them, so they are only decoded when the serving node first sees them.
    """


class FieldDefault(msgspec.Struct, frozen=True, array_like=True):
    """What the caller reads for a field that a record lacks, if that isn't None."""

    value: Any
    """The default in the form of a search value, or None if it depends on the record."""
    is_nullable: bool = False
    """Whether the field can also be None."""


class SearchRequest(msgspec.Struct, frozen=True, array_like=True):
    """The arguments of `Table.search`, which documents them."""

    where: dict[str, Any] = {}
    order_by: str = ""
    reverse: bool = False
    after: str = ""
    limit: int = 10
    defaults: dict[str, FieldDefault] | None = {}
    """The defaults of the fields in `where` and `order_by`, or None for those in the catalog."""


class SearchResponse(msgspec.Struct, frozen=True, array_like=True):
    """One page of matching rows."""

    rows: tuple[StoredRow, ...]
    next: str
    """The cursor to pass as `SearchRequest.after`, or an empty string on the last page."""
