"""Traces as a real Zipkin server sees them."""

from collections.abc import Iterator
from contextlib import ExitStack, suppress
from functools import partial
from typing import Any
from urllib.parse import urlsplit

import pytest

import microos
from microos import blocking
from microos._base.telemetry import background_sender
from microos._base.telemetry.span import Span
from microos._base.timing.backoff import Backoff
from microos._kernel.execution.portal.proxy import handle_of
from microos.errors import SettingsError, UnavailableError
from microos.settings import TraceSettings
from microos.trace._export import exporters_of
from tests.support.app import PATIENCE, SETTINGS
from tests.support.processes import eventually
from tests.support.servers.collectors import Zipkin
from tests.support.servers.tcp_proxy import TcpProxy
from tests.support.spans import trace_id_of

pytestmark = [pytest.mark.srv, pytest.mark.java, pytest.mark.xdist_group("zipkin")]


@pytest.fixture(scope="module")
def zipkin(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Zipkin]:
    server = Zipkin(tmp_path_factory.mktemp("zipkin"))
    try:
        server.start()
        yield server
    finally:
        server.kill()


def spans_of(zipkin: Zipkin, trace_id: str) -> list[dict[str, Any]]:
    """Return a trace's spans, except for commits, whose number depends on the topology."""
    traces = zipkin.get(f"traceMany?traceIds={trace_id},1")
    return [span for trace in traces for span in trace if span["name"] != "commit"]


def outline(spans: list[dict[str, Any]], parent: str | None = None, depth: int = 0) -> list[str]:
    """Render the span tree, with one line for each span."""
    lines = []
    for span in sorted(spans, key=lambda span: span["timestamp"]):
        if span.get("parentId") == parent:
            service, kind = span["localEndpoint"]["serviceName"], span.get("kind", "LOCAL")
            mark = " !" if "error" in span["tags"] else ""
            lines += [f"{'  ' * depth}{service} {kind} {span['name']}{mark}"]
            lines += outline(spans, span["id"], depth + 1)
    return lines


@pytest.mark.parametrize("as_clients", [False, True], ids=["members", "clients"])
def test_a_trace_crosses_three_services(zipkin: Zipkin, as_clients: bool) -> None:
    shop, orders, bank, mail = map(microos.Service, ("shop", "orders", "bank", "mail"))

    @bank.rpc
    def charge() -> None:
        raise OSError("the vault is locked")

    @orders.rpc
    def place() -> None:
        node = blocking.current_node()
        with suppress(microos.RemoteError):
            node.call(charge)
        node.events.topic("order.placed", str).publish("o-1")

    @mail.on("order.placed", group="mail", durable=True)
    def confirm(order: str) -> None:
        pass

    def dependencies() -> dict[tuple[str, str], tuple[int, int]]:
        return {
            (link["parent"], link["child"]): (link["callCount"], link.get("errorCount", 0))
            for link in zipkin.get(f"dependencies?endTs={2**42}&lookback={2**42}")
        }

    before = dependencies()
    settings = SETTINGS.replace(trace={"sample": 1.0, "zipkin": f"{zipkin.url}/api/v2/spans"})
    with ExitStack() as stack:
        node = stack.enter_context(blocking.open(shop, settings=settings.replace(name="shop-1")))
        for service in (bank, mail, orders):
            own = settings.replace(name=f"{service.name}-1", client=as_clients)
            other = stack.enter_context(blocking.open(service, seeds=[node.address], settings=own))
            other.wait_ready(PATIENCE)
        eventually(lambda: node.discovery.instances("orders"), "the shop has discovered orders")
        eventually(lambda: other.discovery.instances("bank"), "orders has discovered the bank")
        with microos.span("checkout", error=None) as root:
            node.call(place)
            with pytest.raises(UnavailableError):
                node.call(microos.remote("stock.reserve", returns=int))
        trace_id = trace_id_of(root)
        eventually(lambda: len(spans_of(zipkin, trace_id)) >= 10, "Zipkin has the trace")

    spans = spans_of(zipkin, trace_id)
    assert outline(spans) == [
        "shop LOCAL checkout",
        "  shop CLIENT orders.place",
        "    shop CLIENT attempt orders.place",
        "      orders SERVER orders.place",
        "        orders CLIENT bank.charge !",
        "          orders CLIENT attempt bank.charge !",
        "            bank SERVER bank.charge !",
        "        orders PRODUCER order.placed",
        "          mail CONSUMER mail.confirm",
        "  shop CLIENT stock.reserve !",
    ]
    assert all(
        each["tags"]["node"].startswith(each["localEndpoint"]["serviceName"]) for each in spans
    )
    (failed,) = (each["tags"] for each in spans if "exception.type" in each["tags"])
    assert (failed["exception.type"], failed["exception.message"]) == (
        "OSError",
        "the vault is locked",
    )
    assert "in charge\n" in failed["exception.stacktrace"]
    assert {
        link: (calls - before.get(link, (0, 0))[0], errors - before.get(link, (0, 0))[1])
        for link, (calls, errors) in dependencies().items()
    } == {
        ("shop", "orders"): (1, 0),
        ("orders", "bank"): (1, 1),
        ("orders", "microos-events"): (1, 0),
        ("microos-events", "mail"): (1, 0),
        ("shop", "stock"): (1, 1),
    }


@pytest.mark.parametrize("path", ["", "/zipkin/", "/api/v2"])
def test_a_wrong_path_fails_at_startup(zipkin: Zipkin, path: str) -> None:
    url = zipkin.url.replace("://", "://ann:secret@") + path
    with (
        pytest.raises(SettingsError, match=r"trace\.zipkin: .*/api/v2/spans") as raised,
        blocking.open(settings=microos.Settings.local(trace={"zipkin": url})),
    ):
        pass
    assert "secret" not in str(raised.value)


def trace(number: int) -> list[Span]:
    return [Span(f"ab{number:030x}", "01" * 8, "span", "work", "n", "", 1.767e9, 1.0)]


def test_a_trace_that_is_stored_during_shutdown_is_exported(zipkin: Zipkin) -> None:
    async def store() -> None:
        assert not exporter._stopping.is_set()
        exporter.put(trace(99))

    settings = microos.Settings.local(trace={"zipkin": f"{zipkin.url}/api/v2/spans"})
    with blocking.open(settings=settings) as node:
        inner = handle_of(node)
        (exporter,) = inner.traces._exporters
        inner._kernel.shutdown.on_leave(store)

    eventually(lambda: spans_of(zipkin, trace(99)[0].trace), "Zipkin has the trace")


def test_traces_are_buffered_while_zipkin_is_down(
    zipkin: Zipkin, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> None:
    monkeypatch.setattr(background_sender, "RETRY_BACKOFF", Backoff(0.01, 0.05))
    logged: list[Any] = []
    proxy = TcpProxy(urlsplit(zipkin.url).port or 0)  # A restart would take ten seconds.
    request.addfinalizer(proxy.stop)
    url = f"http://127.0.0.1:{proxy.port}/api/v2/spans"
    (exporter,) = exporters_of(TraceSettings(zipkin=url), lambda _, event: logged.append(event))
    exporter.capacity = 5

    proxy.stop()
    with blocking.open(settings=microos.Settings.local(trace={"zipkin": url})):
        pass  # The outage doesn't keep nodes from starting.
    exporter.put(trace(0))
    eventually(lambda: exporter._consecutive_failures > 10, "it keeps trying")
    for number in range(1, 10):
        exporter.put(trace(number))
    proxy.start()

    for number in range(6):
        eventually(partial(spans_of, zipkin, trace(number)[0].trace), "Zipkin has the trace")
    eventually(lambda: len(logged) == 2, "the loss is logged")
    exporter.stop()
    exporter._thread.join()
    assert [each.event for each in logged] == ["traces.export_failed", "traces.exports_dropped"]
    assert logged[1].fields["count"] == 4
