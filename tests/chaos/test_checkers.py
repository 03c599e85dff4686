"""Each checker must detect its anomaly, and accept the same history once it is corrected."""

from __future__ import annotations

from itertools import count
from pathlib import Path
from typing import Any

import pytest

from microos.errors import ConflictError, UnavailableError, UncertainError
from tests.chaos.checkers import HUNG_AFTER, find_anomalies
from tests.chaos.history import Kind, Operation, Recorder, read_history

IDS = count(1)


def done(kind: Kind, key: str, begun: float, ended: float | None, **facts: Any) -> Operation:
    """Return a successful operation, or an unfinished one if `ended` is None."""
    known: dict[str, Any] = {"outcome": "unknown" if ended is None else "ok", **facts}
    return Operation(id=f"n0.1.{next(IDS)}", kind=kind, key=key, begun=begun, ended=ended, **known)


def rules(*history: Operation) -> list[str]:
    return [anomaly.rule for anomaly in find_anomalies(history)]


@pytest.mark.parametrize("bucket", ["plain", "atomic", "durable", "config"])
def test_finds_a_write_that_takes_effect_twice(bucket: str) -> None:
    key = f"{bucket}/1"
    history = [
        done("put", key, 0, None, value="a"),
        done("get", key, 1, 2, value="a"),
        done("put", key, 3, 4, value="b"),
    ]

    assert rules(*history, done("get", key, 5, 6, value="b")) == []
    assert rules(*history, done("get", key, 5, 6, value="a")) == ["register"]


def test_finds_a_failed_write_that_took_effect() -> None:
    put = done("put", "plain/1", 0, 1, value="a", outcome="nothing")

    assert rules(put, done("get", "plain/1", 2, 3)) == []
    assert rules(put, done("get", "plain/1", 2, 3, value="a")) == ["register"]


def test_finds_two_conditional_writes_over_one_value() -> None:
    first = done("put", "atomic/1", 0, 1, value="a", expected=None)

    assert rules(first, done("put", "atomic/1", 2, 3, value="b", expected="a")) == []
    assert rules(first, done("put", "atomic/1", 2, 3, value="b", expected=None)) == ["register"]


def test_finds_a_conflict_with_an_overwritten_value() -> None:
    error = "ConflictError: expected version 9"
    conflict = {"value": "c", "outcome": "nothing", "error": error, "version": 1}
    history = [
        done("put", "atomic/1", 0, 1, value="a", version=1),
        done("put", "atomic/1", 2, 5, value="b", version=2),
    ]

    assert rules(*history, done("put", "atomic/1", 4, 6, **conflict)) == []
    assert rules(*history, done("put", "atomic/1", 6, 7, **conflict)) == ["register"]


def test_anomaly_contains_only_the_operations_that_prove_it() -> None:
    lost = done("put", "plain/1", 200, 201, value="lost")
    read = done("get", "plain/1", 202, 203)
    history = [done("put", "plain/1", n, n + 0.5, value=str(n)) for n in range(100)]

    [anomaly] = find_anomalies([*history, lost, read])

    assert list(anomaly.operations) == [lost, read]


def test_finds_versions_that_decrease_or_have_two_values() -> None:
    first = done("put", "config/1", 0, 1, value="a", version=4)

    assert rules(first, done("put", "config/1", 2, 3, value="b", version=5)) == []
    assert rules(first, done("put", "config/1", 2, 3, value="b", version=3)) == ["version"]
    assert rules(first, done("put", "config/1", 2, 3, value="b", version=4)) == ["version"]


def test_finds_two_owners_of_one_lock() -> None:
    first = done("lock", "lock/1", 0, 1, token=7, held_until=5.0)

    assert rules(first, done("lock", "lock/1", 2, 6, token=8, held_until=9.0)) == []
    assert rules(first, done("lock", "lock/2", 2, 4, token=8, held_until=9.0)) == []
    assert rules(first, done("lock", "lock/1", 2, 4, token=8, held_until=9.0)) == ["exclusion"]


def test_finds_fencing_tokens_that_repeat_or_decrease() -> None:
    first = done("lock", "lock/1", 0, 1, token=7)

    assert rules(first, done("lock", "lock/2", 0, 1, token=6)) == []
    assert rules(first, done("lock", "lock/2", 0, 1, token=7)) == ["token"]
    assert rules(first, done("lock", "lock/2", 2, 3, token=6)) == ["token"]


def test_finds_calls_with_a_wrong_outcome_for_the_caller() -> None:
    def call(handled: int, **facts: Any) -> list[str]:
        handles = [done("handle", "call/1", 1, None) for _ in range(handled)]
        return rules(done("call", "call/1", 0, 2, **{"value": "call/1"} | facts), *handles)

    assert call(1) == call(0, outcome="nothing") == call(1, outcome="unknown") == []
    assert call(2) == call(1, outcome="nothing") == call(0) == call(1, value="call/2") == ["call"]
    assert call(3, idempotent=True) == []
    assert call(4, idempotent=True) == ["call"]


def test_finds_events_that_are_lost_unhandled_or_stored_despite_an_error() -> None:
    def event(outcome: str, *kinds: Kind) -> list[str]:
        later = [done(kind, "publish/1", 2, None) for kind in kinds]
        return rules(done("publish", "publish/1", 0, 1, outcome=outcome), *later)

    assert event("ok", "handle", "handle", "audit") == event("nothing") == event("unknown") == []
    assert event("ok", "handle") == event("ok", "audit") == event("nothing", "audit") == ["event"]


def test_finds_operations_that_run_past_their_deadline() -> None:
    later = done("get", "plain/2", 10 + HUNG_AFTER, 11 + HUNG_AFTER)

    assert rules(done("get", "plain/1", 0, 9, timeout=2.0, ran=2.1), later) == []
    assert rules(done("get", "plain/1", 0, 9, timeout=2.0, ran=9.0), later) == ["deadline"]
    assert rules(done("get", "plain/1", 0, None, timeout=2.0), later) == ["deadline"]
    assert rules(done("get", "plain/1", 10, None, timeout=2.0), later) == []


def test_finds_nodes_that_do_not_recover() -> None:
    assert rules(done("recover", "cluster/n1", 0, 9)) == []
    assert rules(done("recover", "cluster/n1", 0, 9, outcome="nothing")) == ["recovery"]
    assert rules(done("crash", "cluster/n1", 0, None)) == ["recovery"]


def test_history_records_which_operations_had_no_effect(tmp_path: Path) -> None:
    errors = [UnavailableError("no"), ConflictError("no", version=3), UncertainError("?"), None]

    with (tmp_path / "history").open("ab", buffering=0) as file:
        recorder = Recorder(file, "n1.1")
        for error in errors:
            with recorder.attempt("put", "atomic/1"):
                if error is not None:
                    raise error
        recorder.record("put", "atomic/1")  # The process is killed.

    history = read_history(tmp_path / "history")
    outcomes = ["nothing", "nothing", "unknown", "ok", "unknown"]
    assert [operation.outcome for operation in history] == outcomes
    assert [operation.ended is None for operation in history] == [False] * 4 + [True]
    assert history[1].version == 3
