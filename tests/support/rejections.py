"""Overload without the load."""

import pytest

from microos._base.overload.shedding import Admission, LoadShedder


def refuse_writes(monkeypatch: pytest.MonkeyPatch, kind: str) -> None:
    """Shed all of the application's writes of one kind, such as "puts", from now on."""
    admit = LoadShedder.admit

    def admit_others(shedder: LoadShedder, *times: float) -> Admission | None:
        return None if shedder.name.startswith(kind) else admit(shedder, *times)

    monkeypatch.setattr(LoadShedder, "admit", admit_others)
