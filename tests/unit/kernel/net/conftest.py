from collections.abc import AsyncIterator, Sequence

import pytest
import trio

from tests.unit.kernel.net.nodes import Simulation


@pytest.fixture
def keys() -> Sequence[bytes]:
    """The cluster keys of all nodes; none by default. Modules override this fixture to use TLS."""
    return ()


@pytest.fixture
async def sim(nursery: trio.Nursery, keys: Sequence[bytes]) -> AsyncIterator[Simulation]:
    """An in-memory network; its invariants are checked at the end. Use it with `autojump_clock`."""
    sim = Simulation(nursery, keys)
    yield sim
    sim.check()
