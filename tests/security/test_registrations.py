"""Whoever may register an instance can't reach, replace or read anything else with that right."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace
from tests.support.scenarios.untrusted_clients import join_client

from microos import Service
from microos._base import limits
from microos._base.codec import encode
from microos._base.security.access import ADMIN, ADMIN_READ, AuditContext
from microos._node.admin.operations import operations
from microos._node.internals import features_of
from microos._node.web.endpoint import HttpCaller
from microos.discovery._registration import Registration, validate
from microos.discovery._registry import REGISTER
from microos.discovery._state_machine import (
    Deregister,
    DropDeclarers,
    HealthVerdict,
    Register,
    RegistryStateMachine,
)
from microos.errors import LimitError, UnauthorizedError
from microos.settings import DiscoverySettings
from tests.support import attacker
from tests.support.hostile_client import denied
from tests.support.scenarios import admission
from tests.support.simulator.http_server import SimulatedHttpServer, set_addresses
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim]

NETWORKS = DiscoverySettings(allowed_networks=("10.9.0.0/24", "127.0.0.7"))
SETTINGS = replace(admission.SETTINGS, discovery=NETWORKS)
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
@pytest.mark.parametrize("entry", [0, 1], ids=["member", "untrusted"])
def test_an_account_is_confined_to_its_service_its_instances_and_the_allowed_networks(
    entry: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "REGISTRATIONS_PER_OWNER", 2)
    monkeypatch.setattr(limits, "REGISTRATIONS_MAX", 3)

    async def scenario(cluster: Cluster) -> None:
        await admission.form_cluster(cluster)
        ann, bob = await account(cluster, "ann", SCOPE), await account(cluster, "bob", SCOPE)
        root = await account(cluster, "root", ADMIN)
        reader = await account(cluster, "reader", ADMIN_READ)
        await join_client(cluster, 1, "web")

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


@pytest.mark.slow
def test_an_untrusted_client_only_declares_and_judges_what_is_its_own() -> None:
    shared = Service.external("points", INSIDE)
    local = Service.external("local", "http://127.0.0.7:8080", health="/")

    async def scenario(cluster: Cluster) -> None:
        await admission.form_cluster(cluster)
        member = cluster[0]
        await member.wait_ready(5.0)
        context = AuditContext(1, "", "n0")
        other = Registration("other", "a", INSIDE, secret="hunter2", owner="ann", machine="m")
        await member._kernel.log.execute(RegistryStateMachine, Register(other, context), timeout=5)
        await join_client(cluster, 1, "points", "local")
        client = cluster[1]
        await client.wait_ready(10.0)  # This takes the client's own verdict on `local`.
        projection = features_of(client).registry.state_machine.snapshot()
        assert b"other" in projection and b"hunter2" not in projection

        registrations = features_of(member).registry.registrations
        points, other, own = registrations.values()
        for command in (
            Register(own, context),
            Deregister(other.key, True, context),
            DropDeclarers(points.key, points.declarers[:1], replace(context, node=client.name)),
            HealthVerdict(other.key, other.revision, "down", "", 1.0),
            HealthVerdict(own.key, own.revision, "", "169.254.169.254", 1.0),
        ):
            await denied(client._kernel.log.execute(RegistryStateMachine, command, timeout=5.0))

        drop = DropDeclarers(other.key, own.declarers, replace(context, node=client.name))
        assert not await client._kernel.log.execute(RegistryStateMachine, drop, timeout=5.0)

        async def declare(**fields: Any) -> None:
            await attacker.request(client, member.id, REGISTER, encode(replace(points, **fields)))

        await denied(declare(service="other"), declare(url=OUTSIDE), declare(declarers=()))
        await declare(health="/admin/delete", declarers=own.declarers)
        assert registrations[points.key].health == ""

        # The member's exemption ends with its declaration.
        member.discovery.withdraw("points")
        await cluster.wait_until(lambda: not registrations.get(points.key, points).is_admin, 5.0)
        client.discovery.withdraw("points")
        await cluster.wait_until(lambda: points.key not in registrations, 5.0)

    services = [[shared], [shared, local]]
    run_cluster(scenario, 2, settings=SETTINGS, first=0, services=services.__getitem__)


@pytest.mark.slow
def test_traefik_is_not_sent_to_what_an_untrusted_client_announces() -> None:
    async def scenario(cluster: Cluster) -> None:
        await admission.form_cluster(cluster)
        await join_client(cluster, 3, "points")
        cluster[3].discovery.announce("points", labels={"url": OUTSIDE, "traefik.enable": "true"})
        await cluster.wait_until(lambda: bool(cluster[0].discovery.instances("points")), within=30)

        assert "services" not in (await cluster.ask(0, "traefik"))["http"]

    run_cluster(scenario, 4, settings=SETTINGS, first=0)
