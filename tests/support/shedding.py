"""Lets a test decide what is shed, so that it needs no real overload."""

from collections import Counter
from typing import Any

import pytest

from microos._base.overload.shedding import Admission, LoadShedder
from microos._kernel.consensus.log import ReplicatedLog
from microos._kernel.writes.backpressure import is_background_work
from microos.errors import OverloadedError

LEADER = "the leader"
"""If this is `full`, a task's commands leave their node's queue, and are refused further on."""


class Shedding:
    """Sheds the endpoints and kinds of writes that are in `full`, on all nodes of this process."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, *full: str) -> None:
        self.full = set(full)
        self.counts: Counter[str] = Counter()
        """How many requests of each have been shed."""
        admit = LoadShedder.admit

        def admit_unless_full(shedder: LoadShedder, *rest: Any, **options: Any) -> Admission | None:
            if shedder.name in self.full:
                self.counts[shedder.name] += 1
                return None
            return admit(shedder, *rest, **options)

        monkeypatch.setattr(LoadShedder, "admit", admit_unless_full)
        submit = ReplicatedLog.submit

        def submit_unless_full(log: ReplicatedLog, *rest: Any, **options: Any) -> Any:
            if LEADER in self.full and is_background_work():
                raise OverloadedError("the command was not sent: the leader's backlog is full")
            return submit(log, *rest, **options)

        monkeypatch.setattr(ReplicatedLog, "submit", submit_unless_full)
