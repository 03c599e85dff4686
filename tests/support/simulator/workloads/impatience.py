"""Very short timeouts, which make operations give up at every step of their progress.

An operation that gives up must either raise `UncertainError` or never take effect. With generous
timeouts, it gives up only during faults, and nearly always while it waits for the network.
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from random import Random

from microos.errors import RejectedError, UnavailableError, UncertainError
from microos.testing._sim.simulation import MILLISECOND, SECOND
from tests.support.simulator.knobs import log_uniform
from tests.support.simulator.layer import Layer

DEFINITE = (UnavailableError, RejectedError)
"""The errors that promise that an operation has no effect, now or later."""

SHORTEST = MILLISECOND // 20
LONGEST = 200 * MILLISECOND


class Impatience:
    """Shortens some timeouts until the quiet tail, in which operations must succeed.

    Args:
        name: Identifies the user. Each one has a random stream of its own.
    """

    def __init__(self, layer: Layer, name: str) -> None:
        self._sim = layer.sim
        self._config = layer.config
        self._chance = Random(f"{layer.config.seed}/{name}/impatience")

    def _short_timeout(self) -> float | None:
        """Return a very short timeout in seconds, or None if the operation should be patient."""
        config = self._config
        if self._sim.now >= config.tail_ns or self._chance.random() >= config.impatience:
            return None
        return log_uniform(self._chance.getrandbits(64), SHORTEST, LONGEST) / SECOND

    def timeout(self, usual: float) -> float:
        """Return a very short timeout, or the usual one."""
        return self._short_timeout() or usual

    async def fails_definitely(self, operation: Callable[..., Awaitable[object]]) -> bool:
        """Sometimes try an operation with a very short `timeout`.

        Returns:
            Whether it was tried and raised a definite error. If not, the caller must repeat it.
        """
        if timeout := self._short_timeout():
            with suppress(UncertainError):
                try:
                    await operation(timeout=timeout)
                except DEFINITE:
                    return True
        return False
