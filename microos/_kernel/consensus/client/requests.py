"""Sends a client's commands and read barriers to the member that it follows.

Both requests end with a log index, and succeed only once the client has applied it. Otherwise a
caller could write a value and then read the old one from its own node.

A batch of commands is retried until its deadline, each time with whichever member the client then
follows. That is safe because the cluster applies each (session, sequence) pair at most once.

    post ─▶ _attempt ─▶ _attempt_ended ─▶ wait until the index is visible ─▶ results
             ▲    │ no member   │
             │    ▼             ▼
             └─ _retry ◀─ _attempt_failed ─▶ the member's final error
                  └─▶ out of time: `NoQuorumError`, or `UncertainError` if it may have been sent

Two rules keep the outcomes truthful:

- Once an attempt's outcome is unknown, a later rejection or timeout proves nothing, because that
  attempt may still commit. A caller who was told otherwise might do the same thing twice.
- Session IDs and indexes only have a meaning within one timeline. A session's command is never sent
  to another timeline, where the ID may be someone else's, and no wait for an index carries over.

Threads: any. Each commit stays in its sender's thread, which is an application's if the sender is
on a data path. From there it only reads the group, the stream and the replica, and leaves changes
to `CommandBatch.call_in_node`.
"""

from collections.abc import Callable, Iterator
from contextvars import Context
from dataclasses import dataclass, field
from functools import partial
from math import inf
from typing import Protocol

from microos._base import limits
from microos._base.concurrency.callbacks import do_nothing
from microos._base.encoding.codec import encode
from microos._base.types import Index, NodeId
from microos._kernel.calls.driver import CallDriver
from microos._kernel.calls.outgoing import Outcome
from microos._kernel.consensus.client.replica import ClientReplica
from microos._kernel.consensus.client.selector import MemberSelector
from microos._kernel.consensus.client.stream import FeedStream
from microos._kernel.consensus.feed.protocol import (
    BARRIER,
    COMMIT,
    CommitRequest,
    CommitResponse,
    decode_commit_response,
    decode_index,
)
from microos._kernel.consensus.parts import GroupParts
from microos._kernel.consensus.sessions.batch import CommandBatch
from microos._kernel.consensus.sessions.session import abandoned_error
from microos._kernel.observability.statistics import QueueStatistics
from microos.errors import (
    MicroosError,
    NoQuorumError,
    RejectedError,
    RemoteProtocolError,
    UnavailableError,
    UncertainError,
)

RETRY_DELAY = 0.1
"""Seconds to wait before retrying with another member."""

LARGE_BATCH_BYTES = 64 * limits.KIB
"""A batch above this size gets up to twice as long before it is sent again."""

LAST_ATTEMPT_TIME = 1.0
"""The seconds before its deadline by which a large batch must still be sent to another member."""

_DECLINE_ENTRIES = Index(0)
"""The value of `CommitRequest.applied` that asks for a response without entries."""


class FollowedMember(Protocol):
    """The part of `ClientGroup` that requests use."""

    @property
    def source(self) -> NodeId | None: ...
    @property
    def stream(self) -> FeedStream: ...
    def reason(self) -> str: ...


@dataclass(eq=False, slots=True)
class RemoteCommit:
    """The attempts to commit one batch through a member."""

    batch: CommandBatch

    # The latest attempt.
    stream: FeedStream
    member: NodeId | None = None
    sent_at: float = inf
    give_up_at: float = inf
    """When the member counts as unresponsive."""
    cancel_step: Callable[[], None] = do_nothing
    """Cancels the call or the timer that the batch is waiting for."""

    # What earlier attempts have found.
    may_commit: bool = False
    """Whether an attempt has ended without our knowing its outcome."""
    full_members: list[NodeId | None] = field(default_factory=list)
    """The members that have reported a full disk."""


class ClientRequests:
    """Implements `LogAccess.post` and `LogAccess.barrier` for a node without a log."""

    def __init__(
        self,
        parts: GroupParts,
        group: FollowedMember,
        replica: ClientReplica,
        selector: MemberSelector,
    ) -> None:
        self._parts = parts
        self._clock = parts.local.runtime.clock
        self._registry = parts.state_machines
        self._group = group
        self._replica = replica
        self._selector = selector
        # This is a plain dict rather than an `OrderedSet`, because every call touches it.
        self._in_flight: dict[object, None] = {}
        """The calls to the member, from any thread."""

    def queues(self) -> Iterator[QueueStatistics]:
        size = len(self._in_flight)
        yield QueueStatistics("client.commands", size, limits.RPC_CALLS_MAX, "wait", 0)

    # Read barriers.

    async def barrier(self, deadline: float) -> Index:
        """Wait until all earlier commits are applied locally, and return the read index.

        Threads: node only.

        Raises:
            NoQuorumError: If no member confirms the read index in time.
        """
        while True:
            started = self._clock.now()
            timeline = self._registry.timeline
            try:
                index = decode_index(await self._request_read_index(deadline))
            except (UnavailableError, UncertainError) as error:
                is_out_of_time = self._clock.now() + RETRY_DELAY >= deadline
                if is_out_of_time or self._replica.is_closed:
                    raise NoQuorumError(
                        f"timed out waiting for a quorum to confirm the read: {error}"
                    ) from error
            else:
                if await self._group.stream.wait_applied_or_fail_over(index, deadline, timeline):
                    self._replica.freshness.confirm(started)
                    return index
                if timeline == self._registry.timeline:
                    raise NoQuorumError(
                        "timed out waiting for this node to catch up with the cluster state"
                    )

            # Either the member has failed, or its index belongs to a timeline that has since been
            # replaced. Ask again, perhaps with another member.
            await self._clock.sleep(RETRY_DELAY)

    async def _request_read_index(self, deadline: float) -> bytes:
        """Ask the member once, and fail over if it is silent. Threads: node only."""
        member = self._group.source
        stream = self._group.stream
        if member is None:
            raise UnavailableError(self._group.reason())

        give_up_at = self._clock.now() + stream.timeout
        until = min(deadline, give_up_at)
        call = object()
        self._in_flight[call] = None
        try:
            reply = await self._parts.transport.calls.attempt(member, BARRIER, b"", until)
            return reply.body
        except MicroosError as error:
            stream.fail_over_if_silent(give_up_at, error)
            raise
        finally:
            del self._in_flight[call]

    # Commits.

    def post(self, batch: CommandBatch) -> Callable[[], None]:
        """Start committing a batch, and return a function that cancels it."""
        self._selector.recent_commands += len(batch.commands)
        commit = RemoteCommit(batch, self._group.stream)
        self._attempt(commit)
        return partial(self._cancel, commit)

    def _cancel(self, commit: RemoteCommit) -> None:
        self._in_flight.pop(commit, None)
        commit.cancel_step()

    def forget_commits(self, calls: CallDriver) -> None:
        """See `LogAccess.forget_commits`."""
        for each in list(self._in_flight):  # Other threads are changing it.
            if isinstance(each, RemoteCommit) and each.batch.calls is calls:
                self._in_flight.pop(each, None)

    def _attempt(self, commit: RemoteCommit) -> None:
        """Send a batch to the member that this node follows, or try later if there is none."""
        batch = commit.batch

        # Read the member before the timeline. The node's thread replaces the timeline before it
        # follows a new member, so a command of the old timeline can never be sent to that member.
        member = self._group.source
        commit.member = member
        commit.stream = self._group.stream
        if batch.timeline != self._registry.timeline:
            uses_session = bool(batch.commands[0].session)
            if uses_session:
                batch.finish(_replaced_after_sending() if commit.may_commit else abandoned_error())
                return
            batch.timeline = self._registry.timeline  # Opening a session is safe in any timeline.
        if member is None:
            self._retry(commit)
            return

        # As an optimization, we ask the member to piggyback the entries after `applied` on its
        # response, so that we needn't wait for the stream. Concurrent responses would all carry the
        # same entries, though, and a data path's thread may not apply any.
        if self._in_flight or batch.is_on_path:
            applied = _DECLINE_ENTRIES
        else:
            applied = self._replica.state_machines.applied
        body = encode(CommitRequest([encode(each) for each in batch.commands], applied))

        # Decide when to give up on this member. A large batch is more likely to be slow than lost,
        # and repeating it would add to the congestion that is delaying it. So it gets twice as
        # long, provided that this leaves time to try another member.
        timeout = commit.stream.timeout
        commit.sent_at = self._clock.now()
        give_up_at = commit.sent_at + timeout
        if len(body) > LARGE_BATCH_BYTES:
            extended = min(give_up_at + timeout, batch.deadline - LAST_ATTEMPT_TIME)
            give_up_at = max(give_up_at, extended)
        commit.give_up_at = give_up_at

        self._in_flight[commit] = None
        done = partial(self._attempt_ended, commit)
        cancel = batch.calls.post(member, COMMIT, body, min(batch.deadline, give_up_at), done)
        # If the call has already failed, `cancel_step` may belong to the timer for its retry.
        if commit in self._in_flight:
            commit.cancel_step = cancel

    def _attempt_ended(self, commit: RemoteCommit, outcome: Outcome) -> None:
        batch = commit.batch
        self._in_flight.pop(commit, None)  # `forget_commits` may have come first.
        if isinstance(outcome, MicroosError):
            self._attempt_failed(commit, outcome)
            return

        try:
            response = decode_commit_response(outcome.body)
            if len(response.results) != len(batch.commands):
                raise RemoteProtocolError("expected one result for each command")
        except RemoteProtocolError as error:
            batch.finish(error)
            return
        self._parts.members.patience.record_response(commit.sent_at)

        # The batch has committed, but the caller may only learn of that once local reads reflect
        # it. Often they already do, thanks to the piggybacked entries, which saves us a task.
        if response.entries and not batch.is_on_path:
            commit.stream.apply_piggybacked(response.entries)
        is_visible = self._replica.visible_index >= response.index
        if is_visible and batch.timeline == self._registry.timeline:
            batch.finish(response.results)
        else:
            batch.call_in_node(partial(self._finish_when_applied, batch, response))

    def _attempt_failed(self, commit: RemoteCommit, error: MicroosError) -> None:
        """Retry a batch after a failed call, unless the error is the member's final response."""
        batch = commit.batch
        stream = commit.stream
        batch.call_in_node(partial(stream.fail_over_if_silent, commit.give_up_at, error))

        if isinstance(error, UncertainError):
            commit.may_commit = True
        elif isinstance(error, RejectedError):
            is_newly_full = error.reason == "quota" and commit.member not in commit.full_members
            if is_newly_full and self._selector.has_choice:
                # Another member's disk may have room, so fail over. If we come back to a member
                # that we know to be full, its rejection counts like any other.
                commit.full_members.append(commit.member)
                batch.call_in_node(stream.scope.cancel)
            elif not commit.may_commit:
                batch.finish(error)
                return
        elif not isinstance(error, UnavailableError):
            batch.finish(error)
            return
        self._retry(commit)

    def _retry(self, commit: RemoteCommit) -> None:
        """Schedule another attempt, or fail the batch if none could succeed in time."""
        batch = commit.batch
        retry_at = self._clock.now() + RETRY_DELAY
        if retry_at < batch.deadline and not self._replica.is_closed:
            retry = partial(self._attempt, commit)
            commit.cancel_step = batch.calls.scheduler.call_at(retry_at, retry)
            return

        reason = self._group.reason()
        if commit.may_commit:
            problem = "timed out waiting for a response after the command was sent"
            batch.finish(UncertainError(f"{problem}: {reason}"))
        else:
            batch.finish(NoQuorumError(f"the command was not sent: {reason}"))

    def _finish_when_applied(self, batch: CommandBatch, response: CommitResponse) -> None:
        """Start a task that finishes a batch once its entries have arrived. Threads: node only."""

        async def finish_when_applied() -> None:
            stream = self._group.stream
            if await stream.wait_applied_or_fail_over(
                response.index, batch.deadline, batch.timeline
            ):
                batch.finish_from_node(response.results)
            elif batch.timeline != self._registry.timeline:
                batch.finish_from_node(_replaced_after_sending())
            else:
                batch.finish_from_node(
                    UncertainError(
                        "the command was committed, but this node timed out waiting for the "
                        "updated state"
                    )
                )

        # If the node has stopped, no task starts, and its senders fail their batches themselves.
        Context().run(self._parts.tasks.spawn, finish_when_applied)


def _replaced_after_sending() -> UncertainError:
    return UncertainError(
        "the cluster's history was replaced after the command was sent; read the current state to "
        "find out whether it took effect"
    )
