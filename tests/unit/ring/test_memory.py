"""Memory use for short-lived keys depends on the live keys, not on how long the load has run."""

import random

import pytest

from microos._base.encoding.codec import encode
from microos._base.types import BootId, NodeId
from microos.ring.core import StoreCore
from microos.ring.effects import LiveMembersChanged, RingChanged, RingResponseReceived
from microos.ring.entry import name_of
from microos.ring.ring import seed_of, slot_of
from microos.settings import KvSettings
from tests.unit.ring.log import Log, owner

NAMES = "abc"
STEP = 0.5
"""Seconds between bursts of writes."""

SCALE = 800
"""The factor by which rate and memory are scaled down from the requirement (2,000 keys per second
within the default memory), so that an hour takes seconds of CPU time. Durations aren't scaled.
"""


class Group:
    """Three owners of all keys, with instant message delivery."""

    def __init__(self, memory: int) -> None:
        # The replicas are identical here, and comparing them would take half the run time.
        settings = KvSettings(memory=memory, compare_interval=60.0)
        state = Log().propose(NAMES).state
        self.now = 0.0
        self.results: list[object] = []
        self.cores = {
            name: StoreCore(owner(name), settings, random=random.Random(name), now=0.0, wall=1.7e9)
            for name in NAMES
        }
        for core in self.cores.values():
            core.receive(LiveMembersChanged({NodeId(name): BootId(1) for name in NAMES}), 0.0)
            core.receive(RingChanged(state.ring()), 0.0)

    def write(self, number: int, value: str | None, *, ttl: float = 0.0) -> None:
        """Put a value under a key, or delete the key."""
        key = b"session-%d" % number
        slot, name = slot_of(seed_of("cache"), key), name_of("cache", key)
        self.cores[NAMES[number % 3]].put(
            slot,
            name,
            None if value is None else encode(value),
            ttl_ms=int(ttl * 1000.0),
            consistency_one=False,
            version=None,
            deadline=self.now + 5.0,
            now=self.now,
        )
        self._perform()

    def wait(self, seconds: float) -> None:
        self.now += seconds
        for core in self.cores.values():
            if core.deadline <= self.now:
                core.wake(self.now)
        self._perform()

    def _perform(self) -> None:
        while any(core.has_effects for core in self.cores.values()):
            for name, core in self.cores.items():
                effects = core.take()
                self.results += [result for _, result in effects.done]
                for ask in effects.requests:
                    other = self.cores[ask.owner.node_id]
                    response = other.serve(ask.request, NodeId(name), self.now, 0)
                    assert response is not None
                    core.receive(RingResponseReceived(ask.token, response), self.now)


@pytest.mark.slow
@pytest.mark.system
def test_hour_of_short_lived_keys_fits_into_the_default_memory() -> None:
    """Half of the keys expire after a second, and half are deleted immediately."""
    group = Group(KvSettings().memory // SCALE)
    number, largest = 0, 0
    while group.now < 3600.0:
        group.wait(STEP)
        while number < group.now * 2000 / SCALE:
            if number % 2:
                group.write(number, "x" * 50, ttl=1.0)
            else:
                group.write(number, "x" * 50)
                group.write(number, None)
            number += 1
        largest = max(largest, *(core.replica.store.size for core in group.cores.values()))

    assert number == 9_000
    assert all(isinstance(result, int) for result in group.results)
    assert largest < group.cores["a"].replica.store.size_max / 10
    for core in group.cores.values():
        core.check()
