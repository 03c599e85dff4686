"""In-memory keys survive a graceful stop of all machines, and old values never come back.

Every scenario changes keys before, during and after its stops, and `Sessions` holds each read
against what was acknowledged. A key may only be missing if the scenario allows losses and the
cluster reports them, and it then has to stay missing.
"""

from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from copy import copy
from dataclasses import dataclass
from itertools import count, product
from math import inf
from random import Random

import pytest
import trio

from microos import Settings
from microos.errors import NoQuorumError, ShutdownError, UnavailableError, UncertainError
from tests.support.simulator.scenario import Cluster, run_cluster
from tests.support.tuning import tune

pytestmark = [pytest.mark.sim, pytest.mark.slow]

SETTINGS = Settings.lan()
KEYS = [f"key {number}" for number in range(48)]

TTLS = (4.0, 25.0, 3600.0)
"""These end during a stop, soon after the restart, and never."""

TTL_ERROR = 1.0
"""Seconds by which replicas may disagree about an expiry."""

SETTLING = 5.0
"""Seconds for the ring's changes once it has stopped waiting for a machine."""

GAPS = {"together": (0.0,), "overlapping": (0.05, 0.3, 0.7, 1.5, 2.5), "in turn": (inf,)}
"""The choices of how many seconds a stop gets before the next begins."""

KILL_AFTER = 10.0
"""Seconds that Docker gives a process to stop."""

INTERRUPTIONS = ("stop all", "stop one", "crash one", "crash all")


@dataclass(frozen=True)
class Write:
    value: int | None
    expires_from: float = inf
    expires_by: float = inf


class Sessions:
    """Uses a bucket and restarts its machines, and knows what each key may hold."""

    def __init__(self, cluster: Cluster, seed: int) -> None:
        self.cluster = cluster
        self.random = Random(seed)
        self.running: list[int] = []
        """The machines that are neither off nor stopping."""
        self._values = count(1)
        self._latest = dict.fromkeys(KEYS, Write(None))
        self._uncertain: dict[str, list[Write]] = {key: [] for key in KEYS}

    def shuffled(self) -> list[int]:
        return self.random.sample(self.running, len(self.running))

    async def change(self, keys: Iterable[str] | None = None) -> None:
        """Overwrite, update or delete keys through any running machine. By default, a quarter."""
        async with trio.open_nursery() as nursery:
            for key in keys or self.random.sample(KEYS, len(KEYS) // 4):
                nursery.start_soon(self._change, key, self.random.choice(self.running))

    async def _change(self, key: str, number: int) -> None:
        bucket = self.cluster[number].kv.bucket("sessions", int)
        kind = self.random.choice(("put", "put", "update", "ttl", "delete"))
        value = None if kind == "delete" else next(self._values)
        ttl = self.random.choice(TTLS) if kind == "ttl" else inf
        began = self.cluster.now
        # An update keeps the TTL that it finds, so leave those keys to the other kinds.
        has_ttl = any(w.expires_by < inf for w in (self._latest[key], *self._uncertain[key]))
        try:
            if value is None:
                await bucket.delete(key, timeout=1.0)
            elif kind == "update" and not has_ttl:
                await bucket.update(key, lambda _: value, initial=0, timeout=1.0)
            else:
                await bucket.put(key, value, ttl=None if ttl == inf else ttl, timeout=1.0)
        except UnavailableError:
            pass
        except UncertainError:
            self._uncertain[key].append(Write(value, began + ttl, self.cluster.now + ttl))
        else:
            self._latest[key] = Write(value, began + ttl, self.cluster.now + ttl)

    async def check(self, *, may_lose: bool = False) -> None:
        """Read every key through every running machine."""
        lost = []
        for number in self.shuffled():
            began = self.cluster.now
            found = await self.cluster[number].kv.bucket("sessions", int).get_many(KEYS)
            for key in KEYS:
                writes = (self._latest[key], *self._uncertain[key])
                if key in found:
                    live = [w.value for w in writes if began < w.expires_by + TTL_ERROR]
                    assert found[key] in live, f"n{number} has an old {key}: {found[key]}, {writes}"
                elif all(w.value and self.cluster.now < w.expires_from - TTL_ERROR for w in writes):
                    lost.append(key)
                    self._latest[key] = Write(None)
        if lost:
            assert may_lose, f"{len(lost)} keys are lost: {lost}"
            node = self.cluster[self.running[0]]
            await self.cluster.wait_until(lambda: bool(node.kv.last_loss()), 3.0, "a loss report")
            assert "data_loss" in {finding.check for finding in await node.monitor.findings()}
        if not may_lose:
            assert [node.kv.last_loss() for node in self.cluster.nodes if node.kv.last_loss()] == []

    async def stop(self, numbers: Sequence[int], how: str) -> None:
        """Stop machines gracefully, while the remaining ones go on writing."""
        async with trio.open_nursery() as nursery:
            for number in numbers:
                self.running.remove(number)
                gap = self.random.choice(GAPS[how])
                if gap == inf:
                    await self.cluster.stop(number)
                else:
                    nursery.start_soon(self.cluster.stop, number)
                    await self.cluster.sleep(gap)
                if gap and self.running:
                    await self.change()

    async def stop_or_kill(self, numbers: Sequence[int], limit: float) -> list[int]:
        """Stop machines under a supervisor, and return those that it has killed after `limit`."""
        cluster = self.cluster
        stopping = list(numbers)

        async def stop(number: int) -> None:
            await cluster.stop(number)
            stopping.remove(number)

        async with trio.open_nursery() as nursery:
            for number in numbers:
                self.running.remove(number)
                nursery.start_soon(stop, number)
            kill_at = cluster.now + limit
            while stopping and cluster.now < kill_at:
                await cluster.sleep(1.0)
                if self.running:
                    await self.change()
            for number in stopping:
                cluster.crash(number, power=self.random.random() < 0.5)
            nursery.cancel_scope.cancel()
        return stopping

    def crash(self, number: int) -> None:
        self.running.remove(number)
        self.cluster.crash(number, power=self.random.random() < 0.5)

    async def start(self, numbers: Sequence[int], *, gap_max: float = 1.5) -> None:
        for number in numbers:
            await self.cluster.open(number)
            self.running.append(number)
            await self.cluster.sleep(self.random.choice((0.0, self.random.uniform(0.0, gap_max))))

    async def wait_for_keys(self, patience: float) -> None:
        """Wait for a quorum of the voters, and then at most `patience` seconds for every key."""
        cluster = self.cluster
        node = cluster[self.running[0]]
        await cluster.wait_until(lambda: bool(node.statistics().leader), 30.0, "an election")
        deadline = cluster.now + patience
        while True:
            with suppress(UnavailableError):
                await node.kv.bucket("sessions", int).get_many(KEYS, timeout=0.5)
                return
            assert cluster.now < deadline, f"keys are unavailable {patience} s after the election"
            await cluster.sleep(0.1)

    async def go_on(self, *, may_lose: bool = False, are_all_back: bool = False) -> None:
        """Check the keys as soon as they are due, and again after some more changes."""
        await self.wait_for_keys(SETTLING + (0.0 if are_all_back else SETTINGS.ring.replace_after))
        await self.check(may_lose=may_lose)
        await self.change()
        await self.cluster.sleep(SETTLING)
        await self.check(may_lose=may_lose)


def run(
    scenario: Callable[[Sessions], Awaitable[None]],
    size: int,
    seed: int,
    settings: Settings = SETTINGS,
) -> Cluster:
    async def log_in_first(cluster: Cluster) -> None:
        await cluster.ready()
        for node in cluster.nodes:
            await node.wait_ready(30.0)
        sessions = Sessions(cluster, seed)
        sessions.running = list(range(size))
        await sessions.change(KEYS)
        await cluster.sleep(2.0)  # Owners report their data once per second.
        await sessions.change()
        await scenario(sessions)

    return run_cluster(log_in_first, size, seeds=size, settings=settings)


@pytest.mark.guarantee("what-survives-what", "Three machines")
@pytest.mark.guarantee("stopping-every-machine", "Saved keys")
@pytest.mark.sampled(("size", "how"), list(product([2, 3, 5], GAPS)), 2)
def test_every_key_survives_two_graceful_restarts(seed: int, size: int, how: str) -> None:
    async def scenario(sessions: Sessions) -> None:
        for _ in range(2):
            returning = sessions.shuffled()
            await sessions.stop(sessions.shuffled(), how)
            await sessions.cluster.sleep(sessions.random.choice((0.0, 10.0, 60.0)))
            await sessions.start(returning)
            await sessions.go_on(are_all_back=True)

    cluster = run(scenario, size, seed)

    assert not cluster.logged("node.in_memory_data_dropped", "node.handover_incomplete")


@pytest.mark.parametrize("how", ["together", "in turn"])
def test_the_first_machine_may_return_long_before_the_others(seed: int, how: str) -> None:
    async def scenario(sessions: Sessions) -> None:
        first, *others = sessions.shuffled()
        await sessions.stop(sessions.shuffled(), how)
        await sessions.start([first])
        await sessions.change()
        await sessions.cluster.sleep(4 * SETTINGS.ring.replace_after)
        await sessions.start(others, gap_max=3 * SETTINGS.ring.replace_after)
        await sessions.go_on()

    run(scenario, 3, seed)


@pytest.mark.guarantee("stopping-every-machine", "Late machines")
@pytest.mark.sampled(
    ("size", "absent", "how"),
    [(size, absent, how) for size, absent in [(3, 1), (5, 1), (5, 2)] for how in GAPS],
    2,
)
def test_machines_that_stay_off_delay_the_keys_briefly_and_bring_back_nothing_old(
    seed: int, size: int, absent: int, how: str
) -> None:
    async def scenario(sessions: Sessions) -> None:
        returning, order = sessions.shuffled(), sessions.shuffled()
        # If the last two of five stay off, the ring has to wait, as the next two tests show.
        if set(returning[:absent]) == set(order[-2:]):
            returning.reverse()
        await sessions.stop(order, how)
        await sessions.start(returning[absent:], gap_max=0.0)
        await sessions.go_on(may_lose=absent > 1)

        await sessions.start(returning[:absent])
        await sessions.go_on(may_lose=absent > 1)

    run(scenario, size, seed)


@pytest.mark.guarantee("stopping-every-machine", "Late machines")
def test_the_last_two_of_five_are_awaited_because_they_may_still_be_serving(seed: int) -> None:
    async def scenario(sessions: Sessions) -> None:
        cluster = sessions.cluster
        order = sessions.shuffled()
        first, last = order[:3], order[3:]
        await sessions.stop(first, "in turn")
        cluster.partition(first, last)  # The first three can't tell this from two more stops.
        cluster.departed.clear()
        for number in first:
            await cluster.open(number)
        await cluster.sleep(4 * SETTINGS.ring.replace_after)

        # Only one side serves the keys, so none of its writes is lost.
        await sessions.change(KEYS)
        await sessions.check()
        with pytest.raises(NoQuorumError):
            await cluster[first[0]].kv.bucket("sessions", int).get(KEYS[0])
        cluster.heal()
        sessions.running.extend(first)
        await cluster.ready(60.0)
        await sessions.go_on()

    run(scenario, 5, seed)


@pytest.mark.guarantee("stopping-every-machine", "Late machines")
def test_the_last_two_of_five_stay_off_are_removed_and_bring_back_nothing_old(seed: int) -> None:
    async def scenario(sessions: Sessions) -> None:
        cluster = sessions.cluster
        order = sessions.shuffled()
        absent = [cluster[number].id for number in order[3:]]
        await sessions.stop(order, "in turn")
        await sessions.start(order[:3], gap_max=0.0)
        await cluster.sleep(2 * SETTINGS.ring.replace_after)
        node = cluster[order[0]]
        with pytest.raises(NoQuorumError, match="force-remove"):
            await node.kv.bucket("sessions", int).get(KEYS[0])

        for node_id in absent:
            await node.kv.force_remove(node_id)
        await sessions.go_on(may_lose=True)
        await sessions.start(order[3:])
        await sessions.go_on(may_lose=True)

    run(scenario, 5, seed)


@pytest.mark.guarantee("stopping-every-machine", "Crashes")
@pytest.mark.sampled(("size", "how"), list(product([2, 3, 5], GAPS)), 4)
def test_one_machine_crashes_instead_of_stopping(seed: int, size: int, how: str) -> None:
    async def scenario(sessions: Sessions) -> None:
        order, returning = sessions.shuffled(), sessions.shuffled()
        place = sessions.random.randrange(size)
        await sessions.stop(order[:place], how)
        sessions.crash(order[place])
        if sessions.running:
            await sessions.change()
        await sessions.stop(order[place + 1 :], how)
        await sessions.start(returning)
        # The first of two machines hands everything over, so the second has the only copy.
        await sessions.go_on(may_lose=(size, place) == (2, 1))

    run(scenario, size, seed)


@pytest.mark.sampled(("size", "staying"), [(3, 0), (5, 0), (5, 1)], 2)
def test_a_silent_machine_does_not_keep_the_others_from_saving_their_keys(
    seed: int, size: int, staying: int
) -> None:
    async def scenario(sessions: Sessions) -> None:
        cluster = sessions.cluster
        order = sessions.shuffled()
        if staying:  # The next crash then costs the quorum, but a recipient remains.
            await sessions.stop(order[-2:], "in turn")
        silent, *others = [number for number in order if number in sessions.running]
        cluster.partition([silent], [number for number in order if number != silent])
        sessions.crash(silent)
        began = cluster.now

        await sessions.stop(others[staying:], "together")

        assert cluster.now - began < KILL_AFTER
        cluster.heal()
        await sessions.start([number for number in order if number not in sessions.running])
        await sessions.go_on()

    run(scenario, size, seed)


@pytest.mark.parametrize("silent_one", ["voter", "other"])
def test_one_of_two_machines_saves_its_keys_in_time_if_the_other_is_silent(
    seed: int, silent_one: str
) -> None:
    async def scenario(sessions: Sessions) -> None:
        cluster = sessions.cluster
        silent, stopping = sorted(range(2), key=lambda number: number != cluster.leader())
        if silent_one == "other":
            silent, stopping = stopping, silent
        for _ in range(40):  # The handover of these events stalls too.
            await cluster[stopping].events.topic("photo.taken", bytes).publish(bytes(100_000))
        cluster.partition([silent], [stopping])
        sessions.crash(silent)

        await sessions.stop_or_kill([stopping], KILL_AFTER)
        cluster.heal()
        await sessions.start([silent, stopping])
        await sessions.go_on()

    run(scenario, 2, seed)


@pytest.mark.guarantee("stopping-every-machine", "Saved keys")
@pytest.mark.parametrize("limit", [KILL_AFTER, 30.0, inf])
def test_a_long_handover_keeps_the_keys_whether_it_is_killed_or_finishes(
    seed: int, limit: float
) -> None:
    async def scenario(sessions: Sessions) -> None:
        cluster = sessions.cluster
        photos = {f"photo {number}": bytes(32 * 1024) for number in range(240)}
        await cluster[0].kv.bucket("photos", bytes).put_many(photos)
        stopping = sessions.shuffled()[:2]
        began = cluster.now

        killed = await sessions.stop_or_kill(stopping, limit)

        assert bool(killed) == (limit < inf)
        assert cluster.now - began >= min(limit, 30.0)
        await sessions.start(killed, gap_max=0.0)
        await sessions.go_on()
        bucket = cluster[sessions.running[0]].kv.bucket("photos", bytes)
        assert await bucket.get_many(photos) == photos

    cluster = run(scenario, 5, seed, tune(SETTINGS, kv={"transfer_rate": 64 * 1024}))

    assert not cluster.logged("node.handover_incomplete")


@pytest.mark.parametrize("limit", [30.0, inf])
def test_a_stop_keeps_the_keys_however_long_it_takes_to_replace_a_silent_owner(
    seed: int, limit: float
) -> None:
    async def scenario(sessions: Sessions) -> None:
        cluster = sessions.cluster
        silent, stopping = [each for each in sessions.shuffled() if each != cluster.leader()][:2]
        cluster.partition([silent], [each for each in sessions.running if each != silent])
        sessions.crash(silent)
        began = cluster.now

        killed = await sessions.stop_or_kill([stopping], limit)

        assert cluster.now - began >= 30.0
        await sessions.start(killed)
        await sessions.go_on()

    cluster = run(scenario, 5, seed, tune(SETTINGS, gossip={"suspicion_factor": 40.0}))

    assert not cluster.logged("node.handover_incomplete")


def test_a_machine_that_leaves_for_good_waits_out_a_partition_to_hand_over(seed: int) -> None:
    async def scenario(sessions: Sessions) -> None:
        cluster = sessions.cluster
        voter, other = sorted(range(2), key=lambda number: number != cluster.leader())
        cluster.partition([voter], [other])
        async with trio.open_nursery() as nursery:
            nursery.start_soon(sessions.stop, [voter], "in turn")
            await cluster.sleep(0.001)
            cluster.departed.clear()  # The machine that is cut off can only take it for dead.
            await cluster.sleep(8.0)
            assert not cluster.logged("kv.keys_saved")
            cluster.heal()
        await sessions.go_on()

    run(scenario, 2, seed, SETTINGS.replace(leave_on_stop=True))


def test_a_slot_is_fenced_if_one_owner_has_saved_one_is_silent_and_one_runs(seed: int) -> None:
    async def scenario(sessions: Sessions) -> None:
        cluster = sessions.cluster
        followers = [number for number in sessions.shuffled() if number != cluster.leader()]
        silent, behind, absent = followers[:3]
        sessions.running.remove(silent)
        sessions.running.remove(behind)
        stopping = sessions.shuffled()
        cluster.partition([silent], [behind], stopping)
        await sessions.change(KEYS)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(sessions.stop, stopping, "together")
            await cluster.sleep(0.001)
            cluster.departed.clear()  # The machines that are cut off can only take them for dead.

        cluster.heal()
        cluster.partition([silent], [behind, *stopping])
        sessions.running.append(behind)
        await sessions.start([number for number in stopping if number != absent], gap_max=0.0)
        # The fence also waits until gossip has had the silent owner as dead for `replace_after`.
        await sessions.wait_for_keys(SETTLING + 2 * SETTINGS.ring.replace_after)
        await sessions.go_on(may_lose=True)

        cluster.heal()
        sessions.running.append(silent)
        await sessions.start([absent])
        await cluster.ready(60.0)
        await sessions.go_on(may_lose=True)

    run(scenario, 5, seed)


def test_the_advice_is_to_wait_while_the_ring_waits_for_a_saved_owner(seed: int) -> None:
    async def scenario(sessions: Sessions) -> None:
        cluster = sessions.cluster
        silent, saved = [number for number in sessions.shuffled() if number != cluster.leader()][:2]
        sessions.running.remove(silent)
        cluster.partition([silent], sessions.running)
        await sessions.change(KEYS)
        with suppress(ShutdownError):  # It gives up before the silent owner has been replaced.
            await sessions.stop([saved], "in turn")
        cluster.departed.clear()  # The machine that is cut off can only take it for dead.
        await cluster.sleep(3.0)

        with pytest.raises(NoQuorumError) as waiting:
            await cluster[sessions.running[0]].kv.bucket("sessions", int).get_many(KEYS)
        assert "force-remove" not in str(waiting.value)
        await sessions.go_on(may_lose=True)

    run(scenario, 5, seed, SETTINGS.replace(shutdown={"drain_timeout": 3.0}))


@pytest.mark.guarantee("stopping-every-machine", "Crashes")
@pytest.mark.sampled(("interruption", "size"), list(product(INTERRUPTIONS, [3, 5, 2])), 2)
def test_a_restore_is_interrupted(seed: int, size: int, interruption: str) -> None:
    async def scenario(sessions: Sessions) -> None:
        cluster, random = sessions.cluster, sessions.random
        returning = sessions.shuffled()
        await sessions.stop(sessions.shuffled(), random.choice(list(GAPS)))
        await sessions.start(returning, gap_max=0.0)
        if random.random() < 0.8:  # The restore begins with the election.
            await cluster.wait_until(lambda: bool(cluster[0].statistics().leader), 30.0)
        await cluster.sleep(random.choice((0.0, 0.02, 0.1, 0.3, 1.0, 2.0)) * random.random())
        if random.random() < 0.5:
            await sessions.change()

        hit = sessions.shuffled()[: size if interruption.endswith("all") else 1]
        if interruption.startswith("stop"):
            await sessions.stop(hit, random.choice(list(GAPS)))
        else:
            for number in hit:
                sessions.crash(number)
        await sessions.start(hit)
        await sessions.go_on(may_lose=interruption.startswith("crash"))

    run(scenario, size, seed)


@pytest.mark.guarantee("stopping-every-machine", "Late machines")
@pytest.mark.parametrize("behind", ["keeps running", "stops too"])
def test_a_machine_that_missed_the_last_writes_does_not_bring_old_values_back(
    seed: int, behind: str
) -> None:
    async def scenario(sessions: Sessions) -> None:
        cluster = sessions.cluster
        followers = [number for number in sessions.shuffled() if number != cluster.leader()]
        cut_off, *absent = followers[:3]
        sessions.running.remove(cut_off)
        others = sessions.shuffled()
        cluster.partition([cut_off], others)
        await sessions.change(KEYS)
        await cluster.sleep(sessions.random.choice((0.0, 7.0)))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(sessions.stop, others, "together")
            await cluster.sleep(0.001)
            cluster.departed.clear()  # The machine that is cut off can only take them for dead.
        cluster.heal()
        sessions.running.append(cut_off)
        if behind == "stops too":
            await sessions.stop([cut_off], "together")
            await sessions.start([cut_off])

        await sessions.start([number for number in others if number not in absent], gap_max=0.0)
        await sessions.go_on(may_lose=True)
        await sessions.start(absent)
        await sessions.go_on(may_lose=True)

    run(scenario, 5, seed)


@pytest.mark.guarantee("stopping-every-machine", "Late machines")
@pytest.mark.parametrize("what", ["keys of one", "keys of all", "directory of one"])
@pytest.mark.parametrize("how", ["together", "in turn"])
def test_an_old_copy_brings_back_nothing(seed: int, how: str, what: str) -> None:
    async def scenario(sessions: Sessions) -> None:
        cluster = sessions.cluster
        order = sessions.shuffled()
        await sessions.stop(order, how)
        copied = order if what == "keys of all" else order[-1:]
        disks = [cluster.machines[number].memory_disk for number in copied]
        copies = [(disk.seen(), {n: copy(t) for n, t in disk.tables.items()}) for disk in disks]
        await sessions.start(order)
        await sessions.go_on(are_all_back=True)
        await sessions.change(KEYS)

        returning = sessions.shuffled()
        await sessions.stop(sessions.shuffled(), how)
        for disk, (files, tables) in zip(disks, copies, strict=True):
            if what == "directory of one":
                disk.restore(files)
                cluster.checks.forget_history(unaware=[])
            disk.tables = tables
        await sessions.start(returning)
        await sessions.go_on(may_lose=what == "keys of all")

    run(scenario, 3, seed)
