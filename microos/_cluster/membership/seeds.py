"""Resolves the configured seeds, diagnoses their problems, and derives the bootstrap acceptors.

A seed has the form `HOST:PORT`, where the host may be a DNS name that doesn't resolve yet or that
resolves to several addresses. Gossip attempts to join through every resolved address. As long as
any of these addresses doesn't belong to a known member, the names are resolved again in case the
seeds have moved. Bootstrap waits until all names have resolved, because every node must use the
same list of acceptors.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Mapping

import trio

from microos._base.types import Address, is_loopback, parse_address
from microos._cluster.membership.directory import MemberDirectory
from microos._cluster.runtime import Runtime
from microos.gossip.reconnect import JoinOutcome
from microos.settings import Settings


class SeedResolver:
    """Resolves a node's seeds, and passes their addresses to gossip."""

    def __init__(self, runtime: Runtime, settings: Settings, members: MemberDirectory) -> None:
        self._clock = runtime.clock
        self._network = runtime.network
        self._counters = runtime.counters
        self._settings = settings
        self._members = members
        self._found: dict[str, tuple[Address, ...]] = {}
        """The addresses of each seed that has been resolved."""
        self.resolved = trio.Event()
        """Set once all names are resolved."""

    async def resolve(self) -> None:
        """Resolve all seeds, and join through any new addresses."""
        for seed in self._settings.seeds:
            before = self._found.get(seed, ())
            if before and is_literal(seed):
                continue
            address = parse_address(seed)
            try:
                found = tuple(await self._network.resolve(address.host, address.port))
            except OSError:
                self._counters["seeds.unresolved"] += 1
                continue
            if self._members.is_departing:
                return  # Joining now would announce this node as alive again.
            self._found[seed] = found
            known = self.addresses()
            self._members.update_seeds(
                [each for each in found if each not in before],
                [each for each in before if each not in known],
            )
        if len(self._found) == len(self._settings.seeds):
            self.resolved.set()

    async def keep_resolving(self) -> None:
        """Repeat `resolve` while a name is unresolved or a seed is missing."""
        while not self._members.is_departing:
            interval = self._settings.gossip.reconnect_interval
            await self._clock.sleep_until(self._clock.now() + interval)
            if not self.resolved.is_set() or self._members.gossip.core.seeds_missing():
                await self.resolve()

    @property
    def has_names(self) -> bool:
        """Whether any seed is a DNS name, whose addresses may change."""
        return not all(map(is_literal, self._settings.seeds))

    def acceptors(self) -> tuple[Address, ...]:
        """Return the bootstrap acceptors' sorted addresses, or `()` if this node only joins."""
        if self._settings.bootstrap != "seeds" or self._has_single_dns_seed():
            return ()
        return tuple(sorted(self.addresses()))

    def problems(self, me: Address, name: str, missing: Mapping[Address, JoinOutcome]) -> list[str]:
        """Return a description of each known problem with the seeds.

        Args:
            me: This node's address.
            name: This node's name.
            missing: The outcome of the last join attempt for each seed without a live member.
        """
        unresolved = [seed for seed in self._settings.seeds if seed not in self._found]
        found = [f"{seed} does not resolve to an address" for seed in unresolved]
        # Combine seeds that failed for the same reason into one message, and list rejections first.
        alike: dict[str, list[str]] = {}
        for address, attempt in sorted(missing.items(), key=lambda each: not each[1].is_rejection):
            problem = self._problem(attempt, me, name)
            if problem:
                alike.setdefault(problem, []).append(str(address))
        return found + [f"{', '.join(seeds)}: {problem}" for problem, seeds in alike.items()]

    def bootstrap_problems(self, me: Address) -> list[str]:
        """Return the reasons why these seeds can't bootstrap a cluster."""
        if self._settings.bootstrap == "join" and self.addresses() == {me}:
            return [f"the only seed ({me}) is this node's own address; add another node as a seed"]
        if self._settings.bootstrap == "seeds" and self._has_single_dns_seed():
            return [
                "cannot bootstrap a cluster when the only seed is a DNS name; set bootstrap=solo "
                "on one node for its first start"
            ]
        return []

    def _problem(self, attempt: JoinOutcome, me: Address, name: str) -> str:
        """Explain a failed join attempt, or return an empty string if there is nothing to fix."""
        label = self._settings.cluster
        match attempt.outcome:
            case "ok" | "rejected:leave":
                return ""
            case "refused":
                return "connection refused"
            case "reset" if self._settings.secret or self._settings._uses_tokens:
                return "the peer is not configured with a cluster secret, or is not a microos node"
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
                    "authentication failed: the peer uses a different secret, uses a cluster "
                    f"label other than {label!r}, or requires a join token"
                )
            case "rejected:plain":
                return (
                    "the peer requires the cluster secret; set MICROOS_SECRET, or "
                    "MICROOS_JOIN_TOKEN if the cluster uses join tokens"
                )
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
                    f"can't reach (this node advertises {me}); set `bind` and `advertise` to "
                    "network addresses on both, or on neither"
                )
            case "rejected:foreign":
                return "the peer is not a microos node"
            case outcome:
                return f"the peer rejected this node ({outcome.removeprefix('rejected:')})"

    def waiting(self, me: Address, *, seeds_ok: bool) -> str:
        """Describe what this node is waiting for before it can join or bootstrap a cluster.

        Args:
            seeds_ok: Whether all seeds look healthy, in which case the seed list itself may be
                wrong.
        """
        seeds = ", ".join(self._settings.seeds)
        if not seeds and self._settings.raft.observer:
            return "waiting for the worker that owns the shared data directory"
        if self._settings.bootstrap == "join" or self._has_single_dns_seed():
            return f"waiting to join an existing cluster through the seeds {seeds}"
        if seeds_ok and me not in self.acceptors():
            return (
                f"waiting for the seeds {seeds} to bootstrap a cluster; this node is not a seed, "
                "so check that all nodes use the same seed list"
            )
        return f"waiting for a majority of the seeds {seeds}"

    def addresses(self) -> set[Address]:
        """Return all addresses that the seeds have resolved to."""
        return {each for found in self._found.values() for each in found}

    def _has_single_dns_seed(self) -> bool:
        """Return whether the only seed is a DNS name, which may resolve differently per node."""
        return len(self._settings.seeds) == 1 and self.has_names


def is_literal(seed: str) -> bool:
    """Return whether the host in `HOST:PORT` is an IP address or localhost, so needs no DNS."""
    try:
        ipaddress.ip_address(parse_address(seed).host)
    except ValueError:
        return is_loopback(seed)
    return True
