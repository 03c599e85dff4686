"""A view's delta reproduces the view, and its size depends on the change."""

from __future__ import annotations

from random import Random

import pytest

from microos._base.codec import encode
from microos._cluster.consensus.feed.protocol import expand_view
from microos._cluster.consensus.feed.views import view_delta


@pytest.mark.parametrize(("count", "size"), [(15, 70_000), (200, 5_000), (20_000, 50)])
def test_scattered_changes_cost_a_fraction_of_the_view(count: int, size: int) -> None:
    random = Random(count)
    items = [(number, random.randbytes(size)) for number in range(count)]
    table = {str(number): value for number, value in items}
    known: dict[bytes, int] = {}
    held: dict[int, bytes] = {}

    for revision in range(5):
        items.pop(random.randrange(len(items)))
        table[str(random.randrange(count))] = random.randbytes(size + revision)
        view = encode((revision, items, table))
        delta, known = view_delta(view, known)

        assert expand_view(held, 1, encode(delta)) == view
        assert not revision or len(encode(delta)) < len(view) / 20
