"""Failure detection: direct probes, indirect probes for other nodes, and refused connections.

A node sends one probe per protocol period, plus extra probes to members that have been accused or
whose connection broke. Failed probes are reported to `updates.py`, which decides the member's
state.

A probe falls back to the link, and a member that responds only there is pinged both ways until UDP
reaches it again. A leaf and its anchors only use their links, and nobody else probes a leaf.

Source: SWIM (DSN 2002), §3.1; Lifeguard (arXiv:1707.00788).
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from typing import Protocol

from microos._base.types import Address, BootId, NodeId
from microos.gossip import diagnostics, evidence
from microos.gossip.evidence import FailureEvidence
from microos.gossip.members import ANCHORS, MemberEntry, MemberState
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

LEAF_SILENCE = 1.5
"""Probe intervals without a message from a leaf after which its anchor probes it."""

OUTAGE_MEMORY = 300.0
"""Seconds after which a UDP outage that only affected members that are now gone counts as over."""

BLOCKED_MAX = 8
"""The number of members without UDP above which routine probes open no further links."""

DIAL_TIMEOUT_MIN = 0.05
"""Minimum timeout, in seconds, of a connection that is opened as a probe."""


class FailureHandler(Protocol):
    """Callbacks for failures detected through probes and refused connections."""

    def accuse(
        self, entry: MemberEntry, incarnation: int, by: NodeId, kind: EvidenceKind, now: float
    ) -> None: ...

    def declare_dead(self, entry: MemberEntry, kind: EvidenceKind, now: float) -> None: ...


class Prober:
    """Runs this node's direct and indirect probes, and redials peers that may have crashed."""

    handler: FailureHandler

    def __init__(self, state: GossipState, received_at: Callable[[NodeId], float]) -> None:
        self._state = state
        self._received_at = received_at
        self.schedule = ProbeSchedule(state.random)
        self.probes: dict[int, PendingProbe] = {}
        self.probing: dict[NodeId, int] = {}
        self.pinged: dict[int, tuple[BootId, float]] = {}
        """Maps each ping's sequence number to its target and send time.

        Entries are retained after the probe ends, so that late acks still provide RTT samples.
        """
        self.round_trips: dict[BootId, RoundTrips] = {}
        self.indirect_probes: dict[int, IndirectProbe] = {}
        self.investigations: dict[NodeId, FailureEvidence] = {}
        self._has_warned = False
        """Whether the current UDP outage has been reported."""
        self.monitor_links: list[NodeId] = []
        """Monitored members to which a link was opened."""
        self.dead_pings: dict[int, Address] = {}
        """The destination of each ping sent to a dead member, by sequence number."""

    def on_period(self, _: object, now: float) -> None:
        factor = self._state.awareness.effective_score(now) + 1
        self._state.timers.set(("period", ""), now + self._state.settings.probe_interval * factor)
        if self._state.table.size < 2:
            return
        self.open_monitor_links()
        monitored, state = self.monitor_links, self._state
        if state.me.is_leaf:
            idle = [state.table.entries[n] for n in monitored if n not in self.probing]
            for anchor in sorted(idle, key=lambda entry: entry.heard_at)[:1]:
                self.probe(anchor, ProbePurpose.PERIODIC, now)
            return
        for node_id in state.table.leaves_of(state.me.node_id):
            leaf = state.table.entries[node_id]
            if now - leaf.heard_at >= LEAF_SILENCE * state.settings.probe_interval:
                self.probe(leaf, ProbePurpose.PERIODIC, now)
        target = self._next_target(monitored)
        if target is None and self.schedule.is_over:
            me = self._state.me
            live = self._state.table.live_entries()
            self.schedule.refill([e.node_id for e in live if e is not me])
            target = self._next_target(monitored)
        if target is not None:
            self.probe(self._state.table.entries[target], ProbePurpose.PERIODIC, now)

    def _next_target(self, monitored: list[NodeId]) -> NodeId | None:
        def usable(node_id: NodeId) -> bool:
            entry = self._state.table.entries.get(node_id)
            if entry is None or not entry.is_live or entry.is_leaf or node_id in self.probing:
                return False
            return node_id in monitored or self._is_in_reach(entry)

        return self.schedule.next(monitored, len(self._state.table.ring), usable)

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
            return
        if (pending := self.probing.get(entry.node_id)) is not None:
            probe = self.probes[pending]
            probe.purpose = max(probe.purpose, purpose)
            return
        factor = self._state.awareness.effective_score(now) + 1
        round_trips = self.round_trips.get(entry.boot)
        high = round_trips.recent_max if round_trips is not None else None
        wait = ack_timeout(high, self._state.awareness.lag(now), self._state.settings)
        verdict_at = now + verdict_after(wait, self._state.settings) * factor
        seq = self._state.next_seq()
        uses_udp = not (entry.is_leaf or self._state.me.is_leaf)
        self.probes[seq] = PendingProbe(
            seq, entry.node_id, entry.boot, entry.address, purpose, verdict_at, uses_udp=uses_udp
        )
        self.probing[entry.node_id] = seq
        put_bounded(self.pinged, seq, (entry.boot, now))
        self.ping_member(seq, entry, now)
        self._state.timers.set(("ack_timeout", seq), now + wait * factor)
        self._state.timers.set(("verdict", seq), verdict_at)

    def _may_judge(self, entry: MemberEntry) -> bool:
        """Return whether this node's failure to reach a member would mean anything."""
        table = self._state.table
        return not entry.is_leaf or self._state.me.node_id in table.anchors(entry.node_id)

    def ping_member(
        self, seq: int, entry: MemberEntry, now: float, *, over_link: bool = False
    ) -> None:
        """Ping a member on its route, and also by UDP if that may have recovered."""
        route = entry.node_id if over_link else self._state.route(entry)
        if route != entry.address and not (entry.is_leaf or self._state.me.is_leaf):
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
        if probe is None or probe.streamed:
            return
        state, left = self._state, max(0.001, probe.verdict_at - now)
        target = state.table.entries[probe.node_id]

        def can_help(entry: MemberEntry) -> bool:
            return (
                entry.state is MemberState.ALIVE
                and entry.score < UNHEALTHY_SCORE
                and entry not in (target, state.me)
                and (target.is_leaf or self._is_in_reach(entry))
            )

        helpers = state.pick(state.settings.indirect_probes, can_help)
        if target.is_leaf or state.me.is_leaf:
            # A leaf may be cut off from all of its anchors. Both ends therefore also ask the next
            # members in the ring, to which the leaf's request opens the links that they need.
            leaf = target if target.is_leaf else state.me
            nearby = (
                state.table.entries[n] for n in state.table.anchors(leaf.node_id, 2 * ANCHORS)
            )
            helpers += (entry for entry in nearby if can_help(entry) and entry not in helpers)
        for helper in helpers:
            probe.asked[helper.boot] = None
            state.send(
                helper,
                PingReq(
                    probe.seq,
                    probe.boot,
                    probe.address.host,
                    probe.address.port,
                    int(left * 1000.0),
                ),
            )
        if target.is_leaf:
            return
        if state.me.is_leaf:
            state.out.overdue += self.monitor_links  # Only this end can replace them.
        if state.linked.get(probe.node_id) != probe.boot:
            state.dial(probe.address, probe.node_id, left, "probe", now)
        elif state.route(target) == target.address:
            self.ping(seq, probe.node_id, probe.boot, now)

    def on_verdict(self, seq: int, now: float) -> None:
        probe = self.end_probe(seq)
        entry = self._state.table.entries.get(probe.node_id)
        if probe.streamed:
            self._state.awareness.change(-1)
            if probe.uses_udp:
                self._mark_blocked(probe.node_id, now)
            return
        if not self._state.may_accuse(now):
            return
        if not probe.uses_udp or probe.node_id in self._state.udp_blocked:
            _, sent_at = self.pinged.get(seq, (None, inf))
            if self._received_at(probe.node_id) > (sent_at + now) / 2:
                return  # The member is still sending, so its ack is queued on a slow link.
        if entry is not None and entry.is_leaf and probe.purpose is ProbePurpose.PERIODIC:
            interval = self._state.settings.probe_interval
            if now - entry.heard_at < 2 * LEAF_SILENCE * interval:
                return  # Allow it one more probe, so that it can replace a dropped connection.
        silent = [boot for boot in probe.asked if boot not in probe.nacks]
        self._state.awareness.change(len(silent) if probe.asked else 1)
        for boot in silent:
            # This node may itself be partitioned. Probing the unresponsive helpers quickly reveals
            # which other members are unreachable.
            helper = self._state.table.boots.get(boot)
            if helper is not None and helper.state is MemberState.ALIVE:
                self.probe(helper, ProbePurpose.VERIFY, now)
        if entry is None or not entry.is_live or entry.boot != probe.boot:
            return
        if probe.purpose is ProbePurpose.CONFIRM and entry.state is MemberState.SUSPECT:
            self.handler.declare_dead(entry, EvidenceKind.SILENCE, now)
        else:
            self.handler.accuse(
                entry, entry.incarnation, self._state.me.node_id, EvidenceKind.SILENCE, now
            )

    def _mark_blocked(self, node_id: NodeId, now: float) -> None:
        state = self._state
        # One missed datagram is no reason to blame a firewall: the member may be busy or stopping.
        is_repeated = any(state.table.entries[each].is_live for each in state.udp_blocked)
        if is_repeated and not self._has_warned:
            self._has_warned = True
            state.out.emit(diagnostics.UdpBlocked(node_id))
        if node_id not in state.udp_blocked and state.repairs.start(now):
            state.send_buckets(node_id)  # Either side may have missed updates until now.
        state.udp_blocked[node_id] = None

    def _mark_unblocked(self, node_id: NodeId, now: float) -> None:
        state = self._state
        # Losing the affected members doesn't show that UDP works, because they may soon be back.
        patience = 0.0 if node_id in state.udp_blocked else OUTAGE_MEMORY
        state.udp_blocked.pop(node_id, None)
        affected = map(state.table.entries.__getitem__, state.udp_blocked)
        if self._has_warned and not any(
            entry.is_live or now - entry.since < patience for entry in affected
        ):
            self._has_warned = False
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
        self._state.same_cluster(sender.boot, ack.cluster)
        entry = self._state.table.boots.get(sender.boot)
        if entry is not None:
            self._state.set_score(entry, ack.score)
        probe = self.probes.get(ack.seq)
        is_udp = sender.node_id is None
        pinged = self.pinged.get(ack.seq)
        if pinged is not None and pinged[0] == sender.boot and entry is not None and is_udp:
            self._mark_unblocked(entry.node_id, now)
        # After an ack over TCP, the probe goes on to find out whether UDP works too.
        is_final = is_udp or (probe is not None and not probe.uses_udp)
        if pinged is not None and pinged[0] == sender.boot and is_final:
            # Include late acks in the RTT samples, so that the probe timeout adapts to slow
            # members.
            del self.pinged[ack.seq]
            if sender.boot not in self.round_trips:
                put_bounded(self.round_trips, sender.boot, RoundTrips())
            self.round_trips[sender.boot].add(now - pinged[1])
        indirect = self.indirect_probes.get(ack.seq)
        if indirect is not None and indirect.target == sender.boot:
            self._end_indirect_probe(ack.seq)
            self._send_ack(indirect.seq, indirect.requester, now)
        # Only accept an ack from the probe target or from one of the probe's helpers.
        if probe is None or (sender.boot != probe.boot and sender.boot not in probe.asked):
            return
        if sender.boot == probe.boot:
            if is_final:
                self._state.awareness.change(-1)
            if ack.seq > self._state.settle_seq and ack.digest == self._state.table.digest.total:
                self._state.settle_until = -inf
        subject = self._state.table.entries.get(probe.node_id)
        if subject is not None and subject.boot == probe.boot:
            if probe.purpose is ProbePurpose.CONFIRM and subject.state is MemberState.SUSPECT:
                notice = DeadNotice(subject.incarnation, int(MemberState.DEAD))
                self._state.send(subject, notice)
            self.responded(subject, streamed=not is_final and sender.boot == probe.boot)
        if is_final or not probe.streamed:
            self.end_probe(ack.seq)

    def responded(self, entry: MemberEntry, *, streamed: bool) -> None:
        """Discard the evidence against a member, because its current process has responded."""
        self.drop_evidence(entry.node_id)
        if (suspicion := self._state.suspicions.get(entry.node_id)) is not None:
            suspicion.responded = True
        if streamed and (seq := self.probing.get(entry.node_id)) is not None:
            self.probes[seq].streamed = True

    def on_nack(self, nack: PingNack, sender: GossipSender, now: float) -> None:
        probe = self.probes.get(nack.seq)
        if nack.reason is NackReason.SILENCE:
            if probe is not None and sender.boot in probe.asked:
                probe.nacks[sender.boot] = None
            return
        called = self.dead_pings.pop(nack.seq, None)
        if called is not None and called == sender.address:
            # A different process has taken over the dead member's address, so treat it as a seed.
            self._state.dial_to_join(called, now)
        other = self._state.table.boots.get(sender.boot)
        if probe is not None and sender.address == probe.address and other is not None:
            subject = self._state.table.entries.get(probe.node_id)
            if subject is not None and other is not subject and subject.boot == probe.boot:
                self.connection_refused(subject, now)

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

    def end_probe(self, seq: int) -> PendingProbe:
        """Remove a probe and its timers, and return it."""
        probe = self.probes.pop(seq)
        del self.probing[probe.node_id]
        self._state.timers.cancel(("ack_timeout", seq))
        self._state.timers.cancel(("verdict", seq))
        return probe

    def start(self, now: float, *, immediately: bool = False) -> None:
        """Start probing after a random delay, so that nodes don't probe in lockstep."""
        wait = (
            0.0
            if immediately
            else self._state.settings.probe_interval * self._state.random.random()
        )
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
        table, timers = self._state.table, self._state.timers
        assert self.probing == {probe.node_id: seq for seq, probe in self.probes.items()}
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
        self, entry: MemberEntry, needed: int, now: float, *, dial: bool = True
    ) -> None:
        """Probe a member immediately, and also dial it unless `dial` is false.

        The member is marked as suspect once `needed` connection attempts have been refused.
        """
        if not entry.is_live or entry is self._state.me or self._state.has_left:
            return
        if not self._may_judge(entry):
            return
        investigation = self.investigations.get(entry.node_id)
        if (
            investigation is not None
            and now - investigation.opened < self._state.settings.probe_interval
        ):
            return
        self.drop_evidence(entry.node_id)
        self.investigations[entry.node_id] = FailureEvidence(entry.boot, needed, opened=now)
        self.probe(entry, ProbePurpose.URGENT, now)
        if dial:
            self.on_evidence_dial(entry.node_id, now)

    def on_evidence_dial(self, node_id: NodeId, now: float) -> None:
        entry = self._state.table.entries[node_id]
        round_trips = self.round_trips.get(entry.boot)
        high = round_trips.recent_max if round_trips is not None else None
        wait = max(DIAL_TIMEOUT_MIN, 3.0 * (high or 0.0))
        self._state.dial(entry.address, entry.node_id, wait, "evidence", now)

    def connection_refused(self, entry: MemberEntry, now: float) -> None:
        """Count a refused dial, or a response from a different process at the member's address."""
        if not entry.is_leaf:
            self.investigate(entry, 2, now, dial=False)
        elif entry.node_id in self._state.linked:
            return  # A leaf's address may never have worked. It only counts after losing the link.
        investigation = self.investigations.get(entry.node_id)
        if investigation is None:
            return
        if not investigation.refused(now):
            self._state.timers.set(("evidence_dial", entry.node_id), now + evidence.REFUSAL_SPACING)
            return
        self.drop_evidence(entry.node_id)
        if self._state.may_accuse(now):
            self.handler.accuse(
                entry, entry.incarnation, self._state.me.node_id, EvidenceKind.REFUSED, now
            )

    def dial_timed_out(self, entry: MemberEntry, now: float) -> None:
        investigation = self.investigations.get(entry.node_id)
        if (
            investigation is None
            or self._state.timers.due_at(("evidence_dial", entry.node_id)) is not None
        ):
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
        """Return the members that verify a suspicion: the suspect's predecessors or anchors."""
        if entry.is_leaf:
            return self._state.table.anchors(entry.node_id)
        return self._state.table.predecessors(entry.node_id, self._state.settings.verifiers)

    def verify(self, entry: MemberEntry, kind: EvidenceKind, now: float) -> None:
        """Verify a suspicion if this node is one of the suspect's verifiers."""
        if self._state.has_left or self._state.me.node_id not in self.verifiers(entry):
            return
        if kind is EvidenceKind.REFUSED:
            if self._state.me.node_id not in self._state.suspicions[entry.node_id].refused:
                self.investigate(entry, 1, now)
        elif entry.node_id not in self.probing:
            self.probe(entry, ProbePurpose.VERIFY, now)
