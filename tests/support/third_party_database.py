"""A third-party backend that keeps its rows in a dictionary."""

import operator
import threading
from collections.abc import Mapping, Sequence
from typing import Any

from microos.db._backends.backend import FieldKinds, FieldValue, RowQuery, RowWrite, StoredRow
from microos.errors import MicroosError

OPERATORS = {
    **{name: getattr(operator, name) for name in ("eq", "ne", "lt", "gt")},
    "lte": operator.le,
    "gte": operator.ge,
    "in": lambda value, values: value in values,
}
Rows = dict[str, tuple[StoredRow, Mapping[str, FieldValue]]]


class Dictionary:
    """Keeps rows until the process exits."""

    blocks = False
    has_transactions = True
    applies_defaults = True

    def __init__(self, url: str, threads: int) -> None:
        self._id = ""
        self._fields: dict[str, dict[str, Any]] = {}
        self._rows: dict[str, Rows] = {}
        self._lock = threading.Lock()

    def classify_error(self, error: Exception) -> type[MicroosError] | None:
        return None

    def identify(self, proposed: str) -> str:
        self._id = self._id or proposed
        return self._id

    def time(self) -> float | None:
        return None

    def tables(self) -> Mapping[str, FieldKinds]:
        return dict(self._fields)

    def prepare(self, table: str, fields: FieldKinds) -> None:
        self._rows.setdefault(table, {})
        self._fields.setdefault(table, {}).update(fields)

    def read(self, table: str, id: str) -> StoredRow | None:
        return self._rows[table][id][0] if id in self._rows[table] else None

    def _has(self, table: str, id: str, version: int) -> bool:
        row = self.read(table, id)
        return version == (0 if row is None else row.version)

    def write(self, writes: Sequence[RowWrite]) -> bool:
        with self._lock:
            if not all(self._has(write.table, write.row.id, write.version) for write in writes):
                return False
            for write in writes:
                self._rows[write.table][write.row.id] = (write.row, write.fields)
        return True

    def delete(self, table: str, id: str, version: int) -> bool:
        with self._lock:
            return self._has(table, id, version) and bool(self._rows[table].pop(id, None))

    def remove(self, table: str, ids: Sequence[str]) -> None:
        with self._lock:
            for id in ids:
                self._rows[table].pop(id, None)

    def _select(self, table: str, query: RowQuery) -> Rows:
        def fits(row: StoredRow, fields: Mapping[str, FieldValue]) -> bool:
            for each in query.conditions:
                value = fields.get(each.field, query.defaults.get(each.field))
                if each.operator != "eq" and value is None:
                    return False
                if not OPERATORS[each.operator](value, each.value):
                    return False
            return row.expires > query.now

        with self._lock:
            return {id: found for id, found in self._rows[table].items() if fits(*found)}

    def search(self, table: str, query: RowQuery) -> Sequence[StoredRow]:
        found: list[tuple[Any, str, StoredRow]] = []
        for id, (row, fields) in self._select(table, query).items():
            value: Any = {**query.defaults, **fields}.get(query.order) if query.order else ""
            if value is not None:
                found.append((value, id, row))
        found.sort(key=lambda each: each[:2], reverse=query.reverse)
        if query.after is not None:
            after: Any = query.after if query.order else ("", query.after[1])
            found = [f for f in found if (f[:2] < after if query.reverse else f[:2] > after)]
        return [row for _, _, row in found[: query.limit]]

    def count(self, table: str, query: RowQuery) -> int:
        return len(self._select(table, query))

    def purge(self, table: str, now: int) -> bool:
        for id, (row, _) in list(self._rows[table].items()):
            if row.expires <= now:
                self.delete(table, id, row.version)
        return False

    def close(self) -> None:
        self._rows.clear()
