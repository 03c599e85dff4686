"""The public decorator for simulated tests, with the seed of the running test."""

from collections.abc import Awaitable, Callable
from functools import wraps
from typing import Any

from microos import Service, testing
from tests.support.seeds import current_seed


def seeded_cluster(
    size: int, *services: Service, **options: Any
) -> Callable[[Callable[..., Awaitable[None]]], Callable[..., None]]:
    """Like `microos.testing.cluster`, which would fix the seed when the module is imported."""

    def decorate(test: Callable[..., Awaitable[None]]) -> Callable[..., None]:
        def with_current_seed() -> Callable[..., None]:
            return testing.cluster(size, *services, seed=current_seed(), **options)(test)

        @wraps(with_current_seed())  # This has the signature that pytest must see.
        def run(*arguments: Any, **fixtures: Any) -> None:
            with_current_seed()(*arguments, **fixtures)

        return run

    return decorate
