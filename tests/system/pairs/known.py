"""The defects that the pairs on real processes have found, and that haven't been fixed yet.

An example's events start in the order in which it lists them. Prefer a case of the covering array,
which then takes no extra time.
"""

from tests.support.pairs.defects import Defect

DEFECTS: tuple[Defect, ...] = ()
