"""Tells two *timelines* of one cluster apart, such as those before and after a disk rollback.

Raft identifies an entry by its index and term, which assumes that no voter ever forgets anything.
Voters that restart from a volume snapshot elect a leader for a term that was already used, and fill
the same indexes with different entries:

    abandoned   1 ──── A ──── 40 ── A ── 90 ── B ── 120
    current     1 ──── A ──── 40 ── C ─────────────────── 300

Each leader therefore puts its process's random boot ID into its first entry, and the replicated
state records where each *leader period*, the run of entries from one leader, begins. Two replicas
have the same entries up to an index if that index belongs to the same period in both.

Source: PostgreSQL's timeline history, and the replication IDs of Redis's PSYNC.
"""

import msgspec

from microos._base.types import Index

LEADER_PERIODS_MAX = 256
"""The number of leader periods that the replicated state remembers."""


class LeaderPeriod(msgspec.Struct, frozen=True, array_like=True):
    """The entries that one leader appended, which end where the next period begins."""

    first: Index
    boot: int
    """The boot ID of the leader's process."""


def leader_period_at(periods: tuple[LeaderPeriod, ...], index: Index) -> LeaderPeriod | None:
    """Return the period that an index belongs to, or None if it precedes all that are known."""
    for period in reversed(periods):
        if period.first <= index:
            return period
    return None


def first_replaced(periods: tuple[LeaderPeriod, ...], abandoned: LeaderPeriod | None) -> Index:
    """Return the index at which a timeline forks from one whose last period was `abandoned`.

    If the fork precedes that period, the result assumes that the latest leader made it.
    """
    if abandoned in periods[:-1]:
        return periods[periods.index(abandoned) + 1].first
    return periods[-1].first if periods else Index(1)
