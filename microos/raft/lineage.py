"""Tells two histories of one cluster apart, such as those before and after a disk rollback.

Raft identifies an entry by its index and term, which assumes that no voter ever forgets anything.
Voters that restart from a volume snapshot elect a leader for a term that was already used, and fill
the same indexes with different entries:

    abandoned   1 ──── A ──── 40 ── A ── 90 ── B ── 120
    current     1 ──── A ──── 40 ── C ─────────────────── 300

Each leader therefore puts its process's random boot ID into its first entry, and the replicated
state lists these *tenures*. Two replicas have the same entries up to an index if that index belongs
to the same tenure in both.

Source: PostgreSQL's timeline history, and the replication IDs of Redis's PSYNC.
"""

import msgspec

from microos._base.types import Index

TENURES_MAX = 256
"""The number of tenures that the replicated state remembers."""


class Tenure(msgspec.Struct, frozen=True, array_like=True):
    """The entries that one leader appended, which end where the next tenure begins."""

    first: Index
    boot: int
    """The boot ID of the leader's process."""


def tenure_at(tenures: tuple[Tenure, ...], index: Index) -> Tenure | None:
    """Return the tenure that an index belongs to, or None if it precedes all that are known."""
    for tenure in reversed(tenures):
        if tenure.first <= index:
            return tenure
    return None


def first_replaced(tenures: tuple[Tenure, ...], abandoned: Tenure | None) -> Index:
    """Return the index at which a history forks from one whose last tenure was `abandoned`.

    If the fork precedes that tenure, the result assumes that the latest leader made it.
    """
    if abandoned in tenures[:-1]:
        return tenures[tenures.index(abandoned) + 1].first
    return tenures[-1].first if tenures else Index(1)
