"""The defects that the simulated pairs have found, and that haven't been fixed yet."""

from __future__ import annotations

from tests.support.pairs.defects import Defect

DEFECTS: tuple[Defect, ...] = (
    Defect(
        "stopping several machines gracefully loses their in-memory keys",
        needs="three_machines|daemons graceful_stop|month_off|long_weekend",
        symptoms=("eu: missing notes", "eu: doctor reports data_loss"),
        example="three_machines graceful_stop",
    ),
)
