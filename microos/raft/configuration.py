"""Changes of the voters and learners, as pure functions on frozen configurations.

A change of one node is a simple change. It alters at most one voter, so every old
majority overlaps every new one. A change of several nodes uses joint consensus: both
the old and the new voters must agree. The leader ends the joint configuration once it
is applied.

    voters a b c ──{add d, remove a}──▶ voters b c d + outgoing a b c ──leave──▶ voters b c d

A voter that becomes a learner still votes in the old set during the joint change. Until
that ends, it is listed in `learners_next`, so no node is a voter and a learner at the
same time.

Source: Ongaro, dissertation, §4.1-4.3; etcd-io/raft, confchange/confchange.go.
"""

from __future__ import annotations

from microos._base.types import NodeId
from microos.raft.entry import Configuration, ConfigurationChange


def is_voter(configuration: Configuration, node_id: NodeId) -> bool:
    """Return whether `node` votes, in the new or in the outgoing set."""
    return node_id in configuration.voters or node_id in configuration.outgoing


def voters(configuration: Configuration) -> tuple[NodeId, ...]:
    """Return the voters of both sets, sorted and without duplicates."""
    return tuple(sorted({*configuration.voters, *configuration.outgoing}))


def rejection_reason(configuration: Configuration, change: ConfigurationChange) -> str:
    """Return the reason why `change` is impossible, or an empty string if it is possible.

    `joint`: a joint change is in progress. `not_joint`: there is no joint change to end. `overlap`:
    the change names a node twice. `voters`: no voter would remain. `unchanged`: the change has no
    effect.
    """
    named = (*change.add_voters, *change.add_learners, *change.remove)
    if configuration.outgoing:
        return "joint" if named else ""
    if not named:
        return "not_joint"
    if len(set(named)) < len(named):
        return "overlap"
    wanted = leave_joint(_changed(configuration, change, joint=len(named) > 1))
    if not wanted.voters:
        return "voters"
    return "unchanged" if wanted == configuration else ""


def apply_change(configuration: Configuration, change: ConfigurationChange) -> Configuration:
    """Return the first configuration on the way to `change`.

    Args:
        configuration: The newest configuration in the log.
        change: One node: simple change. Several: joint change. Empty: end of the joint change.
            `rejection_reason` must have returned an empty string for it.
    """
    assert not rejection_reason(configuration, change)
    items = len(change.add_voters) + len(change.add_learners) + len(change.remove)
    if not items:
        return leave_joint(configuration)
    return _changed(configuration, change, joint=items > 1)


def leave_joint(configuration: Configuration) -> Configuration:
    """Return the configuration after its joint change, or an equal one if it is not joint."""
    return Configuration(
        voters=configuration.voters,
        learners=tuple(sorted({*configuration.learners, *configuration.learners_next})),
    )


def _changed(
    configuration: Configuration, change: ConfigurationChange, *, joint: bool
) -> Configuration:
    removed = {*change.remove}
    demoted = {node_id for node_id in change.add_learners if node_id in configuration.voters}
    voting = {*configuration.voters, *change.add_voters} - removed - demoted
    learning = {*configuration.learners, *change.add_learners} - removed - {*change.add_voters}
    return Configuration(
        voters=tuple(sorted(voting)),
        outgoing=configuration.voters if joint else (),
        learners=tuple(sorted(learning - demoted if joint else learning)),
        learners_next=tuple(sorted(demoted)) if joint else (),
    )


def is_valid(configuration: Configuration) -> bool:
    """Return whether each part is sorted and no node has two roles."""
    parts = (
        configuration.voters,
        configuration.outgoing,
        configuration.learners,
        configuration.learners_next,
    )
    return (
        all(part == tuple(sorted(set(part))) for part in parts)
        and not {*configuration.learners} & {*voters(configuration)}
        and {*configuration.learners_next} <= {*configuration.outgoing}
        and not {*configuration.learners_next} & {*configuration.voters}
    )
