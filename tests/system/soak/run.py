"""Runs the load, the faults and the measurements concurrently."""

import itertools
import os
import random
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path

from microos.errors import MicroosError, OverloadedError, UncertainError
from tests.support import resource_usage as system
from tests.support.processes import eventually, persistently
from tests.system.soak import load, probe
from tests.system.soak.cluster import POLL_INTERVAL, RECOVERY_TIMEOUT, Server, Shop
from tests.system.soak.load import Bookkeeper, Customers, RequestFailedError
from tests.system.soak.records import (
    CANARY_VERSION,
    SAMPLE_INTERVAL,
    Fault,
    Journal,
    Leak,
    Problem,
    Recovery,
    Rest,
    Sample,
    Setup,
)
from tests.system.soak.verdict import CYCLE, rest_times

RECONCILE_INTERVAL = 3.0

FAULT_INTERVAL = CYCLE / 4
"""Seconds from one of the four faults to the next."""

CANARY_INTERVAL = 1800.0
CANARY_SHARE = 0.2

CALLS_AFTER_ROLLBACK = 50
"""If the canary still had its share, it would almost certainly get one of this many calls."""

FINISH_TIMEOUT = 600.0
"""Seconds for the work that remains after the load, which may include a backlog of long tasks."""

REST_TIME = 120.0
"""Seconds that a rest takes, unless the shop needs unusually long to finish its work.

Results and events expire throughout a rest, so only rests of the same length can be compared.
"""

READINGS = 3
"""How often each process is measured at the end of a rest."""

DRAIN_TIME = 1.0
"""Seconds between taking a server out of the load balancer and stopping it."""


class Faults:
    """Injects one fault at a time, and waits for the cluster to recover from it."""

    def __init__(self, shop: Shop, customers: Customers, journal: Journal) -> None:
        self._shop = shop
        self._customers = customers
        self._journal = journal
        # Restarts would hide a leak, so these two of the steady server's workers are left alone.
        self.spared = set(shop.steady.workers()[:2])
        self._canary_due = 0.0
        self._faults = itertools.cycle(
            [self._kill_leader, self._restart_all, self._kill_workers, self._kill_follower]
        )
        self._due = FAULT_INTERVAL / 2

    def run_until(self, seconds: float) -> None:
        while max(self._due, self._journal.now()) < seconds:
            time.sleep(max(0.0, self._due - self._journal.now()))
            try:
                self._restart_crashed()
                next(self._faults)()
                if self._journal.now() >= self._canary_due:
                    self._canary_due += CANARY_INTERVAL
                    self._release_canary()
            except (AssertionError, MicroosError, OSError, subprocess.TimeoutExpired) as error:
                self._report(str(error))
            self._due += FAULT_INTERVAL
        time.sleep(max(0.0, seconds - self._journal.now()))
        self._restart_crashed()

    def _report(self, what: str) -> None:
        self._journal.add(Problem(self._journal.now(), what))

    def _record(self, kind: str, victim: str) -> None:
        self._journal.add(Fault(self._journal.now(), kind, victim))

    def _interrupt(self, kind: str, server: Server, kill: Callable[[], None]) -> None:
        began = self._journal.now()  # Requests fail before `kill` returns.
        self._journal.add(Fault(began, kind, server.name, self._customers.interrupt(kill)))

    def _recover(self) -> None:
        self._shop.wait_until_healthy()
        self._journal.add(Recovery(self._journal.now()))

    def _release_canary(self) -> None:
        steady = self._shop.steady
        canary = self._shop.canary

        def split(shares: dict[str, float]) -> None:
            route = partial(steady.ask, "route", service="stock", shares=shares)
            persistently(route, "the traffic split is stored")

        def is_rolled_back() -> bool:
            return [each["share"] for each in steady.ask("routes", service="stock")] == ["0%"]

        def is_served() -> bool:
            """Repeat a call that is shed or late. The canary would have raised its error."""
            deadline = time.monotonic() + RECOVERY_TIMEOUT
            while time.monotonic() < deadline:
                with suppress(OverloadedError, UncertainError):
                    return bool(steady.ask("call", endpoint="stock.products"))
                time.sleep(POLL_INTERVAL)
            return False

        def is_avoided() -> bool:
            return all(is_served() for _ in range(CALLS_AFTER_ROLLBACK))

        self._record("bad canary", canary.name)
        split({CANARY_VERSION: CANARY_SHARE})
        canary.start()
        try:
            eventually(is_rolled_back, "the canary is rolled back", timeout=RECOVERY_TIMEOUT)
            self._record("canary rollback", canary.name)
            eventually(is_avoided, "the canary gets no more calls")
            canary.terminate(RECOVERY_TIMEOUT)
        finally:
            canary.end()
        self._recover()
        split({})

    def _restart_crashed(self) -> None:
        for server in self._shop.all:
            if not server.is_running:
                self._report(f"{server.name} exited with status {server.wait()}")
                server.end()
                self._start(server)

    def _start(self, server: Server) -> None:
        server.start()
        server.is_draining = False
        self._recover()

    def _restart_all(self) -> None:
        for server in self._shop.restartable:
            self._record("server restart", server.name)
            server.is_draining = True
            time.sleep(DRAIN_TIME)
            if status := server.terminate(RECOVERY_TIMEOUT):
                self._report(f"{server.name} exited with status {status} after SIGTERM")
            self._start(server)

        self._record("worker restart", self._shop.steady.name)
        pid = self._expendable_worker()
        os.kill(pid, signal.SIGTERM)
        self._wait_until_replaced(self._shop.steady, {pid})

        reloaded = random.choice(self._shop.restartable)
        self._record("server reload", reloaded.name)
        old_workers = set(reloaded.workers())
        os.kill(reloaded.pid, signal.SIGHUP)
        self._wait_until_replaced(reloaded, old_workers)

    def _kill_leader(self) -> None:
        while (leader := self._shop.leader()) is self._shop.steady:
            self._record("leader pause", leader.name)
            self._shop.depose_steady()
            self._recover()
        self._kill("leader kill", leader)

    def _kill_follower(self) -> None:
        leader = self._shop.leader()
        followers = [server for server in self._shop.restartable if server is not leader]
        self._kill("follower kill", random.choice(followers))

    def _kill(self, kind: str, server: Server) -> None:
        """Kill a server with all of its workers, as if its machine had crashed."""
        self._interrupt(kind, server, server.kill)
        self._start(server)

    def _kill_workers(self) -> None:
        """Kill a sibling of the spared workers, and another server's agent and task runner."""
        self._kill_worker("worker kill", self._shop.steady, self._expendable_worker())
        server = random.choice(self._shop.restartable)
        agent_pid = eventually(server.agent_pid, "an agent holds the directory")
        assert agent_pid is not None
        self._kill_worker("agent kill", server, agent_pid)
        runners = eventually(server.runners, "a task runner is running", timeout=RECOVERY_TIMEOUT)
        self._kill_worker("runner kill", server, runners[0])

    def _kill_worker(self, kind: str, server: Server, pid: int) -> None:
        with suppress(ProcessLookupError):  # It may have just been recycled.
            kill = partial(os.kill, pid, signal.SIGKILL)
            self._interrupt(kind, server, kill)
        self._wait_until_replaced(server, {pid})

    def _wait_until_replaced(self, server: Server, pids: set[int]) -> None:
        def are_gone() -> bool:
            time.sleep(0.5)  # Each check reads all of /proc.
            return pids.isdisjoint(server.workers())

        eventually(are_gone, "the old workers have exited", timeout=RECOVERY_TIMEOUT)
        self._recover()

    def _expendable_worker(self) -> int:
        def expendable() -> set[int]:
            return set(self._shop.steady.workers()) - self.spared

        return eventually(expendable, "the steady server has a third worker").pop()


def soak(setup: Setup, samples: Path, port: int, shop_cores: Sequence[int]) -> None:
    """Run the shop next to the file `samples`, and append the records of the run to that file."""
    shop = Shop(samples.parent / "shop", port, shop_cores)
    shop.logs.mkdir(parents=True)
    shop.sent_mails.touch()
    shop.exports.touch()
    shop.steady.probes.mkdir()
    journal = Journal(samples)
    customers = Customers(shop.all, journal)
    bookkeeper = Bookkeeper(shop, customers, journal)
    stopping = threading.Event()
    job_locks: list[threading.Lock] = []

    def is_serving() -> bool:
        with suppress(OSError, RequestFailedError):
            return bool(customers.request("GET", "/products"))
        return False

    def sample() -> None:
        processes = [usage for server in shop.all for usage in server.usage()]
        disk = {server.name: system.size_of(server.data) for server in shop.all}
        logged = system.size_of(shop.logs)
        outcomes = [customers.outcomes.popleft() for _ in range(len(customers.outcomes))]
        latencies = [latency for latency, _ in outcomes]
        errors = [error for _, error in outcomes if error]
        calibration = system.time_fixed_loop()
        journal.add(Sample(journal.now(), processes, disk, logged, latencies, errors, calibration))

    def repeat(job: Callable[[], object], interval: float) -> None:
        job_locks.append(lock := threading.Lock())
        while journal.wait_until(journal.now() + interval, stopping):
            try:
                with lock:
                    job()
            except Exception as error:
                # Faults break measurements too. The verdict notices lasting gaps.
                print(
                    f"{journal.now():.0f} s: will retry {job.__name__}: {error!r}",
                    flush=True,
                )

    def rest() -> None:
        """Pause the load, let the shop finish its work, and measure what it still holds."""
        began = time.monotonic()
        with journal.clock_stopped(), ExitStack() as stack:
            for lock in job_locks:  # Two bookkeepers must not settle the same reservation.
                stack.enter_context(lock)
            try:
                eventually(has_caught_up, "the shop has no work left", timeout=FINISH_TIMEOUT)
            except AssertionError as error:
                journal.add(Problem(journal.now(), str(error)))
                return
            stack.enter_context(probe.quiet(shop.steady.probes))
            # Once the agent's probe has noticed the quiet, the next commit leads to a snapshot.
            time.sleep(1.5 * SAMPLE_INTERVAL)
            commit = partial(shop.steady.ask, "config.set", path="soak.rest", value=journal.now())
            persistently(commit, "the log takes a commit")
            time.sleep(max(0.0, began + REST_TIME - READINGS * SAMPLE_INTERVAL - time.monotonic()))
            readings = []
            for _ in range(READINGS):
                time.sleep(SAMPLE_INTERVAL)
                readings += shop.steady.usage()
            journal.add(Rest(journal.now(), round(time.monotonic() - began, 1), readings))

    def has_caught_up() -> bool:
        time.sleep(RECONCILE_INTERVAL)
        return bookkeeper.catch_up()

    try:
        for server in shop.all:
            server.start()
        shop.wait_until_healthy()
        for server in shop.all:
            eventually(server.runners, "the task runner has started", timeout=RECOVERY_TIMEOUT)
        bookkeeper.open_shop()
        eventually(is_serving, "the shop serves requests", timeout=RECOVERY_TIMEOUT)
        customers.sign_up()

        journal.add(setup)
        journal.start_clock()
        jobs: list[Callable[[], None]] = [
            partial(customers.run, setup.rate, stopping),
            partial(repeat, customers.send_checkout, load.CHECKOUT_INTERVAL),
            partial(repeat, customers.send_note, load.NOTE_INTERVAL),
            partial(repeat, customers.send_export, load.EXPORT_INTERVAL),
            partial(repeat, sample, SAMPLE_INTERVAL),
            partial(repeat, bookkeeper.reconcile, RECONCILE_INTERVAL),
            partial(repeat, bookkeeper.settle_checkouts, RECONCILE_INTERVAL),
            partial(repeat, bookkeeper.read_notes, SAMPLE_INTERVAL),
        ]
        threads = [threading.Thread(target=job, daemon=True) for job in jobs]
        for thread in threads:
            thread.start()
        faults = Faults(shop, customers, journal)
        if setup.has_leak:
            pid = min(faults.spared)
            probe.plant_leak(shop.steady.probes, pid)
            journal.add(Leak(pid))
        for due in rest_times(setup):
            faults.run_until(due)
            rest()
        faults.run_until(60 * setup.minutes)
        stopping.set()
        for thread in threads:
            thread.join()
        customers.close()
        sample()

        with suppress(AssertionError):  # The books show what is missing.
            eventually(bookkeeper.finish, "all work is settled", timeout=FINISH_TIMEOUT)
        journal.add(eventually(bookkeeper.books, "the books can be read", timeout=RECOVERY_TIMEOUT))
    finally:
        stopping.set()
        shop.end()
