"""TLS handshakes, certificates and encrypted streams, over in-memory streams and as plain bytes."""

import ssl
from collections.abc import Awaitable, Callable
from datetime import UTC, datetime
from itertools import pairwise

import pytest
import trio
from cryptography import x509
from hypothesis import given, settings
from hypothesis import strategies as st
from trio.testing import MockClock

from microos._base import limits
from microos._base.process.platform import private_file
from microos._base.security.keyring import DecryptionError, Keyring
from microos._base.timing.clock import SystemClock
from microos._base.types import Address
from microos._kernel.net import certificates
from microos._kernel.net.network import ByteStream
from microos._kernel.net.tls import ALPN, OpenSslSession, TlsContext
from microos._kernel.net.tls_stream import TlsStream, start_tls
from microos.errors import RemoteProtocolError
from microos.testing._sim.memory_network import MemoryNetwork
from tests.unit.kernel.net.rules import PlainRules

A, B = b"a" * 32, b"b" * 32
ADDRESS = Address("127.0.0.1", 7)

Results = tuple[TlsStream | BaseException, TlsStream | BaseException]


def tls(
    node: str = "n1", *keys: bytes, label: str = "shop", certificate_label: str | None = None
) -> TlsContext:
    """Return the TLS sessions of a node.

    Args:
        certificate_label: The label in its certificate, if it differs from the label it expects.
    """
    numbers = iter(range(1, 1000))
    node_tls = TlsContext(
        Keyring(keys or (A,), label),
        label=certificate_label or label,
        name="orders",
        node=node,
        entropy=lambda size: next(numbers).to_bytes(size, "big"),
    )
    node_tls._label = label
    return node_tls


async def streams() -> tuple[ByteStream, ByteStream]:
    """Return both ends of a connection with a small latency."""
    network = MemoryNetwork(PlainRules(SystemClock(), latency=0.001))
    listener = await network.host("b").listen(ADDRESS)
    ours = await network.host("a").dial(ADDRESS)
    return ours, await listener.accept()


async def handshake(
    dialer: OpenSslSession, acceptor: OpenSslSession, *, head_size: int = 0
) -> Results:
    """Run a handshake; return the stream or the exception of each side."""
    ours, theirs = await streams()
    results: dict[str, TlsStream | BaseException] = {}

    async def run_side(name: str, stream: ByteStream, session: OpenSslSession, size: int) -> None:
        try:
            head = await stream.receive_some(size) if size else b""
            results[name] = await start_tls(stream, session, SystemClock(), head)
        except (DecryptionError, trio.BrokenResourceError) as error:
            results[name] = error
            await stream.aclose()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(run_side, "a", ours, dialer, 0)
        nursery.start_soon(run_side, "b", theirs, acceptor, head_size)
    return results["a"], results["b"]


async def connected() -> tuple[TlsStream, TlsStream]:
    a, b = await handshake(tls("n1").dial(), tls("n2").accept())
    assert isinstance(a, TlsStream)
    assert isinstance(b, TlsStream)
    return a, b


def connected_sessions() -> tuple[OpenSslSession, OpenSslSession]:
    a, b = tls("n1").dial(), tls("n2").accept()
    while not (a.do_handshake() & b.do_handshake()):
        b.feed(a.data_to_send())
        a.feed(b.data_to_send())
    return a, b


def reason_of(result: TlsStream | BaseException) -> str:
    assert isinstance(result, DecryptionError), result
    return result.reason


# Authentication.


async def test_nodes_with_the_same_key_authenticate_each_other(autojump_clock: MockClock) -> None:
    a, b = await handshake(tls("n1").dial(), tls("n2").accept(), head_size=4)

    assert isinstance(a, TlsStream)
    assert isinstance(b, TlsStream)
    assert (a.node_id, b.node_id) == ("n2", "n1")


async def test_certificates_do_not_expire(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(certificates, "_END", datetime(1971, 1, 1, tzinfo=UTC))

    a, b = await handshake(tls("n1").dial(), tls("n2").accept())

    assert isinstance(a, TlsStream)
    assert isinstance(b, TlsStream)


async def test_command_line_is_authenticated_without_a_node_id(autojump_clock: MockClock) -> None:
    _, b = await handshake(tls(certificates.CONTROL).dial(), tls("n2").accept())

    assert isinstance(b, TlsStream)
    assert b.node_id == ""


@pytest.mark.parametrize(
    "outsider",
    [
        lambda: tls("n1", B),
        lambda: tls("n1", label="other"),
        lambda: tls("n1", A, label="shop", certificate_label="other"),
        lambda: tls("n1", A, label="shop", certificate_label="shop/svc"),
    ],
    ids=["key", "label", "name", "longer name"],
)
async def test_outsiders_are_rejected(
    autojump_clock: MockClock, outsider: Callable[[], TlsContext]
) -> None:
    _, at_acceptor = await handshake(outsider().dial(), tls("n2").accept())
    at_dialler, _ = await handshake(tls("n2").dial(), outsider().accept())

    assert not isinstance(at_acceptor, TlsStream)
    assert reason_of(at_dialler) == "unauthenticated"


@pytest.mark.slow
async def test_nodes_connect_during_each_step_of_key_rotation(autojump_clock: MockClock) -> None:
    rings = [(A,), (A, B), (B, A), (B,)]

    for before, after in pairwise(rings):
        for one, other in ((before, after), (after, before), (after, after)):
            a, b = await handshake(tls("n1", *one).dial(), tls("n2", *other).accept())
            assert isinstance(a, TlsStream)
            assert isinstance(b, TlsStream)
    _, apart = await handshake(tls("n1", A).dial(), tls("n2", B).accept())
    assert not isinstance(apart, TlsStream)


def unverified_session(
    server: bool, change: Callable[[ssl.SSLContext], object] = lambda _: None
) -> OpenSslSession:
    """Return a session with a valid certificate that does not verify the peer.

    Args:
        change: Modifies the TLS context, to make the session invalid.
    """
    valid = tls("n1")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if server else ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    seeds = valid._keyring.authorities()
    [(id, seed)] = seeds.items()
    uri = certificates.encrypt_uri(
        certificates.uri_of("shop", "orders", "n1"), valid._keyring, b"n" * 12
    )
    with private_file(
        b"".join(certificates.leaf_certificate(seed, id, uri, secret=b"l" * 32, serial=1))
    ) as path:
        context.load_cert_chain(path)
    context.set_alpn_protocols([ALPN])
    change(context)
    session = OpenSslSession(context, valid._keyring, server=server, label="shop")
    session.do_handshake = lambda: _handshake_without_checks(session)  # type: ignore[method-assign]
    return session


def _handshake_without_checks(session: OpenSslSession) -> bool:
    try:
        session._ssl.do_handshake()
    except ssl.SSLWantReadError:
        return False
    except ssl.SSLError as error:
        raise DecryptionError(str(error)) from error
    return True


def at_most_tls12(context: ssl.SSLContext) -> None:
    context.maximum_version = ssl.TLSVersion.TLSv1_2


def without_alpn(context: ssl.SSLContext) -> None:
    context.set_alpn_protocols(["h2"])


async def test_unverified_session_connects_if_unchanged(autojump_clock: MockClock) -> None:
    _, b = await handshake(unverified_session(False), tls("n2").accept())
    a, _ = await handshake(tls("n2").dial(), unverified_session(True))

    assert isinstance(b, TlsStream)
    assert isinstance(a, TlsStream)


@pytest.mark.parametrize("change", [at_most_tls12, without_alpn])
async def test_older_tls_and_missing_alpn_are_rejected(
    autojump_clock: MockClock, change: Callable[[ssl.SSLContext], object]
) -> None:
    _, at_acceptor = await handshake(unverified_session(False, change), tls("n2").accept())
    at_dialler, _ = await handshake(tls("n2").dial(), unverified_session(True, change))

    assert reason_of(at_acceptor) == "unauthenticated"
    assert reason_of(at_dialler) == "unauthenticated"


async def test_peer_without_certificate_is_rejected(autojump_clock: MockClock) -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.set_alpn_protocols([ALPN])
    session = OpenSslSession(context, Keyring((A,), "shop"), server=False, label="shop")
    session.do_handshake = lambda: _handshake_without_checks(session)  # type: ignore[method-assign]

    _, at_acceptor = await handshake(session, tls("n2").accept())

    assert reason_of(at_acceptor) == "unauthenticated"


async def test_an_outsider_learns_no_names(autojump_clock: MockClock) -> None:
    outsider = unverified_session(False)

    await handshake(outsider, tls("n2").accept())

    certificate = outsider._ssl.getpeercert(binary_form=True)
    assert certificate is not None
    assert b"microos ca" in certificate
    assert not [name for name in (b"shop", b"orders", b"n2") if name in certificate]


# Certificates.


@given(st.text(min_size=1, max_size=40), st.text(max_size=40), st.text("0123abcdef", min_size=1))
def test_certificate_names_round_trip(label: str, name: str, node: str) -> None:
    try:
        (label + name).encode()
    except UnicodeEncodeError:
        return
    uri = certificates.uri_of(label, name, node)

    assert uri.isascii()
    assert certificates.node_of([("URI", uri)], label) == node
    assert certificates.node_of([("URI", certificates.uri_of(label, name, ""))], label) == ""


@pytest.mark.parametrize(
    "names",
    [
        [],
        [("URI", "spiffe://shop/svc/a/node/1"), ("URI", "spiffe://shop/svc/a/node/2")],
        [("URI", "spiffe://shop/svc/a/node/1"), ("DNS", "shop")],
        [("DNS", "spiffe://shop/svc/a/node/1")],
        [("URI", "spiffe://shop/svc/a/node/")],
        [("URI", "spiffe://shop/svc/a/node/1/2")],
        [("URI", "spiffe://shops/svc/a/node/1")],
        [("URI", "spiffe://shop/control/1")],
        [("URI", "https://shop/svc/a/node/1")],
    ],
)
def test_certificate_must_name_exactly_one_node_of_this_cluster(
    names: list[tuple[str, str]],
) -> None:
    with pytest.raises(DecryptionError) as caught:
        certificates.node_of(names, "shop")

    assert caught.value.reason == "unauthenticated"


def test_authority_certificate_is_deterministic() -> None:
    seed = b"s" * 32

    assert certificates.ca_certificate(seed, 7) == certificates.ca_certificate(seed, 7)
    assert certificates.ca_certificate(seed, 7) != certificates.ca_certificate(b"t" * 32, 7)


@given(st.binary(min_size=32, max_size=32), st.integers(0, 2**64 - 1))
@settings(max_examples=30)
def test_certificates_have_a_constant_size(secret: bytes, serial: int) -> None:
    uri = certificates.uri_of("shop", "orders", "f" * 32)

    sizes = {
        len(part)
        for chance, number in ((secret, serial), (b"s" * 32, 1))
        for part in certificates.leaf_certificate(b"s" * 32, 7, uri, secret=chance, serial=number)
    }

    assert len(sizes) == 2
    pem, _ = certificates.leaf_certificate(b"s" * 32, 7, uri, secret=secret, serial=serial)
    assert x509.load_pem_x509_certificate(pem).serial_number == 1 << 64 | serial


# The encrypted stream.


@pytest.mark.slow
@given(
    sent=st.lists(st.integers(1, 3 * limits.KIB) | st.just(70 * limits.KIB), max_size=6),
    response_sizes=st.lists(st.integers(1, 3 * limits.KIB), max_size=6),
    size=st.integers(100, 5000),
)
@settings(max_examples=20)
def test_data_arrives_in_both_directions_concurrently(
    sent: list[int], response_sizes: list[int], size: int
) -> None:
    async def send(stream: TlsStream, sizes: list[int]) -> None:
        for number, count in enumerate(sizes):
            await stream.send_all(bytes([number]) * count)

    async def receive(stream: TlsStream, total: int) -> bytes:
        data = b""
        while len(data) < total:
            part = await stream.receive_some(size)
            assert 0 < len(part) <= size
            data += part
        return data

    async def main() -> None:
        a, b = await connected()
        received: dict[str, bytes] = {}

        async def keep(name: str, work: Awaitable[bytes]) -> None:
            received[name] = await work

        async with trio.open_nursery() as nursery:
            nursery.start_soon(send, a, sent)
            nursery.start_soon(send, b, response_sizes)
            nursery.start_soon(keep, "a", receive(a, sum(response_sizes)))
            nursery.start_soon(keep, "b", receive(b, sum(sent)))
        assert received["b"] == b"".join(bytes([n]) * count for n, count in enumerate(sent))
        assert received["a"] == b"".join(
            bytes([n]) * count for n, count in enumerate(response_sizes)
        )

    trio.run(main, clock=MockClock(autojump_threshold=0))


@pytest.mark.slow
@given(
    sizes=st.lists(st.integers(1, 40) | st.integers(16_000, 40_000), min_size=1, max_size=8),
    size_max=st.sampled_from([30, 16_384, 65_536]),
    ending=st.sampled_from(["nothing", "half a record", "close", "forgery"]),
)
def test_a_read_takes_all_records_that_fit_and_leaves_the_ending_to_the_next(
    sizes: list[int], size_max: int, ending: str
) -> None:
    """A busy node reads each link once per loop iteration, so less would build up a backlog."""
    a, b = connected_sessions()
    messages = [bytes([number]) * size for number, size in enumerate(sizes)]
    for message in messages:
        a.write(message)
    if ending == "close":
        a.end()
    elif ending != "nothing":
        a.write(b"last")
    wire = a.data_to_send()
    endings = {"half a record": b"", "forgery": bytes([wire[-1] ^ 1])}

    b.feed(wire[:-1] + endings.get(ending, wire[-1:]))

    sent = b"".join(messages)
    for start in range(0, len(sent), size_max):
        assert b.read(size_max) == sent[start : start + size_max]
    for _ in range(2):
        if ending == "forgery":
            with pytest.raises(RemoteProtocolError, match="TLS read failed"):
                b.read(size_max)
        else:
            assert b.read(size_max) == (b"" if ending == "close" else None)
    if ending == "half a record":
        b.feed(wire[-1:])
        assert b.read(size_max) == b"last"


async def test_close_is_received_after_all_data(autojump_clock: MockClock) -> None:
    a, b = await connected()

    await a.send_all(b"last words")
    await a.aclose()
    await a.aclose()

    assert await b.receive_some(100) == b"last words"
    assert await b.receive_some(100) == b""
    await b.aclose()
    with pytest.raises(trio.ClosedResourceError):
        await a.send_all(b"more")
    with pytest.raises(trio.ClosedResourceError):
        await a.receive_some(1)


async def test_truncated_stream_raises_broken_resource_error(autojump_clock: MockClock) -> None:
    a, b = await connected()

    await a.send_all(b"and then")
    await a._stream.aclose()

    assert await b.receive_some(100) == b"and then"
    with pytest.raises(trio.BrokenResourceError):
        await b.receive_some(100)


async def test_abort_breaks_the_other_side(autojump_clock: MockClock) -> None:
    a, b = await connected()

    a.abort()
    a.abort()

    with pytest.raises(trio.BrokenResourceError):
        await b.receive_some(100)


async def test_close_does_not_wait_for_a_peer_that_does_not_read(autojump_clock: MockClock) -> None:
    a, _ = await connected()
    with trio.move_on_after(1.0):
        await a.send_all(b"x" * limits.MIB)

    with trio.fail_after(2.0):
        await a.aclose()


async def test_close_waits_only_briefly_for_buffer_space(autojump_clock: MockClock) -> None:
    a, b = await connected()
    room = 64 * limits.KIB
    with trio.move_on_after(1.0):
        await a._stream.send_all(b"x" * room)  # As if a send had filled the whole window.

    with trio.fail_after(2.0):
        await a.aclose()
    with pytest.raises(trio.BrokenResourceError):
        await b.receive_some(100)


@pytest.mark.slow
@given(st.binary(min_size=1, max_size=300), st.booleans())
@settings(max_examples=60)
def test_invalid_handshake_raises_only_tls_error(data: bytes, server: bool) -> None:
    session = tls("n2").accept() if server else tls("n2").dial()
    session.do_handshake()

    for at in range(0, len(data), 7):
        session.feed(data[at : at + 7])
        try:
            assert not session.do_handshake()
        except DecryptionError:
            session.data_to_send()
            break


@pytest.mark.slow
@given(st.binary(min_size=1, max_size=300), st.integers(0, 40))
@settings(max_examples=60)
def test_tampered_records_raise_only_remote_protocol_error(data: bytes, place: int) -> None:
    a, b = connected_sessions()
    a.write(b"valid data")
    record = bytearray(a.data_to_send())
    changed = record[:place] + data + record[place + len(data) :]

    b.feed(bytes(changed))
    received = b""
    try:
        while (part := b.read(1000)) not in (None, b""):
            received += part or b""
    except RemoteProtocolError:
        pass

    assert received in (b"", b"valid data")
    assert received == b"" or changed.startswith(record)


@pytest.mark.slow
@given(st.integers(0, 3), st.integers(0, 5000), st.integers(1, 255))
@settings(max_examples=60)
def test_corrupt_handshake_raises_only_tls_error(flight: int, place: int, flip: int) -> None:
    sides = [tls("n1").dial(), tls("n2").accept()]
    done = [False, False]

    for number in range(6):
        one, other = number % 2, 1 - number % 2
        try:
            done[one] = done[one] or sides[one].do_handshake()
        except DecryptionError:
            return
        data = bytearray(sides[one].data_to_send())
        if number == flight and data:
            data[place % len(data)] ^= flip
        sides[other].feed(bytes(data))
