"""Delays a departing node's exit until the Raft group no longer needs it.

A voter with a data directory normally remains a voter when it stops, because it is expected to
return. It is replaced only if the remaining voters don't form a majority and another node with a
data directory can take over. A node that leaves permanently waits until it has been removed from
the group. The leader makes these changes (`raft/autopilot.py`); this module only waits for them.

Gossip is too slow to coordinate voters that shut down concurrently: each would assume that the
others are staying, and the group would lose its quorum. A node therefore marks itself as departing
first, and then queries the other voters directly (`_kernel/consensus/quorum_check.py`). As in
Dekker's algorithm, if two nodes do this concurrently, at least one of them sees that the other is
departing. For the same reason, a learner waits until the leader has been notified of its departure,
because the learner could otherwise be promoted just as it exits.
"""

from collections.abc import Callable, Mapping

from microos._base.telemetry.log_record import log_event
from microos._base.types import NodeId
from microos._kernel.consensus.log import ReplicatedLog
from microos._kernel.consensus.quorum_check import QuorumCheck, QuorumPong
from microos._kernel.local.local_node import LocalNode
from microos._kernel.membership.directory import MemberDirectory
from microos._kernel.observability.statistics import names_of
from microos._kernel.shutdown.handover import HandoverBacklog
from microos.raft.configuration import is_voter, voters
from microos.raft.health import MemberHealth
from microos.raft.quorum import failure_tolerance

STOP_TIMEOUT = 5.0
"""Seconds that a temporarily stopping voter waits if no leader is arranging its replacement."""

LEAVE_TIMEOUT = 20.0
"""Like `STOP_TIMEOUT`, but for a node that is leaving permanently.

This timeout is longer so that a sole voter can wait out a brief network partition. If that voter
exited first, the other nodes could never elect a leader.
"""


class VoteHandover:
    """The state of one node's departure from the Raft group."""

    def __init__(
        self,
        local: LocalNode,
        members: MemberDirectory,
        log: ReplicatedLog,
        quorum_check: QuorumCheck,
    ) -> None:
        self._clock = local.runtime.clock
        self._settings = local.settings
        self._node_id = local.node_id
        self._members = members
        self._log = log
        self._quorum_check = quorum_check

        # The rest is filled in by `begin` and `poll`.
        self._is_permanent = False
        """Whether this node leaves the group, rather than stopping with the intent to return."""
        self._target_index = 0
        """The log index that the remaining nodes are catching up to: the last one that this node
        had applied when it announced its departure.
        """
        self._pongs: dict[NodeId, QuorumPong] = {}
        """The responses to the latest round of pings."""
        self._departed: set[NodeId] = set()
        """The nodes that have responded to a ping by saying that they are departing too."""
        self._best_progress: dict[NodeId, tuple[int, int]] = {}
        """The furthest `QuorumPong.progress` of each node, capped at `_target_index`."""
        self._advanced_at = 0.0
        """When a remaining node last came closer to `_target_index`."""
        self._replaceable_at = 0.0
        """When there last was a leader that could reassign this node's vote."""

    def begin(self, *, is_permanent: bool) -> None:
        """Announce the departure."""
        self._is_permanent = is_permanent
        self._target_index, _ = self._log.progress()
        self._advanced_at = self._clock.now()
        self._replaceable_at = self._advanced_at
        # This must precede the first ping, or two departing voters could each count on the other.
        self._quorum_check.is_departing = True
        self._members.adverts.end("leave" if is_permanent else "stop")

    async def poll(self) -> bool:
        """Check which other members are staying, and return whether this node may exit."""
        is_in_group = self._node_id in self._log.configuration.members()
        if not is_in_group and not self._leads():
            return True
        self._pongs = await self._quorum_check.ping(self._nodes_to_ask())
        for node_id, pong in self._pongs.items():
            # Without the cap, a busy log would look like progress and postpone `deadline` forever.
            progress = min(pong.progress, (self._target_index, 0))
            if pong.is_departing:
                self._departed.add(node_id)
            elif progress > self._best_progress.get(node_id, (-1, 0)):
                self._best_progress[node_id] = progress
                self._advanced_at = self._clock.now()
        if self._is_replaceable():
            self._replaceable_at = self._clock.now()
        return not self._must_wait()

    def _nodes_to_ask(self) -> list[NodeId]:
        """Return the leader and, if the group depends on this node, all members that may stay."""
        relevant = {self._log.leader}
        if self._is_needed():
            relevant.update(self._staying())
        relevant.discard(self._node_id)
        return [node_id for node_id in self._log.configuration.members() if node_id in relevant]

    @property
    def deadline(self) -> float:
        """The time at which to stop waiting. It is extended while other nodes are catching up."""
        timeout = LEAVE_TIMEOUT if self._is_permanent else STOP_TIMEOUT
        timeout = max(timeout, 3 * self._settings.raft.election_timeout_max)
        stall_timeout = max(timeout, self._settings.shutdown.stall_timeout)
        # A leader that could replace this node extends the wait, but only until it has stalled.
        last_hope_at = max(self._advanced_at, self._replaceable_at)
        return min(last_hope_at + timeout, self._advanced_at + stall_timeout)

    def _leads(self) -> bool:
        return self._log.leader == self._node_id

    def _is_needed(self) -> bool:
        return is_voter(self._log.configuration, self._node_id) or self._leads()

    def _is_replaceable(self) -> bool:
        """Return whether the group needs this node's vote and has a leader that can reassign it."""
        is_led = self._log.leader is not None and self._is_needed()
        return is_led and bool(self._staying()) and not self._has_majority()

    def _must_wait(self) -> bool:
        """Return whether the group still depends on this node, and waiting can change that."""
        if not self._is_needed():
            # The leader must know of the departure, or it could promote this node as it exits.
            return any(pong.counts_on_sender for pong in self._pongs.values())

        staying = self._staying()
        if not staying:
            # Nobody can take over now. But a member that appears dead may only be partitioned, and
            # if this node leaves permanently, that member could never elect a leader again.
            return self._is_permanent and self._may_any_return()
        if self._is_permanent:
            return True  # Wait to be removed from the voters.
        if self._has_majority():
            return self._leads()  # The others can do without our vote, but need a leader.
        if self._log.configuration.outgoing:
            return True  # The voters are being changed right now.

        # This node's exit would cost the group its majority.
        return self._can_restore_majority(staying)

    def _can_restore_majority(self, staying: Mapping[NodeId, MemberHealth]) -> bool:
        """Return whether enough of the staying nodes can be promoted to make up a majority."""
        configuration = self._log.configuration
        # A voter that will restart with its data intact may only be replaced by a node with
        # persistent storage. `durable` is None if it is unknown, which doesn't rule that out.
        spares = [
            node_id
            for node_id, health in staying.items()
            if health.durable is not False and not is_voter(configuration, node_id)
        ]
        voters_lacking = -failure_tolerance(configuration, staying)
        return bool(spares) and len(spares) >= voters_lacking

    def backlog(self) -> HandoverBacklog | None:
        """Return a backlog for this node's vote if its transfer is possible but incomplete."""
        if not self._must_wait() or not self._is_replaceable():
            return None
        return HandoverBacklog(
            remaining=1,
            description="the Raft vote that the remaining nodes need for a quorum",
            has_recipient=True,
        )

    def warn_if_majority_stops(self, emit: Callable[[str, object], None]) -> None:
        """Log a warning if this node's exit leaves the running nodes without a quorum."""
        running = [node_id for node_id, pong in self._pongs.items() if not pong.is_stopping]
        if not running:
            return  # As far as we know, all nodes are stopping, so none will need the quorum.
        if not self._is_needed():
            return  # This node neither votes nor leads.
        if self._has_majority():
            return  # Enough voters are staying.

        names = names_of(self._members.all())
        stopped = [node_id for node_id in voters(self._log.configuration) if node_id not in running]
        log_event(
            emit,
            "warning",
            "node.majority_stopped",
            stopped=[names.get(node_id, node_id) for node_id in stopped],
            running=[names.get(node_id, node_id) for node_id in running],
            advice=(
                "config changes, locks and events are unavailable until a stopped voter is "
                "restarted, and so are in-memory buckets if only one member is left; to scale in, "
                "remove each node with `microos leave` or set leave_on_stop"
            ),
        )

    def _staying(self) -> Mapping[NodeId, MemberHealth]:
        """Return the running nodes that haven't announced their departure from the group."""
        group = self._members.adverts.group()
        staying = {}
        for member in self._members.possibly_running():
            health = group.get(member.node_id)
            if health is None or health.state in ("left", "stopped"):
                continue
            if member.node_id not in self._departed:  # A ping can be ahead of gossip.
                staying[member.node_id] = health
        return staying

    def _has_majority(self) -> bool:
        """Return whether a majority of the voters has confirmed that it isn't departing."""
        confirmed = [node_id for node_id, pong in self._pongs.items() if not pong.is_departing]
        configuration = self._log.configuration
        return bool(configuration.voters) and failure_tolerance(configuration, confirmed) >= 0

    def _may_any_return(self) -> bool:
        """Return whether a Raft group member is considered dead but could still return.

        A member whose process is known to have exited, because it refused a connection, can return
        only if it has a data directory.
        """
        group = self._members.adverts.group()
        refused = {member.node_id for member in self._members.all() if member.is_refused}
        for node_id in self._log.configuration.members():
            health = group.get(node_id)
            if health is None or health.state != "dead" or node_id in self._departed:
                continue
            has_exited = self._settings.raft.evidence and node_id in refused
            if not has_exited or health.durable is not False:
                return True
        return False
