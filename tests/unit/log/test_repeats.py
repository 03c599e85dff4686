"""Repeated warnings and errors become one line with a count, and hide nothing new."""

import re
import subprocess
import sys

import pytest
import trio

import microos
from microos._base.telemetry.log_record import log_event
from microos._hosting.host import make_observer
from microos.errors import NoMemberError, NoQuorumError, RemoteError, UncertainError
from microos.integrations._frameworks import public_response
from microos.log._repeats import KINDS_MAX, repeats


def count_suppressed(text: str) -> int:
    return sum(map(int, re.findall(r"suppressed=(\d+)", text)))


def test_a_storm_of_failures_logs_few_lines_but_every_error_id(
    caplog: pytest.LogCaptureFixture,
) -> None:
    service = microos.Service("stock")
    error_ids = []

    @service.rpc
    async def take(number: int) -> None:
        if number == 9:
            raise KeyError("a rare bug")
        raise KeyError("x" * number)

    async def main() -> None:
        async with microos.open(service, settings=microos.Settings.local()) as node:
            await node.wait_ready()
            for number in range(12):
                with pytest.raises(RemoteError) as caught:
                    await node.call(take, number)
                error_ids.append(str(caught.value.facts["id"]))

    trio.run(main)

    assert caplog.text.count("Traceback") == 2
    assert "a rare bug" in caplog.text
    assert count_suppressed(caplog.text) == 10
    assert all(error_id in caplog.text for error_id in error_ids)


def test_web_requests_that_time_out_are_counted(caplog: pytest.LogCaptureFixture) -> None:
    for number in range(100):
        try:
            raise (UncertainError, NoQuorumError)[number % 2]("too late")
        except microos.MicroosError as error:
            public_response(error, "GET", f"/items/{'x' * number}")
    repeats.summarize()

    assert len(caplog.text.splitlines()) == 3
    assert count_suppressed(caplog.text) == 99


def test_each_subject_is_counted_separately_in_lines_of_bounded_length(
    caplog: pytest.LogCaptureFixture,
) -> None:
    observe = make_observer(None)
    ids = [f"{number:012}" for number in range(1000)]

    for number, id in enumerate(ids):
        task = f"ship{number % 2}"
        log_event(observe, "error", "task.attempt_failed", task=task, id=id, error=f"{number} s")
    repeats.summarize()

    assert len(caplog.messages) == 6
    assert max(map(len, caplog.messages)) < 5000
    assert count_suppressed(caplog.text) == 998
    assert all(id in caplog.text for id in ids)


def test_timeouts_hide_neither_another_route_nor_a_missing_service(
    caplog: pytest.LogCaptureFixture,
) -> None:
    def browse(error: Exception) -> None:
        raise error

    def pay(error: Exception) -> None:
        raise error

    for route, failure in [
        (browse, UncertainError("stock is late")),
        (pay, UncertainError("the card may have been charged")),
        (browse, NoMemberError("offers has no instances")),
        (browse, NoQuorumError("the voters are late")),
    ]:
        try:
            route(failure)
        except microos.MicroosError as error:
            public_response(error, "GET", "/")
    repeats.summarize()

    assert "the card may have been charged" in caplog.text
    assert "offers has no instances" in caplog.text
    assert "the voters are late" in caplog.messages[-1]
    assert count_suppressed(caplog.text) == 1


def test_many_different_warnings_leave_room_for_a_storm(caplog: pytest.LogCaptureFixture) -> None:
    observe = make_observer(None)
    for number in range(2 * KINDS_MAX):
        log_event(observe, "warning", "auth.wrong_secret", account=f"user{number // 2}")
    for _ in range(100):
        log_event(observe, "error", "http.request_failed", reason="too late")
    repeats.summarize()

    assert caplog.text.count("too late") == 2
    assert count_suppressed(caplog.text) == KINDS_MAX + 99


@pytest.mark.parametrize("setup", ["pass", "microos.log.setup()"])
def test_the_count_is_logged_at_exit_although_no_node_closes(setup: str) -> None:
    program = (
        f"import logging, microos.log._repeats; {setup}\n"
        "for _ in range(3): logging.getLogger('microos.http').error('too late')"
    )
    ended = subprocess.run([sys.executable, "-c", program], capture_output=True, check=True)
    assert count_suppressed(ended.stderr.decode()) == 2
