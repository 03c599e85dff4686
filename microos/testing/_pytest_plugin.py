"""Fixtures for programs that use microos. pytest loads them by itself.

def test_price(microos_nodes):
    a, b = microos_nodes(2, shop)
    assert a.call(price, "book") == 12
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any

import pytest

# The rest is imported in the fixtures, because pytest loads this module in every project.


@pytest.fixture
def microos_nodes() -> Iterator[Callable[..., Any]]:
    """Return a function that starts nodes in this process, as `microos.testing.nodes`."""
    from microos.testing import nodes

    with ExitStack() as stack:
        yield lambda *arguments, **options: stack.enter_context(nodes(*arguments, **options))


@pytest.fixture
def microos_processes() -> Iterator[Callable[..., Any]]:
    """Return a function that starts node processes, as `microos.testing.processes`."""
    from microos.testing import processes

    with ExitStack() as stack:
        yield lambda *arguments: stack.enter_context(processes(*arguments))
