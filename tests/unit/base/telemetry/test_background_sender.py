"""The background sender, and the rule that telemetry has only one."""

import subprocess
import sys
import threading
import time
from types import SimpleNamespace

import pytest

from microos._base.telemetry import background_sender
from microos._base.telemetry.background_sender import BackgroundSender, flush
from microos._base.timing.backoff import Backoff
from microos.errors import UnavailableError


def test_a_full_queue_drops_and_counts_new_items_except_urgent_ones() -> None:
    sent: list[int] = []
    started, release = threading.Event(), threading.Event()

    def send(item: int) -> None:
        started.set()
        release.wait()
        sent.append(item)

    sender = BackgroundSender("test", send, print, capacity=2)
    sender.put(0)
    started.wait()
    for item in range(1, 6):
        sender.put(item)
    sender.put(6, is_urgent=True)
    release.set()
    sender.stop()
    sender._thread.join()

    assert (sent, sender.dropped, sender.queued) == ([0, 1, 2, 6], 3, 0)


def test_each_run_of_failures_is_reported_once() -> None:
    errors: list[Exception] = []

    def send(item: str) -> None:
        if item != "ok":
            raise OSError(item)

    sender = BackgroundSender("test", send, errors.append, capacity=10)
    for item in ("first", "second", "ok", "third"):
        sender.put(item)
    sender.stop()
    sender._thread.join()

    assert ([str(error) for error in errors], sender.dropped) == (["first", "third"], 3)


def test_a_stopped_sender_gives_up_on_a_failing_destination(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(background_sender, "RETRY_BACKOFF", Backoff(3600.0, 3600.0))
    attempts: list[int] = []

    def send(item: int) -> None:
        attempts.append(item)
        raise UnavailableError("it is down")

    sender = BackgroundSender("test", send, lambda _: None, capacity=10, retries=True)
    for item in range(3):
        sender.put(item)
    sender.stop()
    sender._thread.join()

    assert (attempts, sender.dropped) == ([0, 0], 3)


def test_flush_does_not_wait_for_a_hung_destination(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(background_sender, "FLUSH_TIMEOUT", 0.0)
    release = threading.Event()

    def send(_: int) -> None:
        release.wait()

    sender = BackgroundSender("test", send, print, capacity=1)
    sender.put(0)
    flush([sender])

    assert not sender.has_exited
    release.set()
    sender._thread.join()


def test_hung_destinations_share_one_flush_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    waits: list[float] = []
    senders = [BackgroundSender[int]("test", print, print) for _ in range(3)]
    for sender in senders:  # Each join uses up its timeout, in virtual time.
        monkeypatch.setattr(sender, "_thread", SimpleNamespace(join=waits.append))
    clock = SimpleNamespace(monotonic=lambda: sum(waits), sleep=time.sleep)
    monkeypatch.setattr(background_sender, "time", clock)

    flush(senders)

    assert waits == [background_sender.FLUSH_TIMEOUT, 0.0, 0.0]


def test_parent_and_child_each_deliver_their_own_items_at_exit() -> None:
    code = """
import os
from microos._base.telemetry import background_sender as module
module.FLUSH_TIMEOUT = 30.0
write = lambda data: os.write(1, data)
sender = module.BackgroundSender("test", write, print, capacity=9, after_fork=lambda: None)
sender.put(b"parent ")
if os.fork():
    os.wait()
else:
    sender.put(b"child ")
"""
    ended = subprocess.run([sys.executable, "-c", code], capture_output=True, timeout=60.0)

    assert sorted(ended.stdout.split()) == [b"child", b"parent"], ended.stderr
