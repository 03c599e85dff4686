"""Resolves the configured seeds in the background, and diagnoses their problems.

A seed has the form `HOST:PORT`, where the host may be a DNS name that doesn't resolve yet or that
resolves to several addresses. Gossip attempts to join through every resolved address.

Nothing ever waits for DNS. Literal seeds are usable immediately, and each name has its own task, so
a slow name doesn't delay the others. Names are resolved again periodically in case the seeds have
moved, and keep their last addresses while lookups fail.
"""

import ipaddress
from collections.abc import Mapping, Sequence
from math import inf

import trio

from microos._base.security.user_credential import ADMISSION_ADVICE
from microos._base.timing.clock import next_second
from microos._base.types import Address, is_ip_address, is_loopback, is_remote_ip, parse_address
from microos._kernel.local.local_node import LocalNode
from microos._kernel.membership.directory import MemberDirectory
from microos.gossip.members import MemberState
from microos.gossip.reconnect import SEEDS_MAX, JoinOutcome, Seed
from microos.settings._settings import join_errors

SLOW_LOOKUP = 1.5
"""Seconds after which a name's first lookup is reported like a failed one."""


class SeedResolver:
    """Resolves a node's seeds, and passes their addresses to gossip."""

    def __init__(self, local: LocalNode, members: MemberDirectory) -> None:
        self._local = local
        self._clock = local.runtime.clock
        self._settings = local.settings
        self._members = members
        self.entries = tuple(sorted(set(map(_normalize, local.settings.seeds))))
        """The seeds in a canonical spelling and order, which nodes can compare."""
        self.found: dict[str, Sequence[Address]] = {}
        """The addresses of each entry that has been resolved."""
        self._failed: set[str] = set()
        self._started_at = inf

    def start(self, nursery: trio.Nursery) -> None:
        """Join through the literal seeds, and start resolving the names."""
        self._started_at = self._clock.now()
        for entry in dict.fromkeys(map(_normalize, self._settings.seeds)):
            address = parse_address(entry)
            if address.host == "localhost":  # RFC 6761, §6.3.
                self._update(entry, [Address(ip, address.port) for ip in ("127.0.0.1", "::1")])
            elif is_ip_address(entry):
                self._update(entry, [address])
            else:
                nursery.start_soon(self._keep_resolving, entry)

    async def _keep_resolving(self, entry: str) -> None:
        """Look a name up again and again, until this node leaves the cluster."""
        backoff = Seed(self._clock.now())  # Gossip's record of a seed, used only for its backoff.
        random = self._local.runtime.random(f"seeds/{entry}")
        interval = self._settings.gossip.reconnect_interval
        while not self._members.is_departing:
            await self._resolve(entry)
            now = self._clock.now()
            if self._has_peers() and self._local.cluster_id:
                # This node has joined, so it only checks now and then whether the seeds have moved.
                backoff.reset(now)
                delay = interval
            else:
                # It needs the seeds to join, so it retries as eagerly as gossip dials them.
                delay = backoff.next_delay(now, interval, random)
            await self._wait_for_next_lookup(now + delay)

    async def _wait_for_next_lookup(self, due: float) -> None:
        """Sleep until `due`, but for at most a second while the seeds seem to be down.

        If they restart elsewhere without data, they create a second cluster unless we reach them.
        """
        with self._clock.timeout_at(due):
            while True:
                await self._clock.sleep_until(next_second(self._clock.now()))
                if self._local.cluster_id and self._members.gossip.core.may_seeds_have_moved():
                    return

    async def _resolve(self, entry: str) -> None:
        """Look a name up once, and record its addresses or the failure."""
        runtime = self._local.runtime
        address = parse_address(entry)
        try:
            addresses = await runtime.network.resolve(address.host, address.port)
        except OSError:
            # The name keeps its last addresses, so a DNS outage doesn't remove any seeds.
            runtime.counters["seeds.unresolved"] += 1
            self._failed.add(entry)
        else:
            self._update(entry, addresses[:SEEDS_MAX])

    def _has_peers(self) -> bool:
        alive = [member for member in self._members.all() if member.state is MemberState.ALIVE]
        return len(alive) > 1  # The list includes this node.

    def _update(self, entry: str, found: Sequence[Address]) -> None:
        before = self.addresses()
        self.found[entry] = found
        added = [address for address in found if address not in before]
        self._members.update_seeds(added, sorted(before - self.addresses()))

    @property
    def is_resolving(self) -> bool:
        """Whether the first lookup of some name is still in progress."""
        return any(each not in self.found and each not in self._failed for each in self.entries)

    @property
    def needs_expected_count(self) -> bool:
        """Whether the only seed is a DNS name, which says nothing about the number of nodes."""
        is_single_name = len(self.entries) == 1 and not is_literal(self.entries[0])
        return is_single_name and not self._settings.bootstrap_expect

    def resolution_problem(self) -> str:
        """Describe the names that have never resolved, or return an empty string."""
        if self.is_resolving and self._clock.now() < self._started_at + SLOW_LOOKUP:
            return ""  # Wait for the other lookups, so that one message covers all names.
        names = ", ".join(entry for entry in self.entries if entry not in self.found)
        if not names:
            return ""
        return (
            f"seeds: cannot resolve {names}; check the spelling and this host's DNS, or use IP "
            "addresses in `seeds` (--join, MICROOS_SEEDS)"
        )

    def problems(self, me: Address, name: str, missing: Mapping[Address, JoinOutcome]) -> list[str]:
        """Return a description of each known problem with the seeds.

        Args:
            me: This node's address.
            name: This node's name.
            missing: The outcome of the last join attempt for each seed without a live member.
        """
        problems = []
        if unresolved := self.resolution_problem():
            problems.append(unresolved)

        # A rejection is always worth reporting, but a failure to connect isn't if the same seed has
        # another address that works.
        dispensable = self._dispensable_addresses(missing)
        rejected = [address for address, attempt in missing.items() if attempt.is_rejection]
        failed = [
            address
            for address, attempt in missing.items()
            if not attempt.is_rejection and address not in dispensable
        ]

        loopback_problems = self._loopback_problems(me, failed) if is_loopback(str(me)) else []
        if loopback_problems:
            problems += loopback_problems  # The failed attempts would only be symptoms of these.
        else:
            attempts = {address: missing[address] for address in rejected + failed}
            problems += self._describe_attempts(attempts, me, name)
        return problems

    def _describe_attempts(
        self, attempts: Mapping[Address, JoinOutcome], me: Address, name: str
    ) -> list[str]:
        """Return a message for each distinct problem, which lists the seeds that have it."""
        seeds_by_problem: dict[str, list[str]] = {}
        for address, attempt in attempts.items():
            if problem := self._problem(attempt, me, name):
                seeds_by_problem.setdefault(problem, []).append(str(address))
        return [f"{', '.join(seeds)}: {problem}" for problem, seeds in seeds_by_problem.items()]

    def _dispensable_addresses(self, missing: Mapping[Address, JoinOutcome]) -> set[Address]:
        """Return all addresses of the seeds that have at least one working address.

        It is normal for the others to fail, for example in an unused address family.
        """
        dispensable: set[Address] = set()
        for addresses in self.found.values():
            if any(each not in missing or missing[each].outcome == "ok" for each in addresses):
                dispensable.update(addresses)
        return dispensable

    def _loopback_problems(self, me: Address, failed: Sequence[Address]) -> list[str]:
        """Explain why a node on loopback can't join its cluster, if that is on the network.

        Validation can't detect this, because it reads neither DNS nor the data directory.
        """
        if self._local.was_on_network and self._local.needs_port:
            return [
                f"bind: this node advertises a loopback address ({me}), but its former peers are "
                "on the network; set `bind` and `advertise` to an address that they can reach"
            ]
        remote = [address.host for address in failed if is_remote_ip(address.host)]
        return join_errors(self._settings, min(remote)) if remote else []

    def bootstrap_problems(self, me: Address) -> list[str]:
        """Return the reasons why these seeds can't bootstrap a cluster."""
        if self._settings.bootstrap == "join" and self.addresses() == {me}:
            return [f"the only seed ({me}) is this node's own address; add another node as a seed"]
        if self._settings.bootstrap == "seeds" and self.needs_expected_count and self.found:
            return [
                "cannot bootstrap a cluster when the only seed is a DNS name; set bootstrap_expect "
                "to the number of nodes behind that name"
            ]
        return []

    def _problem(self, attempt: JoinOutcome, me: Address, name: str) -> str:
        """Explain a failed join attempt, or return an empty string if there is nothing to fix.

        `me` and `name` are this node's address and name.
        """
        label = self._settings.cluster
        match attempt.outcome:
            case "ok" | "rejected:leave":
                return ""  # A peer that is shutting down isn't a configuration problem.
            case "refused":
                return "connection refused"
            case "reset" if self._settings.secret:
                return (
                    "the peer is not configured with a cluster secret, runs an incompatible "
                    "release (see the upgrade runbook), or is not a microos node"
                )
            case "reset":
                return "the peer closed the connection"
            case "timeout":
                return "connection timed out"
            case "failed":
                return "connection failed"
            case "rejected:name":
                if attempt.holder == me:
                    return (
                        f"the node name {name!r} is still registered to the previous process at "
                        "this address"
                    )
                return (
                    f"the node name {name!r} is already in use by the node at {attempt.holder}; "
                    "choose a different name"
                )
            case "rejected:cluster":
                return f"the peer's cluster label does not match {label!r}"
            case "rejected:unauthenticated":
                return (
                    "authentication failed: the peer uses a different secret, or a cluster "
                    f"label other than {label!r}"
                )
            case "rejected:plain":
                return "the peer requires the cluster secret; set MICROOS_SECRET"
            case "rejected:other_user":
                return f"the peer seems to belong to another user: {ADMISSION_ADVICE}"
            case "rejected:other_cluster":
                return (
                    "the peer belongs to a separately bootstrapped cluster; choose one cluster to "
                    "keep, back up the other with `microos backup --stale`, and restart that "
                    "cluster's nodes with empty data directories"
                )
            case "rejected:self":
                return (
                    "the address refers to this node, or to a node that uses the same `advertise` "
                    "address or a copy of this node's data directory"
                )
            case "rejected:loopback":
                return (
                    "only one of the two nodes advertises a loopback address, which other machines "
                    f"can't reach (this node advertises {me}); list the seeds by their network "
                    "addresses, and don't use a loopback address in `bind` or `advertise`"
                )
            case "rejected:foreign":
                return "the peer is not a microos node"
            case outcome:
                return f"the peer rejected this node ({outcome.removeprefix('rejected:')})"

    def addresses(self) -> set[Address]:
        """Return all addresses that the seeds have resolved to."""
        return {each for found in self.found.values() for each in found}


def is_literal(seed: str) -> bool:
    """Return whether the host in `HOST:PORT` is an IP address or localhost, so needs no DNS."""
    return is_ip_address(seed) or is_loopback(seed)


def _normalize(seed: str) -> str:
    address = parse_address(seed)
    host = str(ipaddress.ip_address(address.host)) if is_ip_address(seed) else address.host.lower()
    return str(Address(host, address.port))
