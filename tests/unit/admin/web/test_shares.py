"""The rule by which the API's callers share a pool."""

from hypothesis import given
from hypothesis import strategies as st

from microos._admin.web.shares import Shares


def test_each_greedy_caller_gets_half_of_what_the_others_leave() -> None:
    shares = Shares("threads", 8)

    held = [sum(shares.take(caller) for _ in range(8)) for caller in "abcde"]

    assert held == [4, 2, 1, 1, 0]
    assert (shares.rejection("a").reason, shares.rejection("e").reason) == ("quota", "queue_full")


@given(st.lists(st.tuples(st.sampled_from("abc"), st.integers(0, 9), st.booleans())))
def test_nobody_exceeds_half_and_nobody_is_remembered(steps: list[tuple[str, int, bool]]) -> None:
    shares = Shares("bytes", 16)
    held: dict[str, list[int]] = {caller: [] for caller in "abc"}

    for caller, amount, is_giving_back in steps:
        if is_giving_back and held[caller]:
            shares.give_back(caller, held[caller].pop())
        elif shares.take(caller, amount):
            held[caller].append(amount)
        assert sum(held[caller]) <= 8
        assert sum(map(sum, held.values())) <= 16

    for caller, amounts in held.items():
        shares.give_back(caller, sum(amounts))
    assert not shares._held
