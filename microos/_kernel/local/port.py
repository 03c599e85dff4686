"""Chooses the address that a node listens on, and the address that it advertises.

`choose_host` completes `bind` or `advertise` with the local address that routes to the first of:

    1. a seed that is an IP address
    2. a seed that is a name, if it resolves within `LOOKUP_TIMEOUT`
    3. a peer from the previous run, or the directory's member
    4. the rest of the world (the default route), or else the first interface

A node stays on loopback if its seeds are there, or if it has no secret. `bind` then takes the first
port of the range that is free for both TCP and UDP. If there is none, a worker of an application
server waits for its predecessor to exit.
"""

import errno
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress

import trio
from msgspec.structs import replace

from microos._base.process.platform import interface_addresses
from microos._base.telemetry.log_record import log_event
from microos._base.types import (
    Address,
    PortRange,
    is_ip_address,
    is_loopback_host,
    is_remote_ip,
    parse_address,
    parse_port_range,
)
from microos._kernel.local.runtime import Runtime
from microos._kernel.net.network import Network, StreamListener, UdpSocket
from microos._kernel.net.system import SystemNetwork, source_address
from microos.errors import SettingsError, UnavailableError
from microos.settings import Settings
from microos.settings._settings import (
    is_networked,
    peer_hosts,
    port_ranges,
    without_first_port,
)

LOOKUP_TIMEOUT = 0.5
"""Seconds that `choose_host` waits for DNS if all of the remote seeds are names."""

OWN_HOST_ALIAS = "127.0.1.1"
"""Debian resolves a host's own name to this address, which says nothing about the cluster."""

ANYWHERE = ("198.51.100.1", "2001:db8:ffff::1")
"""Documentation addresses (RFC 5737, RFC 3849), which normally match only the default route."""

WILDCARDS = ("0.0.0.0", "::")

LOOPBACK = {"": "127.0.0.1", "0.0.0.0": "127.0.0.1", "::": "::1"}
"""The loopback address for each `bind` host that leaves the choice of address open."""

ANY_PORT = 0
"""The port number that lets the operating system choose."""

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
    bind = parse_port_range(settings.bind)
    advertise = parse_port_range(settings.advertise)

    # A node that announces a loopback address could never be reached by a remote seed.
    remote_seed = next(filter(is_remote_ip, peer_hosts(settings)), None)
    configured_host = advertise.host or bind.host
    if remote_seed and is_loopback_host(configured_host):
        setting = "advertise" if advertise.host else "bind"
        raise SettingsError(
            [
                f"{setting}: other machines can't reach this node at {configured_host}, but the "
                f"seed {remote_seed} is not on loopback; remove `{setting}` to use the local "
                "address that routes to the seeds, or set it to this machine's network address"
            ]
        )

    is_wildcard = bind.host in WILDCARDS
    if bind.host and not is_wildcard:
        return settings  # `bind` already names a specific address.
    if is_wildcard and advertise.host:
        return settings  # A wildcard only needs a host to advertise, and it has one.

    if is_networked(settings):
        host = await _find_host(settings, known_peers, observe)
    else:
        host = LOOPBACK[bind.host]
    if remote_seed and is_loopback_host(host):
        raise UnavailableError(
            f"this machine has no address that routes to the seed {remote_seed}; start the node "
            "after the network is up, or set `bind` to a local address of the same IP version",
            reason="bind",
        )

    # A wildcard keeps listening on all interfaces, so the host is only advertised.
    if is_wildcard:
        return settings.replace(advertise=str(PortRange(host)))
    return settings.replace(bind=str(replace(bind, host=host)))


async def _find_host(
    settings: Settings,
    known_peers: Callable[[], Awaitable[Sequence[Address]]],
    observe: Callable[[str, object], None],
) -> str:
    """Return this machine's address on the cluster's network, or else a loopback address."""
    bind, advertise = port_ranges(settings)
    seeds = [host for host in peer_hosts(settings) if not is_loopback_host(host)]

    # Try the destinations in the order of the module's docstring, starting with IP addresses.
    if host := _route_to([*seeds, advertise.host], bind):
        return host

    resolved = await _resolve([seed for seed in seeds if not is_remote_ip(seed)], bind)
    seed_hosts = [host for hosts in resolved.values() for host in hosts]
    if host := _route_to(seed_hosts, bind):
        return host

    peers = await known_peers()
    if host := _route_to([peer.host for peer in peers], bind):
        return host

    # Nothing has a route. Stay on loopback if that is where all the seeds are. A seed that hasn't
    # resolved may well be remote, so it rules this out.
    have_all_resolved = len(resolved) == len(seeds)
    is_local_cluster = have_all_resolved and all(map(_implies_local_cluster, seed_hosts))
    if is_local_cluster and not advertise.host:
        return LOOPBACK[bind.host]
    return _guess_host(bind, seeds, observe)


def _guess_host(
    bind: PortRange, seeds: Sequence[str], observe: Callable[[str, object], None]
) -> str:
    """Log and return the address of the default route, of the first interface, or of loopback."""
    routable = _route_to(ANYWHERE, bind) or _route_to(interface_addresses(), bind)
    host = routable or LOOPBACK[bind.host]
    # This is no warning, because an unresolved seed and a wrong guess each have one of their own.
    log_event(
        observe,
        "info",
        "node.address_guessed",
        host=host,
        seeds=", ".join(seeds),
        advice=(
            "no seed resolved to a routable address in time; if other nodes can't reach this host "
            "address, set `bind` to one that they can"
        ),
    )
    return host


def _route_to(destinations: Iterable[str], bind: PortRange) -> str:
    """Return the best local address that routes to one of the remote IP addresses, or ""."""
    routes = []
    for destination in filter(is_remote_ip, destinations):
        if bind.host and _is_ipv6(bind.host) != _is_ipv6(destination):
            continue  # The wildcard in `bind` has settled the IP version.
        source = source_address(destination)
        if is_remote_ip(source):
            routes.append((source, destination))
    if not routes:
        return ""
    best_source, _ = min(routes, key=_route_rank)
    return best_source


def _route_rank(route: tuple[str, str]) -> tuple[bool, bool]:
    # A seed must advertise the address that it is listed under. Otherwise prefer IPv4, so that
    # nodes with dual-stack seeds agree on an IP version.
    source, destination = route
    return source != destination, _is_ipv6(source)


def _implies_local_cluster(seed_host: str) -> bool:
    return is_loopback_host(seed_host) and seed_host != OWN_HOST_ALIAS


def _is_ipv6(host: str) -> bool:
    return ":" in host


async def _resolve(names: Sequence[str], bind: PortRange) -> dict[str, list[str]]:
    """Look up names concurrently, until one has a route or `LOOKUP_TIMEOUT` has passed."""
    resolved: dict[str, list[str]] = {}

    async def look_up(name: str) -> None:
        with suppress(OSError):
            addresses = await SystemNetwork().resolve(name, 1)  # Any port will do.
            resolved[name] = [address.host for address in addresses]
            if _route_to(resolved[name], bind):
                nursery.cancel_scope.cancel()

    with trio.move_on_after(LOOKUP_TIMEOUT):  # det: only real nodes choose their host
        async with trio.open_nursery() as nursery:
            for name in names:
                nursery.start_soon(look_up, name)
    return resolved


def avoid_seed_port(settings: Settings, *, needs_port: bool) -> Settings:
    """Return a client's settings without the first port, if that may be the address of a seed.

    A client that shares its settings with a daemon would otherwise take the daemon's port whenever
    the daemon is down.

    Raises:
        SettingsError: If the client needs a port and has no other.
    """
    bind, advertise = port_ranges(settings)
    first_address = str(Address(advertise.host or bind.host, advertise.first))
    has_spare_ports = bind.first != bind.last
    seeds = settings.seeds

    if first_address in seeds:
        # Giving up its only port leaves the client with a random one, which won't do if
        # others have to dial it.
        if needs_port and not has_spare_ports:
            raise _seed_port_error(first_address, bind, advertise)
        return without_first_port(settings)

    # A seed that is a name may still lead to this host, now or later. That is only a possibility,
    # so its port is avoided only if the range has others.
    named_ports = {parse_address(seed).port for seed in seeds if not is_ip_address(seed)}
    if has_spare_ports and advertise.first in named_ports:
        return without_first_port(settings)
    return settings


def _seed_port_error(address: str, bind: PortRange, advertise: PortRange) -> SettingsError:
    name = "advertise" if advertise.host else "bind"
    example = _example_range(advertise if advertise.host else bind)
    return SettingsError(
        [
            f"{name}: {address} is the address of a seed, so this client can't serve "
            f"calls there; set `{name}` to another address, or to a range such as {example}"
        ]
    )


async def bind(
    runtime: Runtime, settings: Settings, *, needs_port: bool
) -> tuple[StreamListener, UdpSocket, Address]:
    """Listen on the first free port of `bind`, and return the sockets and the advertised address.

    Args:
        needs_port: Whether other nodes dial this one. If not, any port will do as a last resort.

    Raises:
        UnavailableError: If all ports are in use, or the address doesn't belong to this host.
    """
    clock = runtime.clock
    configured, _ = port_ranges(settings)
    bound = await _bind_free_port(runtime, settings, needs_port=needs_port)
    if bound is None and runtime.is_worker:
        log_event(runtime.observe, "info", "node.awaiting_port", bind=str(configured))
        deadline = clock.now() + PORT_TIMEOUT
        while bound is None and clock.now() < deadline:
            await clock.sleep(PORT_POLL_INTERVAL)
            bound = await _bind_free_port(runtime, settings, needs_port=needs_port)
    if bound is None:
        # A directory's member gets the first port of the range, and its clients share the rest.
        is_rest_of_range = runtime.workers is not None and settings.client
        problem = _describe_exhaustion(configured, is_rest_of_range=is_rest_of_range)
        raise UnavailableError(problem, reason="bind")
    return bound


async def _bind_free_port(
    runtime: Runtime, settings: Settings, *, needs_port: bool
) -> tuple[StreamListener, UdpSocket, Address] | None:
    """Try each port once, and return what `bind` does, or None if all are in use."""
    configured, advertised = port_ranges(settings)
    host = configured.host or LOOPBACK[""]

    has_fixed_ports = configured.first != ANY_PORT
    random_ports = [ANY_PORT] * BIND_ATTEMPTS
    if not has_fixed_ports:
        ports = random_ports
    elif needs_port:
        ports = list(configured.ports)
    else:
        ports = [*configured.ports, *random_ports]

    for port in ports:
        try:
            listener, udp = await _listen(runtime.network, Address(host, port))
        except OSError as error:
            if error.errno == errno.EADDRINUSE:
                continue
            raise _bind_error(configured, error) from error

        # The port is ours. Work out under which address the other nodes reach it.
        bound = listener.address
        if port != ANY_PORT:
            # The two ranges correspond port by port, as in a container's port mapping.
            public_port = advertised.first + (port - configured.first)
        else:
            public_port = bound.port
            if has_fixed_ports:
                _log_random_port(runtime, configured, bound.port)
        return listener, udp, Address(advertised.host or bound.host, public_port)
    return None


def _log_random_port(runtime: Runtime, configured: PortRange, port: int) -> None:
    reason = f"{configured} is in use, but a client without services needs no fixed port"
    log_event(runtime.observe, "info", "node.random_port", port=port, reason=reason)


def _bind_error(bind: PortRange, error: OSError) -> UnavailableError:
    remedy = "a local IP address" if error.errno == errno.EADDRNOTAVAIL else "a different port"
    return UnavailableError(
        f"cannot listen on {bind}: {error.strerror or error}; set `bind` to {remedy}", reason="bind"
    )


async def _listen(network: Network, address: Address) -> tuple[StreamListener, UdpSocket]:
    listener = await network.listen(address)
    try:
        return listener, await network.udp(listener.address)
    except BaseException:
        listener.close()
        raise


def _describe_exhaustion(bind: PortRange, *, is_rest_of_range: bool) -> str:
    if len(bind.ports) > 1 or is_rest_of_range:
        return (
            f"cannot listen on {bind}: every port is in use; widen the range in `bind`, which "
            "needs a port for each process, including the agent, and old workers that overlap with "
            "new ones during a restart"
        )
    example = _example_range(bind)
    return (
        f"cannot listen on {bind}: the port is in use; stop the process that is using the port, "
        f"or set `bind` to a different port, or to a range such as {example} if several processes "
        "share the setting"
    )


def _example_range(single: PortRange) -> PortRange:
    return replace(single, last=min(single.first + 9, 65535))
