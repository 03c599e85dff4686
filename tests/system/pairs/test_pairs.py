"""The shop survives each pair of circumstances on real processes."""

import faulthandler
import sys
from functools import partial
from itertools import combinations, product
from typing import Any

import pytest

from tests.support.pairs.defects import conclude, is_known
from tests.system.pairs.cases import covering_array, replay_command, run
from tests.system.pairs.circumstances import DATABASES, ENGINES, EVENTS, EXCLUDED_PAIRS
from tests.system.pairs.known import DEFECTS
from tests.system.pairs.sites import SERVERS

ALONE = (
    "gunicorn reload",
    "uvicorn reload",
    "uvicorn redis outage",
    "gunicorn restore",
    "gunicorn kill",
)
"""In the covering array, these events have partners whose known defects would hide their own."""


class KnownDefectError(Exception):
    """A defect's example has shown its symptom, and nothing unknown."""


def cases() -> list[Any]:
    """Return the covering array, `ALONE` and the examples of the known defects, each only once."""
    examples = [each.split() for each in (*ALONE, *[defect.example for defect in DEFECTS])]
    parameters: list[Any] = []
    for case in {frozenset(each): each for each in (*covering_array(), *examples)}.values():
        # A case mostly waits, so two run at a time. Three would starve each other of CPU time.
        marks = [pytest.mark.xdist_group(f"real-pairs-{len(parameters) % 2}")]
        if "kafka" in case:
            marks.append(pytest.mark.java)
        if names := [defect.name for defect in DEFECTS if defect.example.split() == case]:
            marks.append(pytest.mark.xfail(strict=True, raises=KnownDefectError, reason=names[0]))
        parameters.append(pytest.param(case, id="-".join(case), marks=marks))
    return parameters


@pytest.mark.proc
@pytest.mark.srv
@pytest.mark.linux("/proc")
@pytest.mark.parametrize("case", cases())
def test_the_shop_survives(case: list[str], seed: int) -> None:
    # With the patience of the operator and the judge, a failure can take longer than other tests.
    # Exiting would leave the servers running, so a case gives up by itself before that.
    faulthandler.dump_traceback_later(900.0, exit=True, file=sys.__stderr__ or sys.stderr)
    expected = [defect for defect in DEFECTS if defect.example.split() == case]
    in_order = bool(expected)

    problems = run(case, seed, partial(is_known, DEFECTS, case), in_order=in_order)

    if expected:
        unknown = [each for each in problems if not is_known(DEFECTS, case, each)]
        conclude(unknown, DEFECTS, case, replay_command(case, seed, in_order=True))
        if all(defect.is_shown_by(problems) for defect in expected):
            raise KnownDefectError("\n".join(map(str, problems)))
    else:
        conclude(problems, DEFECTS, case, replay_command(case, seed))


def test_every_pair_that_makes_sense_has_a_case() -> None:
    wanted = {*combinations(EVENTS, 2)}
    for one, other in combinations([[*SERVERS], [*ENGINES], [*DATABASES], [*EVENTS]], 2):
        wanted |= {*product(one, other)}

    array = covering_array()

    missing = {pair for pair in wanted if not any(set(pair) <= set(case) for case in array)}
    assert missing == set(EXCLUDED_PAIRS)
