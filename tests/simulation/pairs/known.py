"""The defects that the simulated pairs have found, and that haven't been fixed yet."""

from tests.support.pairs.defects import Defect

DEFECTS: tuple[Defect, ...] = ()
