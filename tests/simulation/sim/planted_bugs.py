"""Planted bugs that the simulator must find, as proof that its checkers work.

Each `PlantedBug` breaks one rule of the production code. It names the simulation runs that reach
the broken code and the invariants that must fail in them. The unmodified code must pass the same
runs. It may name an ordinary test instead, which pytest then runs against the broken code.

The bug is patched into the module's source at import time, so production code needs no switch for
it. The quoted code must occur exactly once in the module; if the module changes, a test fails until
the quote is updated.

    python -m tests.simulation.sim.planted_bugs NAME                    search for the bug
    python -m tests.simulation.sim.planted_bugs NAME --sound --seed N   run seed N without the bug

Each planted bug remembers the seed that found it, so `--seed` doesn't affect these runs. Any code
change can alter the course of a run, and the search then moves on to the following seeds. A stale
seed therefore costs time, and the search gives up after `TRIES` seeds or `CPU_LIMIT` seconds. The
first command above prints the seed to remember instead.
"""

import argparse
import importlib
import importlib.abc
import importlib.machinery
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from types import CodeType, ModuleType
from typing import Any, NoReturn

ROOT = Path(__file__).parents[3]

TRIES = 200
"""The most seeds that a search tries. It all but certainly finds a bug that one in 20 exposes."""

CPU_LIMIT = 300
"""Seconds of CPU time after which a search gives up, because 200 of the longer runs take an hour.

Real time would be no measure, because these tests run at the lowest priority.
"""

RELEASE_KINDS = 7
"""The length of `swarm.RELEASES`, which can't be imported before the bug has been planted."""


@dataclass(frozen=True, kw_only=True)
class PlantedBug:
    """A planted bug, and the checks that must find it."""

    name: str
    breaks: str
    """The effect of the bug."""
    module: str
    text: str
    """The code to replace. It occurs exactly once in the module."""
    replacement: str
    scenario: str
    """The name of a function in `planted_bug_scenarios`, or a test's node ID without parameters."""
    violates: tuple[str, ...] = ("test AssertionError",)
    """Glob patterns for `Outcome.cause` (kind and invariant), one of which must match."""
    seed: int = 0
    """The seed that found the bug most recently, at which the search begins."""
    seed_step: int = 1
    """The distance between the seeds to try, for a scenario whose seed also selects a variant."""

    @property
    def seeds(self) -> range:
        """The seeds to try, in order, until one finds the bug."""
        return range(self.seed, self.seed + TRIES * self.seed_step, self.seed_step)


KV_VIOLATIONS = (
    "linearizability kv.linearizable",
    "linearizability memory.linearizable",
    "safety kv.hidden",
    "safety kv.settled_early",
    "safety kv.stale_read",
    "safety kv.order",
    "safety kv.lost",
    "safety kv.written_twice",
    "safety kv.absent_once",
    "safety counter.*",
    "safety kv.version",
)
"""The invariants that fail if the store loses or reorders operations."""

PLANTED_BUGS = (
    PlantedBug(
        name="serves-without-state",
        breaks="A process runs its handlers before it has the config.",
        module="microos.service._host",
        text="readiness.on_config(self._release)",
        replacement="self._release()",
        scenario="nodes_with_a_client",
        violates=("safety config.served",),
    ),
    PlantedBug(
        name="forgets-the-last-change",
        breaks="A member that restarts without a quorum lacks the latest change to the config.",
        module="microos.raft.core",
        text="self._writes.commit_to_save = self.commit",
        replacement="pass",
        scenario="tests/simulation/acceptance/test_missing_state.py"
        "::test_a_member_remembers_a_change_that_no_other_entry_has_followed",
    ),
    PlantedBug(
        name="acks-before-persisting",
        breaks="A follower acknowledges entries before they are durable.",
        module="microos.raft.core",
        text="if not is_announcement:\n            self._writes.promise(sender, response)",
        replacement="if not is_announcement:\n            self._out.send(sender, response)",
        scenario="swarm",
        violates=("safety raft.durability",),
    ),
    PlantedBug(
        name="skips-fsync",
        breaks="A batch is reported durable after the write, without an fsync.",
        module="microos._kernel.storage.wal",
        text="        await self._file.write([batch], self._offset, sync=True)\n",
        replacement="        await self._file.write([batch], self._offset)\n",
        scenario="swarm",
        violates=("exception n?.CorruptionError", "safety raft.entry_lost", "safety raft.vote_*"),
    ),
    PlantedBug(
        name="retries-a-failed-sync",
        breaks="After a failed fsync a second one succeeds, but the kernel has dropped the pages.",
        module="microos._kernel.storage.wal",
        text="        await self._file.write([batch], self._offset, sync=True)\n",
        replacement=(
            "        try:\n"
            "            await self._file.write([batch], self._offset, sync=True)\n"
            "        except OSError:\n"
            "            await self._file.sync()\n"
        ),
        scenario="failing_fsync",
        violates=("exception n?.CorruptionError", "safety raft.entry_lost", "safety raft.vote_*"),
        seed=2,
    ),
    PlantedBug(
        name="ignores-record-checksums",
        breaks="The checksum of a record is ignored.",
        module="microos._kernel.storage.records",
        text=(
            "    if crc != _crc(length, kind, flags, check, number, payload, salt):\n"
            "        return None\n"
        ),
        replacement="",
        scenario="bit_rot",
        violates=("safety storage.rot",),
    ),
    PlantedBug(
        name="loses-vote-on-restart",
        breaks="The log stores the term without the vote.",
        module="microos._kernel.storage.recovery",
        text="return WalRecord(RecordKind.HARD_STATE, encode(hard_state))",
        replacement=(
            "return WalRecord(RecordKind.HARD_STATE, "
            "encode(HardState(hard_state.term, NodeId(''), hard_state.commit)))"
        ),
        scenario="swarm",
        violates=("safety raft.vote_changed", "safety raft.voted_twice"),
        seed=1,
    ),
    PlantedBug(
        name="votes-for-older-logs",
        breaks="A voter grants its vote without comparing logs.",
        module="microos.raft.election",
        text="if may_vote and log.is_up_to_date(request.last_index, request.last_term)",
        replacement="if may_vote",
        scenario="swarm",
        violates=("safety raft.leader_completeness",),
        seed=5,
    ),
    PlantedBug(
        name="skips-log-consistency-check",
        breaks="A follower appends entries without checking the previous one.",
        module="microos.raft.replication",
        text="if log.term(append.previous_index) == append.previous_term:",
        replacement="if append.previous_index <= log.last_index:",
        scenario="diverging_logs",
        violates=("safety raft.log_matching",),
        seed=7,
    ),
    PlantedBug(
        name="commits-an-old-term-by-counting",
        breaks="A leader commits an entry of an old term by counting replicas (Raft, figure 8).",
        module="microos.raft.replication",
        text="return index if self._log.term(index) == self._term else None",
        replacement="return index",
        scenario="figure_8",
        violates=("safety raft.leader_completeness", "safety raft.state_machine_safety"),
    ),
    PlantedBug(
        name="waits-until-a-configuration-is-applied",
        breaks="A voter that has not applied a removal still needs the vote of the removed member.",
        module="microos.raft.core",
        text="        configuration = self.log.configuration\n",
        replacement=(
            "        configuration, *_ = self.log.configurations(self._apply_queue.applied)\n"
        ),
        scenario="departing_leaders",
        violates=("liveness leader",),
        seed=1,
    ),
    PlantedBug(
        name="skips-read-index-round",
        breaks="A leader serves reads without confirming its leadership.",
        module="microos.raft.reads",
        text="reached = joint_quorum_index(configuration, self._echoed)",
        replacement="reached = self.round",
        scenario="paused_leader",
        violates=("linearizability real_time",),
        seed=1,
    ),
    PlantedBug(
        name="applies-a-retried-command-again",
        breaks="A session keeps no results, so a retried command takes effect twice.",
        module="microos.raft.composite",
        text="return self._sessions.cache_result(command, self._perform(command, stamp, events))",
        replacement="return self._perform(command, stamp, events)",
        scenario="diverging_logs",
        violates=("safety exactly_once",),
        seed=1,
    ),
    PlantedBug(
        name="reuses-a-fencing-token",
        breaks="Tokens are made from the term, so all grants of one leader have the same token.",
        module="microos.sync._state_machine",
        text="max(pack_position(stamp.epoch, stamp.index), self._last_token + 1)",
        replacement="pack_position(stamp.epoch, stamp.term)",
        scenario="swarm",
        violates=("safety sync.token",),
    ),
    PlantedBug(
        name="grants-two-locks-under-one-token",
        breaks="All locks granted by one log entry have the same token.",
        module="microos.sync._state_machine",
        text="max(pack_position(stamp.epoch, stamp.index), self._last_token + 1)",
        replacement="pack_position(stamp.epoch, stamp.index)",
        scenario="swarm",
        violates=("safety sync.token",),
        seed=21,
    ),
    PlantedBug(
        name="grants-lock-to-cancelled-waiter",
        breaks="A waiter that gives up stays in the queue and gets the lock later.",
        module="microos.sync._lock",
        text="            if self._may_be_in_log:\n",
        replacement="            if False:\n",
        scenario="nodes",
        violates=("liveness sync.abandoned",),
        seed=19,
    ),
    PlantedBug(
        name="owner-outlives-its-lease",
        breaks="A lock owner is not cancelled before the lock can be granted again.",
        module="microos._kernel.consensus.sessions.driver",
        text="return sent + self._timeouts.lease(ttl)",
        replacement="return sent + ttl * 2.0",
        scenario="isolated_lock_owners",
        violates=("safety sync.lost_after_grant",),
        seed=9,
    ),
    PlantedBug(
        name="renews-leases-only-over-the-direct-link",
        breaks="A client that can't reach the leader loses its leases.",
        module="microos._kernel.consensus.sessions.driver",
        text="                self._send_keep_alive(forwarder, ids)",
        replacement="                pass",
        scenario="broken_link",
        violates=("liveness link.lease",),
        seed=5,
    ),
    PlantedBug(
        name="never-forwards-a-conditional-write",
        breaks="`incr` fails for the keys whose coordinator a client can't reach.",
        module="microos.ring.coordination",
        text="FORWARDERS = 2",
        replacement="FORWARDERS = 0",
        scenario="broken_link",
        violates=("liveness link.incr",),
        seed=2,
    ),
    PlantedBug(
        name="deposed-leader-keeps-sessions-alive",
        breaks="A leader acknowledges keep-alives without confirming its leadership.",
        module="microos._kernel.consensus.sessions.expiry",
        text="        if not await self._confirm(term):\n            return\n\n        owner =",
        replacement="        owner =",
        scenario="deposed_leader",
        violates=("safety sync.lost_after_grant",),
        seed=11,
    ),
    PlantedBug(
        name="reports-unwritten-batches-as-durable",
        breaks="Batches that arrive during a write are reported durable with it (a race).",
        module="microos._kernel.consensus.member.driver",
        text="for batch in batches:\n            self.inbox.deliver(BatchPersisted(batch.token))",
        replacement=(
            "for batch in (*batches, *self.storage.unwritten):\n"
            "            self.inbox.deliver(BatchPersisted(batch.token))"
        ),
        scenario="repeated_crashes",
        violates=("safety storage.entry_lost", "safety storage.vote_lost"),
        seed=2,
    ),
    PlantedBug(
        name="cancels-a-batch-with-its-first-caller",
        breaks="A caller that gives up takes the other commands of its batch with it.",
        module="microos._kernel.consensus.sessions.sender",
        text="        if not sent.callers:\n            sent.cancel()",
        replacement="        sent.batch.finish(node_stopped_error())",
        scenario="tests/unit/kernel/consensus/sessions/test_sender.py::"
        "test_each_command_of_a_batch_is_applied_once_and_gets_its_own_result",
        violates=("test UncertainError",),
    ),
    PlantedBug(
        name="responds-before-publishing",
        breaks="A write is acknowledged while workers can still read the old value in place.",
        module="microos.kv._memory.driver",
        text="self.mirror.publish(is_for_client=True)  # The response may reveal a change.",
        replacement="pass",
        scenario="tests/unit/kv/memory/test_mirror.py::"
        "test_a_bloated_table_is_replaced_without_a_gap",
    ),
    PlantedBug(
        name="publishes-after-the-effects",
        breaks="A deferred response leaves before its change is in the mirror.",
        module="microos.kv._memory.coordinator",
        text="self.mirror.publish()  # Any effect may reveal a change.",
        replacement="pass",
        scenario="tests/unit/kv/memory/test_mirror.py::"
        "test_an_agent_that_dies_at_any_write_to_a_table_loses_nothing_that_it_has_acknowledged",
    ),
    PlantedBug(
        name="peeks-before-publishing",
        breaks="A member's thread sees a value that its workers can't read yet.",
        module="microos.ring.replica",
        text="if name in (store.unpublished or ()):",
        replacement="if False:",
        scenario="tests/unit/ring/test_mirror.py::"
        "test_other_threads_see_a_change_only_once_it_is_published",
    ),
    PlantedBug(
        name="keeps-a-mirror-that-missed-a-write",
        breaks="A full disk leaves old values for workers to read.",
        module="microos.kv._memory.mirror",
        text="        self._withdraw()\n        self._failure = str(error)",
        replacement="        self._failure = str(error)",
        scenario="tests/unit/kv/memory/test_mirror.py::"
        "test_a_write_that_the_table_refuses_withdraws_it_until_there_is_space",
    ),
    PlantedBug(
        name="publishes-nothing-to-a-draft",
        breaks="A rewritten mirror lacks the writes that were made meanwhile.",
        module="microos.kv._memory.mirror",
        text="self._draft.write(changes)",
        replacement="pass",
        scenario="tests/unit/kv/memory/test_mirror.py::"
        "test_a_draft_gets_the_changes_to_keys_that_it_has_copied_already",
    ),
    PlantedBug(
        name="keeps-the-mirror-among-peers",
        breaks="Workers read one replica of three.",
        module="microos.kv._memory.mirror",
        text="return replica.store if is_alone else None",
        replacement="return replica.store",
        scenario="tests/unit/kv/memory/test_mirror.py::"
        "test_reads_are_fresh_while_the_cluster_grows_to_three_machines",
    ),
    PlantedBug(
        name="keeps-the-previous-mirror",
        breaks="Workers read a dead agent's values after its successor has changed them.",
        module="microos.kv._memory.mirror",
        text="            self.remove_tables_except(replica.me)",
        replacement="            pass",
        scenario="tests/unit/kv/memory/test_mirror.py::"
        "test_a_new_agent_withdraws_the_table_of_the_old_one",
    ),
    PlantedBug(
        name="trusts-a-mirror-after-a-power-cut",
        breaks="A deleted session comes back.",
        module="microos.kv._memory.saved_keys",
        text="if not (header.is_sealed or is_latest):",
        replacement="if False:",
        scenario="tests/unit/kv/memory/test_saved_keys.py::"
        "test_a_power_cut_brings_back_no_session_even_if_old_files_reappear",
    ),
    PlantedBug(
        name="counts-records-of-earlier-segments",
        breaks="A write that was sent again after a fence takes effect twice.",
        module="microos.kv._memory.journal",
        text="if record.segment == position.segment:",
        replacement="if True:",
        scenario="tests/unit/kv/memory/test_journal_interleavings.py::"
        "test_every_interleaving_of_workers_and_their_member_is_linearizable",
    ),
    PlantedBug(
        name="touches-after-appending",
        breaks="An increment overlooks the one before it.",
        module="microos.kv._memory.journal_view",
        text="backlog.head[touched] = 1\n        try:\n"
        "            end = self._append(backlog.file, frame)",
        replacement="try:\n            end = self._append(backlog.file, frame)\n"
        "            backlog.head[touched] = 1",
        scenario="tests/unit/kv/memory/test_journal_interleavings.py::"
        "test_every_interleaving_of_workers_and_their_member_is_linearizable",
    ),
    PlantedBug(
        name="trusts-a-mark-of-any-segment",
        breaks="A put behind a fence is acknowledged, and lost.",
        module="microos.kv._memory.journal_view",
        text="if segment == self.position.segment else 0",
        replacement="if segment else 0",
        scenario="tests/unit/kv/memory/test_journal_interleavings.py::"
        "test_every_interleaving_of_workers_and_their_member_is_linearizable",
    ),
    PlantedBug(
        name="recovers-from-an-open-journal",
        breaks="Writes during a restore are acknowledged, and lost.",
        module="microos.kv._memory.journal",
        text="fold_all(retire(file, position).records",
        replacement="fold_all(scan(file, position, position.offset).records",
        scenario="tests/unit/kv/memory/test_journal_interleavings.py::"
        "test_every_interleaving_of_workers_and_their_member_is_linearizable",
    ),
    PlantedBug(
        name="ignores-records-in-between",
        breaks="Two conditional writes replace the same version.",
        module="microos.kv._memory.journal_view",
        text="if start != size:",
        replacement="if False:",
        scenario="tests/unit/kv/memory/test_journal_interleavings.py::"
        "test_every_interleaving_of_workers_and_their_member_is_linearizable",
    ),
    PlantedBug(
        name="takes-damage-for-a-torn-append",
        breaks="Acknowledged writes vanish without a report.",
        module="microos.kv._memory.journal",
        text="if again.offset == scanned.offset and not has_new_fence:",
        replacement="if False:",
        scenario="tests/unit/kv/memory/test_journal.py::"
        "test_damage_to_any_byte_of_an_acknowledged_record_is_reported",
        violates=("test Failed",),
    ),
    PlantedBug(
        name="restores-one-replica-of-three",
        breaks="A deleted session comes back after all machines have stopped.",
        module="microos.ring.restoration",
        text=">= sources_needed(len(replica_set))",
        replacement=">= 1",
        scenario="tests/unit/kv/memory/test_saved_replicas.py::"
        "test_operations_fail_while_the_ring_waits_for_a_late_machine",
        violates=("test Failed",),  # It reads what should have raised `NoQuorumError`.
    ),
    PlantedBug(
        name="revives-a-finished-straggler",
        breaks="A command that arrives late lets an earlier one be applied a second time.",
        module="microos.raft.sessions",
        text="awaited_so_far = self.is_awaited(sequence)",
        replacement="awaited_so_far = True",
        scenario="tests/unit/kernel/consensus/sessions/test_sessions.py::"
        "test_a_blocked_thread_keeps_its_results_and_holds_up_no_other",
    ),
    PlantedBug(
        name="mixes-up-the-results-of-a-batch",
        breaks="A caller gets the result of another command.",
        module="microos._kernel.consensus.member.requests",
        text="for key in pending.keys])",
        replacement="for key in reversed(pending.keys)])",
        scenario="tests/unit/kernel/consensus/sessions/test_sender.py::"
        "test_each_command_of_a_batch_is_applied_once_and_gets_its_own_result",
    ),
    PlantedBug(
        name="renumbers-a-retried-batch",
        breaks="A command whose response was lost is applied a second time.",
        module="microos._kernel.consensus.client.requests",
        text="            commit.may_commit = True\n",
        replacement=(
            "            commit.may_commit = True\n"
            "            from msgspec.structs import replace\n"
            "            batch.commands = [replace(c, sequence=c.sequence + 99) for c in "
            "batch.commands]\n"
        ),
        scenario="tests/unit/kernel/consensus/sessions/test_sender.py::"
        "test_each_command_of_a_batch_is_applied_once_and_gets_its_own_result",
    ),
    PlantedBug(
        name="finishes-a-command-before-it-is-visible",
        breaks="A client doesn't see its own write.",
        module="microos._kernel.consensus.client.requests",
        text="is_visible = self._replica.visible_index >= response.index",
        replacement="is_visible = True",
        scenario="tests/unit/kernel/consensus/sessions/test_sender.py::"
        "test_a_client_reads_its_own_concurrent_writes",
    ),
    PlantedBug(
        name="forgets-that-a-client-sent-a-batch",
        breaks="A client reports a command that may commit as never sent.",
        module="microos._kernel.consensus.client.requests",
        text="        if commit.may_commit:\n",
        replacement="        if False:\n",
        scenario="tests/unit/kernel/consensus/sessions/test_sender.py::"
        "test_commands_that_may_have_committed_fail_as_uncertain_in_every_role",
    ),
    PlantedBug(
        name="forgets-that-a-member-proposed-a-batch",
        breaks="A member reports a command that may commit as never sent.",
        module="microos._kernel.consensus.member.requests",
        text="pending.is_sent = True",
        replacement="pass",
        scenario="tests/unit/kernel/consensus/sessions/test_sender.py::"
        "test_commands_that_may_have_committed_fail_as_uncertain_in_every_role",
    ),
    PlantedBug(
        name="drains-for-a-fixed-time",
        breaks="A stopping node gives up its handover after 15 s, although it makes progress.",
        module="microos._kernel.shutdown.handover",
        text="now >= self._advanced_at + self._settings.stall_timeout",
        replacement="now >= self._started_at + 15.0",
        scenario="rollout",
        violates=("safety rollout.handover",),
    ),
    PlantedBug(
        name="leaves-the-ring-to-the-last-machine",
        breaks="After an orderly shutdown, in-memory buckets need the machine that stopped last.",
        module="microos._kernel.membership.ring_membership",
        text="return len(away) >= majority(len(voters))",
        replacement="return False",
        scenario="full_shutdown",
        violates=("safety shutdown.lost", "liveness shutdown.progress"),
    ),
    PlantedBug(
        name="is-ready-without-its-replicas",
        breaks="The readiness endpoint passes while the node is still filling its replicas.",
        module="microos.kv._memory.handover",
        text="if not all(map(anti_entropy.is_beyond_repair, unsynced)):",
        replacement="if False:",
        scenario="rollout",
        violates=("safety rollout.ready",),
    ),
    PlantedBug(
        name="never-fetches-chunks-referenced-by-snapshot",
        breaks="A new node treats the chunk names in a snapshot as if it had the events.",
        module="microos.event._log.chunk_store",
        text="return closed.file in self._files or self._state_machine.is_unsaved(closed.file)",
        replacement="return True",
        scenario="event_rollout",
        violates=("safety event.missing",),
        seed=4,
    ),
    PlantedBug(
        name="settles-before-replicas-are-in-sync",
        breaks="A slot settles before its new owners are in sync.",
        module="microos.ring.migrations",
        text="return not is_awaited and in_sync >= quorum_size(len(replica_set))",
        replacement="return True",
        scenario="ring_churn",
        violates=KV_VIOLATIONS,
    ),
    PlantedBug(
        name="fills-a-replica-from-one-source",
        breaks="A new replica counts as in sync after reading from one source instead of a quorum.",
        module="microos.ring.anti_entropy",
        text="needed = min(sources_needed(len(current)), len(live))",
        replacement="needed = 1",
        scenario="bridged",
        violates=KV_VIOLATIONS,
        seed=3,
    ),
    PlantedBug(
        name="ignores-replica-set-change",
        breaks="An operation is not retried when the owners of its slot have changed.",
        module="microos.ring.operation",
        text="elif code & ReplicaCode.NEWER_SLOT:",
        replacement="elif code & 1024:",
        scenario="ring_churn",
        violates=KV_VIOLATIONS,
        seed=1,
    ),
    PlantedBug(
        name="skips-read-repair",
        breaks="A read returns a value that is not on a quorum, without read repair.",
        module="microos.ring.get",
        text="        if not behind:",
        replacement="        if True:",
        scenario="ring_churn",
        violates=KV_VIOLATIONS,
    ),
    PlantedBug(
        name="chooses-a-version-by-its-own-clock",
        breaks="A write chooses its version without reading the clocks of the owners.",
        module="microos.ring.fast_path",
        text="        if clocks_needed == 0:\n",
        replacement="        if True:\n",
        scenario="ring_churn",
        violates=KV_VIOLATIONS,
    ),
    PlantedBug(
        name="writes-again-above-a-newer-version",
        breaks="A write that encounters a newer version is retried with a higher one.",
        module="microos.ring.fast_path",
        text="                write.acks_needed -= 1\n",
        replacement=(
            "                write.acks_needed -= 1\n"
            "                if acks.codes[index] & ReplicaCode.NEWER_VERSION:\n"
            "                    write.entry = bytes(VERSION_SIZE) + write.entry[VERSION_SIZE:]\n"
            "                    self._give_up(number, write)\n"
            "                    continue\n"
        ),
        scenario="raced",
        violates=("linearizability kv.linearizable", "safety kv.no_effect"),
        seed=17,
    ),
    PlantedBug(
        name="decides-alone-while-a-slot-moves",
        breaks="A sole owner keeps deciding alone after the next owners have copied its keys.",
        module="microos.ring.replica",
        text="len(self.ring.all_owners[slot]) == 1",
        replacement="len(self.ring.current(slot)) == 1",
        scenario="tests/unit/ring/test_sole_owner.py::"
        "test_an_owner_stops_deciding_alone_once_the_slot_has_next_owners",
    ),
    PlantedBug(
        name="counts-an-owner-with-an-outdated-ring",
        breaks="A put is acknowledged by new owners whose entries readers may still ignore.",
        module="microos.ring.put",
        text="elif self._is_owner_outdated(response) and",
        replacement="elif False and",
        scenario="tests/unit/ring/test_sole_owner.py::"
        "test_a_put_waits_until_the_new_owners_know_that_they_have_taken_over",
    ),
    PlantedBug(
        name="replaces-a-guess-that-may-be-stored",
        breaks="A put whose response was lost is applied again under a new version.",
        module="microos.ring.sole_owner",
        text="if not sent:",
        replacement="if True:",
        scenario="tests/unit/ring/test_sole_owner.py::"
        "test_a_put_whose_response_is_lost_is_not_applied_twice",
    ),
    PlantedBug(
        name="acknowledges-an-unchecked-guess",
        breaks="A resent put succeeds although its version is below that of an earlier write.",
        module="microos.ring.sole_owner",
        text="if self._is_unchecked and response.promised >",
        replacement="if False and response.promised >",
        scenario="tests/unit/ring/test_sole_owner.py::"
        "test_a_low_guess_whose_response_is_lost_is_never_acknowledged",
    ),
    PlantedBug(
        name="accepts-below-a-promise",
        breaks="An owner accepts a conditional write below the ballot that it has promised.",
        module="microos.ring.replica",
        text="if self.promises.open_ballot(slot, name) != ballot:",
        replacement="if False:",
        scenario="contended",
        violates=KV_VIOLATIONS,
    ),
    PlantedBug(
        name="puts-below-a-promise",
        breaks="An update undoes a put or a delete that was acknowledged after its read.",
        module="microos.ring.replica",
        text="if may_be_overtaken and not is_level_one(wire_entry):",
        replacement="if False:",
        scenario="tests/unit/kv/memory/test_histories.py::test_racing_operations_are_linearizable",
    ),
    PlantedBug(
        name="applies-an-overtaken-put-again",
        breaks="A put that a conditional write has built on takes effect a second time.",
        module="microos.ring.late_put",
        text="if self.is_settled_by(self._newest):",
        replacement="if False:",
        scenario="tests/unit/ring/test_late_puts.py::"
        "test_put_that_a_conditional_write_has_built_on_is_not_applied_again",
    ),
    PlantedBug(
        name="fills-a-replica-without-promises",
        breaks="A new owner votes for a put that its predecessor would have refused.",
        module="microos.ring.slot_transfer",
        text="self._inherit_promises(first, now)",
        replacement="pass",
        scenario="tests/unit/ring/test_anti_entropy.py::"
        "test_fill_inherits_the_promises_of_a_source_with_equal_entries",
    ),
    PlantedBug(
        name="trusts-a-copy-below-a-promise",
        breaks="After a migration, readers see a put, and then an update that has overlooked it.",
        module="microos.ring.promises",
        text="if version < promised:",
        replacement="if False:",
        scenario="tests/unit/ring/test_doubts.py::"
        "test_update_does_not_follow_a_write_that_it_overlooked",
    ),
    PlantedBug(
        name="adds-an-increment-again-after-a-conflict",
        breaks="A retried increment is added to a value that may already include it.",
        module="microos.ring.increment",
        text="if not self._tried_ballots:",
        replacement="if True:",
        scenario="contended",
        violates=("safety counter.*",),
    ),
    PlantedBug(
        name="writes-two-values-under-one-ballot",
        breaks="An update reuses the ballot of its read, which has already written a value.",
        module="microos.ring.conditional_write",
        text="            and read._accepting is None\n",
        replacement="",
        scenario="contended",
        violates=("safety kv.provenance", "safety kv.no_effect", *KV_VIOLATIONS),
    ),
    PlantedBug(
        name="renews-a-value-under-another-version",
        breaks="A value that is written again under a new ballot also gets a new version.",
        module="microos.ring.entry",
        text="value = entry[:VERSION_SIZE] + value",
        replacement="value = ballot + value",
        scenario="ring_churn",
        violates=("safety kv.version", "safety kv.provenance"),
    ),
    PlantedBug(
        name="ignores-version-mismatch-on-read",
        breaks="A read returns the local value although another owner has a different version.",
        module="microos.ring.fast_path",
        text="elif head_of(entry) != head:",
        replacement="elif False:",
        scenario="ring_churn",
        violates=KV_VIOLATIONS,
    ),
    PlantedBug(
        name="acks-write-below-quorum",
        breaks="A write on the fast path completes after one acknowledgment instead of two.",
        module="microos.ring.fast_path",
        text="                write.acks_needed -= 1\n",
        replacement="                write.acks_needed = 0\n",
        scenario="ring_churn",
        violates=KV_VIOLATIONS,
    ),
    PlantedBug(
        name="reads-only-current-owners-of-joint-slot",
        breaks="A read of a joint slot queries only the current owners, not the next ones.",
        module="microos.ring.get",
        text="        up = self._start_votes(replica_sets)\n",
        replacement="        up = self._start_votes(replica_sets[:1])\n",
        scenario="stale_owners",
        violates=KV_VIOLATIONS,
        seed=2,
    ),
    PlantedBug(
        name="deletes-without-tombstone",
        breaks="A delete removes the value without leaving a tombstone.",
        module="microos.ring.store",
        text="            self._uncharge(slot, name, stored)\n        entries[name] = entry\n",
        replacement=(
            "            self._uncharge(slot, name, stored)\n"
            "            if is_tombstone(entry):\n"
            "                del entries[name]\n"
            "                return True\n"
            "        entries[name] = entry\n"
        ),
        scenario="ring_churn",
        violates=("safety assertion", *KV_VIOLATIONS),
    ),
    PlantedBug(
        name="serves-requests-for-an-earlier-boot",
        breaks="A restarted owner serves requests for its previous boot from empty replicas.",
        module="microos.ring.replica",
        text="if request.boot != self.me.boot:",
        replacement="if False:",
        scenario="ring_churn",
        violates=("safety kv.boot", *KV_VIOLATIONS),
        seed=9,
    ),
    PlantedBug(
        name="sends-a-request-that-was-reported-unsent",
        breaks="A store request that timed out in its queue is still sent.",
        module="microos._kernel.calls.store_connection",
        text='queued.data = b""',
        replacement="pass",
        scenario="tests/unit/kernel/calls/test_store_connection.py::"
        "test_every_request_has_one_outcome_and_an_unsent_one_is_never_served",
    ),
    PlantedBug(
        name="executes-timed-out-store-requests",
        breaks="An owner that resumes after a pause executes increments that have timed out.",
        module="microos.ring.transit",
        text="if delay > timeout_ms:",
        replacement="if False:",
        scenario="tests/unit/kv/memory/test_store_channel.py::"
        "test_a_paused_owner_does_not_execute_requests_that_have_timed_out",
    ),
    PlantedBug(
        name="responds-to-the-next-process",
        breaks="A deferred store response goes to the process that has replaced its requester.",
        module="microos._kernel.calls.store_channel",
        text="del self._peer_of[connection]",
        replacement="pass",
        scenario="tests/unit/kv/memory/test_store_channel.py::"
        "test_a_late_response_does_not_reach_the_next_process_of_its_requester",
    ),
    PlantedBug(
        name="peeks-during-a-ring-change",
        breaks="A data path trusts a replica whose slot the node's thread is emptying.",
        module="microos.ring.replica",
        text="if self._is_changing_ring or self.ring is not ring:",
        replacement="if self.ring is not ring:",
        scenario="tests/unit/kv/memory/test_store_channel.py::"
        "test_a_replica_abstains_while_another_thread_changes_its_ring",
    ),
    PlantedBug(
        name="purges-unconfirmed-tombstones",
        breaks="Tombstones are purged before every owner has confirmed them.",
        module="microos.ring.slot_transfer",
        text="self._failed |= not isinstance(response, ReplicaResponse) or response.code != 0",
        replacement="self._failed |= False",
        scenario="purged",
        violates=KV_VIOLATIONS,
        seed=3,
    ),
    PlantedBug(
        name="keeps-a-value-older-than-a-purged-delete",
        breaks="A late write restores a key whose tombstone has been purged.",
        module="microos.ring.replica",
        text=(
            "return version_of(entry) <= self.store.gc_watermark(slot) and not is_tombstone(entry)"
        ),
        replacement="return False",
        scenario="delayed_writes",
        violates=KV_VIOLATIONS,
        seed=120,
    ),
    PlantedBug(
        name="reports-full-replication-during-a-fill",
        breaks="Every live owner counts as in sync.",
        module="microos.ring.ring",
        text="if in_sync.get(owner, 0) < self.number:",
        replacement="if owner not in in_sync:",
        scenario="ring_churn",
        violates=("safety kv.all_clear",),
        seed=9,
    ),
    PlantedBug(
        name="reuses-call-ids",
        breaks="Call IDs are reused, so a late response to an earlier call matches a new one.",
        module="microos.rpc.core",
        text="        id = next(self._ids)\n",
        replacement=("        id = 1\n        while id in self._pending:\n            id += 1\n"),
        scenario="short_timeouts",
        violates=("safety rpc.response", "safety rpc.protocol"),
    ),
    PlantedBug(
        name="does-not-refute",
        breaks="A live node does not refute that it is suspect or dead.",
        module="microos.gossip.updates",
        text=(
            "        if incarnation >= self._state.me.incarnation:\n"
            "            self._state.raise_incarnation("
        ),
        replacement="        if False:\n            self._state.raise_incarnation(",
        scenario="paused_nodes",
        violates=("liveness members",),
    ),
    PlantedBug(
        name="forgets-dead-members-immediately",
        breaks="A dead member is forgotten immediately.",
        module="microos.gossip.updates",
        text='self._state.timers.set(("forget", entry.node_id), entry.since + ttl)',
        replacement='self._state.timers.set(("forget", entry.node_id), now)',
        scenario="nodes",
        violates=("safety gossip.forgotten",),
    ),
    PlantedBug(
        name="probes-in-the-order-of-a-set",
        breaks="The order of probes depends on the hash seed of the process.",
        module="microos.gossip.probe",
        text="self._rotation = nodes\n",
        replacement="self._rotation = [*{*nodes}]\n",
        scenario="nodes",
        violates=("determinism trace",),
    ),
    PlantedBug(
        name="ends-a-stream-before-its-items-arrive",
        breaks="A handler that has yielded its last item ends its call, and the rest is lost.",
        module="microos.service._streaming",
        text="            await self._items.wait_arrived()\n",
        replacement="            pass\n",
        scenario="streams",
        violates=("safety stream.complete", "safety stream.order"),
    ),
    PlantedBug(
        name="resends-a-message-with-an-unknown-outcome",
        breaks="A message that may have arrived is sent to another consumer in its group.",
        module="microos.event._messages.sender",
        text="if isinstance(outcome, UnavailableError):\n            failed = range(",
        replacement="if isinstance(outcome, MicroosError):\n            failed = range(",
        scenario="streams",
        violates=("safety message.once",),
        seed=20,
    ),
    PlantedBug(
        name="commits-offset-while-handler-runs",
        breaks="An offset commit covers events whose handlers have not returned.",
        module="microos.event._groups.delivery",
        text="if position > partition.commit_position:",
        replacement="if position > partition.commit_position or event.phase is RUNNING:",
        scenario="events",
        violates=("safety event.reported",),
    ),
    PlantedBug(
        name="acknowledges-a-failed-attempt-with-its-batch",
        breaks="An event whose handler raised is acknowledged like the rest of its batch.",
        module="microos.event._groups.attempts",
        text="if attempt.has_succeeded and not attempt.has_timed_out:",
        replacement="if not attempt.is_cancelled:",
        scenario="deployed",
        violates=("safety event.reported", "safety event.order"),
    ),
    PlantedBug(
        name="partition-shares-the-read-position-too-early",
        breaks="A consumer skips the backlog of a partition that it has taken over.",
        module="microos.event._groups.buffer",
        text="if partition.position == self._shared_position:",
        replacement="if partition.position <= self._shared_position:",
        scenario="events",
        violates=("safety event.reported", "safety event.order"),
    ),
    PlantedBug(
        name="resigns-while-the-thread-of-a-leader-task-runs",
        breaks="A graceful stop runs a leader task on two nodes.",
        module="microos.sync._leader_task",
        text="            await activity.wait_ended()\n        finally:",
        replacement="        finally:",
        scenario="deployed",
        violates=("safety sync.leader_task",),
        seed=6,
    ),
    PlantedBug(
        name="renews-leases-while-the-event-loop-is-hung",
        breaks="A process that can't do any work keeps its leadership and its partitions.",
        module="microos._kernel.consensus.sessions.driver",
        text="return [session for session in live if not session.has_leases]",
        replacement="return live",
        scenario="hung",
        violates=("liveness sync.hung",),
    ),
    PlantedBug(
        name="reassigns-partition-before-release",
        breaks="Two consumers in a group process the same partition.",
        module="microos.event._groups.state_machine",
        text="        if partition.owner is None:\n            partition.owner = consumer",
        replacement="        if True:\n            partition.owner = consumer",
        scenario="events",
        violates=("safety event.overlap", "safety event.order"),
        seed=2,
    ),
    PlantedBug(
        name="removes-events-by-its-own-clock",
        breaks="Each node decides by its own clock which events are too old.",
        module="microos.event._log.local",
        text="        self.state_machine = EventStateMachine()\n",
        replacement=(
            "        self.state_machine = EventStateMachine()\n"
            "        wall = self._clock.wall\n"
            "        self.state_machine._cutoff = lambda stamp, age: wall() * 1e6 - age\n"
        ),
        scenario="short_retention",
        violates=("safety digest",),
    ),
    PlantedBug(
        name="stores-duplicate-events",
        breaks="An event that is published again with the same id is stored twice.",
        module="microos.event._log.state_machine",
        text="original = self._ids.find(record.topic, record.id) if record.id else None",
        replacement="original = None",
        scenario="events",
        violates=("safety event.once",),
        seed=3,
    ),
    PlantedBug(
        name="writes-snapshot-before-referenced-files",
        breaks="After a crash, a node has a snapshot, but not the events that it refers to.",
        module="microos._kernel.consensus.disk.snapshots",
        text=(
            "        if self._save_files is not None:\n"
            "            await self._save_files()\n"
            "        await write_snapshot(self._runtime.disk, mark, state)\n"
            "        await self._wal.compact(mark)\n"
        ),
        replacement=(
            "        await write_snapshot(self._runtime.disk, mark, state)\n"
            "        await self._wal.compact(mark)\n"
            "        if self._save_files is not None:\n"
            "            await self._save_files()\n"
        ),
        scenario="stored_events",
        violates=("safety event.missing", "safety event.reported"),
    ),
    PlantedBug(
        name="allows-refresh-token-reuse",
        breaks="An old refresh token, which may have been stolen, still works.",
        module="microos.auth._state_machine",
        text="        if command.refresh == login.refresh:\n",
        replacement="        if True:\n",
        scenario="logins",
        violates=("safety auth.refreshed_again",),
    ),
    PlantedBug(
        name="caches-revoked-tokens",
        breaks="A node accepts a cached token although its login has been revoked.",
        module="microos.auth._tokens",
        text="        self._identities.clear()\n",
        replacement="",
        scenario="logins",
        violates=("safety auth.revoked",),
    ),
    PlantedBug(
        name="forgets-revocations-in-snapshots",
        breaks="A node that restores a snapshot accepts tokens that were revoked before it.",
        module="microos.auth._state_machine",
        text="            revoked=tuple(self.revoked.items()),\n",
        replacement="            revoked=(),\n",
        scenario="logins",
        violates=("safety auth.revoked",),
    ),
    PlantedBug(
        name="grants-a-semaphore-above-its-limit",
        breaks="A waiter gets a lock that has as many owners as its limit allows.",
        module="microos.sync._state_machine",
        text="            if len(lock.owners) >= limit:\n",
        replacement="            if len(lock.owners) > limit:\n",
        scenario="shared_locks",
        violates=("safety sync.lost_after_grant",),
    ),
    PlantedBug(
        name="shares-a-lock-that-is-held-exclusively",
        breaks="A reader gets a lock although it is held exclusively.",
        module="microos.sync._state_machine",
        text="    return min((owner.limit for owner in lock.owners.values()), default=",
        replacement="    return max((owner.limit for owner in lock.owners.values()), default=",
        scenario="shared_locks",
        violates=("safety sync.lost_after_grant",),
    ),
    PlantedBug(
        name="lets-readers-overtake-a-writer",
        breaks="Shared requests are granted first, so an exclusive one may starve.",
        module="microos.sync._state_machine",
        text="            claimant, waiter = next(iter(lock.waiters.items()))\n",
        replacement=(
            "            claimant, waiter = "
            "max(lock.waiters.items(), key=lambda item: item[1].limit)\n"
        ),
        scenario="shared_locks",
        violates=("safety sync.fifo",),
    ),
    PlantedBug(
        name="skips-keys-that-another-owner-has",
        breaks="A scan page extends past the last key that some owners returned.",
        module="microos.ring.scan",
        text="if name <= min(ends)",
        replacement="if name <= max(ends)",
        scenario="tests/simulation/acceptance/test_kv_operations.py::"
        "test_scan_yields_each_key_once_from_any_node_and_while_a_node_joins",
    ),
    PlantedBug(
        name="counts-only-the-last-of-several-increments",
        breaks="Batched increments are all applied to the same old value.",
        module="microos._kernel.writes.combiner",
        text="partial(update.context.run, update.change, after)",
        replacement="partial(update.context.run, update.change, before)",
        scenario="tests/simulation/acceptance/test_kv_operations.py::"
        "test_counters_and_conditional_writes_are_linearizable",
    ),
    PlantedBug(
        name="writes-an-update-whose-caller-gave-up",
        breaks="An update whose function outlasts its timeout fails definitely, but is written.",
        module="microos._kernel.writes.combiner",
        text="if update.is_abandoned or now() >= update.deadline:",
        replacement="if False:",
        scenario="impatient",
        violates=("safety update.no_effect",),
    ),
    PlantedBug(
        name="evicts-without-tombstone",
        breaks="An evicted value leaves no tombstone, so an older replica takes its place.",
        module="microos.ring.store",
        text="self.apply(oldest_slot, oldest, to_tombstone(self._slots[oldest_slot][oldest]))",
        replacement="self.forget(oldest_slot, oldest)",
        scenario="tests/simulation/acceptance/test_kv_operations.py::"
        "test_an_evicted_value_is_not_replaced_by_an_older_one",
    ),
    PlantedBug(
        name="truncates-config-history",
        breaks="A config document cannot be rolled back to most of its versions.",
        module="microos.config._state_machine",
        text="if len(revisions) >= limits.HISTORY_VERSIONS:",
        replacement="if len(revisions) >= 1:",
        scenario="features",
        violates=("safety config.history",),
    ),
    PlantedBug(
        name="skips-self-preservation",
        breaks="A node that is cut off removes the instances of all services.",
        module="microos.discovery._self_preservation",
        text="return retained",
        replacement="return {}",
        scenario="tests/unit/discovery/test_self_preservation.py::"
        "test_dead_members_are_kept_if_most_vanish_together",
    ),
    PlantedBug(
        name="continues-a-leader-task-without-its-lease",
        breaks="A block with a lock or a leadership is not cancelled when its lease ends.",
        module="microos.sync._lock",
        text="self._stop_watching_session = lease._session.on_lost(self._scope.cancel)",
        replacement="self._stop_watching_session = do_nothing",
        scenario="features",
        violates=("safety sync.leader_task",),
        seed=2,
    ),
    PlantedBug(
        name="lets-each-instance-accept-the-shared-rate",
        breaks="A rate limit for all instances together is not divided by their number.",
        module="microos._endpoints.protection",
        text="        interval = instances / limit.rate\n",
        replacement="        interval = 1 / limit.rate\n",
        scenario="features",
        violates=("safety service.rate",),
        seed=2,
    ),
    PlantedBug(
        name="lets-several-callers-load-a-cached-value",
        breaks="A caller claims the load of a value that another is already loading.",
        module="microos.kv._caching.cache",
        text="token, if_version=replaced, ttl=",
        replacement="token, ttl=",
        scenario="features",
        violates=("safety kv.cache",),
        seed=2,
    ),
    PlantedBug(
        name="watch-misses-writes-between-waits",
        breaks="A watch ignores what the owners reported while it was not waiting.",
        module="microos.kv._memory.watches",
        text="        key.waiters += 1\n",
        replacement="        key.waiters += 1\n        key.heads.clear()\n",
        scenario="features",
        violates=("liveness kv.watch",),
    ),
    PlantedBug(
        name="near-cache-ignores-leases",
        breaks="The near cache keeps serving hits after it has lost contact with the owners.",
        module="microos.kv._caching.near_cache",
        text="if now < lease.until:",
        replacement="if lease.until > -inf:",
        scenario="near_cached",
        violates=("safety near_cache.stale",),
    ),
    PlantedBug(
        name="near-cache-trusts-any-owner",
        breaks="A single lease suffices for a hit, even if it is from an isolated owner.",
        module="microos.kv._caching.near_cache",
        text="leases_needed = record.quorum",
        replacement="leases_needed = 1",
        scenario="near_cached",
        violates=("safety near_cache.stale",),
    ),
    PlantedBug(
        name="writes-an-override-to-the-cluster",
        breaks="An update of a config value starts from the node's local override.",
        module="microos.config._value",
        text="[item.document for item in items if item is not None]",
        replacement="self._resolver.documents_of(self._path, namespaces)",
        scenario="features",
        violates=("safety config.layers", "safety exactly_once"),
    ),
    PlantedBug(
        name="leaves-deletes-out-of-the-history",
        breaks="The history of a config document lacks the versions that were deletes.",
        module="microos.config._state_machine",
        text="        if predecessor is not _NEVER_WRITTEN:\n            self._add",
        replacement="        if predecessor.document:\n            self._add",
        scenario="features",
        violates=("safety config.history",),
    ),
    PlantedBug(
        name="ignores-instance-version-changes",
        breaks="A subscription to a service does not report that an instance has a new version.",
        module="microos.discovery._instance",
        text="        elif previous != instance:\n",
        replacement="        elif previous.state != instance.state:\n",
        scenario="features",
        violates=("safety discovery.changes",),
    ),
    PlantedBug(
        name="counts-seed-entries-instead-of-nodes",
        breaks="Nodes that resolve several seeds to their own side of a partition form a cluster.",
        module="microos.raft.seed_census",
        text="if count > half or (count == half and self._are_listed_ips_live(live)):",
        replacement="if count:",
        scenario="tests/unit/kernel/formation/test_seed_names.py::"
        "test_ambiguous_names_form_no_cluster",
    ),
    PlantedBug(
        name="avoids-an-instance-that-fails-one-caller",
        breaks="A caller with a broken network keeps all others from an instance.",
        module="microos.router._health.reports",
        text="if n >= REPORTERS_MIN",
        replacement="if n >= 1",
        scenario="tests/unit/router/test_shared_failures.py::"
        "test_one_caller_that_cannot_reach_an_instance_does_not_keep_others_from_it",
    ),
    PlantedBug(
        name="prefers-a-saturated-local-instance",
        breaks="Calls queue in the caller's own process while other instances are idle.",
        module="microos.router._balancing.pick",
        text="        if much_lower_load < 0.0:\n",
        replacement="        if True:\n",
        scenario="tests/simulation/acceptance/test_routes.py::"
        "test_calls_stay_in_their_process_until_its_instance_is_busier_than_the_others",
    ),
    PlantedBug(
        name="reads-a-durable-bucket-without-a-barrier",
        breaks="A member that is cut off returns values that have been replaced.",
        module="microos._kernel.consensus.ask_member.queries",
        text="await log.member_barrier(deadline)",
        replacement="pass",
        scenario="features",
        violates=("linearizability durable.linearizable",),
        seed=1,
    ),
    PlantedBug(
        name="raises-from-a-stale-durable-value",
        breaks="An update whose function raises has seen a value that was already replaced.",
        module="microos.kv._durable.bucket",
        text="if version_of(current) != version_of(before):",
        replacement="if False:",
        scenario="tests/unit/kv/durable/test_store.py::"
        "test_updates_and_increments_are_linearizable_although_replicas_lag",
    ),
    PlantedBug(
        name="raises-without-confirming-its-read",
        breaks="An update raises without confirming what it has read.",
        module="microos._kernel.writes.combiner",
        text="await target.confirm(before, deadline)",
        replacement="pass",
        scenario="tests/unit/kv/durable/test_store.py::"
        "test_updates_and_increments_are_linearizable_although_replicas_lag",
    ),
    PlantedBug(
        name="writes-from-a-stale-durable-value",
        breaks="An update overwrites the changes that its replica hadn't received.",
        module="microos.kv._durable.bucket",
        text="ttl, version_of(before), is_update",
        replacement="ttl, None, is_update",
        scenario="tests/unit/kv/durable/test_store.py::"
        "test_updates_and_increments_are_linearizable_although_replicas_lag",
    ),
    PlantedBug(
        name="applies-an-increment-that-it-turns-away",
        breaks="An increment of a contended key counts twice.",
        module="microos.kv._durable.state_machine",
        text="return DurableCounted(None)",
        replacement=(
            "del self.contended[increment.name]; self._increment(increment, touched); "
            "return DurableCounted(None)"
        ),
        scenario="tests/unit/kv/durable/test_store.py::"
        "test_updates_and_increments_are_linearizable_although_replicas_lag",
    ),
    PlantedBug(
        name="increments-a-contended-key",
        breaks="A busy durable counter starves the updates of its key.",
        module="microos.kv._durable.state_machine",
        text="if increment.name in self.contended:",
        replacement="if False:",
        scenario="tests/unit/kv/durable/test_store.py::test_a_busy_counter_starves_no_update",
        violates=("test UnavailableError", "test UncertainError"),  # It times out at either step.
    ),
    PlantedBug(
        name="compacts-the-entries-that-follow-a-snapshot-in-transfer",
        breaks="A follower on a slow link receives one snapshot after another.",
        module="microos.raft.replication",
        text="                retained = min(retained, needed)\n",
        replacement="                pass\n",
        scenario="tests/unit/kernel/consensus/test_catch_up.py::"
        "test_a_node_catches_up_after_one_snapshot",
    ),
    PlantedBug(
        name="runs-a-cancelled-task",
        breaks="Cancelling a task that is queued or delayed reports success, but has no effect.",
        module="microos.task._queue.requests",
        text='        self._lifecycle.finish(key, task, "cancelled", "", "cancelled")\n',
        replacement=(
            '        if task.state != "running":\n'
            '            task.state = "cancelled"\n'
            "            return\n"
            '        self._lifecycle.finish(key, task, "cancelled", "", "cancelled")\n'
        ),
        scenario="tasks",
        violates=("safety task.cancelled",),
    ),
    PlantedBug(
        name="lets-a-cancelled-attempt-run-on",
        breaks="A worker ignores the cancellation of a task that is running.",
        module="microos.task._workers.worker",
        text='state.attempts[assignment.fence].stop("the task was cancelled")',
        replacement="pass",
        scenario="tasks",
        violates=("liveness task.stopped",),
    ),
    PlantedBug(
        name="releases-tasks-early",
        breaks="One due task takes those of the next second with it.",
        module="microos.task._queue.table",
        text="        if time_of(entry) > time:\n",
        replacement="        if time_of(entry) > time + 1:\n",
        scenario="tasks",
        violates=("safety task.early",),
        seed=1,
    ),
    PlantedBug(
        name="leaves-tasks-beside-idle-workers",
        breaks="A command assigns only one task of each function, however much capacity is free.",
        module="microos.task._queue.assigner",
        text="heapreplace(order, (scheduling[name].last_fence, queue))",
        replacement="heappop(order)",
        scenario="tasks",
        violates=("safety task.assignment",),
    ),
    PlantedBug(
        name="assigns-tasks-to-a-suspected-worker",
        breaks="A worker that gossip considers down keeps receiving tasks.",
        module="microos.task._queue.worker_table",
        text="return not self.state.workers[session].is_suspected",
        replacement="return True",
        scenario="tasks",
        violates=("safety task.assignment",),
    ),
    PlantedBug(
        name="applies-a-cluster-wide-limit-to-each-worker",
        breaks="`global_concurrency` is ignored.",
        module="microos.task._queue.worker_table",
        text="self._running[name] >= function.global_concurrency",
        replacement="False",
        scenario="tasks",
        violates=("safety task.concurrency",),
    ),
    PlantedBug(
        name="lets-an-idle-function-save-up-its-rate",
        breaks="After a quiet period, a function's tasks start in a burst.",
        module="microos.task._queue.worker_table",
        text="max(scheduling.rate_time, now) + 1 / rate",
        replacement="scheduling.rate_time + 1 / rate",
        scenario="tasks",
        violates=("safety task.rate",),
    ),
    PlantedBug(
        name="unblocks-a-task-after-its-first-dependency",
        breaks="A task runs as soon as one of its dependencies has succeeded.",
        module="microos.task._queue.dependencies",
        text="            if not unmet:\n",
        replacement="            if True:\n",
        scenario="tasks",
        violates=("safety task.dependency",),
    ),
    PlantedBug(
        name="stores-a-step-of-an-earlier-attempt",
        breaks="The fencing number of a step is ignored.",
        module="microos.task._queue.table",
        text="return task if task.fence == fence else None",
        replacement="return task",
        scenario="sagas",
        violates=("safety saga.stale",),
    ),
    PlantedBug(
        name="stores-a-step-of-a-cancelled-attempt",
        breaks="An attempt can still store steps and compensations after it has been cancelled.",
        module="microos.task._queue.table",
        text=' or task.state != "running"',
        replacement="",
        scenario="sagas",
        violates=("safety saga.stale",),
    ),
    PlantedBug(
        name="runs-a-stored-step-again",
        breaks="An attempt ignores the results of earlier ones.",
        module="microos.task._sagas.steps",
        text="if name in self._assignment.steps:",
        replacement="if False:",
        scenario="sagas",
        violates=("safety saga.repeated",),
    ),
    PlantedBug(
        name="compensates-beside-a-cancelled-attempt",
        breaks="Compensations are released while the cancelled attempt is still running.",
        module="microos.task._queue.sagas",
        text="attempt.compensations = due_compensations",
        replacement="self.release_compensations(due_compensations)",
        scenario="sagas",
        violates=("safety saga.early",),
    ),
    PlantedBug(
        name="releases-the-oldest-compensation-first",
        breaks="The first compensation is released instead of the last.",
        module="microos.task._queue.sagas",
        text="keys.append(task.compensations[-1].key)",
        replacement="keys.append(task.compensations[0].key)",
        scenario="sagas",
        violates=("safety saga.order",),
    ),
    PlantedBug(
        name="forgets-the-compensations-of-a-cancelled-attempt",
        breaks="The end of a cancelled attempt releases nothing.",
        module="microos.task._queue.outcomes",
        text="self._sagas.release_compensations(attempt.compensations)",
        replacement="pass",
        scenario="sagas",
        violates=("liveness saga.unfinished",),
    ),
    PlantedBug(
        name="retries-a-compensated-task",
        breaks="A task can be retried although its steps have been undone.",
        module="microos.task._queue.sagas",
        text="return task.compensations_triggered",
        replacement="return False",
        scenario="sagas",
        violates=("safety saga.changed",),
    ),
    PlantedBug(
        name="compensates-a-task-that-has-succeeded",
        breaks="Success releases the compensations instead of deleting them.",
        module="microos.task._queue.sagas",
        text="discarded = self._discard_compensations(task)",
        replacement="due_compensations += tuple(each.key for each in task.compensations[-1:])",
        scenario="sagas",
        violates=("safety saga.needless",),
    ),
    PlantedBug(
        name="reports-a-failure-that-was-retried",
        breaks="A member that lags behind reports a failure although the task has been retried.",
        module="microos.task._client.results",
        text=' and task.state == "succeeded"',
        replacement="",
        scenario="tests/unit/task/test_round_trips.py::"
        "test_a_lagging_member_reports_no_outcome_that_has_been_undone",
        violates=("test RejectedError",),
    ),
    PlantedBug(
        name="reports-the-result-of-a-reused-id",
        breaks="A member that lags behind reports the result of an earlier task with the same ID.",
        module="microos.task._client.results",
        text="wanted.is_original and ",
        replacement="",
        scenario="tests/unit/task/test_round_trips.py::"
        "test_a_lagging_member_reports_no_outcome_that_has_been_undone",
    ),
    PlantedBug(
        name="shows-a-worker-an-older-state",
        breaks="A member that lags behind offers a worker an attempt that is already over.",
        module="microos.task._client.assignments",
        text="0 < request.position <= self._applied()",
        replacement="0 < request.position",
        scenario="tests/unit/task/test_round_trips.py::"
        "test_a_lagging_member_shows_a_worker_no_attempt_that_it_has_seen_end",
    ),
    PlantedBug(
        name="runs-a-task-that-it-should-hand-back",
        breaks="A task that has waited too long for a child starts without one being free.",
        module="microos.task._workers.permits",
        text="return request.is_granted",
        replacement="return True",
        scenario="tests/unit/task/test_prefetching.py::"
        "test_kills_and_pauses_cause_no_extra_run_and_lose_no_task",
    ),
    PlantedBug(
        name="keeps-tasks-behind-a-slow-one",
        breaks="Tasks that were prefetched wait for a stuck worker while another is free.",
        module="microos.task._workers.permits",
        text="timeout(WAIT_MAX)",
        replacement="timeout(1000)",
        scenario="tests/unit/task/test_prefetching.py::"
        "test_tasks_behind_a_slow_one_move_to_another_worker_at_no_cost",
    ),
    PlantedBug(
        name="drops-a-rejected-outcome",
        breaks="A worker gives up on the outcomes in a rejected command.",
        module="microos.task._workers.reporter",
        text="retries.start_soon(self._commit_alone, report)",
        replacement="report.on_done()",
        scenario="tests/unit/task/test_round_trips.py::"
        "test_a_rejected_outcome_is_retried_and_holds_up_no_other",
        violates=("test UncertainError",),
    ),
    PlantedBug(
        name="leaves-a-dead-workers-sessions-to-expire",
        breaks="The locks, partitions and tasks of a killed worker stay taken for a whole TTL.",
        module="microos._hosting.workers.sharing",
        text="await member.log.close_sessions(unclosed_boots, timeout=CLOSE_TIMEOUT)",
        replacement="pass",
        scenario="shared_directory",
        violates=("liveness workers.sessions",),
    ),
    PlantedBug(
        name="ends-the-agent-between-two-workers",
        breaks="The agent stops while its server is slow to replace the workers.",
        module="microos._hosting.workers.lifetime",
        text="list(filter(self._registry.is_server_running, self._servers))",
        replacement="[]",
        scenario="tests/unit/kv/memory/test_worker_restarts.py::"
        "test_the_agent_outlives_all_workers_of_a_running_server",
    ),
    PlantedBug(
        name="expects-no-new-agent",
        breaks="In-memory operations fail at once while the agent is being replaced.",
        module="microos._hosting.workers.sharing",
        text="is_needed and not shutdown.is_leaving",
        replacement="False",
        scenario="tests/unit/hosting/companions/test_agent_replacement.py::"
        "test_a_reload_with_other_settings_replaces_the_agent_and_keeps_the_keys",
        violates=("test NoQuorumError",),
    ),
    PlantedBug(
        name="closes-the-sessions-of-running-workers",
        breaks="When one worker dies, its siblings lose their locks while they are using them.",
        module="microos._kernel.consensus.sessions.driver",
        text="if info.boot in boots and not info.is_detached",
        replacement="if not info.is_detached",
        scenario="shared_directory",
        violates=("safety workers.closed",),
    ),
    PlantedBug(
        name="gives-platform-events-an-id-per-node",
        breaks="A new leader publishes the last minute's platform events a second time.",
        module="microos.monitor._events.platform_events",
        text='self._add(topic, key, value, f"{id:x}")',
        replacement='self._add(topic, key, value, f"{id:x}.{self._kernel.local.name}")',
        scenario="platform_events",
        violates=("safety platform.once",),
    ),
    PlantedBug(
        name="forgets-platform-events-while-following",
        breaks="The changes that a leader hasn't published when it fails are never published.",
        module="microos.monitor._events.platform_events",
        text="        self._queue = others\n",
        replacement="        self._queue = others if leads else deque()\n",
        scenario="platform_events",
        violates=("liveness platform.missing",),
        seed=26,
    ),
    PlantedBug(
        name="ranks-a-version-at-zero-like-the-others",
        breaks="A version without a share still gets tasks, partitions or leader tasks.",
        module="microos.discovery._eligibility",
        text="Standing(penalty + NO_SHARE, group, 0.0)",
        replacement="Standing(penalty)",
        scenario="release",
        violates=("liveness release.excluded",),
        seed=3,
        seed_step=RELEASE_KINDS,
    ),
    PlantedBug(
        name="judges-a-canary-without-its-peers",
        breaks="The failures of a common dependency roll back a healthy canary.",
        module="microos.router._splits.rollback",
        text="not is_excused and comparison.is_worse(SIGNIFICANCE)",
        replacement="not is_excused and own.failure_rate > 0.05",
        scenario="release",
        violates=("liveness release.kept",),
        seed=5,
        seed_step=RELEASE_KINDS,
    ),
    PlantedBug(
        name="gives-up-on-an-undecodable-event-immediately",
        breaks="An event that the next version could handle becomes a dead letter.",
        module="microos.event._groups.delivery",
        text="event.undecodable_since + wait - unix_time",
        replacement="0.0",
        scenario="release",
        violates=("liveness release.event",),
        seed=6,
        seed_step=RELEASE_KINDS,
    ),
    PlantedBug(
        name="never-tries-an-ejected-instance-again",
        breaks="An instance that has been repaired stays without calls.",
        module="microos.router._health.outliers",
        text="probation.trial_at = now + delay",
        replacement="probation.trial_at = now + 1000",
        scenario="release",
        violates=("liveness release.restored",),
        seed=1,
        seed_step=RELEASE_KINDS,
    ),
)

BY_NAME = {bug.name: bug for bug in PLANTED_BUGS}


class Mutation(importlib.abc.MetaPathFinder):
    """An import hook that patches the source of one module."""

    def __init__(self, bug: PlantedBug) -> None:
        self._bug = bug

    def find_spec(
        self,
        fullname: str,
        path: Sequence[str] | None,
        target: ModuleType | None = None,
    ) -> importlib.machinery.ModuleSpec | None:
        if fullname != self._bug.module:
            return None
        spec = importlib.machinery.PathFinder.find_spec(fullname, path, target)
        assert spec is not None and spec.origin is not None
        spec.loader = _Loader(fullname, spec.origin, self._bug)
        return spec


class _Loader(importlib.machinery.SourceFileLoader):
    """Compiles the patched source, bypassing cached bytecode."""

    def __init__(self, fullname: str, path: str, bug: PlantedBug) -> None:
        super().__init__(fullname, path)
        self._bug = bug

    def get_code(self, fullname: str) -> CodeType:
        source = Path(self.path).read_text(encoding="utf-8")
        return compile(mutated(source, self._bug), self.path, "exec", dont_inherit=True)


def mutated(source: str, bug: PlantedBug) -> str:
    """Return the source of a module with the planted bug.

    Raises:
        ValueError: The quoted text does not occur exactly once in the source.
    """
    count = source.count(bug.text)
    if count != 1:
        raise ValueError(
            f"the code quoted by planted bug {bug.name} occurs {count} times in "
            f"{bug.module}, expected once: update the quoted code in planted_bugs.py"
        )
    return source.replace(bug.text, bug.replacement)


def run_seeds(bug: PlantedBug, numbers: Iterable[int], arguments: Sequence[str]) -> dict[str, Any]:
    """Try seeds until a run fails, and return the last outcome as a JSON-compatible dict."""
    # This import must happen after the import hook is installed.
    scenarios = importlib.import_module("tests.simulation.sim.planted_bug_scenarios")
    found: dict[str, Any] = {}
    for number in numbers:
        if "::" in bug.scenario:
            # Once pytest runs, its plugins' import hooks would load the module without the bug.
            importlib.import_module(bug.module)
            outcome = scenarios.run_test(bug.scenario, number)
        else:
            outcome = getattr(scenarios, bug.scenario)(number)
        cause, detail = outcome.cause, outcome.detail
        if not cause and "determinism trace" in bug.violates and "--once" not in arguments:
            other = in_fresh_process(bug, *arguments, "--once", "--seed", str(number), salt=7)
            if other["trace"] != outcome.trace:
                cause, detail = "determinism trace", f"{outcome.trace} and {other['trace']}"
        found = {"number": number, "cause": cause, "detail": detail, "trace": outcome.trace}
        if cause:
            break
    return found


def in_fresh_process(bug: PlantedBug, *arguments: str, salt: int = 1) -> dict[str, Any]:
    """Run this module in a new process for one planted bug; return its result.

    Args:
        salt: The PYTHONHASHSEED of the process.
    """
    done = subprocess.run(
        [sys.executable, "-m", "tests.simulation.sim.planted_bugs", bug.name, *arguments],
        cwd=ROOT,
        env={**os.environ, "PYTHONHASHSEED": str(salt)},
        capture_output=True,
        text=True,
        check=False,
    )
    if done.returncode != 0:
        raise RuntimeError(f"{bug.name} {' '.join(arguments)} failed: {done.stdout}{done.stderr}")
    found: dict[str, Any] = json.loads(done.stdout.splitlines()[-1])
    return found


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.simulation.sim.planted_bugs")
    parser.add_argument("name", choices=BY_NAME)
    parser.add_argument("--sound", action="store_true", help="run the unmodified code")
    parser.add_argument("--seed", type=int, help="run only this seed")
    parser.add_argument("--once", action="store_true", help="skip the comparison of two processes")
    options = parser.parse_args()
    bug = BY_NAME[options.name]
    if not options.sound:
        sys.meta_path.insert(0, Mutation(bug))
    numbers = bug.seeds if options.seed is None else (options.seed,)
    flags = [flag for flag, on in (("--sound", options.sound), ("--once", options.once)) if on]

    # pytest redirects the standard error stream while it runs a test.
    stderr = os.fdopen(os.dup(sys.stderr.fileno()), "w")
    begun: list[int] = []

    def give_up(*_: object) -> NoReturn:
        print(
            f"gave up on {bug.name} after {len(begun)} seeds from {numbers[0]} and "
            f"{time.process_time():.0f} s of CPU time, in which {bug.scenario} didn't fail; either "
            "it rarely reaches the bug now, or a checker misses it",
            file=stderr,
            flush=True,
        )
        os._exit(1)  # The run in progress would catch an exception, and report it as its failure.

    def seeds() -> Iterator[int]:
        for number in numbers:
            begun.append(number)
            yield number

    signal.signal(signal.SIGPROF, give_up)
    signal.setitimer(signal.ITIMER_PROF, CPU_LIMIT)
    found = run_seeds(bug, seeds(), flags)
    if not found["cause"] and options.seed is None and not options.sound:
        give_up()
    print(json.dumps(found))


if __name__ == "__main__":
    main()
