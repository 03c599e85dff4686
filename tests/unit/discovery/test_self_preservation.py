"""Self-preservation when many members disappear at the same time."""

import pytest

from microos.discovery._self_preservation import RETENTION_MAX, SelfPreservation
from microos.gossip.members import GossipMember, MemberState
from microos.settings import GossipSettings
from tests.unit.discovery.fake import member

SETTINGS = GossipSettings()
LATER = 100.0
"""Seconds; longer than any suspicion timeout."""


def members(states: str, *, since: float = 0.0, refused: bool = False) -> list[GossipMember]:
    """Return members that are alive (a), suspect (s) or dead (d)."""
    kinds = {"a": MemberState.ALIVE, "s": MemberState.SUSPECT, "d": MemberState.DEAD}
    return [
        member(f"n{number}", kinds[state], since=since, is_refused=refused)
        for number, state in enumerate(states)
    ]


@pytest.mark.parametrize(
    ("states", "kept", "is_stale"),
    [
        ("aaaddd", 0, False),
        ("aaaasdd", 2, False),  # Undecided: the suspect may die as well.
        ("aadddd", 4, True),
        ("add", 2, True),
        ("asd", 1, True),
        ("assd", 1, True),
    ],
)
def test_dead_members_are_kept_if_most_vanish_together(
    states: str, kept: int, is_stale: bool
) -> None:
    guard = SelfPreservation(SETTINGS)

    assert len(guard.update(members(states), 1.0)) == kept
    assert guard.is_stale == is_stale


def test_single_deaths_and_refused_connections_are_no_mass_failure() -> None:
    assert not SelfPreservation(SETTINGS).update(members("aadddd", since=-LATER), 0.0)
    assert not SelfPreservation(SETTINGS).update(members("aadddd", refused=True), 0.0)


def test_protection_ends_an_hour_after_the_death_but_the_view_stays_stale() -> None:
    guard = SelfPreservation(SETTINGS)

    ends = guard.update(members("aadddd"), 1.0)
    assert {*ends.values()} == {RETENTION_MAX}
    assert guard.update(members("aadddd"), RETENTION_MAX - 1.0) == ends
    assert not guard.update(members("aadddd"), RETENTION_MAX)

    assert guard.is_stale


def test_protection_ends_soon_after_half_of_the_members_are_back() -> None:
    guard = SelfPreservation(SETTINGS)
    guard.update(members("aadddd"), 1.0)

    ends = guard.update(members("aaaadd"), LATER)
    assert not guard.is_stale
    assert len(ends) == 2
    (end,) = {*ends.values()}
    assert LATER < end < 2 * LATER
    assert not guard.update(members("aaaadd"), end)
