"""Registers simulated HTTP servers for events."""

import json
from base64 import b64encode
from typing import Any

from microos.testing import Cluster
from tests.support.simulator.http_server import SimulatedHttpServer

KEY = bytes(range(32))
SECRET = f"whsec_{b64encode(KEY).decode()}"


def subscriptions(**changes: Any) -> list[dict[str, Any]]:
    return [{"topics": ["order.*"], "group": "points", "path": "/events", **changes}]


async def register(cluster: Cluster, server: SimulatedHttpServer, **changes: Any) -> None:
    arguments: dict[str, Any] = {
        "service": "points",
        "url": server.url,
        "health": "/healthz",
        "interval": 1,
        "subscriptions": subscriptions(),
        "secret": SECRET,
    }
    await cluster.ask(0, "register", **arguments | changes)


async def wait_received(cluster: Cluster, server: SimulatedHttpServer, value: object) -> None:
    await cluster.wait_until(lambda: value in received(server), within=30)


def received(server: SimulatedHttpServer) -> list[Any]:
    """Return the values of the events that were posted to a server."""
    return [json.loads(each.body)["data"] for each in server.requests if each.method == "POST"]
