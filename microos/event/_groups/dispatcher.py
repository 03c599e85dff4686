"""Carries out what a consumer's core decides, and tells the core how it went.

The core (`delivery.py`) does no I/O, so each membership (`subscriber.py`) has a dispatcher. It
takes the events that the core wants started, and sends each of them one of these ways:

    The event                         What happens                 The core is told
    --------------------------------  ---------------------------  ------------------------
    is for the handler                an attempt (`attempts.py`)   the attempt's outcome
    is not for this handler           nothing                      `handled`
    has no attempts left, or an       a dead letter is published,  `handled`, or `failed` if
      operator has given up on it       if it needs one              we must leave first
    can't be authorized yet           nothing                      `not_started`
    waits for the lock on its key     nothing                      `not_started`
    waits for room in a topic         a look at the shares         `blocked` or `not_started`

Invariants:

1. Until the membership ends, the core is told exactly one outcome for each event that we take. It
   counts the event as running until then, and so would never release its partition.
2. `dispatch` runs after every outcome. Nothing else would start the key's next event, or wake the
   task that commits.
3. An event that we give up on is only acknowledged once its dead letter is stored, or it would be
   lost. It needs none if an operator has skipped it, or if it is a dead letter itself.

Threads: node only.
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import NoReturn, Protocol

import trio

from microos._base import limits
from microos._base.concurrency.task_pool import TaskPool
from microos._kernel.consensus.sessions.session import NodeSession
from microos._kernel.kernel import Kernel
from microos.errors import MicroosError, RejectedError
from microos.event._groups.attempts import AttemptRunner, EventPusher
from microos.event._groups.commands import NewDeadLetter, PartitionProgress
from microos.event._groups.delivery import ConsumerCore, DeadLetter, EventDelivery
from microos.event._groups.failures import Intervention
from microos.event._groups.fitness import FitnessTracker
from microos.event._log.kept import full_group, group_tag
from microos.event._messages.transient import MessageSubscriber
from microos.event._record import (
    FAILED_GROUP,
    EventRecord,
    StoredEvent,
    decode_record,
    effective_id,
)
from microos.event._store import EventStore
from microos.event._topic import DEAD_LETTER_SUFFIX, DurableSubscription, awaits_token, may_read

DEAD_LETTER_RETRY_DELAY = 1.0
"""Seconds between attempts to publish a dead letter."""

SHARES_TIMEOUT = 5.0
"""Seconds that a client waits to learn which shares are full."""


class DispatcherOwner(Protocol):
    """What a dispatcher needs from its `GroupConsumer`."""

    declared: DurableSubscription
    subscriber: MessageSubscriber | EventPusher
    is_pushing: bool
    fitness: FitnessTracker
    interventions: dict[int, Intervention]
    may_start: Callable[[EventRecord], bool] | None

    @property
    def is_active(self) -> bool: ...

    @property
    def must_leave(self) -> bool: ...

    def reschedule(self) -> None: ...

    def log_failure(self, topic: str, reason: str) -> None: ...

    def on_dispatched(self, core: ConsumerCore) -> None:
        """Wake the tasks that wait for the core to need more events or a commit."""

    def record_failure(self, stored: StoredEvent, error: str, *, is_final: bool = False) -> None:
        """Have an event listed among the group's failing events. See `FailedAttempt`."""

    async def record_dead_letters(self, letters: tuple[NewDeadLetter, ...]) -> bool:
        """Make sure that the group learns of an event's dead letter no later than of its offset.

        `letters` is empty if the event needed none. Return False if the consumer must leave first.
        """


class Dispatcher:
    """Runs the deliveries and dead letters of one membership.

    Args:
        nursery: Cancelling it cancels the handlers. The caller starts `attempts.run` in it.
        publish: Stores the record of a dead letter, and returns its position.
    """

    def __init__(
        self,
        kernel: Kernel,
        owner: DispatcherOwner,
        core: ConsumerCore,
        session: NodeSession,
        nursery: trio.Nursery,
        store: EventStore,
        publish: Callable[[EventRecord], Awaitable[int]],
    ) -> None:
        self._access = kernel.access
        self._clock = kernel.runtime.clock
        self._owner = owner
        self._core = core
        self._session = session
        self._store = store
        self._publish = publish
        self._pool = TaskPool(nursery, _propagate)
        self._unsent_count = 0
        """How many times a pushed event couldn't be sent."""
        self.attempts = AttemptRunner(
            kernel,
            owner.declared,
            owner.subscriber,
            session,
            self._pool,
            outcomes=self,
            log_failure=owner.log_failure,
        )

    def prepare_commit(self) -> tuple[PartitionProgress, ...]:
        """Return the core's progress, without counting the attempts that are still queued."""
        # The handlers' threads change this set, so the core gets a copy.
        return self._core.prepare_commit(self.attempts.queued.copy())

    def dispatch(self, interventions: dict[int, Intervention] | None = None) -> None:
        """Start everything that the core is ready to deliver.

        Args:
            interventions: The operators' requests, if they may end a backoff that the core hasn't
                compared with them yet. Don't pass them after an outcome: a retry request stands
                until an attempt has counted, so an event that can't start would repeat in a loop.
        """
        core = self._core
        if not self._owner.is_active:
            core.leave()
        # Losing the session cancels us. But a process that resumes after a long pause can get here
        # before the cancellation does, and would start events that have a new owner.
        if not self._session.lost:
            items = core.take(self._clock.now(), interventions)
            if items:
                self._start(items)
        self._owner.on_dispatched(core)

    def _start(self, items: list[EventDelivery | DeadLetter]) -> None:
        """Send each item one of the ways that the module's docstring lists."""
        owner = self._owner
        # A pushed event is authorized later, for its recipient.
        needs_access = not owner.is_pushing
        lacks_token = awaits_token(self._access) and needs_access
        may_start = owner.may_start

        batch = []
        for item in items:
            if isinstance(item, DeadLetter):
                self._pool.start(self._dead_letter, item)
                continue

            stored = item.stored
            request = owner.interventions.get(stored.position)
            if request is not None and request.action != "retry":
                # An operator has given up on the event, so this attempt doesn't take place.
                reason = request.error or "an operator skipped the event"
                self._pool.start(self._dead_letter, DeadLetter(stored, item.attempt - 1, reason))
                continue

            if lacks_token:
                # Until this node has its token, the event would seem unreadable, and so be
                # acknowledged below without being handled. Put it back for later.
                self._core.not_started(stored, self._clock.now())
                owner.reschedule()
                continue

            if item.awaited_topic and request is None:
                self._pool.start(self._look_for_room, item)
                continue

            # Two kinds of events match our patterns, but aren't for us. When an operator retries
            # a dead letter, it is published on its original topic again, but only for the group
            # that failed. And a wildcard may match topics that this node may not read.
            record = decode_record(stored.record)
            is_for_another_group = False
            if record.metadata and not record.topic.endswith(DEAD_LETTER_SUFFIX):
                recipient = record.metadata.get(FAILED_GROUP)
                is_for_another_group = bool(recipient) and recipient != owner.declared.group
            if is_for_another_group or (needs_access and not may_read(self._access, record.topic)):
                self._pool.start(self._ignore, stored)
            elif may_start is not None and not may_start(record):
                self._core.not_started(stored, self._clock.now())
                owner.reschedule()
            else:
                batch.append((item, record))

        if batch:
            self.attempts.start(batch)

    async def _ignore(self, _: trio.CancelScope, stored: StoredEvent) -> None:
        """Acknowledge an event without running the handler."""
        await trio.lowlevel.checkpoint()  # A backlog of such events mustn't starve the node.
        self._core.handled(stored)
        self.dispatch()

    # The outcomes of attempts, which `AttemptRunner` reports.

    def handled(self, events: list[StoredEvent]) -> None:
        for stored in events:
            self._core.handled(stored)
        self._owner.fitness.succeeded()
        self.dispatch()

    def failed(self, stored: StoredEvent, error: MicroosError) -> None:
        owner = self._owner
        core = self._core
        reason = shorten_error(str(error))
        now = self._clock.now()
        is_rejection = isinstance(error, RejectedError)

        # A failure only counts against our fitness if another consumer might have done better. A
        # rejection is about the event, and so, probably, is a repeated failure. A webhook's error
        # would have been the same whoever had sent the event.
        if core.is_first_attempt(stored) and not is_rejection and not owner.is_pushing:
            owner.fitness.failed(stored.key)

        # A rejection from the handler's own endpoint, rather than from one that it has called,
        # means that the value doesn't fit the handler's type. The event then waits for newer code
        # without using up attempts. An operator's retry does use one, because the request stands
        # until an attempt has counted, and would repeat forever.
        if is_rejection and error.facts.get("endpoint") == owner.declared.name:
            core.undecodable(
                stored,
                reason,
                now,
                unix_time=self._clock.wall(),
                is_counted=stored.position in owner.interventions,
                is_split=owner.fitness.current().standing.share < 1.0,
            )
        else:
            core.failed(stored, reason, now, unix_time=self._clock.wall())

        owner.record_failure(stored, reason)
        owner.reschedule()
        self.dispatch()

    def not_started(self, stored: StoredEvent) -> None:
        if self._owner.is_pushing:
            # We couldn't reach the webhook, but other nodes may. It takes failures of several keys
            # to eject a consumer, in case one key is poisonous. An event that wasn't even sent
            # can't be, so we count each such failure under a new key.
            self._unsent_count += 1
            self._owner.fitness.failed(self._unsent_count)
        self._core.not_started(stored, self._clock.now())
        self._owner.reschedule()
        self.dispatch()

    # Waiting for room. One forgotten group's full share would turn the events of every handler that
    # publishes to its topics into dead letters, although nothing is wrong with them. So they wait.
    # We mustn't run the handler to find out whether the wait is over, because that would repeat
    # whatever it does before it publishes, such as sending mail, for as long as the share is full.

    def refused(self, stored: StoredEvent, error: MicroosError, topic: str) -> None:
        owner = self._owner
        # An operator's retry stands until an attempt has counted, and would repeat forever.
        if stored.position in owner.interventions:
            self.failed(stored, error)
            return
        reason = shorten_error(str(error))
        self._core.refused(stored, topic, reason, self._clock.now(), unix_time=self._clock.wall())
        owner.record_failure(stored, reason)
        owner.reschedule()
        self.dispatch()

    async def _look_for_room(self, _: trio.CancelScope, item: EventDelivery) -> None:
        await trio.lowlevel.checkpoint()
        topic = item.awaited_topic
        shares = None
        with suppress(MicroosError), self._clock.timeout(SHARES_TIMEOUT):
            shares = (await self._store.status()).shares
        if shares is None or full_group(shares, topic, group_tag(self._owner.declared.group)):
            self._core.blocked(item.stored, topic, self._clock.now(), is_seen=shares is not None)
        else:
            self._core.not_started(item.stored, self._clock.now())
        self._owner.reschedule()
        self.dispatch()

    # Dead letters.

    async def _dead_letter(self, _: trio.CancelScope, letter: DeadLetter) -> None:
        """Give up on an event, and acknowledge it once its dead letter is stored."""
        published = await self._publish_dead_letter(letter)
        if published is not None and await self._owner.record_dead_letters(published):
            self._core.handled(letter.stored)
        else:
            # We must leave, so the event stays unacknowledged for the partition's next owner.
            self._core.failed(letter.stored, letter.reason, self._clock.now(), permanent=True)
        # Skipping an event doesn't block, and a backlog of such events mustn't starve the node.
        await trio.lowlevel.checkpoint()
        self.dispatch()

    async def _publish_dead_letter(self, letter: DeadLetter) -> tuple[NewDeadLetter, ...] | None:
        """Return the event's dead letter, () if it needs none, or None if we must leave first."""
        owner = self._owner
        stored = letter.stored
        record = decode_record(stored.record)
        topic = record.topic

        def is_skipped() -> bool:
            request = owner.interventions.get(stored.position)
            return request is not None and request.action == "skip"

        subject = f"event {effective_id(record, stored.position)}"
        outcome = "skipped" if is_skipped() else "dead-lettered"
        owner.log_failure(
            topic, f"{subject} is being {outcome} after {letter.attempts} attempts: {letter.reason}"
        )
        if topic.endswith(DEAD_LETTER_SUFFIX):
            return ()  # It is a dead letter already.

        # We can't acknowledge the event without its dead letter (invariant 3), so we keep trying,
        # even after a rejection. That blocks the key until an operator removes the cause or skips
        # the event, so we tell them, both in the log and among the group's failing events.
        has_reported_rejection = False
        while not is_skipped():
            try:
                position = await self._publish(letter.record(owner.declared.group))
                return (NewDeadLetter(position, topic, original=stored.position),)
            except RejectedError as error:
                if not has_reported_rejection:
                    has_reported_rejection = True
                    owner.log_failure(topic, str(error))
                    reason = f"cannot store the dead letter: {error}; last error: {letter.reason}"
                    owner.record_failure(stored, reason, is_final=True)
            except MicroosError:
                pass  # Unlike a rejection, an outage ends without an operator.
            await self._clock.sleep(DEAD_LETTER_RETRY_DELAY)
            if owner.must_leave:
                return None
        return ()


def _propagate(error: Exception) -> NoReturn:
    """Crash the consumer, because an exception from one of its own jobs is a bug."""
    raise error


def shorten_error(error: str) -> str:
    """Make an error valid UTF-8, and so short that a commit with many fits in a log entry."""
    return error.encode(errors="replace")[: limits.EVENT_STRING_LENGTH].decode(errors="ignore")
