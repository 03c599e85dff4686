"""Retries: whether a failed call is retried, after what delay, and with which final error."""

import math
import random
from collections.abc import Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from microos.errors import (
    ConflictError,
    MicroosError,
    NoMemberError,
    OverloadedError,
    RejectedError,
    RemoteError,
    RemoteProtocolError,
    UnavailableError,
    UncertainError,
)
from microos.router._policy import Retry
from microos.router._retries.budget import RESERVE, RetryBudget
from microos.router._retries.retry import RetryState

PATIENT = Retry(attempts=5, budget=1.0)


class FailingCall:
    """One logical call whose attempts all fail."""

    def __init__(
        self,
        *,
        retry: Retry | None = PATIENT,
        idempotent: bool = True,
        deadline: float = 10.0,
        has_untried: bool = True,
    ) -> None:
        self.tries = RetryState(retry, idempotent=idempotent, deadline=deadline)
        self.budget = RetryBudget()
        self.random = random.Random(1)
        self.has_untried = has_untried
        self.now = 0.0
        self.attempts = 0

    def fail(self, error: MicroosError) -> float | None:
        self.tries.failed(f"n{self.attempts}", error)
        self.attempts += 1
        others = self.has_untried
        pause = self.tries.next_delay(self.now, self.budget, self.random, has_untried=others)
        self.tries.check()
        return pause


def connection_refused() -> UnavailableError:
    return UnavailableError("refused", reason="connection_refused")


def lost() -> UncertainError:
    return UncertainError("lost", reason="connection_lost")


def draining() -> UnavailableError:
    return UnavailableError("leaving", reason="draining")


@pytest.mark.parametrize(
    ("error", "idempotent", "again"),
    [
        (connection_refused(), False, True),
        (OverloadedError("full"), False, True),
        (lost(), True, True),
        (lost(), False, False),
        (RejectedError("no"), True, False),
        (ConflictError("no"), True, False),
        (RemoteError("raised"), True, False),
        (RemoteProtocolError("garbage"), True, False),
        (UnavailableError("refused", retried=True), True, False),
    ],
)
def test_the_error_class_determines_whether_to_retry(
    error: MicroosError, idempotent: bool, again: bool
) -> None:
    assert (FailingCall(idempotent=idempotent).fail(error) is not None) == again


def test_the_first_retry_is_immediate_if_there_is_another_instance() -> None:
    assert FailingCall().fail(connection_refused()) == 0.0


@given(st.integers(0, 10_000))
def test_later_delays_use_exponential_backoff_with_full_jitter(seed: int) -> None:
    call = FailingCall(retry=Retry(attempts=9, budget=1.0))
    call.random = random.Random(seed)

    pauses = [call.fail(connection_refused()) for _ in range(8)]

    for number, pause in enumerate(pauses):
        assert pause is not None
        assert 0.0 <= pause <= (min(1.0, 0.025 * 2**number) if number else 0.0)


def test_the_jitter_ranges_from_zero_to_the_ceiling() -> None:
    pauses = []
    for seed in range(200):
        call = FailingCall()
        call.random = random.Random(seed)
        call.fail(connection_refused())
        pauses.append(call.fail(connection_refused()) or 0.0)

    assert min(pauses) < 0.005
    assert max(pauses) > 0.045


def test_the_number_of_attempts_is_limited() -> None:
    call = FailingCall(retry=Retry(attempts=3, budget=1.0))

    pauses = [call.fail(connection_refused()) for _ in range(3)]

    assert [pause is None for pause in pauses] == [False, False, True]


def test_without_a_retry_policy_there_is_one_attempt() -> None:
    assert FailingCall(retry=None).fail(connection_refused()) is None


def test_the_callee_sets_the_minimum_delay() -> None:
    assert FailingCall().fail(OverloadedError("full", reason="rate_limit", retry_after=0.7)) == 0.7


@pytest.mark.parametrize("wait", [-1, -1.0, math.nan, math.inf, 11.0])
def test_a_retry_after_that_is_negative_or_beyond_the_deadline_prevents_a_retry(
    wait: float,
) -> None:
    assert (
        FailingCall().fail(OverloadedError("full", reason="rate_limit", retry_after=wait)) is None
    )


@pytest.mark.parametrize("fact", ["soon", None, [1]])
def test_an_invalid_retry_after_is_ignored(fact: object) -> None:
    assert FailingCall().fail(OverloadedError("full", reason="rate_limit", retry_after=fact)) == 0.0


def test_there_is_no_retry_after_the_deadline() -> None:
    call = FailingCall(deadline=10.0)
    call.now = 10.0

    assert call.fail(connection_refused()) is None
    assert call.fail(draining()) is None
    assert call.budget.used == 0


def test_a_delay_beyond_the_deadline_ends_the_call_without_cost_to_the_budget() -> None:
    call = FailingCall(deadline=1e-9, has_untried=False)

    assert call.fail(connection_refused()) is None
    assert call.budget.used == 0


def test_an_empty_budget_ends_the_retries() -> None:
    call = FailingCall(retry=Retry(attempts=50, budget=0.0))

    pauses = [call.fail(connection_refused()) for _ in range(RESERVE + 1)]

    assert None not in pauses[:RESERVE]
    assert pauses[RESERVE] is None


def test_rejections_by_draining_instances_cost_neither_budget_nor_attempts() -> None:
    call = FailingCall(retry=Retry(attempts=2, budget=0.0))

    assert [call.fail(draining()) for _ in range(7)] == [0.0] * 7

    assert call.budget.used == 0
    assert call.tries.retries == 0
    assert list(call.tries.declined) == [f"n{n}" for n in range(7)]
    assert call.fail(connection_refused()) == 0.0


def test_a_draining_instance_is_replaced_even_without_a_retry_policy() -> None:
    assert FailingCall(retry=None, idempotent=False).fail(draining()) == 0.0


# The final error.


def test_the_error_of_a_single_attempt_is_unchanged() -> None:
    call, error = FailingCall(idempotent=False), lost()
    call.fail(error)

    assert call.tries.final_error(error) is error
    assert error.facts == {}


def test_an_uncertain_attempt_makes_the_final_error_uncertain() -> None:
    call = FailingCall()
    call.fail(lost())
    call.fail(connection_refused())

    ending = call.tries.final_error(NoMemberError("all gone", reason="none_usable"))

    assert isinstance(ending, UncertainError)
    assert ending.reason == "connection_lost"
    assert "all gone" in str(ending)


def test_a_deadline_after_an_uncertain_attempt_is_an_uncertain_deadline() -> None:
    call = FailingCall()
    call.fail(lost())

    ending = call.tries.final_error(UnavailableError("late", reason="deadline"))

    assert isinstance(ending, UncertainError)
    assert ending.reason == "deadline"


def test_a_response_after_an_uncertain_attempt_is_unchanged() -> None:
    call, response = FailingCall(), RemoteError("raised")
    call.fail(lost())

    assert call.tries.final_error(response) is response


def test_the_caller_does_not_retry_an_error_that_was_already_retried() -> None:
    call = FailingCall(retry=Retry(attempts=2))
    call.fail(connection_refused())
    error = connection_refused()
    assert call.fail(error) is None

    assert call.tries.final_error(error).facts["retried"] is True
    outer = FailingCall()
    assert outer.fail(error) is None


@pytest.mark.parametrize("was_retried", [False, True])
def test_a_handler_is_not_retried_if_its_nested_call_already_was(was_retried: bool) -> None:
    error = RemoteError("the handler failed")
    error.__cause__ = UnavailableError("refused", reason="connection_refused", retried=was_retried)

    delay = FailingCall().fail(error)

    assert (delay is None) == was_retried


ERRORS: list[Callable[[], MicroosError]] = [
    connection_refused,
    lost,
    draining,
    lambda: RemoteError("raised"),
]


@pytest.mark.slow
@given(
    st.lists(st.tuples(st.sampled_from(ERRORS), st.floats(0.0, 2.0)), max_size=30),
    st.integers(1, 5),
    st.booleans(),
    st.booleans(),
)
def test_the_limits_hold_in_random_sequences_of_errors(
    steps: list[tuple[Callable[[], MicroosError], float]],
    attempts: int,
    idempotent: bool,
    others: bool,
) -> None:
    call = FailingCall(retry=Retry(attempts, 1.0), idempotent=idempotent, has_untried=others)
    maybe_done = False
    for make, duration in steps:
        error = make()
        call.now += duration
        pause = call.fail(error)
        maybe_done |= isinstance(error, UncertainError)
        if pause is None:
            ending = call.tries.final_error(error)
            assert not (maybe_done and isinstance(ending, UnavailableError))
            break
        assert not isinstance(error, RemoteError)
        assert idempotent or not isinstance(error, UncertainError)
        call.now += pause
        assert call.now < 10.0
    assert call.attempts - len(call.tries.declined) <= attempts
    assert call.budget.used == call.tries.retries


@pytest.mark.parametrize("idempotent", [False, True])
def test_only_an_idempotent_call_may_run_on_a_second_instance(idempotent: bool) -> None:
    state = RetryState(Retry(), idempotent=idempotent, deadline=10.0)

    assert state.has_spare_attempt is idempotent
    assert state.hedge(0.0, RetryBudget(), futile_max=2) is idempotent
