"""What Traefik is told, and who may ask."""

from typing import Any

import pytest
from starlette.testclient import TestClient

import microos.http
from microos.testing import eventually, nodes

ENABLED = {"traefik.enable": "true"}


@pytest.mark.slow
def test_traefik_gets_the_splits_of_the_services_that_opt_in() -> None:
    with nodes(3, accounts={}) as members:
        node = members[0]
        for port, (member, version) in enumerate(zip(members, "112", strict=True), 1):
            member.discovery.announce("web", version=version, port=port, labels=ENABLED)
        node.discovery.announce("private", port=4)
        node.discovery.announce("a`) || Host(`b", labels=ENABLED | {"url": "http://c/base"})
        login = "traefik", node.auth.accounts.create("traefik", scopes=["microos:service:read"])
        other = "other", node.auth.accounts.create("other", scopes=["shop"])
        client = TestClient(microos.http.create_app(node))

        def configuration(query: str = "") -> Any:
            return client.get(f"/api/v1/traefik{query}", auth=login).json()["http"]

        def weights() -> list[int]:
            servers = configuration()["services"]["web"]["loadBalancer"]["servers"]
            return [each["weight"] for each in servers]

        node.routes.split("web", {"2": 0.1})
        eventually(lambda: weights() == [450_000, 450_000, 100_000], "the canary has a tenth")
        node.routes.split("web", {"2": 0.0})
        eventually(lambda: weights() == [500_000, 500_000], "the canary is left out")

        hostile, web = configuration()["routers"].values()
        assert "Host(" not in hostile["rule"]
        assert "PathRegexp" in hostile["rule"] and "PathRegexp" not in web["rule"]
        (server,) = configuration()["services"][hostile["service"]]["loadBalancer"]["servers"]
        assert server["preservePath"]
        assert "routers" not in configuration("?routers=false")

        assert client.get("/api/v1/traefik", auth=other).status_code == 403
        assert client.get("/api/v1/traefik", auth=("traefik", "wrong")).is_client_error
        assert client.get("/api/v1/services", auth=login).is_client_error
