"""pytest fixtures for applications that use microos. pytest loads this plugin automatically.

def test_price(microos_nodes):
    a, b = microos_nodes(2, shop)
    assert a.call(price, "book") == 12
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any

import pytest

# pytest loads this plugin wherever microos is installed, so the fixtures import their dependencies
# lazily.


@pytest.fixture
def microos_nodes() -> Iterator[Callable[..., Any]]:
    """Provide a function that starts in-process nodes, like `microos.testing.nodes`."""
    from microos.testing import nodes

    with ExitStack() as stack:
        yield lambda *arguments, **options: stack.enter_context(nodes(*arguments, **options))


@pytest.fixture
def microos_processes() -> Iterator[Callable[..., Any]]:
    """Provide a function that starts node processes, like `microos.testing.processes`."""
    from microos.testing import processes

    with ExitStack() as stack:
        yield lambda *arguments: stack.enter_context(processes(*arguments))
