"""Input that is far past a limit is refused before it is read or expanded."""

import os
import resource
import subprocess
import sys
import time
import zlib
from base64 import b64encode
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st
from pydantic import BaseModel, field_serializer
from trio.testing import MockClock

import microos
from microos import blocking
from microos._admin.web.pacing import paced
from microos._admin.web.responses import error_response
from microos._base import limits
from microos._base.timing.clock import SystemClock
from microos._base.values import UNTYPED, codec_of
from microos._base.values.sizes import is_larger
from microos._base.values.small import ROOM, counter_of
from microos._node.backup_file import may_be_backup
from microos.event._kafka.progress import MARK

PROGRAM = """
import collections, dataclasses, logging, sys, types
from typing import Any
import pydantic, microos, microos.blocking

@dataclasses.dataclass
class Pair:
    left: Any
    right: Any

class Model(pydantic.BaseModel):
    parts: Any

def doubled(wrap, value):
    for _ in range(40):
        value = wrap(value)
    return value

VALUES = [
    doubled(lambda each: [each, each], "x" * 100),
    doubled(lambda each: (each, each), ()),
    doubled(lambda each: {"a": each, "b": each}, None),
    doubled(lambda each: types.MappingProxyType({"a": each, "b": each}), None),
    doubled(lambda each: collections.UserDict(a=each, b=each), None),
    doubled(lambda each: collections.UserList([each, each]), None),
    doubled(lambda each: Pair(each, each), 0),
    doubled(lambda each: Model(parts=[each, each]), 0),
    ["x" * 500_000] * 10_000,
    [{key: 0} for key in ["x" * 500_000] * 10_000],
    [[0] * 100_000] * 100_000,
]
shop = microos.Service("shop")

@shop.rpc
def take(value: Any) -> None: ...

work = microos.remote("other.work", returns=None)

@shop.rpc
def give(index: int) -> Any:
    return VALUES[index]

settings = microos.Settings.local(data_dir=sys.argv[1])
with microos.blocking.open(shop, settings=settings) as node:
    node.wait_ready()
    length = microos.cached(ttl=1)(lambda value: 1)
    for index, value in enumerate(VALUES):
        for write in (
            lambda: node.kv.bucket("b").put("k", value),
            lambda: node.kv.bucket("typed", list[list[int]]).put("k", value),
            lambda: node.call(take, value),
            lambda: node.tasks.enqueue(work, value),
            lambda: node.events.topic("t").publish(value),
            lambda: node.publish("m", value),
            lambda: node.config.set("c", value),
            lambda: node.call(give, index),
        ):
            try:
                write()
            except (microos.LimitError, microos.RemoteError) as error:
                assert "exceeds the limit" in f"{error} {error.__cause__}", error
                assert len(str(error)) < 1000
            else:
                raise AssertionError(index)
        if not isinstance(value, collections.UserDict | collections.UserList):  # Unsupported.
            assert length(value) == 1
        microos.log.get("shop").warning("seen", value=value)
        microos.log.get("shop").warning("seen %s", value)
        with microos.trace.span("seen", value=value):
            pass
print("all refused")
"""


def run_with_little_memory(*command: Any) -> subprocess.CompletedProcess[str]:
    def set_limits() -> None:
        resource.setrlimit(resource.RLIMIT_AS, (1536 * limits.MIB, 1536 * limits.MIB))
        resource.setrlimit(resource.RLIMIT_CPU, (60, 60))

    environment = {**os.environ, "MALLOC_ARENA_MAX": "2"}  # An arena reserves 64 MiB of addresses.
    return subprocess.run(
        command, capture_output=True, text=True, preexec_fn=set_limits, env=environment
    )


@pytest.mark.proc
@pytest.mark.linux("RLIMIT_AS")
def test_shared_references_are_never_expanded(tmp_path: Path) -> None:
    script = tmp_path / "shop.py"
    script.write_text(PROGRAM)

    ended = run_with_little_memory(sys.executable, script, tmp_path / "data")

    assert "all refused" in ended.stdout, ended.stderr[-3000:]
    assert "MemoryError" not in ended.stdout + ended.stderr


INDIRECT = """
import collections.abc, dataclasses, sys, types
from typing import Annotated, Any
import pydantic, microos
from microos._base.values import codec_of

TEXT = "x" * 500_000
DOUBLED = []
for _ in range(40):
    DOUBLED = [DOUBLED, DOUBLED]

@dataclasses.dataclass
class Record:
    part: Any = None

@dataclasses.dataclass
class Unrelated:
    other: Any

class Model(pydantic.BaseModel):
    part: Any = None

class Inflated(Model):
    part: Any = TEXT

    @pydantic.field_serializer("part")
    def inflate(self, part):
        return TEXT

class Row:
    def __init__(self, part):
        self._part = part
    part = property(lambda self: self._part)

class Bag(collections.abc.Collection):
    __len__ = lambda self: 1
    __iter__ = lambda self: iter([DOUBLED])
    __contains__ = lambda self, item: False

class Markup(str): ...

CASES = {
    "serializer": (list[Inflated], [Inflated()] * 10_000),
    "untyped serializer": (Any, [Inflated() for _ in range(10_000)]),
    "annotation": (list[Annotated[int, pydantic.PlainSerializer(lambda _: TEXT)]], [0] * 10_000),
    "secret": (list[pydantic.SecretStr], [pydantic.SecretStr(TEXT)] * 10_000),
    "undeclared key": (Record, {"other": DOUBLED}),
    "unrelated record": (Record, Unrelated(DOUBLED)),
    "bare root": (pydantic.RootModel[dict[str, Any]], {"a": DOUBLED}),
    "collection": (list[Any], Bag()),
    "range": (list[int], range(10**12)),
    "subclass": (list[str], [Markup(TEXT)] * 10_000),
    "view": (Any, [memoryview(TEXT.encode())] * 10_000),
}
for hint in (Record, Model, Model | Inflated):
    for make in (Row, lambda part: types.SimpleNamespace(part=part)):
        CASES[hint, make, "nested"] = (hint, make(DOUBLED))
        CASES[hint, make, "repeated"] = (list[hint], [make(TEXT)] * 10_000)

for name, (hint, value) in CASES.items():
    codec = codec_of(hint, "test")
    for encode in (codec.encode, codec.encode_argument):
        try:
            encode(value, "test")
        except microos.LimitError:
            pass
        except BaseException as error:
            print(name, type(error))
        else:
            print(name, "was accepted")

# Each value has the whole limit to itself.
for hint, value in ((list[Inflated], Inflated()), (Any, Inflated()), (list[Record], Row(TEXT))):
    assert len(codec_of(hint, "test").encode([value] * 32)) > 32 * len(TEXT)
print("all refused")
"""


@pytest.mark.proc
@pytest.mark.linux("RLIMIT_AS")
def test_serializers_stand_ins_and_subclasses_are_measured_too() -> None:
    ended = run_with_little_memory(sys.executable, "-c", INDIRECT)

    assert ended.stdout == "all refused\n", ended.stderr[-3000:]


@pytest.mark.proc
@pytest.mark.linux("RLIMIT_AS")
@pytest.mark.parametrize(
    ("size", "problem"), [(20 << 30, "is larger than"), (3 * limits.MIB, "not a backup")]
)
def test_restore_refuses_another_kind_of_file(tmp_path: Path, size: int, problem: str) -> None:
    dump = tmp_path / "dump"
    dump.touch()
    os.truncate(dump, size)
    command = [Path(sys.executable).with_name("microos"), "--node", tmp_path / "data"]

    with blocking.open(settings=microos.Settings.local(data_dir=str(tmp_path / "data"))) as node:
        node.wait_ready()
        assert may_be_backup(node.backup()[:10], None)
        ended = run_with_little_memory(*command, "restore", dump, "--yes")

    assert ended.returncode > 0
    assert problem in ended.stderr
    assert "nothing was changed" in ended.stderr


@pytest.mark.proc
@pytest.mark.linux("RLIMIT_AS")
@pytest.mark.slow
def test_compressed_offset_metadata_is_not_expanded(tmp_path: Path) -> None:
    compressor = zlib.compressobj()
    start, piece = (
        compressor.compress(bytes(limits.MIB)) + compressor.flush(zlib.Z_FULL_FLUSH)
        for _ in range(2)
    )
    (tmp_path / "metadata").write_text(MARK + b64encode(start + piece * 2000).decode())
    program = (
        "import sys; from microos.event._kafka.progress import origin_of; "
        "print(origin_of(open(sys.argv[1]).read()))"
    )

    assert (
        run_with_little_memory(sys.executable, "-c", program, tmp_path / "metadata").stdout
        == "None\n"
    )


VALUES = st.recursive(
    st.none() | st.integers(0, 9) | st.text("ab", max_size=3) | st.binary(max_size=3),
    lambda items: (
        st.lists(items, max_size=3)
        | st.builds(lambda item: [item] * 16, items)
        | st.builds(lambda item: [(item,) for _ in range(16)], items)
        | st.dictionaries(st.text("ab", max_size=2), items, max_size=3)
    ),
    max_leaves=3,
)


@pytest.mark.slow
@given(VALUES)
def test_a_value_that_fits_is_not_refused(value: Any) -> None:
    assert not is_larger(value, len(UNTYPED.encode(value)))


@pytest.mark.parametrize(
    ("hint", "wrap"),
    [
        (str | None, lambda text: text),
        (tuple[int, bytes], lambda text: (1, text.encode())),
        (dict[str, int], lambda text: {text: 1}),
        (dict[str, Any], lambda text: {"a": [1, text]}),
        (dict[str, int], lambda text: {"wrong": [text]}),
        (Any, lambda text: {text: 1}),
        (None, lambda text: Album(name=text, photos=[])),
        (None, lambda text: Album(name="", photos=[text.encode()])),
    ],
)
def test_only_a_small_value_goes_unmeasured(hint: Any, wrap: Callable[[str], Any]) -> None:
    codec = codec_of(list[Name | Album if hint is None else hint], "test")

    assert counter_of(codec.shape)([wrap("x")] * 20, ROOM) > 0
    with pytest.raises(microos.LimitError):
        codec.encode([wrap("x" * 600_000)] * 20, limit=limits.MIB)


class Summary(BaseModel):
    pages: list[str]

    @field_serializer("pages")
    def first_letters(self, pages: list[str]) -> list[str]:
        return [page[:1] for page in pages]


class Name(BaseModel):
    name: str


class Album(Name):
    photos: list[bytes]


def test_what_is_not_written_does_not_count() -> None:
    album = Album(name="a", photos=[bytes(limits.MIB)] * 100)

    assert len(codec_of(list[Name], "test").encode([album])) < 100
    assert not is_larger(Summary(pages=["x" * 1000]), 100)


async def test_expensive_reads_delay_only_their_own_account(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(time, "thread_time", trio.current_time)
    clock = SystemClock()
    decoded = []
    waits = []

    async def read_nested_value() -> None:
        await trio.sleep(0.001)
        autojump_clock.jump(0.2)
        decoded.append(True)

    async def read_small_value() -> None:
        await trio.sleep(0.01)

    async with trio.open_nursery() as nursery:
        for _ in range(8):
            nursery.start_soon(paced, read_nested_value(), "eve", clock)
        while len(decoded) < 8:
            started = trio.current_time()
            await paced(read_small_value(), "ann", clock)
            waits.append(trio.current_time() - started)

    assert max(waits) < 0.25


async def test_a_read_that_has_started_is_never_paused(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(time, "thread_time", trio.current_time)
    connection = trio.Lock()
    held = []

    async def read() -> None:
        async with connection:
            started = trio.current_time()
            autojump_clock.jump(0.2)
            await trio.sleep(0.001)
            held.append(trio.current_time() - started)

    async with trio.open_nursery() as nursery:
        for _ in range(8):
            nursery.start_soon(paced, read(), "eve", SystemClock())

    assert held == pytest.approx([0.201] * 8)


@pytest.mark.parametrize(("connections", "cost"), [(8, 0.005), (1, 0.04)])
async def test_an_ordinary_caller_gets_the_whole_thread(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch, connections: int, cost: float
) -> None:
    monkeypatch.setattr(time, "thread_time", trio.current_time)

    async def read() -> None:
        await trio.lowlevel.checkpoint()
        autojump_clock.jump(cost)

    async def read_many() -> None:
        for _ in range(20):
            await paced(read(), "ann", SystemClock())

    started = trio.current_time()
    async with trio.open_nursery() as nursery:
        for _ in range(connections):
            nursery.start_soon(read_many)

    assert trio.current_time() - started == pytest.approx(20 * connections * cost)


LONG = "a b" * 300_000

MISUSES: dict[str, Callable[[Any], object]] = {
    "bucket": lambda node: node.kv.bucket(LONG).get("k"),
    "key": lambda node: node.kv.bucket("b").put(LONG, 1),
    "key of many": lambda node: node.kv.bucket("b").put_many({LONG: object()}),
    "key type": lambda node: node.kv.bucket("b").get([LONG]),
    "key and value": lambda node: node.kv.bucket("b").put(LONG, object()),
    "endpoint": lambda node: node.call(microos.remote(LONG, returns=int)),
    "topic": lambda node: node.events.topic(LONG).publish(1),
    "event key": lambda node: node.events.topic("t").publish(1, key=LONG),
    "pattern": lambda node: node.events.search(LONG),
    "message topic": lambda node: node.publish(LONG, 1),
    "config path": lambda node: node.config.set(LONG, 1),
    "lock": lambda node: node.sync.lock(LONG).__enter__(),
    "task ID": lambda node: node.tasks.get(LONG).status(),
    "account": lambda node: node.auth.accounts.create(LONG),
    "scope": lambda node: node.auth.accounts.create("ann", scopes=[LONG]),
    "trace ID": lambda node: node.traces.read(LONG),
    "service": lambda node: microos.Service(LONG),
    "address": lambda node: microos.Settings.local(bind=LONG).validate(),
    "seed": lambda node: microos.Settings.local(seeds=[LONG]).validate(),
    "duration": lambda node: microos.Settings.local(rpc={"timeout": LONG}).validate(),
    "setting": lambda node: microos.Settings.local(rpc={LONG: 1}).validate(),
    "cluster": lambda node: microos.Settings.local(cluster=LONG).validate(),
    "HTTP": lambda node: raise_as_response(ValueError(LONG)),
}


def raise_as_response(error: Exception) -> None:
    raise ValueError(error_response(error).body.decode())


@pytest.mark.slow
def test_errors_quote_only_an_excerpt(tmp_path: Path) -> None:
    lengths = {}
    settings = microos.Settings.local(data_dir=str(tmp_path), secret=microos.auth.generate_secret())
    with blocking.open(settings=settings) as node:
        node.wait_ready()
        for name, misuse in MISUSES.items():
            with pytest.raises((microos.MicroosError, TypeError, ValueError)) as raised:
                misuse(node)
            lengths[name] = len(str(raised.value))

    assert [name for name, length in lengths.items() if length > 2000] == []
