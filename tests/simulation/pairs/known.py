"""The defects that the simulated pairs have found, and that haven't been fixed yet."""

from __future__ import annotations

from tests.support.pairs.defects import Defect

# Whatever makes a site's own instances unusable sends their calls abroad, for long or for a moment.
_LONG_FAILOVER = "failing_check|partition"
_FAILOVER = f"{_LONG_FAILOVER}|full_disk|power_cut|replaced_machine|month_off"

DEFECTS = (
    Defect(
        "failover splits a cart",
        needs=f"peered {_FAILOVER}",
        symptoms=("us: stray carts", "eu: missing carts", "us: stray notes", "eu: missing notes"),
        example="peered failing_check",
    ),
    Defect(
        "failover strands a charge",
        needs=f"peered {_FAILOVER}|spike|slow_dependency",
        symptoms=("stray payments", "missing payments"),
        example="peered failing_check",
    ),
    Defect(
        "calls that fail over share one identity",
        needs=f"peered {_LONG_FAILOVER}",
        symptoms=("eu: saw another's data",),
        example="peered failing_check",
    ),
    Defect(
        "a spike spreads to a healthy region",
        needs="peered spike",
        symptoms=("us: visitors were turned away",),
        example="one_machine peered spike",
    ),
    Defect(
        "a restored group waits for dead consumers",
        needs="backups_with_events restore_in_place|restore_into_new_cluster",
        symptoms=(
            *("unhandled events", "doctor reports consumer_lag", "missing payments"),
            *("missing parcels", "missing points", "missing mails", "missing reminders"),
            *("missing refunds", "missing copies"),
        ),
        # The policy restarts the shop. Its first sessions might share their IDs with new ones.
        example="one_machine policy backups_with_events restore_into_new_cluster",
    ),
    Defect(
        "abandoned groups block new ones",
        needs="old",
        symptoms=("first use of events",),
        example="old",
    ),
    Defect(
        "a quiet log keeps expired events",
        needs="month_off",
        symptoms=("first use of retention",),
        example="month_off",
    ),
)
