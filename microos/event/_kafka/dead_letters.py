"""Brings back the dead letters that a restore has erased, from their copies in Kafka.

A restore takes the cluster's dead letters back to the time of the backup, but leaves Kafka's
offsets beyond the events that have failed since. Rewinding those is not an option: Kafka refuses it
while a group has consumers, and a test of a backup would rewind production.

But a consumer copies each dead letter to Kafka's `TOPIC.dlq` before it commits the event's offset.
So a restore sets `ConsumerGroup.letters_missing_since`, and the group's next consumers add the
copies from that time on. They clear the field last, so an interrupted recovery is repeated. A dead
letter's ID names its event and its group, which keeps it from being added twice.

That only works while the dead letter is in the log. Once it has been resolved and has expired, its
copy looks like one that is missing. So of a topic that Kafka denies, the group remembers the gap
that is left (`denied_letters`), and a later consumer reads nothing else.

Kafka doesn't know what an operator has done since the backup, so those that were retried or skipped
come back as well, like everything else that the restore has undone.
"""

from collections.abc import Callable, Sequence
from contextlib import closing

from microos._base import limits
from microos._kernel.consensus.sessions.session import NodeSession
from microos.errors import RejectedError
from microos.event._groups.commands import (
    BROKER_TOPICS_MAX,
    REPORTED_LETTERS_MAX,
    LetterGap,
    NewDeadLetter,
    ReportFailures,
)
from microos.event._groups.restored import CLOCK_MARGIN
from microos.event._groups.state_machine import GroupStateMachine
from microos.event._groups.subscriber import TIMEOUT, ConsumerContext
from microos.event._kafka.cluster import KafkaCluster, Partition
from microos.event._kafka.reader import scan
from microos.event._kafka.records import base_position
from microos.event._log.chunk import EventFilter
from microos.event._log.follower import next_page
from microos.event._record import BROKER_POSITIONS, FAILED_GROUP, EventRecord, decode_record
from microos.event._topic import DEAD_LETTER_SUFFIX, is_broker_topic
from microos.event._writer import EventWriter


async def recover_dead_letters(
    context: ConsumerContext,
    writer: EventWriter,
    cluster: KafkaCluster,
    name: str,
    session: NodeSession,
    warn: Callable[[str], None],
) -> None:
    """Add the dead letters that a group is missing, if there has been a restore.

    Args:
        session: Ends with the next restore, whose gap this call therefore can't declare closed.
        warn: Logs that a topic was skipped because Kafka denies access to it.

    Raises:
        MicroosError: If some may still be missing.
    """
    groups = context.state_machine
    group = groups.groups.get(name)
    if group is None or (group.letters_missing_since is None and not group.denied_letters):
        return

    gaps = [*group.denied_letters]
    if (since := group.letters_missing_since) is not None:
        # A dead letter stays even if a release has since removed its topic from the group.
        sources = [*group.patterns, *(each for entry in group.saved for each in entry.patterns)]
        patterns = [each + DEAD_LETTER_SUFFIX for each in sources if is_broker_topic(each)]
        # A wildcard would pass over the topics that ACLs hide, so we ask for those by name.
        known = [each + DEAD_LETTER_SUFFIX for each in group.broker.topics]
        patterns += (await cluster.run(cluster.look_up, known)).hidden
        now = context.kernel.runtime.clock.wall()
        gaps += [LetterGap(pattern, since, now) for pattern in dict.fromkeys(patterns)]

    async def report(
        letters: Sequence[NewDeadLetter], unrecovered: tuple[LetterGap, ...] | None = None
    ) -> None:
        command = ReportFailures(name, (), (), tuple(letters), unrecovered)
        log = context.kernel.log
        await log.execute(GroupStateMachine, command, timeout=TIMEOUT, session=session)

    # Kafka's ACLs may deny us a topic permanently, which must not hold up the rest. So we ask about
    # one pattern at a time, and read one topic at a time.
    denied: list[LetterGap] = []

    def skip(gap: LetterGap, error: RejectedError) -> None:
        denied.append(gap)
        what = f"the dead letters in {gap.pattern!r}"
        warn(f"cannot recover {what} until a consumer restarts: {error}")

    # A dead letter reaches our log before Kafka, so we look at them in the opposite order.
    unread: dict[LetterGap, dict[Partition, range]] = {}
    for gap in gaps:
        # The first attempt reads to the end, so that it doesn't depend on our clock.
        until = gap.until if gap in group.denied_letters else None
        try:
            ranges = await cluster.run(_ranges, cluster, gap.pattern, gap.since, until)
        except RejectedError as error:
            skip(gap, error)
            continue
        for partition, offsets in ranges.items():
            if offsets:
                topic_gap = LetterGap(partition[0], gap.since, gap.until)
                unread.setdefault(topic_gap, {})[partition] = offsets
    positions = {}
    if unread:
        in_log = EventFilter(
            ("**" + DEAD_LETTER_SUFFIX,),
            since=min(gap.since for gap in unread) - CLOCK_MARGIN,
            metadata={FAILED_GROUP: name},
        )
        positions = await _positions_by_id(context, in_log)

    while unread:
        gap, ranges = unread.popitem()
        try:
            copies = await cluster.run(_take, cluster, ranges, name)
        except RejectedError as error:
            skip(gap, error)
            continue
        if ranges:
            unread[gap] = ranges

        if missing := [each for each in copies if each.id not in positions]:
            appended = await writer.append(missing[0].topic, missing, TIMEOUT)
            positions |= zip([each.id for each in missing], appended.positions, strict=True)

        # The backup may have a dead letter that the group had yet to record. Recording one again
        # changes nothing, unless the group has forgotten that it was resolved.
        failures = groups.failures.get(name)
        added = {each.id for each in missing}
        letters = [
            NewDeadLetter(
                positions[each.id], each.topic.removesuffix(DEAD_LETTER_SUFFIX), _original(each)
            )
            for each in copies
            if each.id in added or (failures and positions[each.id] > failures.evicted_until)
        ]
        if letters:
            await report(letters)
    await report((), unrecovered=tuple(dict.fromkeys(denied))[:BROKER_TOPICS_MAX])


async def _positions_by_id(context: ConsumerContext, event_filter: EventFilter) -> dict[str, int]:
    """Return the positions of the matching events in the cluster's own log."""
    positions: dict[str, int] = {}
    clock = context.kernel.runtime.clock
    after, end = 0, await context.store.end()
    while after < end:
        page = await next_page(context.store, clock, after, event_filter, wait=0.0)
        positions |= {decode_record(each.record).id: each.position for each in page.events}
        after = page.position
    return positions


def _original(letter: EventRecord) -> int:
    """Return the position of a dead letter's event, or 0 if an application has published it."""
    try:
        position = int(letter.id.partition("/")[0], 16)
    except ValueError:
        return 0
    return position if position < 1 << 63 else 0


# These block.


def _ranges(
    cluster: KafkaCluster, pattern: str, since: float, until: float | None
) -> dict[Partition, range]:
    partitions = cluster.partitions([pattern])
    starts = cluster.offsets(partitions, since)
    ends = cluster.offsets(partitions, until, stable=True)
    return {each: range(starts[each], ends[each]) for each in partitions}


def _take(cluster: KafkaCluster, unread: dict[Partition, range], group: str) -> list[EventRecord]:
    """Return the next batch of a group's dead letters, and remove it from `unread`."""
    letters: list[EventRecord] = []
    size = 0
    with closing(scan(cluster, dict(unread))) as events:  # type: ignore[type-var]
        for partition, stored in events:
            offset = stored.position - base_position(*partition)
            unread[partition] = range(offset + 1, unread[partition].stop)
            record = decode_record(stored.record)
            # The events from before the move to Kafka have been restored with their offsets.
            if record.metadata.get(FAILED_GROUP) == group and _original(record) >= BROKER_POSITIONS:
                letters.append(record)
                size += len(stored.record)
                if len(letters) == REPORTED_LETTERS_MAX or size >= limits.EVENTS_PENDING_BYTES:
                    return letters
    unread.clear()
    return letters
