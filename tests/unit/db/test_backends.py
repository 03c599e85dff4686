"""Conformance tests that run against every database backend.

To cover another backend, add a function to `SERVERS` that starts its server and yields the URL.
"""

import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from math import inf
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import Any

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from microos.db._backends.backend import NEVER, FieldKinds, RowWrite, StoredRow, open_backend
from microos.db._backends.errors import UncertainWriteError
from microos.db._records.messages import (
    FieldDefault,
    SearchRequest,
    SearchResponse,
    TableDefinition,
)
from microos.db._serving.database import Database, WriteRequest
from microos.errors import (
    ConflictError,
    LimitError,
    RejectedError,
    UnavailableError,
    UncertainError,
)
from tests.support.servers.databases import running
from tests.support.servers.index_templates import install_log_template

THREADS = 4


@contextmanager
def sqlite() -> Iterator[str]:
    with TemporaryDirectory() as directory:
        yield f"sqlite:///{directory}/test.db"


@contextmanager
def memory() -> Iterator[str]:
    yield "sqlite://"


@contextmanager
def third_party() -> Iterator[str]:
    """Install a distribution that consists only of an entry point."""
    with TemporaryDirectory() as directory:
        info = Path(directory) / "third_party-1.0.dist-info"
        info.mkdir()
        (info / "METADATA").write_text("Metadata-Version: 2.1\nName: third-party\nVersion: 1.0\n")
        (info / "entry_points.txt").write_text(
            "[microos.db]\ndictionary = tests.support.third_party_database:Dictionary\n"
        )
        sys.path.append(directory)
        try:
            yield "dictionary://"
        finally:
            sys.path.remove(directory)


@contextmanager
def postgresql() -> Iterator[str]:
    with running("postgresql") as server:
        yield server.url


@contextmanager
def mariadb() -> Iterator[str]:
    with running("mariadb") as server:
        yield server.url


@contextmanager
def unusual_postgresql() -> Iterator[str]:
    with running("unusual_postgresql") as server:
        yield server.url


@contextmanager
def unusual_mariadb() -> Iterator[str]:
    with running("unusual_mariadb") as server:
        yield server.url


def real(server: Callable[[], AbstractContextManager[str]], *more: pytest.MarkDecorator) -> Any:
    """Mark a server's tests so that they all run in the same worker process."""
    marks = (pytest.mark.srv, pytest.mark.xdist_group(f"backend-{server.__name__}"), *more)
    return pytest.param(server, marks=marks)


def shared(name: str, variant: str = "") -> Any:
    """Use the session-wide server, because JVM-based servers are slow to start."""
    marks = (pytest.mark.srv, pytest.mark.java, pytest.mark.xdist_group(name))
    return pytest.param(name + variant, marks=marks, id=name + variant)


SERVERS = [
    *(sqlite, memory, third_party, real(postgresql, pytest.mark.gate), real(mariadb)),
    *(real(unusual_postgresql), real(unusual_mariadb)),
    *(shared("cassandra"), shared("opensearch"), shared("elasticsearch")),
    *(shared("opensearch", "+template"), shared("elasticsearch", "+template")),
]

UNSORTED = ("CassandraBackend",)
"""Backends that sort by ID only when the order is reversed."""


@pytest.fixture(scope="module", params=SERVERS, ids=lambda server: server.__name__)
def database(request: pytest.FixtureRequest) -> Iterator[Database]:
    server = request.param
    if isinstance(server, str):
        name, _, variant = server.partition("+")
        url = request.getfixturevalue(name)
        server = partial(nullcontext, install_log_template(url, "logs") if variant else url)
    with server() as url:
        backend = open_backend(url, THREADS)
        assert backend.identify("first") == backend.identify("second") == "first"
        yield Database("test", backend, time.time)
        backend.close()


def put(database: Database, schema: TableDefinition, id: str, value: Any, **options: Any) -> int:
    given = {"mode": "put", "version": None, "ttl": None, **options}
    return database.write(schema, id, msgspec.json.encode(value).decode(), **given)


def all_pages(
    database: Database, schema: TableDefinition, **search: Any
) -> Iterator[SearchResponse]:
    after = ""
    while True:
        page = database.search(schema, SearchRequest(after=after, **search))
        yield page
        after = page.next
        if not after:
            return


def ids(database: Database, schema: TableDefinition, **search: Any) -> list[str]:
    found = [row.id for page in all_pages(database, schema, **search) for row in page.rows]
    is_sorted = search.get("order_by") or search.get("reverse")
    if type(database.backend).__name__ in UNSORTED and not is_sorted:
        found.sort()
    return found


@pytest.mark.guarantee("databases", "Conditional writes")
def test_a_conditional_write_checks_its_precondition(database: Database) -> None:
    schema = TableDefinition("states", {"n": "integer"})

    assert database.read(schema, "a") is None
    with pytest.raises(ConflictError) as rejected:
        put(database, schema, "a", {"n": 0}, mode="update")
    assert rejected.value.reason == "absent"
    database.delete(schema, "a", None)
    first = put(database, schema, "a", {"n": 1}, mode="create")
    with pytest.raises(ConflictError) as rejected:
        put(database, schema, "a", {"n": 2}, mode="create")
    assert (rejected.value.reason, rejected.value.facts["version"]) == ("exists", first)
    second = put(database, schema, "a", {"n": 2}, mode="update", version=first)
    for change in (
        lambda: put(database, schema, "a", {"n": 3}, version=first),
        lambda: database.delete(schema, "a", first),
    ):
        with pytest.raises(ConflictError) as rejected:
            change()
        assert (rejected.value.reason, rejected.value.facts["version"]) == ("version", second)
    row = database.read(schema, "a")
    assert row is not None
    assert (row.version, row.created, row.expires, row.data) == (second, first, NEVER, '{"n":2}')
    database.delete(schema, "a", second)
    assert database.read(schema, "a") is None
    # An expected version never matches a recreated record with the same ID.
    assert put(database, schema, "a", {"n": 3}) > second


def test_concurrent_changes_are_not_lost(database: Database) -> None:
    schema = TableDefinition("counters", {"n": "integer"})
    put(database, schema, "a", {"n": 0})

    def count() -> None:
        while True:
            row = database.read(schema, "a")
            assert row is not None
            value = {"n": msgspec.json.decode(row.data)["n"] + 1}
            try:
                put(database, schema, "a", value, mode="update", version=row.version)
                return
            except ConflictError:
                continue

    threads = [threading.Thread(target=count) for _ in range(4 * THREADS)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()

    assert database.count(schema, {"n": len(threads)}) == 1


@pytest.mark.guarantee("databases", "Conditional writes")
def test_a_conditional_write_never_undoes_a_plain_one(database: Database) -> None:
    schema = TableDefinition("races", {"n": "integer"})

    def change(version: int) -> None:
        with suppress(ConflictError):
            put(database, schema, "a", {"n": 1}, mode="update", version=version)

    with ThreadPoolExecutor(2) as pool:
        for deletes in (False, True) * 20:
            version = put(database, schema, "a", {"n": 0})
            plain = (
                pool.submit(database.delete, schema, "a", None)
                if deletes
                else pool.submit(put, database, schema, "a", {"n": 2})
            )
            pool.submit(change, version).result()
            plain.result()

            # The conditional write either came first, or has failed.
            row = database.read(schema, "a")
            assert (row and row.data) == (None if deletes else '{"n":2}')


FIELDS: FieldKinds = {
    "text": "text",
    "integer": "integer",
    "float": "float",
    "boolean": "boolean",
    "time": "time",
}
BEGIN = datetime(1970, 1, 1, tzinfo=UTC)
VALUES: dict[str, st.SearchStrategy[Any]] = {
    "text": st.text("1abzAé漢🙂'\"%_\\{}:", max_size=3) | st.sampled_from(["1", "true", '{"a":1}']),
    "integer": st.integers(-2, 2) | st.integers(-(1 << 63), (1 << 63) - 1),
    "float": st.sampled_from([0.0, 1.0, -1.5]) | st.floats(allow_nan=False, allow_infinity=False),
    "boolean": st.booleans(),
    "time": st.timedeltas(timedelta(0), timedelta(days=40_000)).map(BEGIN.__add__),
}
RECORDS = st.lists(
    st.fixed_dictionaries({}, optional={name: st.none() | VALUES[name] for name in FIELDS}),
    max_size=8,
)
OPERATORS: dict[str, Callable[[Any, Any], bool]] = {
    "": lambda found, value: found == value,
    "__in": lambda found, value: found in value,
    "__lt": lambda found, value: found < value,
    "__lte": lambda found, value: found <= value,
    "__gt": lambda found, value: found > value,
    "__gte": lambda found, value: found >= value,
    "__prefix": lambda found, value: found.startswith(value),
}


@pytest.mark.slow
@settings(max_examples=20)  # Storing the records costs much more than searching them.
@given(data=st.data(), records=RECORDS, defaults=st.fixed_dictionaries({}, optional=VALUES))
def test_searches_agree_with_a_dictionary(
    database: Database, data: st.DataObject, records: list[dict[str, Any]], defaults: dict[str, Any]
) -> None:
    schema = TableDefinition("things", dict(FIELDS))
    for id in ids(database, schema, limit=100):
        database.delete(schema, id, None)
    model = {f"{number}'\"%": record for number, record in enumerate(records)}
    for id, record in model.items():
        put(database, schema, id, record, mode="create")

    # A record that lacks a field reads as its default.
    model = {id: defaults | record for id, record in model.items()}
    sent = {name: FieldDefault(msgspec.to_builtins(each), True) for name, each in defaults.items()}

    def draw(field: str, operator: str) -> Any:
        known = [r[field] for r in model.values() if r.get(field) is not None]
        values = VALUES[field] | st.sampled_from(known) if known else VALUES[field]
        if operator == "__in":
            values = st.lists(values, max_size=3)
        return data.draw(values | st.none() if operator == "" else values)

    for _ in range(9):
        field = data.draw(st.sampled_from(list(FIELDS)))
        operators = [name for name in OPERATORS if name != "__prefix" or field == "text"]
        operator = data.draw(st.sampled_from(operators))
        value = draw(field, operator)
        order = data.draw(st.sampled_from(["", *FIELDS]))
        reverse = data.draw(st.booleans())

        def fits(record: dict[str, Any]) -> bool:
            found = record.get(field)  # noqa: B023
            if found is None and operator:  # noqa: B023
                return False
            return OPERATORS[operator](found, value)  # noqa: B023

        fitting = {id: record for id, record in model.items() if fits(record)}
        expected = sorted(
            (id for id in fitting if not order or model[id].get(order) is not None),
            key=lambda name: (model[name][order] if order else 0, name),
            reverse=reverse,
        )
        where = {field + operator: msgspec.to_builtins(value)}
        found = ids(
            database, schema, where=where, order_by=order, reverse=reverse, limit=2, defaults=sent
        )
        assert found == expected
        assert database.count(schema, where, sent) == len(fitting)


@pytest.mark.guarantee("databases", "Queries")
@pytest.mark.slow
@settings(max_examples=5)
@given(
    seed=st.integers(0, 1 << 32),
    order=st.sampled_from(["", "n"]),
    reverse=st.booleans(),
)
def test_paging_finds_each_remaining_record_once(
    database: Database, seed: int, order: str, reverse: bool
) -> None:
    random, schema = Random(seed), TableDefinition("pages", {"n": "integer"})
    if not database.count(schema, {}):
        # Without transactions, each record needs a request.
        size, records = (100, 1000) if database.backend.has_transactions else (1, 200)
        for first in range(0, records, size):
            writes = [
                RowWrite(
                    "pages",
                    StoredRow(f"{i:03}", 1, 1, NEVER, f'{{"n":{i // 7}}}'),
                    {"n": i // 7},
                    0,
                )
                for i in range(first, first + size)
            ]
            assert database.backend.write(writes)
    assert len(database.search(schema, SearchRequest()).rows) == 10

    before = ids(database, schema, limit=100)
    found: list[str] = []
    for page in all_pages(database, schema, order_by=order, reverse=reverse, limit=50):
        found += [row.id for row in page.rows]
        for _ in range(2):
            database.delete(schema, random.choice(before), None)
            put(database, schema, f"{random.random():.9f}", {"n": random.randrange(143)})

    after = ids(database, schema, limit=100)
    assert len(found) == len({*found})
    assert {*before} & {*after} <= {*found}


def test_values_must_have_the_type_of_their_field(database: Database) -> None:
    schema = TableDefinition("kinds", {"n": "integer", "s": "text"})
    put(database, schema, "a", {"n": 1, "s": "1"})
    put(database, schema, "a ", {"n": 2, "s": "1 "})

    assert ids(database, schema, where={"s": "1"}) == ["a"]
    assert ids(database, schema, order_by="s", reverse=True) == ["a ", "a"]
    for where in ({"n": "1"}, {"n": True}, {"s": 1}, {"n__prefix": "1"}, {"other": 1}, {"s": "\0"}):
        with pytest.raises(RejectedError, match="table 'kinds'"):
            database.search(schema, SearchRequest(where))
    with pytest.raises(RejectedError, match="doesn't match the table's schema"):
        put(database, TableDefinition("kinds"), "b", {"n": "1"})
    with pytest.raises(RejectedError, match=r"out of range .years 1 to 9999"):
        put(
            database,
            TableDefinition("times", {"t": "time"}),
            "b",
            {"t": "0001-01-01T00:00:00+01:00"},
        )
    with pytest.raises(RejectedError, match="the field 'n' is stored as integer"):
        database.read(TableDefinition("kinds", {"n": "text"}), "a")
    with pytest.raises(RejectedError, match=r"'kind' does not exist .*`microos db list "):
        database.read(TableDefinition("kind"), "a")
    for other in (TableDefinition("Kinds", {}), TableDefinition("kinds", {"S": "text"})):
        with pytest.raises(RejectedError, match="must differ by more than case"):
            database.read(other, "a")


def test_long_strings_are_found_by_their_prefix(database: Database) -> None:
    schema = TableDefinition("texts", {"s": "text"})
    for id, text in (("a", "é" * 300 + "a"), ("b", "é" * 300 + "b"), ("c", "é" * 254)):
        put(database, schema, id, {"s": text})

    assert ids(database, schema, where={"s__prefix": "é" * 254}) == ["a", "b", "c"]
    assert ids(database, schema, where={"s": "é" * 254}) == ["c"]
    assert ids(database, schema, order_by="s", limit=1, reverse=True) == ["b", "a", "c"]
    with pytest.raises(LimitError, match="the first 255 characters"):
        database.search(schema, SearchRequest({"s": "é" * 300}))


@pytest.mark.guarantee("databases", "Queries")
def test_new_fields_are_added_to_existing_tables(database: Database) -> None:
    old, new = (
        TableDefinition("grown", {"a": "text"}),
        TableDefinition("grown", {"a": "text", "b": "boolean"}),
    )
    put(database, old, "1", {"a": "x"})
    again = Database("test", database.backend, time.time)  # Another node.
    put(again, new, "2", {"a": "x", "b": True})
    put(again, new, "4", {"a": "x", "b": True})
    put(database, old, "4", {"a": "y"})  # This node's schema lacks the new field.

    assert ids(again, new, where={"a": "x"}) == ["1", "2"]
    assert ids(again, new, where={"b": True}) == ["2"]
    assert ids(again, new, where={"b": None}) == ["1", "4"]
    assert database.tables()["grown"] == {"a": "text", "b": "boolean"}
    # The first node also indexes the new field once an application has declared it.
    assert ids(database, new, where={"b": True}) == ["2"]
    put(database, old, "3", {"a": "x", "b": True})
    assert ids(database, new, where={"b": True}) == ["2", "3"]
    # After its next check, it does so even for applications that don't declare the field.
    put(again, TableDefinition("grown", {"c": "integer"}), "5", {"c": 1})
    database.purge()
    put(database, TableDefinition("grown"), "6", {"c": 1})
    assert ids(again, new, where={"c": 1}) == ["5", "6"]


@pytest.mark.guarantee("databases", "Queries")
@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "values"),
    [
        ("text", ("", "aa", "z")),
        ("integer", (-1, 0, 2**63 - 1)),
        ("float", (-0.5, 0.1, 1e300)),
        ("boolean", (False, False, True)),
        ("time", ("1999-01-01T00:00:00Z", "2030-01-01T00:00:00Z", "2030-01-01T00:00:00.000001Z")),
    ],
)
def test_a_missing_field_counts_as_its_default(
    database: Database, kind: Any, values: tuple[Any, Any, Any]
) -> None:
    low, default, high = values
    old = TableDefinition(f"older_{kind}", {})
    new = TableDefinition(old.name, {"x": kind, "n": "integer"})
    put(database, old, "b", {})
    put(database, old, "g", {"x": high})  # It had the field before that was indexed.
    for id, value in (("a", low), ("c", default), ("e", None), ("f", high)):
        put(database, new, id, {"x": value, "n": 1})
    put(database, old, "d", {})  # The older release is still running.
    defaults = {"x": FieldDefault(default, is_nullable=True), "n": FieldDefault(1)}

    def found(where: dict[str, Any], **search: Any) -> str:
        matches = ids(database, new, where=where, defaults=defaults, limit=1, **search)
        assert search or database.count(new, where, defaults) == len(matches)
        return "".join(matches)

    assert found({"x__gte": default, "x__lt": high}) == ("abcd" if low == default else "bcd")
    assert found({"x__in": [low, default], "n": 1}) == "abcd"
    assert found({"x": high}) == "fg"
    assert found({"x": None}) == "e"
    assert found({}, order_by="x") == "abcdfg"
    assert found({"n": 1}, order_by="x", reverse=True) == "gfdcba"
    assert found({"x__lte": default}, order_by="n") == "abcd"


@pytest.mark.slow
@pytest.mark.parametrize(("default", "order"), [(inf, "cab"), (-inf, "abc")])
def test_a_default_can_be_infinite(database: Database, default: float, order: str) -> None:
    schema = TableDefinition(f"infinite_{order}", {"x": "float"})
    for id, value in (("a", {}), ("b", {}), ("c", {"x": 0.5})):
        put(database, schema, id, value)

    defaults = {"x": FieldDefault(default)}
    assert ids(database, schema, order_by="x", defaults=defaults, limit=1) == list(order)


@pytest.mark.slow
@pytest.mark.parametrize("table", ["line", "money", "MixedCase", "order"])
def test_no_name_is_reserved(database: Database, table: str) -> None:
    fields = ("xmin", "ctid", "tableoid", "DB_ROW_ID", "fts_doc_id", "rowid", "primary")
    schema = TableDefinition(table, dict.fromkeys(fields, "integer"))
    data = msgspec.json.encode(dict.fromkeys(fields, 7)).decode()
    requests = [WriteRequest(schema, id, data, "put", None, None, ()) for id in "abc"]
    put(database, schema, "a", {})
    if database.backend.has_transactions:
        rows = [StoredRow(id, 1, 1, NEVER, data) for id in "bc"]
        values = dict.fromkeys(fields, 7)
        assert database.backend.write([RowWrite(table, row, values, 0) for row in rows])
    for request in requests:
        database.write(*request)

    again = Database("test", database.backend, time.time)  # Another node.
    assert again.tables()[table] == schema.fields
    for field in fields:
        assert ids(again, schema, where={field: 7}, order_by=field, limit=2) == ["a", "b", "c"]


def test_a_server_reports_its_time(database: Database) -> None:
    found = database.backend.time()

    assert found is None or abs(found - time.time()) < 60.0


def test_expired_records_are_absent(database: Database) -> None:
    now = time.time()
    timed = Database("test", database.backend, lambda: now)
    schema = TableDefinition("sessions", {"user": "text"})
    put(timed, schema, "a", {"user": "ann"}, ttl=10.0)
    put(timed, schema, "b", {"user": "ann"}, ttl=30.0)
    put(timed, schema, "c", {"user": "ann"}, ttl=float("inf"))

    now += 10.0
    assert timed.read(schema, "a") is None
    assert ids(timed, schema, where={"user": "ann"}) == ["b", "c"]
    assert timed.count(schema, {}) == 2
    put(timed, schema, "a", {"user": "bob"}, mode="create")
    now += 20.0
    timed.purge()
    assert database.backend.read("sessions", "b") is None
    assert ids(timed, schema) == ["a", "c"]


def test_batched_writes_are_atomic(database: Database) -> None:
    if not database.backend.has_transactions:
        pytest.skip("this database has no transactions")
    schema = TableDefinition("together", {})
    version = put(database, schema, "a", {})

    def writes(version: int) -> list[RowWrite]:
        return [
            RowWrite("together", StoredRow(id, version + 1, 1, NEVER, "{}"), {}, old)
            for id, old in (("b", 0), ("a", version))
        ]

    assert not database.backend.write(writes(version - 1))
    assert ids(database, schema) == ["a"]
    assert database.backend.write(writes(version))
    assert ids(database, schema) == ["a", "b"]
    database.backend.remove("together", ["b", "c"])
    assert ids(database, schema) == ["a"]


def test_a_batch_stores_extreme_values_exactly(database: Database) -> None:
    if not database.has_batches:
        pytest.skip("this database has no batches")
    kinds: Any = {"s": "text", "n": "integer", "x": "float", "b": "boolean", "t": "time"}
    schema = TableDefinition("extremes", kinds)
    records = {
        '{"a",\\}': ("'%s\\u0000\"", -(2**63), 5e-324, False, "0001-01-01T00:00:00.000001Z"),
        "NULL": ("🙂 ", 2**63 - 1, sys.float_info.max, True, "9999-12-31T23:59:59.999999Z"),
    }
    values = {id: dict(zip(kinds, each, strict=True)) for id, each in records.items()}
    requests = [
        WriteRequest(schema, id, msgspec.json.encode(each).decode(), "put", None, None, ())
        for id, each in values.items()
    ]
    for _ in ("insert", "replace"):
        versions = database.write_batch(requests)

    rows: Any = database.read_batch([(schema, id) for id in values])
    assert [row.version for row in rows] == versions
    assert [row.data for row in rows] == [request.data for request in requests]
    assert [database.count(schema, where) for where in values.values()] == [1, 1]


@pytest.mark.guarantee("databases", "Retries")
def test_each_request_in_a_batch_has_its_own_outcome(
    database: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not database.has_batches:
        pytest.skip("this database has no batches")
    schema, backend = TableDefinition("batches", {"n": "integer"}), database.backend
    method = "write" if backend.has_transactions else "write_each"
    write, commits = getattr(backend, method), list[int]()

    def request(id: str, n: object, mode: Any = "put", version: int | None = None) -> WriteRequest:
        return WriteRequest(
            schema, id, msgspec.json.encode({"n": n}).decode(), mode, version, None, ()
        )

    def outcomes(*requests: WriteRequest) -> list[type]:
        return [type(each) for each in database.write_batch(requests)]

    def stored() -> list[object]:
        rows = database.read_batch([(schema, id) for id in "abcd"])
        return [
            msgspec.json.decode(row.data)["n"] if isinstance(row, StoredRow) else row
            for row in rows
        ]

    def counting(writes: Any) -> Any:
        commits.append(len(writes))
        return write(writes)

    database.count(schema, {})  # Creating the table writes to the catalog.
    monkeypatch.setattr(backend, method, counting)
    version = put(database, schema, "a", {"n": 0})
    put(database, schema, "b", {"n": 0})
    assert outcomes(
        request("a", 1, version=version),
        request("a", 2, version=version),
        request("b", 1),
        request("c", None),
        request("d", "text"),
    ) == [int, ConflictError, int, int, RejectedError]
    assert (stored(), commits) == ([1, 1, None, None], [1, 1, 3])
    # Only the database notices this conflict, and may roll the whole batch back.
    assert outcomes(request("a", 3), request("b", 3, "create")) == [int, ConflictError]
    assert stored()[:2] == [3, 1]
    rows = [RowWrite("batches", StoredRow(id, 1, 1, NEVER, "{}"), {}, version) for id in "ab"]
    assert write(rows) == (False if backend.has_transactions else [False, False])
    found, missing = database.read_batch([(schema, "a"), (TableDefinition("absent"), "a")])
    assert (type(found), type(missing)) == (StoredRow, RejectedError)

    # An uncertain commit is never repeated, and an outage costs only one more attempt.
    for kind, raised, attempts in (
        (UncertainError, UncertainWriteError, [2]),
        (None, UncertainWriteError, [2]),
        (UnavailableError, OSError, [2, 1]),
    ):

        def failing(writes: Any) -> bool:
            commits.append(len(writes))
            raise OSError

        commits.clear()
        monkeypatch.setattr(backend, method, failing)
        monkeypatch.setattr(backend, "classify_error", lambda _, kind=kind: kind)
        assert outcomes(request("a", 4), request("b", 4)) == [raised, raised]
        assert commits == attempts
