"""Decides which nodes may vote in a bootstrap, and how many of them make a quorum.

Paxos (`bootstrap.py`) chooses one cluster as long as any two quorums have a node in common. Nodes
can't agree on the seeds' addresses, because DNS responses may be partial, stale or different for
each resolver. They do agree on their configuration, so the size of a quorum comes from the
`SeedList` alone, and DNS only nominates the nodes that may fill it.

A *seed node* is a node that some entry of the list reaches, according to any node's resolver. Nodes
tell the seed nodes whom they reach (`SeedView`), which is how a host that resolves its own name to
127.0.1.1 learns that it is a seed. Votes are counted by node ID, so a node has one vote however
many entries and addresses lead to it, and its promises stay with it when names are swapped.

    n entries            a quorum is more than n/2 seed nodes   safe with at most n seed nodes
    bootstrap_expect=N   a quorum is at least N seed nodes      safe with fewer than 2N seed nodes

In both cases, two quorums together are larger than the set of seed nodes, so they overlap no matter
which name led to which node. If entries are seen to be duplicates, exactly n/2 nodes also suffice,
provided that they include the nodes that advertise the list's IP addresses. Such a quorum overlaps
every majority because of its size, and every other such quorum in those nodes.

The bound on the number of seed nodes is the one assumption about DNS, and no protocol can do
without it: two groups that resolve the same names to their own members, and never hear of each
other, are indistinguishable from two separate deployments. Any evidence of more nodes is used:

- Without `bootstrap_expect`, there is no quorum while a name reaches several nodes, while more than
  n seed nodes are alive, or while at most half of the entries reach a node. A name nominates nobody
  while it has a silent address beside a working one of the same family, which may be a second node.
  A multi-homed node still nominates itself, because none of its own addresses is silent to it.
- With it, a quorum includes every live seed node that the proposer knows of, and more than half of
  the nodes that its DNS responses list. Any number of nodes is therefore safe if their responses
  are complete, even across a partition, or if any two proposers see a live node in common.
"""

from collections.abc import Collection, Mapping, Sequence

import msgspec

from microos._base.types import Address, NodeId, is_ip_address, parse_address
from microos.raft.bootstrap import AcceptorSet, SeedList, SeedView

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
        """The nodes that need `view`: the acceptors, and those behind a name that is in doubt."""
        self.acceptors = AcceptorSet()
        self.problem = ""
        """Why the seed list can't bootstrap a cluster, or an empty string."""

    def receive(self, view: SeedView, sender: NodeId) -> None:
        """Replace a peer's view, which counts from the next `update` for as long as it is alive."""
        if view.seeds == self._seeds and len(view.nodes) == len(view.seeds.entries):
            self._views[sender] = view

    def update(self, survey: SeedSurvey) -> None:
        """Recompute `view`, `audience`, `acceptors` and `problem`."""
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

        if self._seeds.expected:
            quorum, self.problem = self._quorum_by_expectation(len(seed_nodes), survey)
        else:
            quorum, self.problem = self._quorum_by_entries(
                node_count=len(seed_nodes),
                filled_count=sum(1 for nodes in nodes_by_entry if nodes),
                nominated=nominated,
                doubtful=doubtful,
                live=survey.live,
            )
        # The acceptors take turns at proposing, and sorting gives every node the same order.
        by_address = sorted(seed_nodes, key=lambda node_id: survey.live[node_id])
        self.acceptors = AcceptorSet(tuple(by_address), quorum)

    def _doubtful_entries(self, survey: SeedSurvey) -> list[str]:
        """Return the entries that nominate nobody, because they may stand for a second node."""
        if self._seeds.expected:
            return []  # With `bootstrap_expect`, a name is allowed to stand for several nodes.
        return [entry for entry in self._seeds.entries if _is_doubtful(entry, survey)]

    def _combine_views(self, live: Mapping[NodeId, Address]) -> list[set[NodeId]]:
        """Return the live nodes that each entry reaches, according to us or any live peer."""
        self._views = {sender: view for sender, view in self._views.items() if sender in live}
        views = [self.view, *self._views.values()]
        reached = []
        for position in range(len(self._seeds.entries)):
            nodes: set[NodeId] = set()
            for view in views:
                nodes.update(view.nodes[position])
            reached.append(live.keys() & nodes)
        return reached

    def _quorum_by_expectation(self, node_count: int, survey: SeedSurvey) -> tuple[int, str]:
        """Return the quorum size and the `problem` if `bootstrap_expect` is set."""
        expected = self._seeds.expected
        listed = self._listed(survey)
        quorum = max(expected, node_count, listed // 2 + 1)
        if expected <= node_count < quorum:
            return quorum, _surplus(listed)
        return quorum, ""

    def _quorum_by_entries(
        self,
        node_count: int,
        filled_count: int,
        nominated: Mapping[str, Collection[NodeId]],
        doubtful: Sequence[str],
        live: Mapping[NodeId, Address],
    ) -> tuple[int, str]:
        """Return the quorum size and the `problem` if each entry should stand for one node.

        Args:
            node_count: The number of live seed nodes.
            filled_count: The number of entries that reach at least one of them.
            nominated: The nodes that each entry reaches from this node.
            doubtful: The entries that nominate nobody, because they may stand for a second node.
            live: The advertised address of every live node.
        """
        entry_count = len(self._seeds.entries)
        majority = entry_count // 2 + 1

        # If several entries reach the same node, there may be too few nodes for a majority. Exactly
        # half then suffices, provided that it includes the nodes that are listed by IP address.
        # Any other such half includes them too, so two quorums still can't be disjoint.
        has_duplicates = filled_count > node_count
        is_tie = 2 * node_count == entry_count and has_duplicates
        if is_tie and self._are_listed_ips_live(live):
            quorum = node_count
        else:
            quorum = majority

        # While we can't rule out a second cluster, we block the vote by asking for more nodes than
        # there are.
        unattainable = max(quorum, node_count + 1)
        ambiguity = _ambiguity(nominated, node_count)
        if ambiguity:
            return unattainable, ambiguity
        if filled_count < majority or node_count < quorum:
            are_all_filled = entry_count > 0 and filled_count == entry_count
            return unattainable, _shortfall(doubtful, is_filled=are_all_filled)
        return quorum, ""

    def _are_listed_ips_live(self, live: Mapping[NodeId, Address]) -> bool:
        """Return whether some entries are IP addresses, and live nodes advertise all of them."""
        literals = {parse_address(entry) for entry in self._seeds.entries if is_ip_address(entry)}
        return bool(literals) and literals <= set(live.values())

    def _listed(self, survey: SeedSurvey) -> int:
        """Estimate how many nodes the seeds stand for, including those that don't respond.

        A dual-stack node is listed once in each address family, so they are counted separately.
        """
        families: dict[bool, set[NodeId | Address]] = {False: set(), True: set()}
        for addresses in survey.addresses.values():
            for address in addresses:
                families[_is_ipv6(address)].add(survey.node_at.get(address, address))
        unresolved = sum(entry not in survey.addresses for entry in self._seeds.entries)
        return max(map(len, families.values())) + unresolved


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


def _surplus(listed: int) -> str:
    """Explain why the expected number of nodes isn't enough."""
    return (
        f"seeds: DNS lists {listed} nodes, and more than half of them must respond; start the "
        "others, or remove stale and secondary addresses from DNS"
    )


def _shortfall(doubtful: Sequence[str], *, is_filled: bool) -> str:
    """Explain why there are too few seed nodes, unless the others just haven't started yet."""
    if doubtful:
        return (
            f"seeds: some addresses of {', '.join(doubtful)} don't respond, and may belong to "
            "other nodes; remove them from DNS, or use IP addresses as seeds"
        )
    if is_filled:
        return f"seeds: several seeds reach the same node; list each node once, {_REMEDY}"
    return ""
