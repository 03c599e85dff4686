"""The behavior that every kind of bucket must have."""

from collections.abc import Callable, Sequence
from math import inf
from random import Random
from typing import Any

import pytest
import trio

from microos.errors import ConflictError, RejectedError
from microos.kv._bucket import DELETE_KEY, Bucket
from microos.testing._sim.simulation import SECOND
from tests.support.seeds import current_seed
from tests.support.simulator.workloads.key_history import KINDS, READS, KeyHistory


async def conform(make: Callable[..., Bucket[Any]]) -> None:
    """Check all methods of a bucket."""
    things, others = make("things", int), make("others", str)
    assert await things.get("k") is None
    first = await things.put("k", 1)
    await others.put("k", "one")
    item = await things.read("k")
    assert item is not None
    assert (item.value, item.version, item.expires) == (1, first, None)
    assert await others.get("k") == "one"
    assert await things.exists("k")

    with pytest.raises(ConflictError) as rejected:
        await things.put("k", 2, if_absent=True)
    assert (rejected.value.reason, rejected.value.facts["version"]) == ("exists", first)
    second = await things.put("k", 2, if_version=first)
    with pytest.raises(ConflictError) as rejected:
        await things.put("k", 3, if_version=first)
    assert (rejected.value.reason, rejected.value.facts["version"]) == ("version", second)
    with pytest.raises(ConflictError):
        await things.delete("k", if_version=first)
    await things.delete("k", if_version=second)
    assert await things.get("k") is None
    with pytest.raises(ConflictError) as rejected:
        await things.put("k", 3, if_version=second)
    assert rejected.value.reason == "absent"
    await things.put("k", 3, if_absent=True)
    await things.delete("k")
    await things.delete("k")
    assert not await things.exists("k")

    with pytest.raises(TypeError, match="bucket 'things', key 'k': expected int, got str"):
        await things.put("k", "text")
    with pytest.raises(RejectedError, match="the stored value is not a valid int"):
        await make("others", int).get("k")

    assert await things.update("n", lambda value: value + 1, initial=5) == 6
    assert [await things.incr("n"), await things.incr("n", -3)] == [7, 4]
    with pytest.raises(ZeroDivisionError):
        await things.update("n", lambda value: value // 0, initial=0)
    await things.put("k", 1, ttl=1000.0)
    await things.update("k", lambda _: DELETE_KEY, initial=0)
    await things.update("k", lambda _: DELETE_KEY, initial=0)
    assert await things.read("k") is None
    assert await things.expire("n", 1000.0)
    assert await things.incr("n") == 5
    item = await things.read("n")
    assert item is not None
    assert item.expires == pytest.approx(1000.0, abs=30.0)
    assert not await things.expire("missing", 1.0)
    for start in (-(2**62), -(2**52), -(2**31), -33, 127, 2**32 - 1, 2**52, 2**53 + 1, 2**64 - 3):
        await things.put("big", start)
        assert [await things.incr("big"), await things.get("big")] == [start + 1] * 2
    with pytest.raises(RejectedError, match="bucket 'others', key 'k'"):
        await make("others", int).incr("k")
    await things.put("big", 1)
    for ttl, expected in ((None, 500.0), (2000.0, 2000.0), (None, 2000.0), (inf, None)):
        await make("things", int, ttl=500.0).incr("big", ttl=ttl)
        item = await things.read("big")
        assert item is not None
        assert item.expires == pytest.approx(expected, abs=100.0)

    assert await things.expire("n", 0.05)
    while await things.exists("n"):
        await things._sleep(0.01)
    assert await things.put("n", 1, if_absent=True, ttl=3e6)
    assert await things.get("n") == 1

    names = {f"many {n}*[é": n for n in range(300)}
    assert (await things.put_many(names)).keys() == names.keys()
    assert await things.get_many([*names, "missing"]) == names
    assert await things.get_many([]) == {}
    found = [item async for item in things.scan("many ")]
    assert found == sorted(names.items(), key=lambda item: item[0].encode())
    assert [key async for key, _ in things.scan("many 7*[")] == ["many 7*[é"]
    assert await things.list_keys("many ") == [key for key, _ in found]
    assert (await things.delete_many([*names, "missing"])).keys() == {*names, "missing"}
    assert await things.get_many(names) == {}

    # A version is never reused, even for the same value after a deletion or an expiry.
    versions = [await things.put("again", 1)]
    await things.delete("again")
    versions.append(await things.put("again", 1, ttl=0.001))
    while await things.exists("again"):
        await things._sleep(0.01)
    await things.put("again", 1, if_absent=True)
    for version in versions:
        with pytest.raises(ConflictError):
            await things.put("again", 2, if_version=version)

    odd = {b"\0\xff \r\n#%{}": 1, b"long" * 255 + b"1": 2, b"long" * 255 + b"2": 3}
    await make("a:b", int).put_many(odd)
    assert [item async for item in make("a:b", int).scan(b"")] == list(odd.items())
    assert [n async for _, n in make("a:b", int).scan(b"long" * 255 + b"2")] == [3]
    for similar in ("a", "a%3Ab"):
        assert [item async for item in make(similar, int).scan(b"")] == []

    watch = things.watch("n")
    state = await anext(watch)
    assert state is not None
    assert state.value == 1
    await things.delete("n")
    assert await anext(watch) is None


async def conform_in_races(
    buckets: Sequence[Bucket[int]], rounds: int = 150, *, staleness: float = 0.0
) -> None:
    """Check that all kinds of operation on a key are linearizable together.

    Args:
        buckets: Handles of one bucket, each of which runs an operation in every round.
        staleness: Seconds after a round by which its writes must be visible in a near cache.
    """
    clock, chance = buckets[0]._clock, Random(current_seed())
    for number in range(0, rounds, 50):
        history = KeyHistory(f"race {number}", lambda: round(clock.now() * SECOND), ttl=0.05)
        for _ in range(min(50, rounds - number)):
            async with trio.open_nursery() as nursery:
                for bucket in buckets:
                    nursery.start_soon(history.act, bucket, chance.choice(KINDS), 30.0)
            if staleness:
                await buckets[0]._sleep(staleness)
            for bucket in buckets:
                await history.act(bucket, chance.choice(READS), 30.0)
        assert not history.violation(), history.violation()
