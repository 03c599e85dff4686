"""The logs, metrics, checks and spans of clients that joined with a token."""

from __future__ import annotations

from functools import partial
from typing import Any

import pytest
from msgspec.structs import replace
from tests.support.scenarios.admission import SETTINGS, form_cluster
from tests.support.scenarios.untrusted_clients import join_client

from microos._base import limits
from microos._base.codec import encode, encode_in_order
from microos._base.security.access import ADMIN, ADMIN_READ
from microos._kernel.calls.incoming import IncomingCall
from microos._node.admin.operations import operations
from microos._node.admin.registry import AdminCaller
from microos.errors import UnauthorizedError
from microos.metrics import Counter
from microos.metrics._prometheus import render_cluster
from microos.metrics._reporter import METRICS
from microos.metrics._reports import MetricRequest
from microos.metrics._traffic import CHECKPOINT
from microos.service import Service
from microos.settings import AuthSettings
from microos.trace._traces import KEEP
from tests.support import attacker
from tests.support.simulator.scenario import Cluster, run_cluster
from tests.support.spans import trace_id_of

pytestmark = [pytest.mark.sim]


def services(number: int) -> list[Service]:
    web = Service("web")

    @web.check
    async def disk() -> None: ...

    return [web] * (number == 1)


async def start(cluster: Cluster) -> None:
    """Start a member, a client without an account, and a client that may read everything."""
    await form_cluster(cluster)
    secret = await cluster[0].auth.accounts.create("reader", scopes=[ADMIN_READ])
    await join_client(cluster, 1, "web")
    await join_client(cluster, 2, auth=AuthSettings(client_id="reader", client_secret=secret))
    await cluster.sleep(2.0)


@pytest.mark.guarantee("untrusted-clients", "Tokens, messages and telemetry")
def test_clients_report_to_authorized_readers_without_seeing_their_tokens() -> None:
    async def scenario(cluster: Cluster) -> None:
        await start(cluster)
        member, web, reader = cluster.nodes
        handlers, tokens = web._kernel.calls._handlers, set[str]()

        def spy(handler: Any, call: IncomingCall) -> Any:
            tokens.add(call.token)
            return handler(call)

        handlers |= {name: partial(spy, handler) for name, handler in handlers.items()}
        secret = await member.auth.accounts.create("root", scopes=[ADMIN])
        token = (await member.auth.issue("root", secret)).access_token

        with pytest.raises(UnauthorizedError):
            await web.logs.read()  # The policy is off, but a client always needs the scope.
        await member.auth.policy.set_mode("enforce")
        for node in (member, reader):
            assert not (await node.logs.read()).missing
            assert not (await node.history.read()).missing
            assert len((await node.monitor.statistics()).nodes) == 3
            assert [each.node for each in (await node.monitor.checks()).checks] == [web.name]
            assert (await node.metrics.cluster("microos_ready")).value == 3
        caller = AdminCaller(member, member._kernel.runtime.clock, member._kernel.access, 5, token)
        assert not (await operations()["logs"].invoke(caller, {})).missing
        assert tokens == {""}

    run_cluster(scenario, 3, settings=SETTINGS, services=services, first=0)


def test_a_client_stores_its_own_spans_but_cannot_speak_for_others() -> None:
    async def scenario(cluster: Cluster) -> None:
        await start(cluster)
        member, web, reader = cluster.nodes
        ids = []
        for node in (member, web):
            with (
                pytest.raises(KeyError),
                node._kernel.telemetry.recorder.span("span", "job") as span,
            ):
                raise KeyError
            ids.append(trace_id_of(span))
        await cluster.sleep(4.0)
        theirs, own = [await member.traces._bucket.get(id) or [] for id in ids]
        assert [(each.node, each.service) for each in own] == [(web.name, "web")]
        found = await reader.traces.search(text="KeyError", failed=True)
        assert {each.id for each in found.traces} == {*ids}
        with pytest.raises(UnauthorizedError):
            await web.traces.search(text="KeyError")

        forged = [
            replace(theirs[0], id=f"{number:016x}", service="payments", time=0.0)
            for number in range(limits.TRACE_SPANS_MAX - 1)
        ]
        body = encode({ids[0]: [replace(theirs[0], name="forged"), *forged]})
        await attacker.request(web, member.id, KEEP, body)
        await cluster.sleep(4.0)

        stored = await member.traces._bucket.get(ids[0]) or []
        assert [each for each in stored if each.node != web.name] == theirs
        assert {each.service for each in stored} == {""}
        assert theirs[0] in (await reader.traces.read(ids[0])).spans

        orders = Counter("orders", "Orders.", registry=member._kernel.telemetry.metrics)
        orders.inc(7)
        assert (await reader.metrics.cluster("orders")).value == 7
        orders.reset()
        # The client claims to be the member, first when asked and then in a final report.
        report = member.metrics._reporter._report(MetricRequest("checkpoint"), {})
        orders.inc(7)
        report = replace(report, services=("payments",), group="payments", is_final=True)

        async def impersonate(call: IncomingCall) -> bytes:
            return encode_in_order(report)

        web._kernel.calls._handlers[METRICS] = impersonate
        assert (await member.metrics.cluster("orders")).value == 7
        await attacker.request(web, member.id, CHECKPOINT, encode_in_order(report))
        orders.inc()
        assert (await member.metrics.cluster("orders")).value == 8
        assert "payments" not in render_cluster(
            await member.metrics._reporter.scrape(MetricRequest("scrape"), 1.0)
        )

    run_cluster(scenario, 3, settings=SETTINGS, services=services, first=0)
