"""Autopilot: chooses the next membership change as a pure function of the leader's view.

The leader calls `next_action` periodically, and no state is kept between calls. The first rule
that applies wins:

1. The leader transfers leadership if it is leaving, is no longer eligible, or can't reach a member
   that gossip reports as alive.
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
don't share a region, zone or host with the other voters, and finally nodes with the longest uptime.

Source: Ongaro, dissertation, §4.2.1 (catching up), §4.4; HashiCorp's raft-autopilot for
dead server cleanup and the stabilization time.
"""

from collections import Counter
from collections.abc import Iterable, Mapping
from math import inf

import msgspec

from microos._base.types import Index, NodeId, region_of
from microos.raft.bootstrap import voters_for
from microos.raft.entry import Configuration, ConfigurationChange
from microos.raft.health import MemberHealth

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
    if 2 * sum(_is_caught_up(view, node_id) for node_id in configuration.voters) <= len(
        configuration.voters
    ):
        return None  # Configuration changes can't be committed without a quorum.
    durable_only = any(
        node_id in view.members
        and view.members[node_id].durable
        and not _is_decommissioned(view, node_id)
        for node_id in configuration.voters
    )
    view = msgspec.structs.replace(view, durable_only=durable_only)
    successors = [n for n in configuration.voters if n != view.me and _is_healthy(view, n)]
    if _is_healthy(view, view.me) and view.me in configuration.voters and not _is_isolated(view):
        successors = [n for n in successors if _is_eligible(view, n) > _is_eligible(view, view.me)]
    if successors:
        return LeadershipTransfer(_best_successor(view, successors))
    return _learners(view) or _voters(view)


def _best_successor(view: AutopilotInput, successors: Iterable[NodeId]) -> NodeId:
    """Return the voter that should lead next, preferring one in the same region."""
    regions = {node: region_of(member.zone) for node, member in view.members.items()}

    def order(node_id: NodeId) -> tuple[object, ...]:
        return (
            _is_stopping(view, node_id),
            not _is_eligible(view, node_id),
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
    is_first_round = view.leaders < len(view.configuration.voters)
    led = view.now - view.healthy_since

    def is_unreachable(node_id: NodeId) -> bool:
        member, progress = view.members.get(node_id), view.progress.get(node_id)
        if node_id == view.me or member is None or member.state != "alive":
            return False
        silent_since = view.healthy_since if progress is None else progress.last_contact
        # Allow a recently rejoined member a grace period to reconnect.
        silence = view.now - max(member.since, silent_since)
        if is_first_round and member.awaits_ring:
            return silence >= view.dead_after * STARTUP_RATIO
        if member.linked or led < view.dead_after:
            return False
        return silence >= view.dead_after * STABILIZATION_RATIO

    return any(map(is_unreachable, view.configuration.members()))


def common_cluster_version(
    configuration: Configuration, members: Mapping[NodeId, MemberHealth]
) -> int:
    """Return the highest cluster version that all group members and live nodes support."""
    alive = [node_id for node_id, member in members.items() if member.state == "alive"]
    nodes = dict.fromkeys((*configuration.members(), *alive))
    return min((members[n].cluster_version if n in members else 1 for n in nodes), default=1)


# Learners.


def log_holders(
    configuration: Configuration, members: Mapping[NodeId, MemberHealth]
) -> list[NodeId]:
    """Return the members whose replica of the Raft log still exists or may be recovered."""

    def is_lost(member: MemberHealth) -> bool:
        return member.state == "left" or (member.state == "dead" and member.durable is False)

    return [n for n in configuration.members() if n not in members or not is_lost(members[n])]


def _learners(view: AutopilotInput) -> ConfigurationChange | None:
    """Return the configuration change that adds or removes learners, if one is needed."""
    configuration = view.configuration
    known = dict.fromkeys(configuration.members())
    holding = [
        n for n in log_holders(configuration, view.members) if not _is_decommissioned(view, n)
    ]
    learners = [node_id for node_id in holding if node_id not in configuration.voters]
    outside = [n for n, m in view.members.items() if m.state == "alive" and n not in known]
    room = max(0, view.log_replicas - (len(holding) - len(learners)))
    chosen = dict.fromkeys(_best_learners(view, learners, outside, room))
    # Nodes that are shutting down still count toward `log_replicas`. Add replacements beyond that
    # limit, so that the Raft log survives even if all of its replicas shut down at once.
    staying = [node_id for node_id in holding if not _is_stopping(view, node_id)]
    lacking = min(STAYING_HOLDERS_MIN, view.log_replicas) - len(staying)
    if lacking >= 0:
        able = [node_id for node_id in outside if not _is_stopping(view, node_id)]
        chosen |= dict.fromkeys((*staying, *_best_learners(view, [], able, lacking)))
    new = sorted(node_id for node_id in outside if node_id in chosen)
    if new:
        return ConfigurationChange(add_learners=tuple(new[:LEARNERS_PER_CHANGE]))
    surplus = [node_id for node_id in learners if node_id not in chosen]
    decommissioned = [
        node_id for node_id in configuration.learners if _is_decommissioned(view, node_id)
    ]
    removed = [node_id for node_id in (*decommissioned, *surplus) if node_id != view.me]
    return ConfigurationChange(remove=tuple(removed[:LEARNERS_PER_CHANGE])) if removed else None


def _best_learners(
    view: AutopilotInput, learners: list[NodeId], outside: list[NodeId], room: int
) -> list[NodeId]:
    """Choose up to `room` learners from the current learners and the nodes outside the group."""
    nodes = [*learners, *outside]
    if len(nodes) <= room:
        return nodes
    members = view.members
    ranked = sorted(
        nodes,
        key=lambda node: (
            node not in learners,
            members[node].since if node in members else inf,
            node,
        ),
    )
    # Voters are promoted from the learners, so spread the learners across regions and zones.
    zones = {node: member.zone for node, member in members.items()}
    for domain_of in (str, region_of):
        domain = {node: domain_of(zone) for node, zone in zones.items()}
        count = Counter(domain.get(node, "") for node in view.configuration.voters)
        order: dict[NodeId, int] = {}
        for node in ranked:
            order[node] = count[domain.get(node, "")]
            count[domain.get(node, "")] += 1
        ranked.sort(key=order.__getitem__)
    ranked.sort(key=lambda node: node in members and members[node].durable is False)
    return ranked[:room]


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
    missing = max(0, min(len(before), _target_size(view)) - len(voting))
    voting += _best_spares(view, voting, missing)
    dead = [node_id for node_id in voting if _is_decommissioned(view, node_id)]
    stopped = [node_id for node_id in voting if _is_stopped(view, node_id) and node_id not in dead]
    for node_id in (*dead, *stopped):
        if node_id in dead or 2 * sum(_is_healthy(view, n) for n in voting) <= len(voting):
            others = [n for n in voting if n != node_id]
            spare, *_ = (*_best_spares(view, others, 1), node_id)
            voting = [spare if n == node_id else n for n in voting]
    dead = [node_id for node_id in dead if node_id in voting]
    # Remove dead voters without replacing them only if doing so improves fault tolerance. Groups of
    # 4 and 5 voters have the same quorum size, so remove one voter from an even-sized group, or two
    # from an odd-sized group.
    while len(dead) >= (drop := 1 + len(voting) % 2):
        voting = [node_id for node_id in voting if node_id not in dead[:drop]]
        dead = dead[drop:]
    return voting


def _add_voters(view: AutopilotInput) -> list[NodeId]:
    """Return the voters after promoting enough stable learners to reach the target size."""
    voting = list(view.configuration.voters)
    spares = _best_spares(view, voting, 5, long_lived=True)
    size = voters_for(max(1, min(_target_size(view), len(voting) + len(spares))), view.desired)
    return voting + spares[: max(0, size - len(voting))]


def _swap_voter(view: AutopilotInput) -> list[NodeId]:
    """Return the voters with at most one of them swapped for a more suitable learner."""
    voting = list(view.configuration.voters)
    # Replace the leader only if it is the sole voter; otherwise, it must transfer leadership first.
    for node_id in [other for other in voting if other != view.me] or voting:
        others = [other for other in voting if other != node_id]
        for spare in _best_spares(view, others, 1, long_lived=True):
            if _penalties(view, spare, others) < _penalties(view, node_id, others):
                return [*others, spare]
    return voting


def _drop_voters(view: AutopilotInput, voting: list[NodeId]) -> list[NodeId]:
    """Return `voting` without its least suitable surplus voters, always keeping the leader."""
    dead = sum(_is_decommissioned(view, node) for node in voting)
    # Count dead voters too, because a node failure must not reduce the target number of voters.
    excess = len(voting) - voters_for(max(1, _count_eligible(view) + dead), view.desired)
    order = sorted((node for node in voting if node != view.me), reverse=True)
    order.sort(
        key=lambda node: (
            not _is_decommissioned(view, node),
            not _is_stopping(view, node),
            _is_eligible(view, node),
            _is_healthy(view, node),
            [-penalty for penalty in _penalties(view, node, [n for n in voting if n != node])],
        )
    )
    excluded = order[: max(0, excess)]
    live = [node for node in excluded if _is_healthy(view, node)]
    retained = live[max(1, (len(view.configuration.voters) - 1) // 2) :]
    return [node for node in voting if node not in excluded or node in retained]


def _change(view: AutopilotInput, voting: Iterable[NodeId]) -> ConfigurationChange | None:
    """Return the change to the voter set `voting`, or None if it's a no-op or loses the quorum."""
    before = view.configuration.voters
    after = tuple(sorted(voting))
    if after == before or 2 * sum(_is_healthy(view, node_id) for node_id in after) <= len(after):
        return None
    dropped = [node_id for node_id in before if node_id not in after]
    return ConfigurationChange(
        add_voters=tuple(node_id for node_id in after if node_id not in before),
        add_learners=tuple(node_id for node_id in dropped if not _is_decommissioned(view, node_id)),
        remove=tuple(node_id for node_id in dropped if _is_decommissioned(view, node_id)),
    )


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
    if node_id == view.me or _has_left(view, node_id):
        return _has_left(view, node_id)
    member = view.members.get(node_id)
    progress = view.progress.get(node_id)
    is_away = member is None or member.state in ("dead", "stopped")
    if not is_away or (progress and progress.recent_active):
        return False
    dead_since = -inf if member is None else member.since
    silent_since = view.healthy_since if progress is None else progress.last_contact
    return view.now - max(dead_since, silent_since) >= view.dead_after


def _is_eligible(view: AutopilotInput, node_id: NodeId) -> bool:
    """Return whether the node may vote. Nodes are assumed durable until they report otherwise."""
    member = view.members.get(node_id)
    return not view.durable_only or member is None or member.durable is not False


def _penalties(view: AutopilotInput, node_id: NodeId, voting: Iterable[NodeId]) -> tuple[int, ...]:
    """Return the penalties for adding this node to the voter set `voting`. Lower is better."""
    member = view.members.get(node_id)
    others = [view.members[other] for other in voting if other in view.members]
    if member is None:
        return (0, 0, 0, 0)
    region = region_of(member.zone)
    return (
        member.durable is False,
        sum(region != "" and region == region_of(other.zone) for other in others),
        sum(member.zone != "" and member.zone == other.zone for other in others),
        sum(member.host != "" and member.host == other.host for other in others),
    )


def _best_spares(
    view: AutopilotInput, voting: Iterable[NodeId], count: int, *, long_lived: bool = False
) -> list[NodeId]:
    """Return the learners that are most suitable for promotion to `voting`, best first.

    Args:
        count: Maximum number of learners to return.
        long_lived: Consider only learners that have been alive for the stabilization period.
    """
    latest = view.now - view.dead_after * STABILIZATION_RATIO if long_lived else inf
    spares = {
        node: view.members[node].since
        for node in view.configuration.learners
        if node in view.members
        and view.members[node].since <= latest
        and not (long_lived and _is_stopping(view, node))
        and view.members[node].durable is not None
        and _is_eligible(view, node)
        and _is_healthy(view, node)
        and node not in voting
    }
    best: list[NodeId] = []
    while spares and len(best) < count:
        selected = [*voting, *best]
        best.append(
            min(
                spares,
                key=lambda node: (
                    _is_stopping(view, node),
                    _penalties(view, node, selected),
                    spares[node],
                    node,
                ),
            )
        )
        del spares[best[-1]]
    return best


def _count_eligible(view: AutopilotInput) -> int:
    """Return the number of nodes eligible to vote, including those that are briefly down."""
    live = [n for n, m in view.members.items() if m.state in ("alive", "suspect")]
    known = dict.fromkeys((*live, *view.configuration.members(), view.me))
    return sum(
        not _is_decommissioned(view, node_id) and _is_eligible(view, node_id) for node_id in known
    )


def _target_size(view: AutopilotInput) -> int:
    """Return the target number of voters for the Raft group."""
    return voters_for(max(1, _count_eligible(view)), view.desired)
