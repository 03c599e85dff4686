"""Whoever may register an instance can't reach, replace or read anything else with that right."""

from typing import Any

import pytest
from msgspec.structs import replace

from microos._admin.operations import operations
from microos._admin.web.endpoint import HttpCaller
from microos._base import limits
from microos._base.security.scopes import ADMIN, ADMIN_READ
from microos.discovery._registration import Registration, validate
from microos.errors import LimitError, UnauthorizedError
from microos.settings import DiscoverySettings
from tests.support.access import denied
from tests.support.scenarios import policies
from tests.support.scenarios.joining import form_cluster, join_client
from tests.support.simulator.http_server import SimulatedHttpServer, set_addresses
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim]

NETWORKS = DiscoverySettings(allowed_networks=("10.9.0.0/24",))
SETTINGS = replace(policies.SETTINGS, discovery=NETWORKS)
INSIDE, OUTSIDE = "http://10.9.0.1:8080", "http://169.254.169.254:8080"
SCOPE = "microos:register:points"


async def account(cluster: Cluster, name: str, scope: str) -> str:
    secret = await cluster[0].auth.accounts.create(name, scopes=[scope])
    return (await cluster[0].auth.issue(name, secret)).access_token


@pytest.mark.parametrize(
    "fields",
    [
        {"service": "microos.kv"},
        {"service": "db.shop"},
        {"service": "points@tenant"},
        {"url": "http://10.9.0.1\\.evil"},
        {"url": "http://10.9.0.1\n"},
        {"url": "http://10.9.0.1/#"},
        {"url": "http://a..b"},
        {"url": "gopher://10.9.0.1:70"},
        {"labels": {"url": OUTSIDE}},
        {"labels": {str(number): "x" * 100 for number in range(100)}},
        {"version": "\x1b[2J"},
        {"health": "@evil/"},
        {"health": "/a\\b"},
        {"health": "/ HTTP/1.1\r\n"},
        {"interval": 0.01},
        {"ttl": float("nan")},
    ],
)
def test_malformed_registrations_are_refused(fields: dict[str, Any]) -> None:
    valid = Registration("points", "a", INSIDE)
    validate(valid)
    with pytest.raises((ValueError, LimitError)):
        validate(replace(valid, **fields))


@pytest.mark.repetitive
@pytest.mark.parametrize("entry", [0, 1], ids=["member", "client"])
def test_an_account_is_confined_to_its_service_its_instances_and_the_allowed_networks(
    entry: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "REGISTRATIONS_PER_OWNER", 2)
    monkeypatch.setattr(limits, "REGISTRATIONS_MAX", 3)

    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster)
        ann, bob = await account(cluster, "ann", SCOPE), await account(cluster, "bob", SCOPE)
        root = await account(cluster, "root", ADMIN)
        reader = await account(cluster, "reader", ADMIN_READ)
        await join_client(cluster, 1)

        async def ask(name: str, token: str, **arguments: Any) -> Any:
            kernel = cluster[entry]._kernel
            caller = HttpCaller(cluster[entry], kernel.runtime.clock, kernel.access, 5.0, token)
            return await operations()[name].invoke(caller, {"service": "points", **arguments})

        async def put(token: str, id: str, url: str = INSIDE, **arguments: Any) -> None:
            await ask("register", token, id=id, url=url, **{"ttl": 60.0, **arguments})

        await put(ann, "a")
        await put(root, "r", OUTSIDE)
        await denied(put(ann, "x", service="points2"), put(reader, "x", service="read"))
        await denied(put("", "x", service="read"))
        await denied(put(bob, "a"), put(ann, "r"), put(ann, "r", OUTSIDE))
        await denied(ask("deregister", bob, id="a"), ask("deregister", ann, id="r"))
        with pytest.raises(UnauthorizedError, match=r"discovery\.allowed_networks"):
            await put(ann, "a", OUTSIDE)

        await put(ann, "b")
        with pytest.raises(LimitError, match="an identity may"):
            await put(ann, "c")
        with pytest.raises(LimitError, match="a cluster may"):
            await put(bob, "c")
        assert await ask("deregister", ann, id="b")
        assert await ask("deregister", root, id="r")
        records = await cluster.ask(0, "audit")
        actors = [each["actor"] for each in records if each["action"] == "deregister instance"]
        assert actors == ["root", "ann"]

        # A name is followed within the allowed networks, but nobody follows it out of them.
        async def expect(url: str, health: str) -> None:
            def listed() -> list[tuple[str, str]]:
                return [(i.url, i.health) for i in cluster[entry].discovery.instances("points")]

            await cluster.wait_until(lambda: listed() == [(url, health)], 4.0, f"{url} {health}")

        moved = await SimulatedHttpServer(cluster, "10.9.0.2").start()
        victim = await SimulatedHttpServer(cluster, "169.254.169.254").start()
        set_addresses(cluster, "rebind", "10.9.0.1")
        await put(ann, "a", "http://rebind:8080", ttl=None, health="/", interval=1.0)
        set_addresses(cluster, "rebind", "10.9.0.1", "10.9.0.2")
        await expect(moved.url, "passing")
        set_addresses(cluster, "rebind", "169.254.169.254")
        await expect(moved.url, "critical")
        assert victim.connections == 0

    run_cluster(scenario, 2, settings=SETTINGS, first=0)
