"""Tests the linearizability checker with known histories and against an exhaustive search."""

from itertools import permutations, product
from math import inf

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from tests.support.simulator.checkers.linearizability import ANY, SAME, Step, first_impossible


def read(begun: float, ended: float, found: object) -> Step:
    return Step(begun=begun, ended=ended, requires=found)


def write(begun: float, ended: float, value: object) -> Step:
    return Step(begun=begun, ended=ended, leaves=value)


def test_accepts_reads_of_either_value_during_a_write() -> None:
    history = [write(0, 1, "a"), write(2, 5, "b"), read(2, 3, "a"), read(3, 4, "b")]

    assert first_impossible(history) is None


def test_finds_a_read_of_an_older_value_after_a_newer_one() -> None:
    last = read(4.5, 5, "a")
    history = [write(0, 1, "a"), write(2, 6, "b"), read(3, 4, "b"), last]

    assert first_impossible(history) == last


def test_finds_a_write_that_takes_effect_twice() -> None:
    last = read(6, 7, "a")
    history = [write(0, inf, "a"), read(1, 2, "a"), write(3, 4, "b"), read(4.5, 5, "b"), last]

    assert first_impossible(history) == last


def test_accepts_an_uncertain_write_that_takes_effect_late_or_never() -> None:
    history = [write(0, inf, "late"), write(0, inf, "never"), write(1, 2, "b"), read(3, 4, "b")]

    assert first_impossible([*history, read(8, 9, "late")]) is None


def test_uncertain_delete_explains_only_one_missing_value() -> None:
    delete = Step(begun=0, leaves=None)
    once = [delete, write(1, 2, "a"), read(3, 4, None)]
    last = read(7, 8, None)

    assert first_impossible(once) is None
    assert first_impossible([*once, write(5, 6, "b"), last]) == last


def test_finds_a_value_that_expires_too_early() -> None:
    expiry = Step(begun=5, requires="a", leaves=None, repeats=True)

    assert first_impossible([write(0, 1, "a"), expiry, read(6, 7, None)]) is None
    uncertain = replace(write(0, 1, "a"), ended=inf)
    assert first_impossible([uncertain, expiry, write(2, 3, "b"), read(6, 7, None)]) is None
    early = read(3, 4, None)
    assert first_impossible([write(0, 1, "a"), expiry, early]) == early


def test_finds_two_conditional_writes_that_replace_the_same_value() -> None:
    def over(begun: float, ended: float, value: str) -> Step:
        return Step(begun=begun, ended=ended, requires="a", leaves=value)

    second = over(2, 4, "c")

    assert first_impossible([write(0, 1, "a"), over(2, 3, "b"), second]) == second


def test_finds_a_conditional_write_that_undoes_a_write_which_nobody_read() -> None:
    update = Step(begun=2, ended=5, requires="a", leaves="c")
    last = read(6, 7, "c")

    assert first_impossible([write(0, 1, "a"), update, write(3, 4, "b"), last]) == last


def possible(history: list[Step]) -> bool:
    """Return whether any order explains the history, with or without each uncertain step."""
    uncertain = [step for step in history if step.ended == inf]
    certain = [step for step in history if step.ended < inf]
    for chosen in product((True, False), repeat=len(uncertain)):
        taken = certain + [step for step, take in zip(uncertain, chosen, strict=True) if take]
        if any(_explains(order) for order in permutations(taken)):
            return True
    return False


def _explains(order: tuple[Step, ...]) -> bool:
    value: object = None
    earliest = -inf  # Every following step must end at or after this time.
    for step in order:
        earliest = max(earliest, step.begun)
        if step.ended < earliest or step.requires not in (ANY, value):
            return False
        value = value if step.leaves is SAME else step.leaves
    return True


@st.composite
def histories(draw: st.DrawFn) -> list[Step]:
    """Draw short histories with unique instants and values."""
    count = draw(st.integers(1, 5))
    instants = draw(st.permutations(range(2 * count)))
    steps = []
    for number in range(count):
        begun, ended = sorted(instants[2 * number : 2 * number + 2])
        found = draw(st.sampled_from([None, *range(count)]))
        kind = draw(st.sampled_from(["read", "write", "delete", "conditional"]))
        certain = kind == "read" or draw(st.booleans())
        steps.append(
            Step(
                begun=float(begun),
                ended=float(ended) if certain else inf,
                requires=found if kind in ("read", "conditional") else ANY,
                leaves={"read": SAME, "delete": None}.get(kind, number),
            )
        )
    return steps


@pytest.mark.slow
@pytest.mark.prop
@settings(max_examples=1500)
@given(histories())
def test_agrees_with_exhaustive_search(history: list[Step]) -> None:
    assert (first_impossible(history) is None) == possible(history)
