"""The messages between a table handle and the node that serves its database."""

from __future__ import annotations

from typing import Annotated, Any, Literal

import msgspec

from microos._base import limits
from microos.db._backend import FieldKind, StoredRow

NAME = r"^[A-Za-z][A-Za-z0-9_]*(?!\n)$"
"""Of tables and fields. They become part of SQL statements."""

Name = Annotated[str, msgspec.Meta(pattern=NAME, max_length=limits.DB_NAME_LENGTH)]
Id = Annotated[
    str, msgspec.Meta(pattern=r"^[^\0]*\Z", min_length=1, max_length=limits.DB_STRING_LENGTH)
]
Data = Annotated[str, msgspec.Meta(max_length=limits.DB_DATA_MAX)]

Mode = Literal["create", "update", "put"]
"""Whether a record must be absent or present before it is written, or neither."""


class TableSchema(msgspec.Struct, frozen=True, array_like=True):
    """A table, as a program declares it."""

    name: Name
    fields: dict[Name, FieldKind] | None = None
    """None: the table exists, and the program does not know its fields."""


class SearchRequest(msgspec.Struct, frozen=True, array_like=True):
    """Selects records. `Table.search` describes the fields, and `where`."""

    where: dict[str, Any] = {}
    order_by: str = ""
    reverse: bool = False
    after: str = ""
    limit: int = 10


class SearchResponse(msgspec.Struct, frozen=True, array_like=True):
    """One page of the selected rows."""

    rows: tuple[StoredRow, ...]
    next: str
    """Continues the search as `SearchRequest.after`. Empty if there are no more rows."""
