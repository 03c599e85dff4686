"""Run the Raft core of a node: carry out its effects, and let tasks wait for commands and reads.

    frames, commands, reads ─▶ inbox ─┐          ┌▶ persist ──▶ write ──▶ Persisted ─▶ inbox
    Persisted, Applied ───────────────┤── turn ──┤▶ messages ─▶ links
    deadline ─────────────────────────┘          ├▶ committed ▶ machines ─▶ results, events
                                                 └▶ reads, notes

A turn drains the whole inbox before it looks at the clock. So a node that was paused reads
its messages before it suspects a member, and all commands of a turn become one batch of
entries, one message per follower and one write.

A follower learns a new commit index with the next entries. Only if there are none, it gets a
message of its own (`announce`). Many callers send the next command when the last one is answered.

Two tasks call `turn` and `write_queued`. The simulator's fast layer calls them from its event
heap (`tests/sim/member.py`): there, only the methods under "Scheduling" differ.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from math import inf
from typing import Literal

import msgspec
import trio

from microos._base import limits
from microos._base.alarm import Alarm
from microos._base.codec import encode
from microos._base.types import Index, NodeId, SessionId, Term
from microos._cluster.calls.capacity import WeightedSemaphore
from microos._cluster.consensus.disk_retry import PAUSE
from microos._cluster.consensus.snapshots import ReceivedSnapshot
from microos._cluster.runtime import Runtime
from microos._cluster.statistics import QueueStatistics
from microos._net.wire import Channel
from microos._storage.snapshot import drop_older, write_snapshot
from microos._storage.wal import Wal
from microos.errors import (
    LimitError,
    NoQuorumError,
    OverloadedError,
    RejectedError,
    RemoteProtocolError,
    StorageError,
    UnavailableError,
    UncertainError,
)
from microos.raft.composite import Machines
from microos.raft.core import Raft
from microos.raft.effects import Dropped, Effects, Event
from microos.raft.election import Role
from microos.raft.entry import (
    Applied,
    Change,
    Command,
    Configuration,
    Entry,
    Persist,
    Persisted,
    SnapshotMark,
    SnapshotSent,
    Unreachable,
    decode_command,
)
from microos.raft.log import size_of
from microos.raft.messages import (
    Append,
    AppendAnswer,
    HeartbeatAnswer,
    Message,
    Propose,
    Snapshot,
    decode_message,
    pack_for_epoch,
    unpack_epoch,
)
from microos.raft.notes import BecameLeader, LeaderChanged, Note
from microos.raft.replication import INFLIGHT_BYTES_MAX
from microos.raft.sessions import LEVEL, Close, Open, decode_system_command, is_reserved
from microos.settings import RaftSettings

NOBODY = NodeId("")
"""Sender of the events that the node reports to its own core."""

CALLER_STEPS = 3
"""Steps of the event loop in which a caller that was answered can send its next command. A block
that gets a lock and releases it again needs three."""

SNAPSHOT_PAUSE = 5.0
"""Pause after a failed snapshot [s]. Each try copies the whole state, so it is not short."""

Storage = Literal["ok", "full", "failed"]
"""`full`: writes are refused, and reads may be outdated. `failed`: this member has stopped."""


class SnapshotFailed(msgspec.Struct, frozen=True):
    """A snapshot could not be written, so the log keeps growing. The node keeps trying."""

    why: str


class SnapshotRefused(msgspec.Struct, frozen=True):
    """This node cannot restore a snapshot that its leader has sent. It keeps its own state."""

    node: NodeId
    why: str


class PendingCommand(msgspec.Struct, eq=False):
    """A command that is not applied here yet. `done` is called when it is applied or refused."""

    data: bytes
    done: Callable[[], object]
    result: bytes | None = None
    sent: bool = False
    overloaded: bool = False
    retry_at: float = -inf


class PendingRead(msgspec.Struct, eq=False):
    """A read that waits for its index. `done` is called when that index is applied here."""

    done: Callable[[], object]
    context: int = 0
    index: Index | None = None
    retry_at: float = -inf


class Consensus:
    """One node's part in the Raft group."""

    def __init__(
        self,
        *,
        runtime: Runtime,
        settings: RaftSettings,
        raft: Raft,
        wal: Wal,
        machines: Machines,
        send_snapshot: Callable[[NodeId, Snapshot], Awaitable[bool]],
        send: Callable[[NodeId, Channel, bytes], bool],
        on_event: Callable[[int, object], None],
        on_note: Callable[[Note], None],
        on_storage: Callable[[Storage], None],
        why_undecided: Callable[[NodeId | None, Configuration], str],
        save_files: Callable[[], Awaitable[None]] | None = None,
        on_foreign: Callable[[NodeId], None] | None = None,
        lacks_log: Callable[[NodeId], bool] = lambda node: False,
    ) -> None:
        """Take part in the group that `raft` belongs to.

        Args:
            why_undecided: Returns why the group has not answered, given its leader and its members.
            save_files: Writes the files that the current state of the machines refers to.
            on_foreign: Called with a member that has proposed a command in the session of another
                one, which is refused. None: members may do that.
            lacks_log: Returns whether a node announces that it has no log. Others send its
                commands.
        """
        self._runtime = runtime
        self._clock = runtime.clock
        self._settings = settings
        self.raft = raft
        self._wal = wal
        self._machines = machines
        self._send_snapshot = send_snapshot
        self._send = send
        self._on_event = on_event
        self._on_note = on_note
        self._on_storage = on_storage
        self._save_files = save_files
        self._on_foreign = on_foreign
        self._lacks_log = lacks_log
        self._why_undecided = why_undecided

        self._inbox: deque[tuple[Event, NodeId]] = deque()
        self._drops = 0
        self._last_sent: tuple[Message | None, bytes] = None, b""
        """A message and its frame."""
        self._announcements: dict[NodeId, Append] = {}
        """By follower: an append without entries, which only brings the commit index."""
        self._has_answered = False
        """Whether callers on this node were answered. They may send their next commands now."""
        self._heard: dict[NodeId, float] = {}
        """By member: when its last message arrived [s]."""
        self._unwritten: list[Persist] = []
        self._writing: list[Persist] = []
        self._pending: dict[tuple[int, int], PendingCommand] = {}
        """By (session, sequence)."""
        self._capacity = WeightedSemaphore(
            "consensus.commands", self._clock, limits.LOG_REQUESTS_MAX
        )
        self._reads: dict[int, PendingRead] = {}
        """By context."""
        self._context = 0
        self._mark = raft.log.mark
        """Of the newest snapshot on the disk."""
        self._arrived: dict[SnapshotMark, tuple[bytes, ...]] = {}
        """Received snapshots that the next turn hands to the core; it accepts one or none."""
        self._restoring: dict[SnapshotMark, tuple[bytes, ...]] = {}
        """Accepted snapshots that are not in their files yet."""
        self._compaction: SnapshotMark | None = None
        """A new snapshot; the next turn drops the log that it covers."""
        since_mark = Index(self._mark.index + 1 if self._mark else 1)
        self._bytes_since_mark = sum(map(size_of, raft.log.slice(since_mark, machines.applied)))
        self._snapshotting = False
        self._alarm = Alarm(self._clock, lambda: self.deadline, self._wake)
        self._is_turn_due = True
        self._is_writing = False
        self._is_awake = False
        """Whether the current task takes the next turn, so that none must be woken."""
        self._work_wanted = trio.lowlevel.ParkingLot()
        self._progress = trio.Event()
        self._nursery: trio.Nursery
        self._failure = ""
        self.storage: Storage = "ok"

    # Input.

    def receive(self, body: bytes, sender: NodeId) -> None:
        """Handle one frame of the Raft channel. Those of other cluster epochs are ignored.

        Raises:
            RemoteProtocolError: The bytes are not a Raft message, or a proposal contains a command
                that only a leader may append.
        """
        epoch, data = unpack_epoch(body)
        if epoch != self._machines.epoch:
            return
        message = decode_message(data)
        if isinstance(message, Propose) and any(map(is_reserved, message.data)):
            raise RemoteProtocolError("expected commands of clients, found one of the leader")
        if isinstance(message, Propose) and self._on_foreign is not None:
            own = tuple(data for data in message.data if self._may_propose(data, sender))
            if len(own) < len(message.data):
                self._runtime.counters["raft.foreign_sessions"] += len(message.data) - len(own)
                self._on_foreign(sender)
            message = Propose(message.term, own)
        if sender not in self._heard:
            group = self._machines.configuration.members()
            self._heard = {node: at for node, at in self._heard.items() if node in group}
        self._heard[sender] = self._clock.now()
        if isinstance(message, Snapshot):
            return  # Accepted only with its data, by `arrived`.
        if isinstance(message, HeartbeatAnswer | AppendAnswer):
            self._pass_on(message, sender)
        else:
            self.post(message, sender)

    def _may_propose(self, data: bytes, sender: NodeId) -> bool:
        """Return whether a command belongs to a session of its sender, or of a node without a log.

        Clients and observers send their commands to any member. An observer already belongs to the
        group while it waits for room on its disk, where its log will begin.
        """
        command = decode_command(data)
        sessions, owners = [SessionId(command.session)], []
        if not command.machine:
            match decode_system_command(command.body):
                case Open(node=node):
                    owners.append(node)
                case Close(session):
                    sessions.append(session)
        known = self._machines.sessions()
        owners += [known[session].node for session in sessions if session in known]
        group = self._machines.configuration.members()
        return all(o == sender or o not in group or self._lacks_log(o) for o in owners)

    def _pass_on(self, item: Event, sender: NodeId = NOBODY) -> None:
        """Handle an event that often has no effect. It needs a turn only if it has one."""
        if self._inbox or self.storage == "failed":
            self.post(item, sender)
            return
        self.raft.receive(item, sender, self._clock.now())
        if self.raft.has_effects:
            self._want_turn()

    def post(self, item: Event, sender: NodeId = NOBODY) -> None:
        """Queue an event for the next turn. Raft resends messages that a full inbox drops."""
        if sender and len(self._inbox) >= limits.INBOX:
            self._drops += 1
            return
        self._inbox.append((item, sender))
        self._want_turn()

    def arrived(self, snapshot: ReceivedSnapshot) -> None:
        """Handle a complete snapshot; it is refused while the disk has no room.

        Raises:
            RemoteProtocolError: This node cannot restore it.
        """
        try:
            self._machines.check_snapshot(snapshot.message.mark, snapshot.chunks)
        except RemoteProtocolError as error:
            self._runtime.observe("node", SnapshotRefused(snapshot.sender, str(error)))
            raise
        if self.storage == "ok":
            self._arrived[snapshot.message.mark] = snapshot.chunks
            self.post(snapshot.message, snapshot.sender)

    # Requests.

    def evidence(self, node: NodeId, rank: int) -> None:
        """Handle proof that the process of `node` has ended: if it led, stand for election.

        Args:
            rank: Place of this node among the remaining voters [0..]. It delays the election,
                so that they do not all stand at once.
        """
        if self.raft.leader == node:
            self.raft.forget_leader(self._clock.now())
            self._clock.call_at(self._clock.now() + 0.005 * rank, lambda: self._stand(node))

    def _stand(self, gone: NodeId) -> None:
        if self.raft.leader in (None, gone) and self.storage == "ok":
            self.raft.campaign(self._clock.now())
            self._want_turn()

    async def submit(self, command: Command, deadline: float) -> bytes:
        """Commit one command and return its result from this node's own machines.

        A lost command is sent again under the same (session, sequence), so it is applied once.

        Args:
            command: Its (session, sequence) must be unique to this call.
            deadline: On the node's clock [s].

        Raises:
            NoQuorumError: Never sent: no leader was known.
            UncertainError: Sent and not answered in time; it may still commit.
            LimitError: The command is too big, or the disk is full.
            OverloadedError: Never sent: earlier commands left no room until the deadline.
            RejectedError: A command with this (session, sequence) is waiting already.
        """
        self._refuse_if_storage_is_bad()
        data = encode(command)
        if len(data) > limits.COMMAND_MAX:
            raise LimitError(
                f"expected a command of at most {limits.COMMAND_MAX} bytes, found {len(data)}; "
                "split it"
            )
        key = (command.session, command.sequence)
        await self._capacity.acquire(deadline)
        if key in self._pending:  # Commands of other nodes arrive here as well.
            self._capacity.release()
            raise RejectedError(f"command {key} is waiting already; use a new sequence")
        done = trio.Event()
        pending = self._pending[key] = PendingCommand(data, done.set)
        self._want_turn()
        try:
            with self._clock.timeout_at(deadline):
                await done.wait()
        finally:
            del self._pending[key]
            self._capacity.release()
        if pending.result is not None:
            return pending.result
        if pending.overloaded:
            raise OverloadedError(
                f"the command was not sent: more than {self._settings.uncommitted_bytes_max} bytes "
                "were uncommitted until its deadline; reduce write concurrency or use a longer "
                "timeout"
            )
        if pending.sent:
            raise UncertainError(f"sent to the group and not answered in time: {self.reason()}")
        raise NoQuorumError(f"not sent: {self.reason()}")

    async def submit_for_another(self, data: bytes, sender: NodeId, deadline: float) -> bytes:
        """Commit an encoded command of another node; errors as `submit`.

        Raises:
            RejectedError: Only the leader itself may append this command, or it belongs to the
                session of a third node. That node could then not use its session any more.
        """
        if is_reserved(data):
            raise RejectedError("expected a command of a client, found one of the leader")
        command = decode_command(data)
        session = self._machines.sessions().get(SessionId(command.session))
        is_foreign = session is not None and session.node != sender
        if is_foreign or (self._on_foreign is not None and not self._may_propose(data, sender)):
            raise RejectedError("expected a command of the sender's session, found another")
        return await self.submit(command, deadline)

    def _refuse_if_storage_is_bad(self) -> None:
        if self.storage == "full":
            raise LimitError(
                f"this node refuses writes, and its reads may be outdated: {self._failure}",
                reason="quota",
            )
        if self.storage == "failed":
            raise UnavailableError(
                "this node's storage has failed, so the node has left the Raft group; "
                "repair the disk, then restart the node",
                reason="storage",
            )

    async def barrier(self, deadline: float) -> Index:
        """Wait until everything committed before the call is applied here; return its last index.

        Source: Ongaro, dissertation §6.4 (read index).

        Raises:
            NoQuorumError: A majority did not confirm in time.
        """
        done = trio.Event()
        read = PendingRead(done.set)
        self._request_read(read)
        if self.storage == "failed":
            done.set()  # No answer would reach it.
        try:
            with self._clock.timeout_at(deadline):
                await done.wait()
        finally:
            self._reads.pop(read.context, None)
        # `done` is also set when this member ends, perhaps before it has applied the index.
        if not done.is_set() or read.index is None or read.index > self._machines.applied:
            raise NoQuorumError(f"not confirmed by a majority: {self.reason()}")
        return read.index

    def propose_as_leader(self, command: Command) -> bool:
        """Append a command if this node leads; never forward it. Return whether it was appended."""
        proposal = self.raft.propose([encode(command)], self._clock.now(), leader_only=True)
        self._want_turn()
        return not isinstance(proposal, Dropped)

    def change(self, change: Change) -> object:
        """Propose a change of the configuration; return Raft's answer."""
        outcome = self.raft.change(change, self._clock.now())
        self._want_turn()
        return outcome

    def transfer(self, to: NodeId) -> None:
        """Transfer the leadership to a voter, if this node leads."""
        self.raft.transfer(to, self._clock.now())
        self._want_turn()

    async def end(self) -> None:
        """Close the log and answer all that wait, after `run` has ended: the epoch is over."""
        self._answer_all()
        await self._wal.close()

    def _answer_all(self) -> None:
        for pending in self._pending.values():
            pending.done()
        for read in self._reads.values():
            read.done()

    # State.

    @property
    def leader(self) -> NodeId | None:
        """The leader that this member follows, if it knows one."""
        return self.raft.leader

    @property
    def hears_leader(self) -> bool:
        """Whether this member leads, or has heard its leader just now."""
        return self.raft.hears_leader(self._clock.now())

    @property
    def level(self) -> int:
        """The feature level of the cluster."""
        return self._machines.level

    @property
    def election_timeout(self) -> float:
        """Upper end of the election timeout, which grows with the duration of disk syncs [s]."""
        return self.raft.election_timeout

    @property
    def waiting_reads(self) -> int:
        """How many reads wait for a majority to confirm them."""
        return len(self._reads)

    def leads(self, term: Term | None = None) -> bool:
        """Return whether this node leads, in `term` if one is given."""
        return self.raft.role is Role.LEADER and term in (None, self.raft.term)

    def last_contact(self, node: NodeId) -> float | None:
        """Return when the last Raft message of `node` arrived, on this node's clock [s]."""
        return self._heard.get(node)

    async def wait_progress(self) -> None:
        """Wait until more entries or a snapshot have been applied, or the leader has changed."""
        await self._progress.wait()

    def reason(self) -> str:
        """Say in one sentence why nothing can be committed, or that it can."""
        if self.storage == "full":
            return f"writes are refused, and reads may be outdated: {self._failure}"
        if self._machines.level > LEVEL:
            return self._failure
        if self.storage == "failed":
            return f"the storage has failed; repair it and restart the node: {self._failure}"
        return self._why_undecided(self.raft.leader, self._machines.configuration)

    def queues(self) -> tuple[QueueStatistics, ...]:
        return (
            QueueStatistics(
                "consensus.inbox", len(self._inbox), limits.INBOX, "drop_newest", self._drops
            ),
            self._capacity.statistics(),
            QueueStatistics(
                "consensus.unwritten_bytes",
                sum(
                    len(entry.data)
                    for batch in (*self._writing, *self._unwritten)
                    for entry in batch.entries
                ),
                # The first bound limits a leader's proposals, the second what it sends.
                self._settings.uncommitted_bytes_max + INFLIGHT_BYTES_MAX,
                "refuse",
                0,
            ),
        )

    # Scheduling.

    async def run(self) -> None:
        """Take part until cancelled, or until the storage has failed."""
        self._check_level()
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            nursery.start_soon(self._alarm.run)
            nursery.start_soon(self._work)
            nursery.start_soon(self._work)

    async def _work(self) -> None:
        """Take turns, and write what they hand out, until the storage has failed.

        Two tasks do this. While one writes, the other takes the next turns. So a batch does not
        wait until another task has woken up, neither before the write nor after it.
        """
        while self.storage != "failed":
            if self._is_turn_due:
                self._take_turn()
                if self._is_turn_due:  # A long log is applied in many turns.
                    await trio.lowlevel.checkpoint()
            elif self._announcements and not self._has_answered:
                self.announce()
            elif self._unwritten and not self._is_writing:
                self._is_writing = True
                try:
                    await self.write_queued()
                except (StorageError, OSError) as error:
                    self._end(error)
                self._is_writing = False
            elif self._announcements:
                self._has_answered = False
                for _ in range(CALLER_STEPS):
                    await trio.lowlevel.checkpoint()
            else:
                await self._work_wanted.park()
        self._nursery.cancel_scope.cancel()

    def _want_turn(self) -> None:
        """Let `turn` be called soon."""
        if not self._is_turn_due:
            self._is_turn_due = True
            if not self._is_awake:
                self._work_wanted.unpark()

    def _wake(self) -> None:
        """Take the turn that a deadline requires, in the task of the timer."""
        if not self._is_turn_due:
            self._take_turn()
            if self._unwritten or self._announcements:
                self._work_wanted.unpark()

    def _take_turn(self) -> None:
        self._is_turn_due = False
        self.turn()
        self._alarm.moved()

    def announce(self) -> None:
        """Send the commit index to the followers that got no entries with it meanwhile."""
        announcements, self._announcements = self._announcements, {}
        for node, message in announcements.items():
            self._dispatch(node, message)

    # One turn.

    def turn(self) -> None:
        """Handle the inbox and all that is due, and carry out the effects."""
        now = self._clock.now()
        for _ in range(len(self._inbox)):
            item, sender = self._inbox.popleft()
            self.raft.receive(item, sender, now)
        if self._compaction is not None:
            # After the inbox: the core knows by now that the covered entries are applied.
            mark, self._compaction = self._compaction, None
            first = self.raft.log.first_within(mark.index, self._settings.trailing_bytes)
            self.raft.compact(mark, first)
        self._propose(now)
        self._retry_reads(now)
        self.raft.wake(now)
        self._perform(self.raft.take())
        self._arrived.clear()

    @property
    def deadline(self) -> float:
        """When the next turn is due, unless something arrives before [s]."""
        due = self.raft.deadline
        for pending in self._pending.values():
            if pending.retry_at < due and pending.result is None:
                due = pending.retry_at
        for read in self._reads.values():
            if read.retry_at < due and read.index is None:
                due = read.retry_at
        return due

    def _propose(self, now: float) -> None:
        """Propose all commands that are due as one batch."""
        due = [p for p in self._pending.values() if p.retry_at <= now and p.result is None]
        if not due:
            return
        outcome = self.raft.propose([p.data for p in due], now)
        dropped = outcome.reason if isinstance(outcome, Dropped) else ""
        wait = self.raft.election_timeout * (0.125 if dropped else 1.0)
        for pending in due:
            pending.retry_at = now + wait
            pending.sent |= not dropped
            pending.overloaded = dropped == "uncommitted" and not pending.sent

    def _request_read(self, read: PendingRead) -> None:
        """Request the read index under a new context: etcd#20418 reused one."""
        self._context += 1
        read.context = self._context
        self._reads[self._context] = read
        read.retry_at = self._clock.now() + self.raft.election_timeout
        self.raft.read(self._context, self._clock.now())
        self._want_turn()

    def _retry_reads(self, now: float) -> None:
        for context, read in list(self._reads.items()):
            if read.index is None and read.retry_at <= now:
                del self._reads[context]
                self._request_read(read)

    def _perform(self, effects: Effects) -> None:
        if effects.persist is not None:
            self._persist(effects.persist)
        for node, message in effects.messages:
            if isinstance(message, Append):
                # A probe has no commit index. It is sent now, because the leader needs the answer.
                if effects.committed and message.commit and not message.entries:
                    self._announcements[node] = message
                    continue
                self._announcements.pop(node, None)
            self._dispatch(node, message)
        if effects.committed:
            self._apply(effects.committed)
        for ready in effects.reads:
            read = self._reads.get(ready.context)
            if read is not None:
                read.index = ready.index
        for context in effects.dropped:
            read = self._reads.get(context)
            if read is not None and read.index is None:
                read.retry_at = self._clock.now() + self._settings.heartbeat_interval
        self._answer_reads()
        for note in effects.notes:
            self._note(note)

    def _persist(self, persist: Persist) -> None:
        if persist.snapshot is not None:
            chunks = self._restoring[persist.snapshot] = self._arrived[persist.snapshot]
            self._machines.restore(chunks)
            self._bytes_since_mark = 0
            for machine, event in self._machines.restored():
                self._on_event(machine, event)
            self._answer_restored()
            self._report_progress()
            self._check_level()
        self._unwritten.append(persist)

    def _dispatch(self, node: NodeId, message: Message) -> None:
        if isinstance(message, Snapshot):
            self._nursery.start_soon(self._transfer, node, message)
            return
        if message != self._last_sent[0]:  # Followers often get equal messages.
            self._last_sent = message, pack_for_epoch(self._machines.epoch, encode(message))
        if not self._send(node, Channel.RAFT, self._last_sent[1]):
            self.post(Unreachable(node))

    async def _transfer(self, node: NodeId, message: Snapshot) -> None:
        ok = await self._send_snapshot(node, message)
        self.post(SnapshotSent(node, ok))

    def _apply(self, entries: Sequence[Entry]) -> None:
        for entry in entries:
            done = self._machines.apply(entry)
            self._bytes_since_mark += size_of(entry)
            pending = self._pending.get((done.session, done.sequence))
            if pending is not None and done.result is not None:
                pending.result = done.result
                pending.done()
                self._has_answered = True
            for machine, event in done.events:
                self._on_event(machine, event)
            if self._machines.level > LEVEL:
                self._check_level()
                return
        self._pass_on(Applied(entries[-1].index))
        self._report_progress()
        self._snapshot_if_due()

    def _check_level(self) -> None:
        """End this member if the next commands may be newer than this version of microos."""
        level = self._machines.level
        if level > LEVEL:
            self._end(
                UnavailableError(
                    f"the cluster uses feature level {level}, and this version of microos supports "
                    f"{LEVEL}; upgrade this node"
                )
            )

    def _report_progress(self) -> None:
        self._progress.set()
        self._progress = trio.Event()

    def _answer_restored(self) -> None:
        """Answer the commands whose entries are covered by a received snapshot."""
        for (session, sequence), pending in self._pending.items():
            if session:
                pending.result = self._machines.answer(SessionId(session), sequence)
                if pending.result is not None:
                    pending.done()

    def _answer_reads(self) -> None:
        applied = self._machines.applied
        for context, read in list(self._reads.items()):
            if read.index is not None and read.index <= applied:
                del self._reads[context]
                read.done()

    def _note(self, note: Note) -> None:
        if isinstance(note, LeaderChanged | BecameLeader):
            for pending in self._pending.values():
                pending.retry_at = -inf
            for read in self._reads.values():
                if read.index is None:
                    read.retry_at = -inf
            self._want_turn()
            self._report_progress()
        self._on_note(note)

    # Storage.

    async def write_queued(self) -> None:
        """Write all queued batches with one sync, and report them durable after it.

        If the disk is full, the batches stay queued, and this returns after a pause.

        Raises:
            StorageError, OSError: The disk may have any part of it. A failed sync must never be
                repeated, so do not call this again.
        """
        batches = self._writing = self._unwritten
        self._unwritten = []
        try:
            for batch in batches:
                if batch.snapshot is not None:
                    await self._write_received(batch.snapshot)
            await self._wal.write(batches)
        except StorageError as error:
            if error.reason != "full":
                raise
            self._failure = str(error)
            self._set_storage("full")
            self._writing = []
            self._unwritten = batches + self._unwritten
            self._snapshot_if_due()
            await self._clock.sleep_until(self._clock.now() + PAUSE)
            return
        self._set_storage("ok")
        self._writing = []
        self._is_awake = True
        for batch in batches:
            self._pass_on(Persisted(batch.token))
        self._is_awake = False

    async def _write_received(self, mark: SnapshotMark) -> None:
        """Write the snapshot received for `mark` to its file, before the log refers to it."""
        if mark in self._restoring:  # Else it was written before the log had no room.
            await write_snapshot(self._runtime.disk, mark, self._restoring[mark])
            del self._restoring[mark]
        self._mark = mark

    def _end(self, error: Exception) -> None:
        """End this member: it must not promise anything more."""
        self._failure = str(error)
        self._set_storage("failed")
        self._answer_all()
        self._want_turn()

    def _set_storage(self, storage: Storage) -> None:
        if self.storage not in (storage, "failed"):
            self.storage = storage
            self._on_storage(storage)

    def _snapshot_if_due(self) -> None:
        """Begin a snapshot if the log has grown enough, or if it may have filled the disk."""
        since = self._machines.applied - (self._mark.index if self._mark else 0)
        if not self._snapshotting and (
            since >= self._settings.snapshot_after_entries
            or self._bytes_since_mark >= self._settings.snapshot_after_bytes
            or (since > 0 and self.storage == "full")
        ):
            self._snapshotting = True
            self._nursery.start_soon(self._snapshot)

    async def _snapshot(self) -> None:
        """Write a snapshot of the current state; retry until it succeeds."""
        is_reported = False
        while True:
            try:
                await self._write_snapshot()
                break
            except (StorageError, OSError) as error:
                self._runtime.counters["snapshots.failed"] += 1
                if not is_reported:
                    self._runtime.observe("node", SnapshotFailed(str(error)))
                    is_reported = True
            await self._clock.sleep_until(self._clock.now() + SNAPSHOT_PAUSE)
        self._snapshotting = False

    async def _write_snapshot(self) -> None:
        """Write a snapshot of the current state, then drop the log that it covers."""
        applied, size = self._machines.applied, self._bytes_since_mark
        term = self.raft.log.term(applied)
        if term is None or self.raft.log.pending is not None:
            return  # A received snapshot is about to replace log and state.
        mark = SnapshotMark(applied, term, self._machines.configuration, self._machines.time)
        state = self._machines.freeze()
        if self._save_files is not None:
            await self._save_files()
        await write_snapshot(self._runtime.disk, mark, state)
        await self._wal.compact(mark)
        await drop_older(self._runtime.disk, mark)
        self._bytes_since_mark = max(0, self._bytes_since_mark - size)
        if self._mark is None or self._mark.index < mark.index:
            self._mark = self._compaction = mark
            self._want_turn()
