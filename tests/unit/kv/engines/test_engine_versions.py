"""Versions on an external engine are unique, whatever the wall clock does."""

import time
from random import Random

import pytest

from microos.kv._engines.backend import BackendWrite
from microos.kv._engines.client import EngineWrite, _operations_of


def test_writes_in_the_same_microsecond_get_different_versions(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(time, "time_ns", lambda: 1_700_000_000 * 10**9)
    random = Random(1)
    request = EngineWrite(
        "carts",
        is_durable=False,
        values=[(b"key", b"value")],
        ttl_ms=0,
        condition=None,
        is_evictable=False,
    )

    [first] = _operations_of(request, random)
    [second] = _operations_of(request, random)

    assert isinstance(first, BackendWrite)
    assert isinstance(second, BackendWrite)
    assert first.version != second.version
