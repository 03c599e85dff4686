"""Each checker must detect its violation, and accept the same history once it is corrected."""

from itertools import count
from pathlib import Path
from typing import Any

import pytest

from microos.errors import ConflictError, UnavailableError, UncertainError
from tests.system.chaos.__main__ import LIVENESS_VIOLATED, SAFETY_VIOLATED, report
from tests.system.chaos.checkers import HUNG_AFTER, check_liveness, check_safety, unchecked
from tests.system.chaos.history import CANCELLED, Kind, Operation, Recorder, read_history

IDS = count(1)


def done(kind: Kind, key: str, begun: float, ended: float | None, **facts: Any) -> Operation:
    """Return a successful operation, or an unfinished one if `ended` is None."""
    known: dict[str, Any] = {"outcome": "unknown" if ended is None else "ok", **facts}
    return Operation(id=f"n0.1.{next(IDS)}", kind=kind, key=key, begun=begun, ended=ended, **known)


def rules(*history: Operation) -> list[str]:
    return [violation.rule for violation in check_safety(history)]


def liveness_rules(*history: Operation) -> list[str]:
    assert rules(*history) == []
    return [violation.rule for violation in check_liveness(history)]


def audit(subject: str, begun: float, outcome: str = "ok") -> Operation:
    return done("audit", f"{subject}/n0a", begun, begun + 1, timeout=30.0, outcome=outcome)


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


@pytest.mark.slow
def test_violation_contains_only_the_operations_that_prove_it() -> None:
    lost = done("put", "plain/1", 200, 201, value="lost")
    read = done("get", "plain/1", 202, 203)
    history = [done("put", "plain/1", n, n + 0.5, value=str(n)) for n in range(100)]

    [violation] = check_safety([*history, lost, read])

    assert list(violation.operations) == [lost, read]


def test_in_memory_keys_are_guaranteed_until_two_machines_are_lost_together() -> None:
    def lost_key(key: str, *between: Operation) -> list[str]:
        return rules(done("put", key, 0, 1, value="a"), *between, done("get", key, 8, 9))

    def loss(machine: str, time: float) -> Operation:
        return done("loss", "store/1", time, None, value=machine)

    both = (loss("n0", 2), loss("n1", 4))
    healthy = done("healthy", "cluster", 3, None)

    assert lost_key("plain/1.0", *both) == lost_key("atomic/1.0", *both) == []
    assert "in-memory keys" in unchecked([*both, done("get", "plain/1.0", 8, 9)])[0]
    assert lost_key("plain/1.0", loss("n0", 2), loss("n0", 4)) == ["register"]
    assert lost_key("plain/1.0", *both, healthy) == ["register"]
    assert lost_key("plain/1.0", loss("n0", 10), loss("n1", 11)) == ["register"]
    assert lost_key("plain/2.0", *both) == lost_key("durable/1.0", *both) == ["register"]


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


def test_an_owner_that_learns_of_its_grant_after_losing_it_overlaps_nobody() -> None:
    suspended = done("lock", "lock/1", 0, 8, token=7)

    assert rules(suspended, done("lock", "lock/1", 2, 6, token=8, held_until=9.0)) == []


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


def event(outcome: str, *kinds: Kind) -> list[Operation]:
    later = [done(kind, "publish/1", 2, None) for kind in kinds]
    return [done("publish", "publish/1", 0, 1, outcome=outcome), *later]


def test_finds_events_that_are_lost_skipped_or_stored_despite_an_error() -> None:
    audits = (audit("events", 5), audit("consumers", 7))

    assert rules(*event("ok", "handle", "handle", "retained"), *audits) == []
    assert rules(*event("nothing"), *audits) == rules(*event("unknown"), *audits) == []
    assert rules(*event("ok", "handle"), *audits) == ["event"]
    assert rules(*event("ok", "retained"), *audits) == ["event"]
    assert rules(*event("nothing", "retained")) == rules(*event("nothing", "handle")) == ["event"]


def test_an_event_is_missing_only_if_an_audit_should_have_found_it() -> None:
    lagging = [*event("ok", "retained"), audit("events", 5), audit("consumers", 7, "nothing")]
    unfinished = [*event("ok"), audit("events", 5, "nothing"), audit("consumers", 7)]

    assert liveness_rules(*lagging) == liveness_rules(*unfinished) == ["recovery"]
    assert "skipped" in unchecked(lagging)[0]
    assert "retained" in unchecked(unfinished)[0]
    assert rules(*event("ok"), audit("events", 0.5), audit("consumers", 7)) == []


def enqueue(**facts: Any) -> Operation:
    return done("enqueue", "task/1", 0, 1, **facts)


def run(attempt: int, time: float = 2) -> Operation:
    return done("handle", "task/1", time, None, attempt=attempt)


def result(**facts: Any) -> Operation:
    return done("result", "task/1", 4, 5, **facts)


@pytest.mark.parametrize("error", ["RejectedError: no such task", "RemoteError: it crashed"])
def test_finds_an_acknowledged_task_that_is_forgotten_or_given_up(error: str) -> None:
    gone = result(outcome="unknown", error=error)

    assert rules(enqueue(), gone) == ["task"]
    assert rules(enqueue(outcome="unknown"), gone) == []
    assert rules(enqueue(), result(outcome="unknown", error="UncertainError: timed out")) == []


def test_finds_a_task_that_runs_despite_an_error_or_is_created_twice() -> None:
    declined = enqueue(outcome="nothing")

    assert rules(declined) == rules(declined, enqueue(outcome="unknown"), run(1)) == []
    assert rules(declined, run(1)) == ["task"]
    assert rules(enqueue(created=True), enqueue()) == []
    assert rules(enqueue(created=True), enqueue(created=True)) == ["task"]


def test_finds_a_task_that_runs_after_its_success_or_has_a_wrong_result() -> None:
    suspended = run(1, time=9)
    success = run(2)
    history = [enqueue(), suspended, success, result(value=success.id)]

    assert rules(*history) == []
    assert rules(*history, run(3)) == rules(*history, run(2)) == ["task"]
    assert rules(*history, result(value=suspended.id)) == ["task"]
    assert rules(enqueue(), run(1), result(value=success.id)) == ["task"]


def test_finds_operations_that_run_past_their_deadline() -> None:
    def get(begun: float, ended: float | None, **facts: Any) -> list[str]:
        later = done("get", "plain/2", 10 + HUNG_AFTER, 11 + HUNG_AFTER, timeout=2.0)
        return liveness_rules(done("get", "plain/1", begun, ended, timeout=2.0, **facts), later)

    assert get(0, 9, ran=2.1) == get(10, None) == get(0, None, error=CANCELLED) == []
    assert get(0, 9, ran=9.0) == get(0, None) == ["deadline"]


def test_finds_workers_that_recover_late_or_never() -> None:
    def recover(seconds: float, outcome: str = "ok") -> list[str]:
        step = done("recover", "operations/n1a", 0, seconds, timeout=30.0, outcome=outcome)
        return liveness_rules(step)

    assert recover(9) == []
    assert recover(31) == recover(9, "nothing") == ["recovery"]
    assert liveness_rules(done("crash", "process/n1a", 0, None)) == ["exit"]


def test_the_exit_status_tells_safety_from_liveness(capsys: pytest.CaptureFixture[str]) -> None:
    put = done("put", "durable/0.0", 0, 1, value="a")
    crash = done("crash", "process/n1a", 2, None)
    lost = done("get", "durable/0.0", 3, 4)

    assert report([put]) == 0
    assert report([put, crash]) == LIVENESS_VIOLATED
    assert "safety:   ok" in capsys.readouterr().out
    assert report([put, lost]) == report([put, crash, lost]) == SAFETY_VIOLATED


def test_history_records_which_operations_had_no_effect(tmp_path: Path) -> None:
    errors = [UnavailableError("no"), ConflictError("no", version=3), UncertainError("?"), None]

    with (tmp_path / "history").open("ab", buffering=0) as file:
        recorder = Recorder(file, "n1.1")
        for error in errors:
            with recorder.attempt("put", "atomic/1"):
                if error is not None:
                    raise error
        file.write(b'\n{"id":"n2.1.1","ki')  # Another process is killed while it writes.
        recorder.record("put", "atomic/1")  # This process is killed.

    history = read_history(tmp_path / "history")
    outcomes = ["nothing", "nothing", "unknown", "ok", "unknown"]
    assert [operation.outcome for operation in history] == outcomes
    assert [operation.ended is None for operation in history] == [False] * 4 + [True]
    assert history[1].version == 3
