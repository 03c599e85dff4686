"""Withholds CPU time from simulated processes."""

from collections.abc import Iterable
from functools import partial
from random import Random

from tests.support.simulator.scenario import Cluster


def starve(cluster: Cluster, numbers: Iterable[int], seconds: float, *, wait: float) -> None:
    """Let each process run for only a moment at a time, after waiting about `wait` seconds."""
    end = cluster.now + seconds

    async def throttle(number: int) -> None:
        random = Random(number)
        while cluster.now < end:
            pause = min(wait * random.uniform(0.5, 1.5), end - cluster.now)
            cluster.pause(number, pause)
            await cluster.sleep(pause + 0.002)

    for number in numbers:
        cluster.start_soon(partial(throttle, number))
