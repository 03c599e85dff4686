"""The seed of the running test, from which every simulation draws its randomness.

It comes from pytest's option `--seed`. The gate always uses the default, and the nightly run draws
a new one, so a test has to pass on all of them. If it needs a particular order of events, it must
arrange that order itself.
"""

DEFAULT_SEED = 0

_seed = DEFAULT_SEED


def current_seed() -> int:
    """Return the value of `--seed` or, in a test that is marked `seeds(n)`, its own `seed`."""
    return _seed


def other_seed() -> int:
    """Return the seed for a test's second cluster, which would otherwise draw the first's IDs."""
    return _seed + 1


def use_seed(seed: int) -> None:
    """Set the seed of all simulations that are created from now on."""
    global _seed
    _seed = seed
