"""Several independent clusters in one simulation, which share nothing but time and the network.

    eu-n0 ── HTTP and WebSocket, on the simulated network ──▶ us-n1:8080 ──▶ `peering.server`

The listener stands in for the node's HTTP API, and serves only the peering routes.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from http import HTTPStatus
from itertools import product
from typing import Any

import h11
import trio

from microos._base.types import Address
from microos._node.internals import features_of
from microos._node.node import Node
from microos._peering.messages import MEDIA_TYPE, SOCKET
from microos.testing._accounts import ADMINISTRATOR
from microos.testing._sim.cluster import Cluster, ClusterMachine
from microos.testing._sim.memory_network import WINDOW, MemoryStream
from microos.testing._sim.network import FaultProfile
from microos.testing._sim.simulation import SECOND

HTTP_PORT = 8080

PEERING_TIMEOUT = 30.0
"""Seconds for each step of `Clusters.peer`."""


class NamedCluster(Cluster):
    """A cluster that joins the simulation of the `earlier` ones, and whose nodes serve HTTP."""

    def __init__(self, name: str, earlier: Sequence[Cluster], size: int, **options: Any) -> None:
        self._prefix = f"{name}-"
        self._subnet = len(earlier)
        self._earlier = earlier
        super().__init__(size, **options)

    def _create_simulation(self, seed: int, fault_profile: FaultProfile) -> None:
        if self._earlier:
            first = self._earlier[0]
            self._sim = first._sim
            self._rules = first._rules
            self._hub = first._hub
        else:
            super()._create_simulation(seed, fault_profile)

    async def _run_until_stopped(self, machine: ClusterMachine) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_serve_http, machine)
            await machine.stop.wait()
            nursery.cancel_scope.cancel()


class Clusters:
    """Simulated clusters, with methods that peer them and shape the network between them.

    Tests receive an instance from the `clusters` decorator, so don't instantiate this class.
    Indexing it with a name returns that `Cluster`. A name that doesn't exist raises `KeyError`,
    here and in every method.

    Example:
        >>> @microos.testing.clusters({"eu": (1,), "us": (1,)})
        ... async def test_a_cluster_stands_alone(world):
        ...     world.cut_off("eu")
        ...     await world["eu"][0].config.set("limit", 5)
        >>> test_a_cluster_stands_alone()
    """

    def __init__(self, clusters: Mapping[str, Cluster]) -> None:
        self._clusters = clusters
        self._first = next(iter(clusters.values()))
        self._credentials: dict[tuple[str, str], str] = {}

    def __getitem__(self, name: str) -> Cluster:
        return self._clusters[name]

    def urls(self, name: str) -> list[str]:
        """Return the URL at which each of a cluster's machines serves its exports, while it runs.

        Args:
            name: The cluster's name.
        """
        return [f"http://{machine.ip}:{HTTP_PORT}" for machine in self[name]._machines]

    async def peer(
        self,
        importer: str,
        provider: str,
        *,
        services: Sequence[str] = (),
        failover: Sequence[str] = (),
        topics: Sequence[str] = (),
    ) -> None:
        """Let one cluster use another, as `microos peering export` and `microos peering add` do.

        This returns once every running node of the importer has discovered those of the services
        that the provider is running. Cancelling it can leave the export without its import.

        Args:
            importer: The name of the cluster that makes the calls and receives the events.
            provider: The name of the cluster that exports them.
            services: The names of the services. There are none by default.
            failover: The names of further services, which are stateless, so that the importer's
                calls may fail over to the provider. There are none by default.
            topics: Topics or patterns, such as `order.*`. There are none by default.

        Raises:
            TypeError: If one of the lists is a single string.
            MicroosError: If either command fails.
            AssertionError: If the services aren't discovered within 30 seconds.
        """
        lists = {"services": services, "failover": failover, "topics": topics}
        for argument, names in lists.items():
            if isinstance(names, str):
                raise TypeError(f"{argument} must be a list of names; pass {argument}=[{names!r}]")
        services = list(dict.fromkeys([*services, *failover]))
        shared = {"services": services, "topics": list(topics)}
        export = await _ask(self[provider], "peering.export", name=importer, **shared)
        # Repeating an export doesn't reveal its credential again.
        self._credentials[importer, provider] = (
            export["credential"] or self._credentials[importer, provider]
        )
        await _ask(
            self[importer],
            "peering.add",
            name=provider,
            urls=self.urls(provider),
            credential=self._credentials[importer, provider],
            failover=list(failover),
            allow_http=True,
            **shared,
        )

        def is_discovered(service: str) -> bool:
            return all(_lists(node, service, provider) for node in self[importer].nodes)

        for service in services:
            if _lists(self[provider].nodes[0], service, ""):  # "" is the provider's own cluster.
                what = f"the discovery of {service!r} in {importer!r}"
                await self._first.wait_until(partial(is_discovered, service), PEERING_TIMEOUT, what)

    def set_round_trip(self, a: str, b: str, seconds: float) -> None:
        """Set the distance between two clusters, which at first is the same as within each.

        Args:
            a: The first cluster's name.
            b: The second cluster's name.
            seconds: How much longer a round trip takes than within a cluster.
        """
        for link in self._links(a, b):
            self._first._rules.distances[link] = int(seconds * SECOND / 2)

    def cut_off(self, name: str) -> None:
        """Silently discard all packets between a cluster and the others, until `heal` is called.

        Args:
            name: The cluster's name.
        """
        for other in self._clusters:
            if self[other] is not self[name]:
                for link in self._links(name, other):
                    self._first._rules.cut(*link)

    def heal(self) -> None:
        """Undo all cuts, partitions and broken links, as `Cluster.heal` does on any of them."""
        self._first.heal()

    def _links(self, a: str, b: str) -> list[tuple[str, str]]:
        """Return the sender and the receiver of each link between two clusters."""
        ours = [machine.name for machine in self[a]._machines]
        theirs = [machine.name for machine in self[b]._machines]
        return [*product(ours, theirs), *product(theirs, ours)]


def _lists(node: Node, service: str, cluster: str) -> bool:
    instances = node.discovery.instances(service)
    # An imported instance is critical until the first poll, and may offer no endpoint after it.
    return any(
        each.cluster == cluster and (each.endpoints or each.health != "critical")
        for each in instances
    )


async def _ask(cluster: Cluster, operation: str, **arguments: Any) -> Any:
    """Run an admin operation on any running node, as the administrator if there are accounts."""
    number = min(cluster._running_nodes())
    token = cluster.token(ADMINISTRATOR) if cluster._identities else ""
    return await cluster.ask(number, operation, timeout=PEERING_TIMEOUT, token=token, **arguments)


async def _serve_http(machine: ClusterMachine) -> None:
    assert machine.process is not None
    assert machine.node is not None
    listener = await machine.process.network.listen(Address(machine.ip, HTTP_PORT))
    async with trio.open_nursery() as nursery:
        while True:
            nursery.start_soon(_serve_connection, machine.node, await listener.accept())


async def _serve_connection(node: Node, stream: MemoryStream) -> None:
    http = h11.Connection(h11.SERVER)
    # Each response gets a task, so that this one goes on reading and notices if the client leaves.
    async with trio.open_nursery() as nursery:
        with suppress(trio.BrokenResourceError):
            while data := await stream.receive_some(WINDOW):
                http.receive_data(data)
                for event in iter(http.next_event, h11.NEED_DATA):
                    assert event is not h11.PAUSED, "requests must not be pipelined"
                    if isinstance(event, h11.Request):
                        request = event
                        body = b""
                    elif isinstance(event, h11.Data):
                        body += event.data
                    elif request.method == b"GET":
                        await _serve_socket(node, stream, http, request)
                        raise trio.BrokenResourceError  # That was this connection's last request.
                    else:  # The request is complete.
                        nursery.start_soon(_respond, node, stream, http, request, body)
        nursery.cancel_scope.cancel()
    stream.close()


async def _serve_socket(
    node: Node, stream: MemoryStream, http: h11.Connection, request: h11.Request
) -> None:
    from microos._peering.websocket import WebSocket  # Only peerings with services need its extra.

    server = features_of(node).peering.server
    headers = {name.decode(): value.decode() for name, value in request.headers}
    authorization = headers.get("authorization", "")
    status, body = await server.respond(SOCKET, authorization, b"")
    if status == HTTPStatus.OK:
        stream.widen()  # All calls share it, and 64 KiB per round trip would starve them.
        websocket = await WebSocket.accept(stream, request.target.decode(), headers)
        await server.serve(authorization, websocket.receive, websocket.send, trio.Event())
    else:
        await _send_response(stream, http, status, body)


async def _respond(
    node: Node, stream: MemoryStream, http: h11.Connection, request: h11.Request, body: bytes
) -> None:
    action = request.target.decode().rpartition("/")[2]
    authorization = dict(request.headers).get(b"authorization", b"").decode()
    status, body = await features_of(node).peering.server.respond(action, authorization, body)
    await _send_response(stream, http, status, body)


async def _send_response(
    stream: MemoryStream, http: h11.Connection, status: int, body: bytes
) -> None:
    headers = [("content-type", MEDIA_TYPE), ("content-length", str(len(body)))]
    data = http.send(h11.Response(status_code=status, headers=headers))
    data += http.send(h11.Data(body)) + http.send(h11.EndOfMessage())
    if http.our_state is h11.DONE:  # Otherwise, the client has announced that it will close.
        http.start_next_cycle()
    with suppress(trio.BrokenResourceError):
        await stream.send_all(data)
