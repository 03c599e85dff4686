"""Failure detection: direct probes, indirect probes for other nodes, and refused connections.

A node sends one probe per protocol period, plus extra probes to members that have been accused or
whose connection broke. Failed probes are reported to `updates.py`, which decides the member's
state.

A probe falls back to the link, and a member that responds only there is pinged both ways until UDP
reaches it again. A leaf and its uplinks only use their links, and nobody else probes a leaf.

Source: SWIM (DSN 2002), §3.1; Lifeguard (arXiv:1707.00788).
"""

from collections.abc import Callable
from math import inf
from typing import NamedTuple, Protocol

from microos._base.types import Address, BootId, NodeId
from microos.gossip import diagnostics, evidence
from microos.gossip.evidence import FailureEvidence
from microos.gossip.members import UPLINKS, MemberEntry, MemberState
from microos.gossip.messages import (
    DeadNotice,
    EvidenceKind,
    GossipSender,
    NackReason,
    OpenLink,
    Ping,
    PingAck,
    PingNack,
    PingReq,
    Route,
)
from microos.gossip.probe import (
    IndirectProbe,
    PendingProbe,
    ProbePurpose,
    ProbeSchedule,
    RoundTrips,
    ack_timeout,
    verdict_after,
)
from microos.gossip.state import GossipState, put_bounded

UNHEALTHY_SCORE = 4
"""The health score at which a member stops helping with indirect probes and verifying deaths."""

INDIRECT_PROBES_MAX = 256
"""Maximum number of concurrent probes on behalf of other nodes. Further requests are ignored."""

LEAF_SILENCE = 1.5
"""Probe intervals without a message from a leaf after which its uplink probes it."""

SOLE_UPLINK_INTERVAL = 2.0
"""The fewest seconds between the probes of a leaf that has no other member to fail over to."""

OUTAGE_MEMORY = 300.0
"""Seconds after which a UDP outage that only affected members that are now gone counts as over."""

BLOCKED_MAX = 8
"""The number of members without UDP above which routine probes open no further links."""

DIAL_TIMEOUT_MIN = 0.05
"""Minimum timeout, in seconds, of a connection that is opened as a probe."""


class _SentPing(NamedTuple):
    target: BootId
    sent_at: float


class FailureHandler(Protocol):
    """Callbacks for failures detected through probes and refused connections."""

    def accuse(
        self, entry: MemberEntry, incarnation: int, by: NodeId, kind: EvidenceKind, now: float
    ) -> None: ...

    def declare_dead(self, entry: MemberEntry, kind: EvidenceKind, now: float) -> None: ...


class Prober:
    """Runs this node's direct and indirect probes, and redials peers that may have crashed."""

    handler: FailureHandler
    """Set by the `UpdateHandler`, which is created later because it needs the prober."""

    def __init__(self, state: GossipState, received_at: Callable[[NodeId], float]) -> None:
        self._state = state
        self._received_at = received_at
        """Returns when bytes last arrived from a node over TCP."""
        self.schedule = ProbeSchedule(state.random)
        self.probes: dict[int, PendingProbe] = {}
        """The pending probes, by sequence number."""
        self._seq_by_target: dict[NodeId, int] = {}
        """An index into `probes`. Each member has at most one pending probe."""
        self._sent_pings: dict[int, _SentPing] = {}
        """Maps each ping's sequence number to its target and send time.

        Entries are retained after the probe ends, so that late acks still provide RTT samples.
        """
        self.round_trips: dict[BootId, RoundTrips] = {}
        """The recent round-trip times to each process, from which ack timeouts are derived."""
        self.indirect_probes: dict[int, IndirectProbe] = {}
        """The probes that we run on behalf of other nodes, by our own sequence number."""
        self.investigations: dict[NodeId, FailureEvidence] = {}
        """The refused connections counted so far for each member that may have crashed."""
        self._has_reported_outage = False
        """Whether we have warned that UDP is blocked, and not yet that it works again."""
        self.monitor_links: list[NodeId] = []
        """Monitored members to which a link was opened."""
        self.dead_pings: dict[int, Address] = {}
        """The destination of each ping sent to a dead member, by sequence number."""

    def on_period(self, _: object, now: float) -> None:
        """Send this protocol period's probes, and schedule the next period."""
        state = self._state
        factor = state.awareness.effective_score(now) + 1
        interval = self._leaf_interval() if state.me.is_leaf else state.settings.probe_interval
        next_at = now + interval * factor
        if state.me.is_leaf:
            # A machine has many leaves, so each shares the wakeup of its checks at whole seconds.
            next_at = round(next_at / interval) * interval
        state.timers.set(("period", ""), next_at)
        if state.table.size < 2:
            return
        self.open_monitor_links()
        if state.me.is_leaf:
            self._probe_quietest_uplink(now)
        else:
            self._probe_silent_leaves(now)
            self._probe_next_member(now)

    def _leaf_interval(self) -> float:
        """Return the seconds between a leaf's probes."""
        interval = self._state.settings.probe_interval
        has_sole_uplink = len(self._state.table.ring) == 1
        return max(interval, SOLE_UPLINK_INTERVAL) if has_sole_uplink else interval

    def _silence_of(self, leaf: MemberEntry, now: float) -> float:
        """Return the seconds since a leaf's last message, less what its slower probing explains."""
        excused = self._leaf_interval() - self._state.settings.probe_interval
        return now - leaf.heard_at - excused

    def _probe_quietest_uplink(self, now: float) -> None:
        """As a leaf, probe the member that has been silent longest of those we keep links to."""
        entries = self._state.table.entries
        unprobed = [
            entries[node_id] for node_id in self.monitor_links if node_id not in self._seq_by_target
        ]
        if unprobed:
            quietest = min(unprobed, key=lambda entry: entry.heard_at)
            self.probe(quietest, ProbePurpose.PERIODIC, now)

    def _probe_silent_leaves(self, now: float) -> None:
        state = self._state
        for node_id in state.table.leaves_of(state.me.node_id):
            leaf = state.table.entries[node_id]
            if self._silence_of(leaf, now) >= LEAF_SILENCE * state.settings.probe_interval:
                self.probe(leaf, ProbePurpose.PERIODIC, now)

    def _probe_next_member(self, now: float) -> None:
        table = self._state.table
        target = self._next_target()
        if target is None and self.schedule.is_over:
            peers = [entry.node_id for entry in table.live_entries() if entry is not self._state.me]
            self.schedule.refill(peers)
            target = self._next_target()
        if target is not None:
            self.probe(table.entries[target], ProbePurpose.PERIODIC, now)

    def _next_target(self) -> NodeId | None:
        return self.schedule.next(
            self.monitor_links, len(self._state.table.ring), self._needs_probe
        )

    def _needs_probe(self, node_id: NodeId) -> bool:
        """Return whether a member whose turn has come should really be probed."""
        entry = self._state.table.entries.get(node_id)
        if entry is None or not entry.is_live or entry.is_leaf or node_id in self._seq_by_target:
            return False
        return node_id in self.monitor_links or self._is_in_reach(entry)

    def _is_in_reach(self, entry: MemberEntry) -> bool:
        """Return False if involving random members like this one would lead to a full TCP mesh."""
        state = self._state
        return entry.node_id in state.linked or len(state.blocked_peers()) < BLOCKED_MAX

    def open_monitor_links(self) -> None:
        """Keep a link to each monitored member, which its host closes as soon as it crashes."""
        monitored = self._state.monitored()
        for node_id in monitored:
            if node_id in self.monitor_links:
                continue
            if self._state.me.is_leaf:
                self._state.send_buckets(node_id)  # Catch up on what was flooded without the link.
            else:
                self._state.out.stream(node_id, OpenLink())
        self.monitor_links = monitored

    def probe(self, entry: MemberEntry, purpose: ProbePurpose, now: float) -> None:
        """Probe a member, or upgrade the purpose of its pending probe."""
        assert entry is not self._state.me
        if not self._may_judge(entry):
            return  # Only a leaf's uplinks probe it.
        pending_seq = self._seq_by_target.get(entry.node_id)
        if pending_seq is None:
            self._start_probe(entry, purpose, now)
        else:
            pending = self.probes[pending_seq]
            pending.purpose = max(pending.purpose, purpose)  # Keep the more serious one.

    def _start_probe(self, entry: MemberEntry, purpose: ProbePurpose, now: float) -> None:
        state = self._state
        # A probe has two deadlines: we ask helpers at the ack timeout, and give up at the verdict.
        # An unhealthy node waits longer, so that it doesn't blame the member for its own delays.
        # A member that says that it is slow gets more time too. Accusing it would slow it further.
        score = max(state.awareness.effective_score(now), min(entry.score, UNHEALTHY_SCORE))
        slowdown = score + 1  # A healthy node's score is 0.
        base_timeout = ack_timeout(
            self._slowest_round_trip(entry), state.awareness.lag(now), state.settings
        )
        ack_timeout_at = now + base_timeout * slowdown
        verdict_at = now + verdict_after(base_timeout, state.settings) * slowdown

        seq = state.next_seq()
        self.probes[seq] = PendingProbe(
            seq=seq,
            node_id=entry.node_id,
            boot=entry.boot,
            address=entry.address,
            purpose=purpose,
            verdict_at=verdict_at,
            uses_udp=not state.involves_leaf(entry),
        )
        self._seq_by_target[entry.node_id] = seq
        put_bounded(self._sent_pings, seq, _SentPing(entry.boot, now))
        self.ping_member(seq, entry, now)
        state.timers.set(("ack_timeout", seq), ack_timeout_at)
        state.timers.set(("verdict", seq), verdict_at)

    def _slowest_round_trip(self, entry: MemberEntry) -> float | None:
        """Return the highest recent round-trip time to a member, or None if it isn't known."""
        round_trips = self.round_trips.get(entry.boot)
        return None if round_trips is None else round_trips.recent_max

    def _may_judge(self, entry: MemberEntry) -> bool:
        """Return whether this node's failure to reach a member would mean anything."""
        table = self._state.table
        return not entry.is_leaf or self._state.me.node_id in table.uplinks(entry.node_id)

    def ping_member(
        self, seq: int, entry: MemberEntry, now: float, *, over_link: bool = False
    ) -> None:
        """Ping a member on its route, and also by UDP if that may have recovered."""
        route = entry.node_id if over_link else self._state.route(entry)
        if route != entry.address and not self._state.involves_leaf(entry):
            self.ping(seq, entry.address, entry.boot, now)
        self.ping(seq, route, entry.boot, now)

    def ping(self, seq: int, route: Route, target: BootId, now: float) -> None:
        """Send a single ping."""
        digest = self._state.table.digest
        self._state.out.send(
            route,
            Ping(
                seq,
                target,
                self._state.me.incarnation,
                self._state.awareness.effective_score(now),
                self._state.cluster,
                digest.total,
                digest.count,
            ),
        )
        # Lifeguard's Buddy System: piggyback the suspicion on the ping, so that the suspected
        # member can refute it within one round trip.
        entry = self._state.table.boots.get(target)
        if entry is not None and entry.state is MemberState.SUSPECT:
            self._state.out.send(route, self._state.accusation(entry))

    def on_ack_timeout(self, seq: int, now: float) -> None:
        """Fall back to indirect probes and a TCP probe."""
        probe = self.probes.get(seq)
        if probe is None or probe.responded_over_tcp:
            return  # The probe has ended, or we already know that the target is alive.
        target = self._state.table.entries[probe.node_id]
        time_left = max(0.001, probe.verdict_at - now)  # A late timer may have left none.
        self._ask_helpers(probe, target, time_left)
        self._probe_over_tcp(probe, target, time_left, now)

    def _ask_helpers(self, probe: PendingProbe, target: MemberEntry, time_left: float) -> None:
        """Ask other members to ping the target, in case only our own path to it is broken."""
        time_left_ms = int(time_left * 1000.0)
        request = PingReq(
            seq=probe.seq,
            target=probe.boot,
            host=probe.address.host,
            port=probe.address.port,
            allowed=time_left_ms,
        )
        for helper in self._choose_helpers(target):
            probe.asked.add(helper.boot)
            self._state.send(helper, request)

    def _probe_over_tcp(
        self, probe: PendingProbe, target: MemberEntry, time_left: float, now: float
    ) -> None:
        """Try to reach a probe's target over TCP, in case only UDP is blocked."""
        state = self._state
        if target.is_leaf:
            return  # We have already pinged it over its link, and only the leaf can open another.
        if state.me.is_leaf:
            # A NAT may have dropped the links to our uplinks, and only this end can replace them.
            state.out.overdue += self.monitor_links

        has_link = state.linked.get(probe.node_id) == probe.boot
        if not has_link:
            # If the same process accepts the connection, that counts as its response.
            state.dial(probe.address, probe.node_id, time_left, "probe", now)
        elif state.route(target) == target.address:
            # The first ping only went by UDP, so repeat it over the link.
            self.ping(probe.seq, probe.node_id, probe.boot, now)

    def _choose_helpers(self, target: MemberEntry) -> list[MemberEntry]:
        """Return the members that we ask to probe `target` on our behalf."""
        state = self._state
        helpers = state.pick(
            state.settings.indirect_probes, usable=lambda entry: self._can_help(entry, target)
        )
        if not state.involves_leaf(target):
            return helpers

        # A leaf may be cut off from all of its uplinks, so also ask the members that follow them in
        # the ring. Those can only ping the leaf once it has opened a link to them. It does so to
        # send its own requests, which is why both ends must choose the same members.
        leaf = target if target.is_leaf else state.me
        for node_id in state.table.uplinks(leaf.node_id, count=2 * UPLINKS):
            nearby = state.table.entries[node_id]
            if self._can_help(nearby, target) and nearby not in helpers:
                helpers.append(nearby)
        return helpers

    def _can_help(self, candidate: MemberEntry, target: MemberEntry) -> bool:
        if candidate is target or candidate is self._state.me:
            return False
        if candidate.state is not MemberState.ALIVE or candidate.score >= UNHEALTHY_SCORE:
            return False
        # While UDP is widely blocked, asking a member that we have no link to would open yet
        # another one. We only accept that cost for a leaf.
        return target.is_leaf or self._is_in_reach(candidate)

    def on_verdict(self, seq: int, now: float) -> None:
        """End a probe that has run out of time, and accuse its target unless it has an excuse."""
        state = self._state
        probe = self.end_probe(seq)
        if probe.responded_over_tcp:
            # The member is alive, but it has only responded over TCP. Its response still improves
            # our own health score, for which lower is better.
            state.awareness.change(-1)
            if probe.uses_udp:
                self._mark_blocked(probe.node_id, now)
            return
        if not state.may_accuse(now):
            return  # This node has left, or has only just recovered from a stall.
        if self._is_ack_queued(probe, now) or self._is_leaf_reconnecting(probe, now):
            return

        # The probe has failed. If the helpers were silent too, the fault may be our own.
        self._worsen_own_score(probe)
        self._probe_silent_helpers(probe, now)
        self._blame_target(probe, now)

    def _blame_target(self, probe: PendingProbe, now: float) -> None:
        """Report a failed probe as an accusation, or as a death if it was to confirm one."""
        state = self._state
        entry = state.table.entries.get(probe.node_id)
        if entry is None or not entry.is_live or entry.boot != probe.boot:
            return  # The process that we probed is already known to be gone.
        if probe.purpose is ProbePurpose.CONFIRM and entry.state is MemberState.SUSPECT:
            # A peer already lists the member as dead, and this probe was its last chance.
            self.handler.declare_dead(entry, EvidenceKind.SILENCE, now)
        else:
            self.handler.accuse(
                entry, entry.incarnation, state.me.node_id, EvidenceKind.SILENCE, now
            )

    def _is_ack_queued(self, probe: PendingProbe, now: float) -> bool:
        """Return whether the target is still sending, so that its ack is queued on a slow link."""
        relies_on_link = not probe.uses_udp or probe.node_id in self._state.udp_blocked
        ping = self._sent_pings.get(probe.seq)
        if not relies_on_link or ping is None:
            return False
        halfway = (ping.sent_at + now) / 2
        return self._received_at(probe.node_id) > halfway

    def _is_leaf_reconnecting(self, probe: PendingProbe, now: float) -> bool:
        """Return whether to allow a leaf one more probe, in which to replace a dropped link."""
        entry = self._state.table.entries.get(probe.node_id)
        if entry is None or not entry.is_leaf or probe.purpose is not ProbePurpose.PERIODIC:
            return False
        return self._silence_of(entry, now) < 2 * LEAF_SILENCE * self._state.settings.probe_interval

    def _worsen_own_score(self, probe: PendingProbe) -> None:
        """Add a point to this node's health score for each helper that didn't even send a nack."""
        if probe.asked:
            self._state.awareness.change(len(probe.silent_helpers))
        else:
            self._state.awareness.change(1)  # Nobody can tell us that the fault isn't ours.

    def _probe_silent_helpers(self, probe: PendingProbe, now: float) -> None:
        """Find out quickly who else is unreachable, in case this node is itself partitioned."""
        for boot in probe.silent_helpers:
            helper = self._state.table.boots.get(boot)
            if helper is not None and helper.state is MemberState.ALIVE:
                self.probe(helper, ProbePurpose.VERIFY, now)

    def _mark_blocked(self, node_id: NodeId, now: float) -> None:
        state = self._state
        # One missed datagram is no reason to blame a firewall: the member may be busy or stopping.
        is_repeated = bool(state.blocked_peers())
        if is_repeated and not self._has_reported_outage:
            self._has_reported_outage = True
            state.out.emit(diagnostics.UdpBlocked(node_id))
        if node_id not in state.udp_blocked:
            state.try_repair(node_id, now)  # Either side may have missed updates until now.
        state.udp_blocked.add(node_id)

    def _mark_unblocked(self, node_id: NodeId, now: float) -> None:
        state = self._state
        # Losing the affected members doesn't show that UDP works, because they may soon be back.
        patience = 0.0 if node_id in state.udp_blocked else OUTAGE_MEMORY
        state.udp_blocked.discard(node_id)
        if not self._has_reported_outage:
            return
        for blocked_id in state.udp_blocked:
            entry = state.table.entries[blocked_id]
            if entry.is_live or now - entry.since < patience:
                return  # The outage isn't over.
        self._has_reported_outage = False
        state.out.emit(diagnostics.UdpRestored())

    def on_ping(self, ping: Ping, sender: GossipSender, now: float) -> None:
        if ping.target != self._state.me.boot:
            self._state.out.send(sender.route, PingNack(ping.seq, NackReason.NOT_ME))
            self._state.out.send(sender.route, self._state.own_announcement())
            return
        self._state.same_cluster(sender.boot, ping.cluster)
        self._send_ack(ping.seq, sender.route, now)
        entry = self._state.table.boots.get(sender.boot)
        if entry is not None:
            self._state.set_score(entry, ping.score)
            if entry.state is MemberState.SUSPECT:
                self._state.out.send(sender.route, self._state.accusation(entry))

    def on_ack(self, ack: PingAck, sender: GossipSender, now: float) -> None:
        """Handle an ack, which may be for our own probe, for another node's, or too late."""
        # Record which cluster the sender belongs to, and its health score.
        self._state.same_cluster(sender.boot, ack.cluster)
        entry = self._state.table.boots.get(sender.boot)
        if entry is not None:
            self._state.set_score(entry, ack.score)

        # The link is a fallback for UDP, except in a probe that involves a leaf.
        probe = self.probes.get(ack.seq)
        is_link_only = probe is not None and not probe.uses_udp
        via_fallback = sender.is_link and not is_link_only
        if not via_fallback:
            # Even an ack that is too late for its probe counts, so that we adapt to slow members.
            self._learn_about_path(ack.seq, sender, now)

        # If we sent the ping as a helper, pass the ack on under the requester's sequence number.
        indirect = self.indirect_probes.get(ack.seq)
        if indirect is not None and indirect.target == sender.boot:
            self._end_indirect_probe(ack.seq)
            self._send_ack(indirect.seq, indirect.requester, now)

        if probe is not None:
            self._acknowledge_probe(probe, ack, sender.boot, via_fallback=via_fallback)

    def _learn_about_path(self, seq: int, sender: GossipSender, now: float) -> None:
        """Record a ping's round-trip time and, if its ack was a datagram, that UDP works."""
        ping = self._sent_pings.get(seq)
        if ping is None or ping.target != sender.boot:
            return  # This is a duplicate, or it isn't a direct response to one of our own probes.
        entry = self._state.table.boots.get(sender.boot)
        if entry is not None and not sender.is_link:
            self._mark_unblocked(entry.node_id, now)
        del self._sent_pings[seq]
        self._add_round_trip(sender.boot, now - ping.sent_at)

    def _add_round_trip(self, boot: BootId, seconds: float) -> None:
        if boot not in self.round_trips:
            put_bounded(self.round_trips, boot, RoundTrips())
        self.round_trips[boot].add(seconds)

    def _acknowledge_probe(
        self, probe: PendingProbe, ack: PingAck, sender_boot: BootId, *, via_fallback: bool
    ) -> None:
        """Count an ack for one of our own probes, if it comes from the target or from a helper.

        Args:
            via_fallback: Whether the ack came over TCP, although the probe also tests UDP.
        """
        if sender_boot == probe.boot:
            if not via_fallback:
                self._state.awareness.change(-1)  # Our own health improves: lower is better.
            self._end_grace_period_if_caught_up(ack)
            self._acquit_target(probe, over_tcp=via_fallback)
        elif sender_boot in probe.asked:
            self._acquit_target(probe, over_tcp=False)  # We don't know how the helper reached it.
        else:
            return  # We haven't asked this sender.

        # If the target has so far only been reached over TCP, wait to see whether UDP works too.
        awaits_udp_ack = via_fallback and probe.responded_over_tcp
        if not awaits_udp_ack:
            self.end_probe(probe.seq)

    def _end_grace_period_if_caught_up(self, ack: PingAck) -> None:
        """Resume accusations after a stall, once a new ping shows that our table is current."""
        state = self._state
        is_after_stall = ack.seq > state.settle_seq
        if is_after_stall and ack.digest == state.table.digest.total:
            state.settle_until = -inf

    def _acquit_target(self, probe: PendingProbe, *, over_tcp: bool) -> None:
        """Act on the news that the process that we are probing is alive."""
        target = self._state.table.entries.get(probe.node_id)
        if target is None or target.boot != probe.boot:
            return
        if probe.purpose is ProbePurpose.CONFIRM and target.state is MemberState.SUSPECT:
            # A peer lists the member as dead, and only the member itself can refute that.
            self._state.send(target, DeadNotice(target.incarnation, int(MemberState.DEAD)))
        self.responded(target, over_tcp=over_tcp)

    def responded(self, entry: MemberEntry, *, over_tcp: bool) -> None:
        """Discard the evidence against a member, because its current process has responded."""
        self.drop_evidence(entry.node_id)
        suspicion = self._state.suspicions.get(entry.node_id)
        if suspicion is not None:
            suspicion.responded = True
        seq = self._seq_by_target.get(entry.node_id)
        if over_tcp and seq is not None:
            self.probes[seq].responded_over_tcp = True

    def on_nack(self, nack: PingNack, sender: GossipSender, now: float) -> None:
        """Handle a helper's report that it got no ack, or a reply from the wrong process."""
        probe = self.probes.get(nack.seq)
        if nack.reason is NackReason.SILENCE:
            # The helper can't reach the target either, but its nack shows that our network works.
            if probe is not None and sender.boot in probe.asked:
                probe.nacks.add(sender.boot)
        else:
            # Our ping has reached another process than the one that we expected at its address.
            dead_address = self.dead_pings.pop(nack.seq, None)
            if dead_address == sender.address:
                # That process has taken over a dead member's address, so treat it as a seed.
                self._state.dial_to_join(sender.address, now)
            if probe is not None and sender.address == probe.address:
                self._on_address_taken_over(probe, sender.boot, now)

    def _on_address_taken_over(
        self, probe: PendingProbe, occupant_boot: BootId, now: float
    ) -> None:
        """Count it as a refused connection if another member listens at the target's address."""
        occupant = self._state.table.boots.get(occupant_boot)
        target = self._state.table.entries.get(probe.node_id)
        if occupant is None or target is None:
            return
        if occupant is not target and target.boot == probe.boot:
            self.connection_refused(target, now)

    def on_ping_req(self, request: PingReq, sender: GossipSender, now: float) -> None:
        if len(self.indirect_probes) >= INDIRECT_PROBES_MAX:
            return
        seq = self._state.next_seq()
        self.indirect_probes[seq] = IndirectProbe(request.seq, sender.route, request.target)
        entry = self._state.table.boots.get(request.target)
        if entry is None or entry is self._state.me:
            self.ping(seq, Address(request.host, request.port), request.target, now)
        else:
            self.ping_member(seq, entry, now)
        allowed = min(request.allowed / 1000.0, 60.0)
        # Time out early, because the nack must arrive before the requester's probe expires.
        self._state.timers.set(("indirect", seq), now + 0.8 * allowed)

    def on_indirect_timeout(self, seq: int, now: float) -> None:
        indirect = self.indirect_probes.pop(seq)
        self._state.out.send(indirect.requester, PingNack(indirect.seq, NackReason.SILENCE))

    def _end_indirect_probe(self, seq: int) -> None:
        del self.indirect_probes[seq]
        self._state.timers.cancel(("indirect", seq))

    def _send_ack(self, seq: int, to: Route, now: float) -> None:
        digest = self._state.table.digest
        self._state.out.send(
            to,
            PingAck(
                seq,
                self._state.me.incarnation,
                self._state.awareness.effective_score(now),
                self._state.cluster,
                digest.total,
                digest.count,
            ),
        )

    def forget_process(self, node_id: NodeId) -> None:
        """Cancel the probe and the investigation of a member whose process is gone."""
        seq = self._seq_by_target.get(node_id)
        if seq is not None:
            self.end_probe(seq)
        self.drop_evidence(node_id)

    def forget_round_trips(self, boot: BootId) -> None:
        """Drop a process's round-trip times, and the pings that it will never acknowledge."""
        self.round_trips.pop(boot, None)
        self._sent_pings = {
            seq: ping for seq, ping in self._sent_pings.items() if ping.target != boot
        }

    def end_probe(self, seq: int) -> PendingProbe:
        """Remove a probe and its timers, and return it."""
        probe = self.probes.pop(seq)
        del self._seq_by_target[probe.node_id]
        self._state.timers.cancel(("ack_timeout", seq))
        self._state.timers.cancel(("verdict", seq))
        return probe

    def start(self, now: float, *, immediately: bool = False) -> None:
        """Start probing after a random delay, so that nodes don't probe in lockstep."""
        wait = 0.0
        if not immediately:
            wait = self._state.settings.probe_interval * self._state.random.random()
        self._state.timers.set(("period", ""), now + wait)

    def stop(self) -> None:
        """Stop probing, but let indirect probes on behalf of other nodes complete."""
        self._state.timers.cancel(("period", ""))
        self._discard_probes()

    def discard_all(self) -> None:
        """Discard all direct and indirect probes, whose timeouts are invalid after a stall."""
        self._discard_probes()
        for seq in list(self.indirect_probes):
            self._end_indirect_probe(seq)

    def _discard_probes(self) -> None:
        for seq in list(self.probes):
            self.end_probe(seq)
        for node_id in list(self.investigations):
            self.drop_evidence(node_id)

    def check(self) -> None:
        """Assert every invariant."""
        table = self._state.table
        timers = self._state.timers
        assert self._seq_by_target == {probe.node_id: seq for seq, probe in self.probes.items()}
        for seq, probe in self.probes.items():
            entry = table.entries[probe.node_id]
            assert entry.is_live
            assert entry.boot == probe.boot
            assert timers.due_at(("verdict", seq)) is not None
        for seq in self.indirect_probes:
            assert timers.due_at(("indirect", seq)) is not None
        for node_id in self.investigations:
            assert table.entries[node_id].is_live

    def investigate(
        self, entry: MemberEntry, now: float, *, needed: int = 2, dial: bool = True
    ) -> None:
        """Probe a member immediately, and also dial it unless `dial` is false.

        The member is marked as suspect once `needed` connection attempts have been refused.
        """
        if not entry.is_live or entry is self._state.me or self._state.has_left:
            return
        if not self._may_judge(entry):
            return
        ongoing = self.investigations.get(entry.node_id)
        if ongoing is not None and now - ongoing.opened < self._state.settings.probe_interval:
            return  # Starting over would discard the refused connections counted so far.
        self.drop_evidence(entry.node_id)
        self.investigations[entry.node_id] = FailureEvidence(needed, opened=now)
        self.probe(entry, ProbePurpose.URGENT, now)
        if dial:
            self.on_evidence_dial(entry.node_id, now)

    def on_evidence_dial(self, node_id: NodeId, now: float) -> None:
        entry = self._state.table.entries[node_id]
        round_trip = self._slowest_round_trip(entry) or 0.0
        wait = max(DIAL_TIMEOUT_MIN, 3.0 * round_trip)
        self._state.dial(entry.address, entry.node_id, wait, "evidence", now)

    def connection_refused(self, entry: MemberEntry, now: float) -> None:
        """Count a refused dial, or a response from a different process at the member's address."""
        if not entry.is_leaf:
            self.investigate(entry, now, dial=False)
        elif entry.node_id in self._state.linked:
            return  # A leaf's address may never have worked. It only counts after losing the link.
        investigation = self.investigations.get(entry.node_id)
        if investigation is None:
            return
        is_conclusive = investigation.refused(now)
        if not is_conclusive:
            self._state.timers.set(("evidence_dial", entry.node_id), now + evidence.REFUSAL_SPACING)
            return
        self.drop_evidence(entry.node_id)
        if self._state.may_accuse(now):
            self.handler.accuse(
                entry, entry.incarnation, self._state.me.node_id, EvidenceKind.REFUSED, now
            )

    def dial_timed_out(self, entry: MemberEntry, now: float) -> None:
        investigation = self.investigations.get(entry.node_id)
        is_redial_scheduled = (
            self._state.timers.due_at(("evidence_dial", entry.node_id)) is not None
        )
        if investigation is None or is_redial_scheduled:
            return
        wait = investigation.timed_out()
        if wait is None:
            self.drop_evidence(entry.node_id)
        else:
            self._state.timers.set(("evidence_dial", entry.node_id), now + wait)

    def drop_evidence(self, node_id: NodeId) -> None:
        if self.investigations.pop(node_id, None) is not None:
            self._state.timers.cancel(("evidence_dial", node_id))

    def verifiers(self, entry: MemberEntry) -> list[NodeId]:
        """Return the members that verify a suspicion: the suspect's predecessors or uplinks."""
        if entry.is_leaf:
            return self._state.table.uplinks(entry.node_id)
        return self._state.table.predecessors(entry.node_id, self._state.settings.verifiers)

    def verify(self, entry: MemberEntry, kind: EvidenceKind, now: float) -> None:
        """Verify a suspicion if this node is one of the suspect's verifiers."""
        if self._state.has_left or self._state.me.node_id not in self.verifiers(entry):
            return
        if kind is EvidenceKind.REFUSED:
            if self._state.me.node_id not in self._state.suspicions[entry.node_id].refused:
                self.investigate(entry, now, needed=1)
        elif entry.node_id not in self._seq_by_target:
            self.probe(entry, ProbePurpose.VERIFY, now)
