"""The defects that the simulated pairs have found, and that haven't been fixed yet."""

from __future__ import annotations

from tests.support.pairs.defects import Defect

DEFECTS = (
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
)
