"""Decides whether every seed has answered, and which nodes must therefore agree on a bootstrap.

Silence isn't absence: a seed that doesn't resolve or respond may hold a cluster's data. There are
no acceptors (`bootstrap.py`) until every entry of the list reaches a live node.

A *seed node* is a node that some entry of the list reaches, according to any node's resolver. Nodes
tell the seed nodes whom they reach (`SeedView`), which is how a host that resolves its own name to
127.0.1.1 learns that it is a seed. Votes are counted by node ID, so a node has one vote however
many entries and addresses lead to it, and its promises stay with it when names are swapped.

DNS responses may be partial, stale or different for each resolver, so two groups could each believe
that they are complete. The `SeedList` alone therefore sets a minimum number of acceptors:

    n entries            more than n/2 seed nodes   safe with at most n seed nodes
    bootstrap_expect=N   at least N seed nodes      safe with fewer than 2N seed nodes

Two such groups overlap no matter which name led to which node. Exactly n/2 nodes also suffice if
they include those that advertise the list's IP addresses, because any other half includes them too.
That allows for listing each node by both its name and its address.

The bound on the number of seed nodes is the one assumption about DNS, and no protocol can do
without it: two groups that resolve the same names to their own members, and never hear of each
other, are indistinguishable from two separate deployments. Any evidence of more nodes is used:

- Without `bootstrap_expect`, there are no acceptors while a name reaches several nodes, or while
  more than n seed nodes are alive. A name nominates nobody while it has a silent address beside a
  working one of the same family, which may be a second node. A multi-homed node still nominates
  itself, because none of its own addresses is silent to it.
- With it, each address that DNS lists stands for a node that must answer.
"""

from collections.abc import Collection, Mapping, Sequence

import msgspec

from microos._base.types import Address, NodeId, is_ip_address, is_loopback_host, parse_address
from microos.raft.bootstrap import SeedList, SeedView

_REMEDY = "or set bootstrap_expect to the number of nodes"


class SeedSurvey(msgspec.Struct, frozen=True):
    """What one node currently knows about the seeds at first hand."""

    addresses: Mapping[str, Sequence[Address]]
    """The addresses of each entry that has been resolved."""
    node_at: Mapping[Address, NodeId]
    """The live node that each address leads to, if it is known."""
    live: Mapping[NodeId, Address]
    """The advertised address of every live node that may hold the Raft log, including this one."""
    silent: Collection[Address] = ()
    """The addresses on other hosts that neither accept nor refuse connections."""


class SeedCensus:
    """Combines this node's view of the seeds with those of its peers."""

    def __init__(self, seeds: SeedList) -> None:
        self._seeds = seeds
        self._views: dict[NodeId, SeedView] = {}
        self.view = SeedView(seeds, ())
        """The seed nodes that this node reaches by itself."""
        self.audience: Sequence[NodeId] = ()
        """The nodes that need `view`: the seed nodes, and those behind a name that is in doubt."""
        self.seed_nodes: tuple[NodeId, ...] = ()
        """The live seed nodes, in an order that is the same on every node."""
        self.unanswered: Sequence[str] = seeds.entries
        """The entries, or their individual addresses, that don't lead to a live node."""
        self.problem = ""
        """Why the seed list can't bootstrap a cluster, or an empty string."""

    @property
    def acceptors(self) -> tuple[NodeId, ...]:
        """The seed nodes if none can be missing, and otherwise nobody."""
        if self.unanswered or self.problem or len(self.seed_nodes) < self._seeds.expected:
            return ()
        return self.seed_nodes

    def seeds_of(self, node_id: NodeId) -> SeedList | None:
        """Return the list that a peer is bootstrapping with, or None if it hasn't told us."""
        view = self._views.get(node_id)
        return None if view is None else view.seeds

    def receive(self, view: SeedView, sender: NodeId) -> None:
        """Replace a peer's view, which counts from the next `update` for as long as it is alive."""
        if len(view.nodes) == len(view.seeds.entries):
            self._views[sender] = view

    def update(self, survey: SeedSurvey) -> None:
        """Recompute `view`, `audience`, `seed_nodes`, `unanswered` and `problem`."""
        # Find the nodes that we reach ourselves.
        doubtful = self._doubtful_entries(survey)
        nominated = {
            entry: () if entry in doubtful else _nodes_at(entry, survey)
            for entry in self._seeds.entries
        }
        self.view = SeedView(self._seeds, tuple(nominated.values()))

        # The seed nodes are those that any entry reaches, from here or from one of our peers.
        nodes_by_entry = self._combine_views(survey.live)
        seed_nodes = {node_id for nodes in nodes_by_entry for node_id in nodes}

        # They all get our view. So does the node behind a doubtful name, which may nominate itself.
        doubted_nodes = {node_id for entry in doubtful for node_id in _nodes_at(entry, survey)}
        self.audience = sorted(seed_nodes | doubted_nodes)
        self.seed_nodes = tuple(sorted(seed_nodes, key=lambda node_id: survey.live[node_id]))

        unanswered = []
        for entry, nodes in zip(self._seeds.entries, nodes_by_entry, strict=True):
            if not nodes:
                unanswered.append(entry)
            elif self._seeds.expected:
                unanswered += [f"{entry} at {each.host}" for each in _vacant(entry, survey)]
        self.unanswered = unanswered

        if not self._seeds.expected:
            ambiguity = _ambiguity(nominated, len(seed_nodes))
            self.problem = ambiguity or self._shortfall(doubtful, survey.live)

    def _doubtful_entries(self, survey: SeedSurvey) -> list[str]:
        """Return the entries that nominate nobody, because they may stand for a second node."""
        if self._seeds.expected:
            return []  # With `bootstrap_expect`, a name is allowed to stand for several nodes.
        return [entry for entry in self._seeds.entries if _is_doubtful(entry, survey)]

    def _combine_views(self, live: Mapping[NodeId, Address]) -> list[set[NodeId]]:
        """Return the live nodes that each entry reaches, according to us or any live peer."""
        self._views = {sender: view for sender, view in self._views.items() if sender in live}
        views = [self.view, *(each for each in self._views.values() if each.seeds == self._seeds)]
        reached = []
        for position in range(len(self._seeds.entries)):
            nodes: set[NodeId] = set()
            for view in views:
                nodes.update(view.nodes[position])
            reached.append(live.keys() & nodes)
        return reached

    def _shortfall(self, doubtful: Sequence[str], live: Mapping[NodeId, Address]) -> str:
        """Explain why there are too few seed nodes, unless the others just haven't started yet."""
        if in_doubt := [entry for entry in doubtful if entry in self.unanswered]:
            return (
                f"seeds: some addresses of {', '.join(in_doubt)} don't respond, and may belong to "
                "other nodes; remove them from DNS, or use IP addresses as seeds"
            )
        if self.unanswered or not self._seeds.entries:
            return ""
        half = len(self._seeds.entries) / 2
        count = len(self.seed_nodes)
        if count > half or (count == half and self._are_listed_ips_live(live)):
            return ""
        return f"seeds: several seeds reach the same node; list each node once, {_REMEDY}"

    def _are_listed_ips_live(self, live: Mapping[NodeId, Address]) -> bool:
        """Return whether some entries are IP addresses, and live nodes advertise all of them."""
        literals = {parse_address(entry) for entry in self._seeds.entries if is_ip_address(entry)}
        return bool(literals) and literals <= set(live.values())


def _vacant(entry: str, survey: SeedSurvey) -> list[Address]:
    """Return the addresses of a name that may each stand for a node that hasn't answered."""
    # A dual-stack node is listed in both families, but may only listen in one. We go by the family
    # that lists more nodes or, if they are equal, by the one that works better.
    families: dict[bool, list[Address]] = {False: [], True: []}
    for address in survey.addresses.get(entry, ()):
        families[_is_ipv6(address)].append(address)

    def preference(addresses: list[Address]) -> tuple[int, int]:
        return len(addresses), sum(each in survey.node_at for each in addresses)

    listed = max(families.values(), key=preference)
    if len(listed) == 1 and is_loopback_host(listed[0].host):
        return []  # That is how a host may see its own name, which its peers have resolved for it.
    return [each for each in listed if each not in survey.node_at]


def _nodes_at(entry: str, survey: SeedSurvey) -> tuple[NodeId, ...]:
    addresses = survey.addresses.get(entry, ())
    return tuple(sorted({survey.node_at[each] for each in addresses if each in survey.node_at}))


def _is_doubtful(entry: str, survey: SeedSurvey) -> bool:
    """Return whether a name reaches one node, but may stand for another one that is cut off."""
    addresses = survey.addresses.get(entry, ())
    working = {_is_ipv6(each) for each in addresses if each in survey.node_at}
    silent = {_is_ipv6(each) for each in addresses if each in survey.silent}
    return len(_nodes_at(entry, survey)) == 1 and bool(working & silent)


def _is_ipv6(address: Address) -> bool:
    return ":" in address.host


def _ambiguity(reached: Mapping[str, Collection[NodeId]], count: int) -> str:
    """Explain why there are more seed nodes than entries, or return an empty string."""
    for entry, nodes in reached.items():
        if len(nodes) > 1:
            return f"seeds: {entry} reaches several nodes; give each node its own name, {_REMEDY}"
    if count > len(reached):
        return (
            f"seeds: the {len(reached)} seeds reach {count} nodes, because the nodes resolve them "
            f"differently; correct the DNS records, {_REMEDY}"
        )
    return ""
