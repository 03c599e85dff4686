"""A scan involves the node's thread once per page, because a busy node is slow to respond."""

from __future__ import annotations

import threading
from itertools import islice
from pathlib import Path

import pytest

from microos import Settings, blocking
from microos._execution.portal.front_ends import front_ends_of

ITEMS = {f"key {number:02}": number for number in range(20)}


@pytest.mark.parametrize("ttl", [None, 3600.0])
@pytest.mark.parametrize("durable", [False, True])
def test_a_page_can_be_read_while_the_node_is_busy(
    tmp_path: Path, durable: bool, ttl: float | None
) -> None:
    is_finished = threading.Event()
    has_given_up = threading.Event()

    def keep_busy() -> None:
        if not is_finished.wait(30.0):
            has_given_up.set()

    with blocking.open(settings=Settings.local(data_dir=tmp_path)) as node:
        bucket = node.kv.bucket("numbers", int, durable=durable)
        bucket.put_many(ITEMS, ttl=ttl)
        scan = bucket.scan()
        first = next(scan)

        front_ends_of(node).portal.post(keep_busy)
        rest = list(islice(scan, len(ITEMS) - 1))
        is_finished.set()

        assert not has_given_up.is_set()
        assert dict([first, *rest]) == ITEMS
