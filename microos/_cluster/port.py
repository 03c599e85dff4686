"""Chooses the address that a node listens on, and the address that it advertises.

`choose_host` completes `bind` or `advertise` with the local address that routes to the first of:

    1. a seed that is an IP address
    2. a seed that is a name, if it resolves within `LOOKUP_TIMEOUT`
    3. a peer from the previous run, or a sibling worker
    4. the rest of the world (the default route), or else the first interface

A node stays on loopback if its seeds are there, or if it has no secret or join token. `bind` then
takes the first port of the range that is free for both TCP and UDP. If there is none, a worker of
an application server waits for its predecessor to exit.
"""

from __future__ import annotations

import errno
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress

import trio
from msgspec.structs import replace

from microos._base.platform import interface_addresses
from microos._base.types import (
    Address,
    PortRange,
    is_ip_address,
    is_loopback_host,
    is_remote_ip,
    parse_address,
    parse_port_range,
)
from microos._cluster.runtime import Runtime
from microos._net.network import Network, StreamListener, UdpSocket
from microos._net.system import SystemNetwork, source_address
from microos._telemetry.log_record import log_event
from microos.errors import SettingsError, UnavailableError
from microos.settings import Settings
from microos.settings._settings import (
    is_networked,
    peer_hosts,
    port_ranges,
    with_join_token,
    without_first_port,
)

LOOKUP_TIMEOUT = 0.5
"""Seconds that `choose_host` waits for DNS if all of the remote seeds are names."""

OWN_HOST_ALIAS = "127.0.1.1"
"""Debian resolves a host's own name to this address, which says nothing about the cluster."""

ANYWHERE = ("198.51.100.1", "2001:db8:ffff::1")
"""Documentation addresses (RFC 5737, RFC 3849), which normally match only the default route."""

LOOPBACK = {"": "127.0.0.1", "0.0.0.0": "127.0.0.1", "::": "::1"}
"""The loopback address for each `bind` host that leaves the choice of address open."""

BIND_ATTEMPTS = 16
"""The number of ephemeral ports to try when looking for one that is free for both TCP and UDP."""

PORT_TIMEOUT = 20.0
"""Seconds that a worker waits for a port, which is less than gunicorn allows it for starting.

During a reload, the old worker keeps its port until it has finished its requests. Failing instead
would be fatal, because gunicorn shuts down altogether when a worker fails to boot.
"""

PORT_POLL_INTERVAL = 0.1


async def choose_host(
    settings: Settings,
    known_peers: Callable[[], Awaitable[Sequence[Address]]],
    observe: Callable[[str, object], None],
) -> Settings:
    """Return the settings with a host in `bind`, and in `advertise` if `bind` is a wildcard.

    Args:
        known_peers: Returns the addresses of other nodes that are known without DNS.

    Raises:
        SettingsError: If the settings would announce a loopback address to a remote seed.
        UnavailableError: If a seed is remote, but this host has no network address.
    """
    bind, advertise = parse_port_range(settings.bind), parse_port_range(settings.advertise)
    seed = next(filter(is_remote_ip, peer_hosts(settings)), None)
    if seed and is_loopback_host(host := advertise.host or bind.host):
        name = "advertise" if advertise.host else "bind"
        raise SettingsError(
            [
                f"{name}: other machines can't reach this node at {host}, but the seed {seed} is "
                f"not on loopback; remove `{name}` to use the local address that routes to the "
                "seeds, or set it to this machine's network address"
            ]
        )
    if bind.host not in LOOPBACK or (bind.host and advertise.host):
        return settings
    host = LOOPBACK[bind.host]
    if is_networked(settings):
        host = await _find_host(settings, known_peers, observe) or host
    if seed and is_loopback_host(host):
        raise UnavailableError(
            f"this machine has no address that routes to the seed {seed}; start the node after "
            "the network is up, or set `bind` to a local address of the same IP version",
            reason="bind",
        )
    if bind.host:
        return settings.replace(advertise=str(PortRange(host)))
    return settings.replace(bind=str(replace(bind, host=host)))


async def _find_host(
    settings: Settings,
    known_peers: Callable[[], Awaitable[Sequence[Address]]],
    observe: Callable[[str, object], None],
) -> str:
    """Return this machine's address on the cluster's network, or "" to stay on loopback."""
    bind, advertise = port_ranges(settings)

    def route_to(destinations: Iterable[str]) -> str:
        routes = [
            (source, destination)
            for destination in filter(is_remote_ip, destinations)
            if not bind.host or (":" in bind.host) == (":" in destination)
            if is_remote_ip(source := source_address(destination))
        ]
        # A seed must advertise the address that it is listed under. Otherwise prefer IPv4, so that
        # nodes with dual-stack seeds agree on an IP version.
        routes.sort(key=lambda route: (route[0] != route[1], ":" in route[0]))
        return routes[0][0] if routes else ""

    seeds = [host for host in peer_hosts(settings) if not is_loopback_host(host)]
    if host := route_to([*seeds, advertise.host]):
        return host
    names = [seed for seed in seeds if not is_remote_ip(seed)]
    resolved: dict[str, list[str]] = {}

    async def look_up(name: str) -> None:
        with suppress(OSError):
            resolved[name] = [each.host for each in await SystemNetwork().resolve(name, 1)]
            if route_to(resolved[name]):
                nursery.cancel_scope.cancel()

    with trio.move_on_after(LOOKUP_TIMEOUT):  # det: only real nodes choose their host
        async with trio.open_nursery() as nursery:
            for name in names:
                nursery.start_soon(look_up, name)
    found = [host for hosts in resolved.values() for host in hosts]
    if host := route_to(found) or route_to(peer.host for peer in await known_peers()):
        return host
    is_local = all(is_loopback_host(host) and host != OWN_HOST_ALIAS for host in found)
    if is_local and len(resolved) == len(seeds) and not advertise.host:
        return ""
    host = route_to(ANYWHERE) or route_to(interface_addresses())
    # The cause and a wrong guess each have a warning, which names the right setting.
    log_event(
        observe,
        "info",
        "node.address_guessed",
        host=host or LOOPBACK[bind.host],
        seeds=", ".join(seeds),
        advice=(
            "no seed resolved to a routable address in time; if other nodes can't reach this host "
            "address, set `bind` to one that they can"
        ),
    )
    return host


def avoid_seed_port(settings: Settings, *, needs_port: bool) -> Settings:
    """Return a client's settings without the first port, if that may be the address of a seed.

    A client that shares its settings with a daemon would otherwise take the daemon's port whenever
    the daemon is down.

    Raises:
        SettingsError: If the client needs a port and has no other.
    """
    own, advertise = port_ranges(settings)
    first = str(Address(advertise.host or own.host, advertise.first))
    seeds = with_join_token(settings).seeds
    if first not in seeds:
        # A name may lead to this host now or later, and a range can spare a port.
        named_ports = {parse_address(seed).port for seed in seeds if not is_ip_address(seed)}
        if own.first == own.last or advertise.first not in named_ports:
            return settings
    elif needs_port and own.first == own.last:
        name, ports = ("advertise", advertise) if advertise.host else ("bind", own)
        raise SettingsError(
            [
                f"{name}: {first} is the address of a seed, so this client can't serve calls "
                f"there; set `{name}` to another address, or to a range such as "
                f"{_example_range(ports)}"
            ]
        )
    return without_first_port(settings)


async def bind(
    runtime: Runtime, settings: Settings, *, needs_port: bool
) -> tuple[StreamListener, UdpSocket, Address]:
    """Listen on the first free port of `bind`, and return the sockets and the advertised address.

    Args:
        needs_port: Whether other nodes dial this one. If not, any port will do as a last resort.

    Raises:
        UnavailableError: If all ports are in use, or the address doesn't belong to this host.
    """
    clock, (configured, _) = runtime.clock, port_ranges(settings)
    bound = await _bind_free_port(runtime, settings, needs_port=needs_port)
    if bound is None and runtime.is_worker:
        log_event(runtime.observe, "info", "node.awaiting_port", bind=str(configured))
        deadline = clock.now() + PORT_TIMEOUT
        while bound is None and clock.now() < deadline:
            await clock.sleep_until(clock.now() + PORT_POLL_INTERVAL)
            bound = await _bind_free_port(runtime, settings, needs_port=needs_port)
    if bound is None:
        raise UnavailableError(_describe_exhaustion(configured, settings), reason="bind")
    return bound


async def _bind_free_port(
    runtime: Runtime, settings: Settings, *, needs_port: bool
) -> tuple[StreamListener, UdpSocket, Address] | None:
    configured, advertised = port_ranges(settings)
    host = configured.host or LOOPBACK[""]
    ports = list(configured.ports) if configured.first else []
    if not (ports and needs_port):
        ports += [0] * BIND_ATTEMPTS
    for port in ports:
        try:
            listener, udp = await _listen(runtime.network, Address(host, port))
        except OSError as error:
            if error.errno == errno.EADDRINUSE:
                continue
            is_foreign = error.errno == errno.EADDRNOTAVAIL
            raise UnavailableError(
                f"cannot listen on {configured}: {error.strerror or error}; set `bind` to "
                + ("a local IP address" if is_foreign else "a different port"),
                reason="bind",
            ) from error
        bound = listener.address
        if configured.first and not port:
            reason = f"{configured} is in use, but a client without services needs no fixed port"
            log_event(runtime.observe, "info", "node.random_port", port=bound.port, reason=reason)
        public_port = advertised.first + port - configured.first if port else bound.port
        return listener, udp, Address(advertised.host or bound.host, public_port)
    return None


async def _listen(network: Network, address: Address) -> tuple[StreamListener, UdpSocket]:
    listener = await network.listen(address)
    try:
        return listener, await network.udp(listener.address)
    except BaseException:
        listener.close()
        raise


def _describe_exhaustion(bind: PortRange, settings: Settings) -> str:
    if len(bind.ports) > 1 or settings.raft.observer:
        return (
            f"cannot listen on {bind}: every port is in use; widen the range in `bind`, which "
            "needs a port for each process, including old workers that overlap with new ones "
            "during a restart"
        )
    example = _example_range(bind)
    return (
        f"cannot listen on {bind}: the port is in use; stop the process that is using the port, "
        f"or set `bind` to a different port, or to a range such as {example} if several processes "
        "share the setting"
    )


def _example_range(single: PortRange) -> PortRange:
    return replace(single, last=min(single.first + 9, 65535))
