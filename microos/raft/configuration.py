"""Raft membership changes, as pure functions on immutable configurations.

A single-node change alters at most one voter, so any majority of the old voters overlaps any
majority of the new voters. A change to several nodes uses joint consensus, in which both the old
and the new voters must agree. Once the joint configuration has been applied, the leader immediately
transitions out of it.

    voters a b c ──{add d, remove a}──▶ voters b c d + outgoing a b c ──leave──▶ voters b c d

A voter that is being demoted still votes in the outgoing set. It is staged in `learners_next`
until the joint configuration ends, so that no node is ever both a voter and a learner.

Source: Ongaro, dissertation, §4.1-4.3; etcd-io/raft, confchange/confchange.go.
"""

from microos._base.types import NodeId
from microos.raft.entry import Configuration, ConfigurationChange


def is_voter(configuration: Configuration, node_id: NodeId) -> bool:
    """Return whether the node is a voter in either the incoming or the outgoing set."""
    return node_id in configuration.voters or node_id in configuration.outgoing


def voters(configuration: Configuration) -> tuple[NodeId, ...]:
    """Return the voters of both sets, sorted and without duplicates."""
    return tuple(sorted({*configuration.voters, *configuration.outgoing}))


def rejection_reason(configuration: Configuration, change: ConfigurationChange) -> str:
    """Return why `change` can't be applied, or an empty string if it can.

    - `joint`: a joint change is already in progress.
    - `not_joint`: there is no joint configuration to leave.
    - `overlap`: the change lists a node twice.
    - `voters`: no voter would remain.
    - `unchanged`: the change has no effect.
    """
    named = (*change.add_voters, *change.add_learners, *change.remove)
    if configuration.outgoing:
        return "joint" if named else ""
    if not named:
        return "not_joint"
    if len(set(named)) < len(named):
        return "overlap"
    result = leave_joint(_changed(configuration, change, joint=len(named) > 1))
    if not result.voters:
        return "voters"
    return "unchanged" if result == configuration else ""


def apply_change(configuration: Configuration, change: ConfigurationChange) -> Configuration:
    """Return the next configuration, which is joint if `change` affects several nodes.

    Args:
        configuration: The latest configuration in the log.
        change: A change that `rejection_reason` has accepted. An empty change ends joint consensus.
    """
    assert not rejection_reason(configuration, change)
    items = len(change.add_voters) + len(change.add_learners) + len(change.remove)
    if not items:
        return leave_joint(configuration)
    return _changed(configuration, change, joint=items > 1)


def leave_joint(configuration: Configuration) -> Configuration:
    """Return the configuration that ends joint consensus.

    A configuration that isn't joint is returned unchanged.
    """
    return Configuration(
        voters=configuration.voters,
        learners=tuple(sorted({*configuration.learners, *configuration.learners_next})),
    )


def _changed(
    configuration: Configuration, change: ConfigurationChange, *, joint: bool
) -> Configuration:
    removed = set(change.remove)
    promoted = set(change.add_voters)
    demoted = set(change.add_learners) & set(configuration.voters)
    voting = (set(configuration.voters) | promoted) - removed - demoted
    learning = {*configuration.learners, *change.add_learners} - removed - promoted
    if not joint:
        return Configuration(voters=tuple(sorted(voting)), learners=tuple(sorted(learning)))
    # Demoted voters still vote in the outgoing set, so they can't be learners yet.
    return Configuration(
        voters=tuple(sorted(voting)),
        outgoing=configuration.voters,
        learners=tuple(sorted(learning - demoted)),
        learners_next=tuple(sorted(demoted)),
    )


def is_valid(configuration: Configuration) -> bool:
    """Return whether each list of members is sorted and no node has conflicting roles."""
    parts = (
        configuration.voters,
        configuration.outgoing,
        configuration.learners,
        configuration.learners_next,
    )
    if any(part != tuple(sorted(set(part))) for part in parts):
        return False
    if not set(configuration.learners).isdisjoint(voters(configuration)):
        return False
    being_demoted = set(configuration.outgoing) - set(configuration.voters)
    return set(configuration.learners_next) <= being_demoted
