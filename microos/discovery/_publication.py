"""Keeps an account from publishing another service's address through Traefik.

Nobody can prove that an address is theirs, so there are two rules:

- Between accounts, the first one keeps a published address, and the second is refused. If both lost
  it, any account could take a service off the proxy by registering its address.
- Administrators and nodes are never refused. An account's instance at one of their addresses is
  left out of Traefik's configuration, whichever came first.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress

import trio

from microos._base.addresses.networks import parse_ip
from microos._base.telemetry.log_record import log_event
from microos._base.types import Address
from microos._kernel.kernel import Kernel
from microos.discovery._instance import Instance
from microos.discovery._registration import Registration, RegistrationKey, parse_address

OPT_IN = "traefik.enable"

LOOKUP_TIMEOUT = 2.0
"""Seconds to wait for host names. Traefik gives up on a poll after five."""


class Publication:
    """Decides which instances Traefik may serve."""

    def __init__(
        self, kernel: Kernel, registrations: Mapping[RegistrationKey, Registration]
    ) -> None:
        self._kernel = kernel
        self._registrations = registrations
        self._holders: dict[Address, dict[RegistrationKey, Registration]] = {}
        self._resolved: dict[Address, Sequence[Address]] = {}
        """The last answer for each host name, so that a DNS outage doesn't expose its server."""
        self._withheld: set[RegistrationKey] = set()
        """The instances that were left out last time, and have been logged."""

    def add(self, registration: Registration) -> None:
        for address in _addresses_of(registration):
            self._holders.setdefault(address, {})[registration.key] = registration

    def remove(self, registration: Registration) -> None:
        for address in _addresses_of(registration):
            del self._holders[address][registration.key]
            if not self._holders[address]:
                del self._holders[address]

    def is_taken(self, new: Registration) -> bool:
        """Return whether an account's registration would newly share a published address.

        Sharing matters if the other registration has another service and another owner, and either
        of them opts in to Traefik. An administrator's opt-in doesn't count, as it wins anyway.
        """
        current = self._registrations.get(new.key)
        if current is not None and current.url == new.url and not _opts_in(new):
            # An unpublished instance may follow its host name to any IP. Otherwise, another account
            # could take it out of rotation by publishing that IP first.
            return False
        for address in _addresses_of(new):
            holders = self._holders.get(address, {})
            old = holders.get(new.key)
            if old is not None and (_opts_in(old) or not _opts_in(new)):
                continue  # It asks for nothing that it doesn't have already.
            for other in holders.values():
                is_foreign = other.service != new.service and other.owner != new.owner
                is_published = _opts_in(new) or (_opts_in(other) and not other.is_admin)
                if is_foreign and is_published:
                    return True
        return False

    async def select(self, servers: Sequence[Instance]) -> list[Instance]:
        """Return the servers that have opted in and may be published."""
        trusted: list[Instance] = []
        candidates: list[tuple[Instance, Registration]] = []
        for server in servers:
            key = server.service, server.name
            if not server.is_registered or self._registrations[key].is_admin:
                trusted.append(server)
            elif _opts_in(server):
                candidates.append((server, self._registrations[key]))

        ports = {registration.address.port for _, registration in candidates}
        services_at = await self._services_by_address(trusted, ports)
        selected = [server for server in trusted if _opts_in(server)]
        withheld = set()
        for server, registration in candidates:
            addresses = _addresses_of(registration)
            services = {name for each in addresses for name in services_at.get(each, ())}
            others = services - {server.service}
            if not others:
                selected.append(server)
                continue
            withheld.add(registration.key)
            if registration.key not in self._withheld:
                log_event(
                    self._kernel.telemetry.emit,
                    "warning",
                    "discovery.instance_unpublished",
                    instance="/".join(registration.key),
                    reason=f"its address belongs to {min(others)!r}; deregister one of the two",
                )
        self._withheld = withheld
        return selected

    async def _services_by_address(
        self, servers: Sequence[Instance], ports: set[int]
    ) -> dict[Address, set[str]]:
        """Return the services at each address. Host names on `ports` also count under their IPs."""
        located = [(parse_address(each.service, each.url), each.service) for each in servers]
        # A failed lookup keeps its last answer, so that a DNS outage doesn't free the address.
        resolved = {address: self._resolved.get(address, ()) for address, _ in located}
        runtime = self._kernel.runtime

        async def resolve(address: Address, service: str) -> None:
            with suppress(OSError):
                resolved[address] = await runtime.network.resolve(
                    address.host, address.port, party=service
                )

        with runtime.clock.timeout(LOOKUP_TIMEOUT):
            async with trio.open_nursery() as nursery:
                for address, service in dict(located).items():
                    if address.port in ports and parse_ip(address.host) is None:
                        nursery.start_soon(resolve, address, service)
        self._resolved = resolved

        services: dict[Address, set[str]] = {}
        for address, service in located:
            for each in (address, *resolved[address]):
                services.setdefault(_canonical(each.host, each.port), set()).add(service)
        return services


def _opts_in(server: Instance | Registration) -> bool:
    return server.labels.get(OPT_IN) == "true"


def _addresses_of(registration: Registration) -> set[Address]:
    address = registration.address
    hosts = address.host, registration.verified_ip or address.host
    return {_canonical(host, address.port) for host in hosts}


def _canonical(host: str, port: int) -> Address:
    """Return one spelling for all that may reach the same server."""
    ip = parse_ip(host)
    if ip is None:
        return Address(host.removesuffix("."), port)
    is_local = ip.is_loopback or ip.is_unspecified
    return Address("localhost" if is_local else str(ip), port)
