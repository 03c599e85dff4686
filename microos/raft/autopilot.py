"""Autopilot: chooses the next membership change as a pure function of the leader's view.

The leader calls `next_action` periodically, and no state is kept between calls. The first rule
that applies wins:

1. The leader transfers leadership if it is leaving, is no longer eligible, can't reach a member
   that gossip reports as alive, or is low on disk space while another voter isn't.
2. Live nodes outside the Raft group are added as learners until there are `log_replicas` log
   replicas. The remaining nodes are observers, which receive a stream of state updates from a
   replica. If nearly all replicas are shutting down, observers are promoted to learners even beyond
   that limit.
3. Learners that have left or been dead for `dead_after` are removed, as are surplus learners.
4. Voters that have left are replaced or removed immediately, even if only one voter remains. Voters
   that have been dead for `dead_after` are replaced by caught-up learners. If no replacement is
   available, a dead voter is retained unless removing it improves fault tolerance (for example,
   when two of five voters are dead), so failures alone never shrink a group of three voters to one.
5. Learners are promoted until there are 1, 3 or 5 voters, depending on the cluster size.
6. Surplus voters are demoted to learners after nodes have left.
7. A voter is swapped for a more suitable learner.

Rules 5 to 7 apply only after a stabilization period. Each rule yields a single joint change, which
is proposed only if a majority of the resulting voters is live and caught up, so that the group can
always commit the next change.

A stopped node is expected to restart with its data, so it is treated as temporarily unavailable and
remains a voter. It is replaced only if the other voters can't form a quorum without it.

Nodes with a data directory are preferred as voters, because in-memory nodes lose their vote and
their log when their process exits. As soon as any voter has a data directory, in-memory nodes are
no longer eligible. Ties are broken in favor of nodes that aren't shutting down, then nodes that
don't share a region, zone or host with the other voters, then nodes with enough disk space, and
finally nodes with the longest uptime.

Source: Ongaro, dissertation, §4.2.1 (catching up), §4.4; HashiCorp's raft-autopilot for
dead server cleanup and the stabilization time.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from math import inf

import msgspec

from microos._base.timing.backoff import Backoff
from microos._base.types import Index, NodeId, region_of
from microos.raft.bootstrap import voters_for
from microos.raft.entry import Configuration, ConfigurationChange
from microos.raft.health import MemberHealth
from microos.raft.quorum import majority

LAG_MAX = 1000
"""A node counts as caught up if it is at most this many entries behind the commit index."""

LEARNERS_PER_CHANGE = 64
"""Maximum number of learners added or removed in a single configuration change."""

STAYING_HOLDERS_MIN = 3
"""Minimum number of Raft log replicas that aren't shutting down.

Observers are promoted to learners to maintain this minimum, even if that exceeds `log_replicas`.
"""

STABILIZATION_RATIO = 1 / 3
"""Stabilization period for rules 5 to 7, as a fraction of `dead_after` (10 s by default)."""

STARTUP_RATIO = 1 / 10
"""How long a new cluster's leader waits for a member that it can't reach, as a fraction of
`dead_after` (3 s by default).
"""

PATIENCE_GROWTH_MAX = 256
"""The factor by which the wait of a leader that is low on space may grow."""


class ReplicationStatus(msgspec.Struct, frozen=True):
    """What the leader knows about one node's log."""

    match: Index
    """Index of the last entry known to be in the node's log."""
    recent_active: bool
    """Whether the node has responded within the last election timeout."""
    last_contact: float
    """When the node's last message arrived, in seconds on the leader's clock."""


class AutopilotInput(msgspec.Struct, frozen=True):
    """The leader's view of the cluster, from which `next_action` chooses the next change."""

    now: float
    """The current time, in seconds on the leader's clock."""
    me: NodeId
    """The leader's node ID."""
    configuration: Configuration
    """The most recently applied Raft configuration."""
    members: Mapping[NodeId, MemberHealth]
    """The gossip state of each node. The leader itself may be omitted."""
    progress: Mapping[NodeId, ReplicationStatus]
    """The replication status of each voter and learner. The leader itself may be omitted."""
    commit: Index
    own_term_committed: bool
    """Whether an entry of the leader's own term is committed."""
    pending: bool
    """Whether a configuration change or a leadership transfer is in progress."""
    healthy_since: float
    """The start of the period during which the leader has been in contact with a quorum."""
    dead_after: float
    """Seconds that a node must be both dead in gossip and unresponsive before it is replaced."""
    desired: int = 0
    """The desired number of voters (1, 3 or 5), or 0 to derive it from the cluster size."""
    log_replicas: int = 64
    """The desired number of Raft log replicas, including the voters."""
    leaders: float = inf
    """How many leaders the group has had, including this one."""
    transfers_while_low: int = 0
    """How often this node has tried to transfer leadership since it ran low on disk space."""
    durable_only: bool = False
    """Whether only nodes with a data directory may vote. Set by `next_action`."""


class LeadershipTransfer(msgspec.Struct, frozen=True):
    """A decision to transfer leadership to the voter `to`."""

    to: NodeId


def next_action(view: AutopilotInput) -> ConfigurationChange | LeadershipTransfer | None:
    """Return the next configuration change or leadership transfer, or None if none is needed.

    Cost: O(members).
    """
    configuration = view.configuration
    if view.pending or not view.own_term_committed or configuration.outgoing:
        return None
    caught_up = [node_id for node_id in configuration.voters if _is_caught_up(view, node_id)]
    if len(caught_up) < majority(len(configuration.voters)):
        return None  # Configuration changes can't be committed without a quorum.

    view = msgspec.structs.replace(view, durable_only=_has_durable_voter(view))
    successors = _successors(view)
    if successors:
        return LeadershipTransfer(_best_successor(view, successors))
    return _learners(view) or _voters(view)


def _has_durable_voter(view: AutopilotInput) -> bool:
    for node_id in view.configuration.voters:
        member = view.members.get(node_id)
        if member is not None and member.durable and not _is_decommissioned(view, node_id):
            return True
    return False


def _successors(view: AutopilotInput) -> list[NodeId]:
    """Return the voters that could take over from the leader, or none if it should stay."""
    voters = view.configuration.voters
    others = [node_id for node_id in voters if node_id != view.me and _is_healthy(view, node_id)]
    is_leaving = not _is_healthy(view, view.me) or view.me not in voters
    if is_leaving or _is_isolated(view):
        return others
    eligible = [node_id for node_id in others if _is_eligible(view, node_id)]
    if not _is_eligible(view, view.me):
        return eligible
    if _should_yield_for_space(view):
        staying = [node_id for node_id in eligible if not _is_stopping(view, node_id)]
        return [node_id for node_id in staying if _has_space(view, node_id)]
    return []


def _should_yield_for_space(view: AutopilotInput) -> bool:
    """Return whether the leader should hand over before its disk fills up and stalls all writes.

    Leadership may come back, for example because only this node can reach every member. It then
    stays twice as long each time, or the two rules would keep passing it back and forth.
    """
    initial = view.dead_after * STABILIZATION_RATIO
    patience = Backoff(initial, PATIENCE_GROWTH_MAX * initial).delay(view.transfers_while_low)
    return _is_low_on_space(view, view.me) and view.now - view.healthy_since >= patience


def _best_successor(view: AutopilotInput, successors: Iterable[NodeId]) -> NodeId:
    """Return the voter that should lead next, preferring one in the same region."""
    regions = {node: region_of(member.zone) for node, member in view.members.items()}

    def order(node_id: NodeId) -> tuple[object, ...]:
        return (
            _is_stopping(view, node_id),
            not _is_eligible(view, node_id),
            not _has_space(view, node_id),
            regions.get(node_id) != regions.get(view.me),
            -view.progress[node_id].match,
            node_id < view.me,  # Prevents leadership from bouncing between two isolated nodes.
            node_id,
        )

    return min(successors, key=order)


def _is_isolated(view: AutopilotInput) -> bool:
    """Return whether the leader is partitioned from a live member.

    Another voter may be able to reach that member. If no voter can, leadership rotates among the
    voters, at most once every `dead_after` seconds. The first round is faster if the member has yet
    to receive the ring, because until then it can't coordinate writes to its keys.
    """
    return any(_is_unreachable(view, node_id) for node_id in view.configuration.members())


def _is_unreachable(view: AutopilotInput, node_id: NodeId) -> bool:
    """Return whether the leader has failed to reach a live member for long enough to give up."""
    member = view.members.get(node_id)
    if node_id == view.me or member is None or member.state != "alive":
        return False
    # Allow a recently rejoined member a grace period to reconnect.
    silence = view.now - max(member.since, _silent_since(view, node_id))

    is_first_round = view.leaders < len(view.configuration.voters)
    if is_first_round and member.awaits_ring:
        return silence >= view.dead_after * STARTUP_RATIO
    time_as_leader = view.now - view.healthy_since
    if member.linked or time_as_leader < view.dead_after:
        return False
    return silence >= view.dead_after * STABILIZATION_RATIO


def common_cluster_version(
    configuration: Configuration, members: Mapping[NodeId, MemberHealth]
) -> int:
    """Return the highest cluster version that all group members and live nodes support."""
    alive = [node_id for node_id, member in members.items() if member.state == "alive"]
    versions = []
    for node_id in (*configuration.members(), *alive):
        member = members.get(node_id)
        # We have to assume the lowest version for a node that gossip knows nothing about.
        versions.append(1 if member is None else member.cluster_version)
    return min(versions, default=1)


# Learners.


def log_holders(
    configuration: Configuration, members: Mapping[NodeId, MemberHealth]
) -> list[NodeId]:
    """Return the members whose replica of the Raft log still exists or may be recovered."""

    def is_lost(node_id: NodeId) -> bool:
        member = members.get(node_id)
        if member is None:
            return False
        return member.state == "left" or (member.state == "dead" and member.durable is False)

    return [node_id for node_id in configuration.members() if not is_lost(node_id)]


def _learners(view: AutopilotInput) -> ConfigurationChange | None:
    """Return the configuration change that adds or removes learners, if one is needed."""
    configuration = view.configuration
    holders = [
        node_id
        for node_id in log_holders(configuration, view.members)
        if not _is_decommissioned(view, node_id)
    ]
    learners = [node_id for node_id in holders if node_id not in configuration.voters]
    outside = _live_outsiders(view)
    wanted = _wanted_holders(view, holders=holders, learners=learners, outside=outside)

    # Additions come first, so that a learner is only removed once its replacement is in the group.
    added = sorted(wanted.intersection(outside))
    if added:
        return ConfigurationChange(add_learners=tuple(added[:LEARNERS_PER_CHANGE]))

    decommissioned = [
        node_id for node_id in configuration.learners if _is_decommissioned(view, node_id)
    ]
    surplus = [node_id for node_id in learners if node_id not in wanted]
    # The leader never removes itself, because `next_action` has it transfer leadership first.
    removed = [node_id for node_id in (*decommissioned, *surplus) if node_id != view.me]
    if removed:
        return ConfigurationChange(remove=tuple(removed[:LEARNERS_PER_CHANGE]))
    return None


def _wanted_holders(
    view: AutopilotInput, *, holders: list[NodeId], learners: list[NodeId], outside: list[NodeId]
) -> set[NodeId]:
    """Return the nodes that should hold the Raft log even if they don't vote.

    Args:
        holders: The members that hold the log now, and haven't been decommissioned.
        learners: Those of the `holders` that don't vote.
        outside: The live nodes that could be added to the group.
    """
    # Learners fill the places among the `log_replicas` that the voters leave.
    voter_count = len(holders) - len(learners)
    room = max(0, view.log_replicas - voter_count)
    within_limit = _best_learners(view, learners, outside, room)
    # Holders that are shutting down still take up places. Exceed the limit if too few others
    # remain, or the log could be lost when they have all stopped.
    indispensable = _staying_holders(view, holders, outside)
    return {*within_limit, *indispensable}


def _live_outsiders(view: AutopilotInput) -> list[NodeId]:
    """Return the live nodes that aren't in the Raft group."""
    group = set(view.configuration.members())
    return [
        node_id
        for node_id, member in view.members.items()
        if member.state == "alive" and node_id not in group
    ]


def _staying_holders(
    view: AutopilotInput, holders: list[NodeId], outside: list[NodeId]
) -> list[NodeId]:
    """Return the nodes that must hold the Raft log because too few other holders will stay.

    Nodes that are shutting down still count toward `log_replicas`. These nodes are kept or added
    beyond that limit, so that the log survives even if all of its replicas shut down at once.
    """
    staying = [node_id for node_id in holders if not _is_stopping(view, node_id)]
    lacking = min(STAYING_HOLDERS_MIN, view.log_replicas) - len(staying)
    if lacking < 0:
        return []
    # This also applies if none are lacking, or we would remove the ones that we have just added.
    candidates = [node_id for node_id in outside if not _is_stopping(view, node_id)]
    return staying + _best_learners(view, learners=[], outside=candidates, room=lacking)


def _best_learners(
    view: AutopilotInput, learners: list[NodeId], outside: list[NodeId], room: int
) -> list[NodeId]:
    """Choose up to `room` learners from the current learners and the nodes outside the group."""
    candidates = [*learners, *outside]
    if len(candidates) <= room:
        return candidates

    def seniority(node_id: NodeId) -> tuple[bool, float, NodeId]:
        """Sort the current learners first, which avoids needless changes, and then the oldest."""
        member = view.members.get(node_id)
        since = inf if member is None else member.since
        return node_id not in learners, since, node_id

    def is_in_memory(node_id: NodeId) -> bool:
        member = view.members.get(node_id)
        return member is not None and member.durable is False

    zones = {node_id: member.zone for node_id, member in view.members.items()}
    regions = {node_id: region_of(zone) for node_id, zone in zones.items()}

    # Each of these sorts is stable, so it takes precedence over the ones before it. Voters are
    # promoted from the learners, which is why we spread the learners across regions and zones.
    by_seniority = sorted(candidates, key=seniority)
    across_zones = _spread(by_seniority, zones, view.configuration.voters)
    across_regions = _spread(across_zones, regions, view.configuration.voters)
    durable_first = sorted(across_regions, key=is_in_memory)
    return durable_first[:room]


def _spread(
    ranked: list[NodeId], domains: Mapping[NodeId, str], voters: Iterable[NodeId]
) -> list[NodeId]:
    """Sort nodes by how many voters and better-ranked nodes share their failure domain."""
    population = Counter(domains.get(node_id, "") for node_id in voters)
    neighbors: dict[NodeId, int] = {}
    for node_id in ranked:
        domain = domains.get(node_id, "")
        neighbors[node_id] = population[domain]
        population[domain] += 1
    return sorted(ranked, key=lambda node_id: neighbors[node_id])


# Voters.


def _voters(view: AutopilotInput) -> ConfigurationChange | None:
    """Return the configuration change that adds or removes voters, if one is needed."""
    before = view.configuration.voters
    is_stable = view.now - view.healthy_since >= view.dead_after * STABILIZATION_RATIO
    voting = _replace_decommissioned(view)
    if is_stable and voting == list(before):
        voting = _add_voters(view)
    # A leader without persistent storage must transfer leadership to an eligible voter before the
    # voter set can shrink.
    if (is_stable or len(voting) < len(before)) and _is_eligible(view, view.me):
        voting = _drop_voters(view, voting)
    if is_stable and voting == list(before):
        voting = _swap_voter(view)
    return _change(view, voting)


def _replace_decommissioned(view: AutopilotInput) -> list[NodeId]:
    """Return the voters after replacing or removing the decommissioned ones."""
    before = view.configuration.voters
    voting = [node_id for node_id in before if not _has_left(view, node_id)]
    # Only fill the vacancies. Growing the group is up to `_add_voters`, once it is stable.
    size = min(len(before), _target_size(view))
    voting += _best_spares(view, voting, count=max(0, size - len(voting)))

    dead = [node_id for node_id in voting if _is_decommissioned(view, node_id)]
    stopped = [node_id for node_id in voting if _is_stopped(view, node_id) and node_id not in dead]
    for node_id in dead:
        voting = _replace_voter(view, voting, node_id)
    for node_id in stopped:
        # A stopped voter is expected back, so it keeps its vote unless the quorum depends on it.
        if not _has_healthy_majority(view, voting):
            voting = _replace_voter(view, voting, node_id)

    unreplaced = [node_id for node_id in dead if node_id in voting]
    return _without_dead(voting, unreplaced)


def _replace_voter(view: AutopilotInput, voting: list[NodeId], replaced: NodeId) -> list[NodeId]:
    """Return `voting` with the best learner in the place of `replaced`, if there is a learner."""
    others = [node_id for node_id in voting if node_id != replaced]
    spares = _best_spares(view, others, count=1)
    if not spares:
        return voting
    return [spares[0] if node_id == replaced else node_id for node_id in voting]


def _without_dead(voting: list[NodeId], dead: list[NodeId]) -> list[NodeId]:
    """Return `voting` without as many of the `dead` voters as improves its fault tolerance.

    Groups of 4 and 5 voters have the same quorum size, so the quorum only shrinks if we remove one
    voter from an even-sized group, or two from an odd-sized group.
    """
    while True:
        count = 1 if len(voting) % 2 == 0 else 2
        if len(dead) < count:
            return voting
        voting = [node_id for node_id in voting if node_id not in dead[:count]]
        dead = dead[count:]


def _add_voters(view: AutopilotInput) -> list[NodeId]:
    """Return the voters after promoting enough stable learners to reach the target size."""
    voting = list(view.configuration.voters)
    spares = _best_spares(view, voting, count=5, long_lived=True)
    attainable = min(_target_size(view), len(voting) + len(spares))
    size = voters_for(max(1, attainable), view.desired)
    return voting + spares[: max(0, size - len(voting))]


def _swap_voter(view: AutopilotInput) -> list[NodeId]:
    """Return the voters with at most one of them swapped for a more suitable learner."""
    voting = list(view.configuration.voters)
    # Replace the leader only if it is the sole voter; otherwise, it must transfer leadership first.
    followers = [node_id for node_id in voting if node_id != view.me]
    replaceable = followers or voting
    for node_id in replaceable:
        others = [other for other in voting if other != node_id]
        for spare in _best_spares(view, others, count=1, long_lived=True):
            if _penalties(view, spare, others) < _penalties(view, node_id, others):
                return [*others, spare]
    return voting


def _drop_voters(view: AutopilotInput, voting: list[NodeId]) -> list[NodeId]:
    """Return `voting` without its least suitable surplus voters, always keeping the leader."""
    surplus = _surplus_voters(view, voting)

    # One change demotes only as many healthy voters as the current group could afford to lose, or
    # one if that is none. The rest follow in later changes.
    demotions_max = max(1, (len(view.configuration.voters) - 1) // 2)
    healthy_surplus = [node_id for node_id in surplus if _is_healthy(view, node_id)]
    postponed = healthy_surplus[demotions_max:]
    dropped = [node_id for node_id in surplus if node_id not in postponed]
    return [node_id for node_id in voting if node_id not in dropped]


def _surplus_voters(view: AutopilotInput, voting: list[NodeId]) -> list[NodeId]:
    """Return the followers by which `voting` exceeds its target size, least suitable first."""
    # Count dead voters too, because a node failure must not reduce the target number of voters.
    dead_count = sum(_is_decommissioned(view, node_id) for node_id in voting)
    target_size = voters_for(max(1, _count_eligible(view) + dead_count), view.desired)
    excess = max(0, len(voting) - target_size)

    def reasons_to_drop(node_id: NodeId) -> tuple[object, ...]:
        """Return what counts against a voter, weightiest first. The ID only breaks ties."""
        others = [other for other in voting if other != node_id]
        return (
            _is_decommissioned(view, node_id),
            _is_stopping(view, node_id),
            not _is_eligible(view, node_id),
            not _is_healthy(view, node_id),
            _penalties(view, node_id, others),
            node_id,
        )

    followers = [node_id for node_id in voting if node_id != view.me]
    worst_first = sorted(followers, key=reasons_to_drop, reverse=True)
    return worst_first[:excess]


def _change(view: AutopilotInput, voting: Iterable[NodeId]) -> ConfigurationChange | None:
    """Return the change to the voter set `voting`, or None if it's a no-op or loses the quorum."""
    before = view.configuration.voters
    after = tuple(sorted(voting))
    if after == before or not _has_healthy_majority(view, after):
        return None
    promoted = tuple(node_id for node_id in after if node_id not in before)
    dropped = [node_id for node_id in before if node_id not in after]
    removed = tuple(node_id for node_id in dropped if _is_decommissioned(view, node_id))
    demoted = tuple(node_id for node_id in dropped if node_id not in removed)
    return ConfigurationChange(add_voters=promoted, add_learners=demoted, remove=removed)


def _has_healthy_majority(view: AutopilotInput, voting: Sequence[NodeId]) -> bool:
    healthy_count = sum(_is_healthy(view, node_id) for node_id in voting)
    return healthy_count >= majority(len(voting))


# Node predicates.


def _is_caught_up(view: AutopilotInput, node_id: NodeId) -> bool:
    """Return whether the node is responsive and up to date enough to count toward a quorum."""
    if node_id == view.me:
        return True
    progress = view.progress.get(node_id)
    if progress is None or not progress.recent_active:
        return False
    return progress.match + LAG_MAX >= view.commit


def _is_healthy(view: AutopilotInput, node_id: NodeId) -> bool:
    """Return whether the node is healthy enough to serve as a voter."""
    member = view.members.get(node_id)
    if member is None:
        return node_id == view.me
    if node_id == view.me:
        return member.state not in ("stopped", "left")
    return member.state in ("alive", "suspect") and _is_caught_up(view, node_id)


def _is_low_on_space(view: AutopilotInput, node_id: NodeId) -> bool:
    member = view.members.get(node_id)
    return member is not None and member.is_low_on_space


def _has_space(view: AutopilotInput, node_id: NodeId) -> bool:
    """Return whether the node is known to have a working disk that isn't nearly full."""
    member = view.members.get(node_id)
    return member is not None and member.writable and not member.is_low_on_space


def _has_left(view: AutopilotInput, node_id: NodeId) -> bool:
    member = view.members.get(node_id)
    return member is not None and member.state == "left"


def _is_stopped(view: AutopilotInput, node_id: NodeId) -> bool:
    member = view.members.get(node_id)
    return member is not None and member.state == "stopped"


def _is_stopping(view: AutopilotInput, node_id: NodeId) -> bool:
    """Return whether the node is shutting down, or has shut down."""
    member = view.members.get(node_id)
    return member is not None and (member.draining or member.state in ("stopped", "left"))


def _is_decommissioned(view: AutopilotInput, node_id: NodeId) -> bool:
    """Return whether the node has left, or has been down and unresponsive for `dead_after`."""
    if _has_left(view, node_id):
        return True
    if node_id == view.me:
        return False
    member = view.members.get(node_id)
    if member is not None and member.state not in ("dead", "stopped"):
        return False
    progress = view.progress.get(node_id)
    if progress is not None and progress.recent_active:
        return False  # Whatever gossip says, the node is responding to the leader.
    dead_since = -inf if member is None else member.since
    return view.now - max(dead_since, _silent_since(view, node_id)) >= view.dead_after


def _silent_since(view: AutopilotInput, node_id: NodeId) -> float:
    """Return when the leader last heard from the node, or else since when it could have."""
    progress = view.progress.get(node_id)
    return view.healthy_since if progress is None else progress.last_contact


def _is_eligible(view: AutopilotInput, node_id: NodeId) -> bool:
    """Return whether the node may vote. Nodes are assumed durable until they report otherwise."""
    member = view.members.get(node_id)
    return not view.durable_only or member is None or member.durable is not False


def _penalties(view: AutopilotInput, node_id: NodeId, voting: Iterable[NodeId]) -> tuple[int, ...]:
    """Return the penalties for adding this node to the voter set `voting`. Lower is better."""
    member = view.members.get(node_id)
    if member is None:
        return (0, 0, 0, 0, 0)
    others = [view.members[other] for other in voting if other in view.members]
    is_in_memory = member.durable is False
    same_region = _count_sharing(region_of(member.zone), [region_of(each.zone) for each in others])
    same_zone = _count_sharing(member.zone, [each.zone for each in others])
    same_host = _count_sharing(member.host, [each.host for each in others])
    return (is_in_memory, same_region, same_zone, same_host, member.is_low_on_space)


def _count_sharing(domain: str, others: list[str]) -> int:
    """Count how often a failure domain occurs in `others`. An unknown one is never shared."""
    return others.count(domain) if domain else 0


def _best_spares(
    view: AutopilotInput, voting: Iterable[NodeId], count: int, *, long_lived: bool = False
) -> list[NodeId]:
    """Return the learners that are most suitable for promotion to `voting`, best first.

    Args:
        count: Maximum number of learners to return.
        long_lived: Consider only learners that have been alive for the stabilization period.
    """
    spares = [
        node_id
        for node_id in view.configuration.learners
        if node_id not in voting and _is_promotable(view, node_id, long_lived=long_lived)
    ]
    # We can't just sort the spares, because each choice changes the penalties of the others.
    best: list[NodeId] = []
    while spares and len(best) < count:
        choice = _next_to_promote(view, spares, voting=[*voting, *best])
        spares.remove(choice)
        best.append(choice)
    return best


def _next_to_promote(view: AutopilotInput, spares: list[NodeId], voting: list[NodeId]) -> NodeId:
    """Prefer a spare that is staying, then one that fits `voting`, and then the oldest."""

    def rank(node_id: NodeId) -> tuple[object, ...]:
        return (
            _is_stopping(view, node_id),
            _penalties(view, node_id, voting),
            view.members[node_id].since,
            node_id,
        )

    return min(spares, key=rank)


def _is_promotable(view: AutopilotInput, node_id: NodeId, *, long_lived: bool) -> bool:
    member = view.members.get(node_id)
    if member is None or member.durable is None:
        return False  # We don't know yet whether it has a data directory.
    if long_lived:
        is_recent = member.since > view.now - view.dead_after * STABILIZATION_RATIO
        if is_recent or _is_stopping(view, node_id):
            return False
    return _is_eligible(view, node_id) and _is_healthy(view, node_id)


def _count_eligible(view: AutopilotInput) -> int:
    """Return the number of nodes eligible to vote, including those that are briefly down."""
    nodes = {view.me, *view.configuration.members()}
    for node_id, member in view.members.items():
        if member.state in ("alive", "suspect"):
            nodes.add(node_id)
    return sum(
        not _is_decommissioned(view, node_id) and _is_eligible(view, node_id)
        for node_id in sorted(nodes)
    )


def _target_size(view: AutopilotInput) -> int:
    """Return the target number of voters for the Raft group."""
    return voters_for(max(1, _count_eligible(view)), view.desired)
