"""Lets a test decide what is shed, so that it needs no real overload."""

from __future__ import annotations

from collections import Counter
from typing import Any

import pytest

from microos._base.overload.shedding import Admission, LoadShedder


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
