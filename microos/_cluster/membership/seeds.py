"""Resolves the configured seeds, diagnoses their problems, and derives the bootstrap acceptors.

A seed has the form `HOST:PORT`, where the host may be a DNS name that doesn't resolve yet or that
has several addresses. Gossip joins through every address found. As long as any of them has no known
member, the names are resolved again in case the seeds have moved. Bootstrap waits until all names
have resolved, because every node must use the same list of acceptors.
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
            known = self._addresses()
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
        return tuple(sorted(self._addresses()))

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
        if self._settings.bootstrap == "join" and self._addresses() == {me}:
            return [f"the only seed {me} is this node itself; add another node as a seed"]
        if self._settings.bootstrap == "seeds" and self._has_single_dns_seed():
            return [
                "a cluster cannot be created with a single DNS name as its only seed; start one "
                "node with bootstrap=solo once"
            ]
        return []

    def _problem(self, attempt: JoinOutcome, me: Address, name: str) -> str:
        """Explain a failed join attempt, or return an empty string if there is nothing to fix."""
        label = self._settings.cluster
        match attempt.outcome:
            case "ok" | "rejected:leave":
                return ""
            case "refused":
                return "nothing is listening there"
            case "reset" if self._settings.secret or self._settings._uses_tokens:
                return "the node there has no cluster secret, or it is not a microos node"
            case "reset":
                return "the peer closed the connection"
            case "timeout":
                return "no response"
            case "failed":
                return "cannot be reached"
            case "rejected:name":
                if attempt.holder == me:
                    return (
                        f"the name {name!r} is still held by the previous process at this address"
                    )
                return (
                    f"the name {name!r} is taken by the node at {attempt.holder}; "
                    "choose another name"
                )
            case "rejected:cluster":
                return f"the node there has a cluster label other than {label!r}"
            case "rejected:unauthenticated":
                return (
                    "the node there has a different secret, or a cluster label other than "
                    f"{label!r}, or it requires a join token"
                )
            case "rejected:plain":
                return (
                    "the node there requires the cluster secret; set MICROOS_SECRET, or "
                    "MICROOS_JOIN_TOKEN if its cluster uses join tokens"
                )
            case "rejected:other_cluster":
                return (
                    "the node there belongs to another cluster, which was created separately; keep "
                    "one of them: save the data of the other with `microos backup --stale`, and "
                    "start its nodes with empty data directories"
                )
            case "rejected:self":
                return (
                    "this is the node itself, or another node that uses the same `advertise` "
                    "address or a copy of its data directory"
                )
            case "rejected:foreign":
                return "the process there is not a microos node"
            case outcome:
                return f"rejected this node ({outcome.removeprefix('rejected:')})"

    def waiting(self, me: Address, *, seeds_ok: bool) -> str:
        """Describe what this node is waiting for before it can join or bootstrap a cluster.

        Args:
            seeds_ok: Whether all seeds look healthy, in which case the seed list itself may be
                wrong.
        """
        seeds = ", ".join(self._settings.seeds)
        if not seeds and self._settings.raft.observer:
            return "waiting for the worker that holds the shared directory"
        if self._settings.bootstrap == "join" or self._has_single_dns_seed():
            return f"waiting for a cluster at one of the seeds {seeds}"
        if seeds_ok and me not in self.acceptors():
            return (
                f"waiting for the seeds {seeds} to create a cluster; this node is not one of them, "
                "and all nodes need the same list"
            )
        return f"waiting for a majority of the seeds {seeds}"

    def _addresses(self) -> set[Address]:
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
