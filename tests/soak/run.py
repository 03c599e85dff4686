"""Runs the load, the faults and the measurements concurrently."""

from __future__ import annotations

import itertools
import os
import random
import signal
import subprocess
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

from tests.proc.processes import eventually
from tests.soak.cluster import RECOVERY_TIMEOUT, Shop, ShopProcess
from tests.soak.load import Bookkeeper, Customers, RequestFailedError
from tests.soak.records import Fault, Journal, Problem, Sample, Setup
from tests.soak.verdict import SAMPLE_INTERVAL

RECONCILE_INTERVAL = 3.0

FAULT_INTERVAL = 75.0
"""The four faults then repeat every five minutes, so each third of an hour gets the same ones."""


class Faults:
    """Injects one fault at a time, and waits for the cluster to recover from it."""

    def __init__(self, shop: Shop, customers: Customers, journal: Journal) -> None:
        self._shop = shop
        self._customers = customers
        self._journal = journal

    def run(self, seconds: float) -> None:
        faults = itertools.cycle(
            [self._kill_leader, self._restart_all, self._kill_worker, self._kill_follower]
        )
        due = FAULT_INTERVAL / 2
        while due < seconds:
            time.sleep(max(0.0, due - self._journal.now()))
            try:
                self._restart_crashed()
                next(faults)()
            except (AssertionError, OSError, subprocess.TimeoutExpired) as error:
                self._report(str(error))
            due = max(due + FAULT_INTERVAL, self._journal.now())
        time.sleep(max(0.0, seconds - self._journal.now()))
        self._restart_crashed()

    def _report(self, what: str) -> None:
        self._journal.add(Problem(self._journal.now(), what))

    def _record(self, kind: str, victim: str, in_flight: int = 0) -> None:
        self._journal.add(Fault(self._journal.now(), kind, victim, in_flight))

    def _restart_crashed(self) -> None:
        for process in self._shop.all:
            if not process.is_running:
                self._report(f"{process.name} exited with status {process.wait()}")
                process.end()
                process.start()

    def _restart_all(self) -> None:
        for member in self._shop.restartable:
            self._record("member restart", member.name)
            if status := member.terminate(RECOVERY_TIMEOUT):
                self._report(f"{member.name} exited with status {status} after SIGTERM")
            member.start()
            self._shop.wait_until_healthy()
        self._record("gateway reload", self._shop.gateway.name)
        os.kill(self._shop.gateway.pid, signal.SIGHUP)

    def _kill_leader(self) -> None:
        while (leader := self._shop.leader()) is self._shop.steady:
            self._record("leader pause", leader.name)
            self._shop.depose_steady()
            self._shop.wait_until_healthy()
        self._kill("leader kill", leader)

    def _kill_follower(self) -> None:
        leader = self._shop.leader()
        followers = [member for member in self._shop.restartable if member is not leader]
        self._kill("follower kill", random.choice(followers))

    def _kill(self, kind: str, member: ShopProcess) -> None:
        self._record(kind, member.name, self._customers.interrupt(member.kill))
        member.start()
        self._shop.wait_until_healthy()

    def _kill_worker(self) -> None:
        gateway = self._shop.gateway
        pid = random.choice(eventually(gateway.workers, "the gateway has a worker"))
        with suppress(ProcessLookupError):  # It may have just been recycled.
            kill = partial(os.kill, pid, signal.SIGKILL)
            self._record("worker kill", gateway.name, self._customers.interrupt(kill))


def soak(setup: Setup, samples: Path, port: int) -> None:
    """Run the shop next to the file `samples`, and append the records of the run to that file."""
    shop = Shop(samples.parent / "shop", port)
    shop.gateway.log.parent.mkdir()
    customers, bookkeeper = Customers(shop.gateway), Bookkeeper(shop.steady)
    stopping = threading.Event()

    def is_serving() -> bool:
        with suppress(OSError, RequestFailedError):
            return bool(customers.request("/products"))
        return False

    def sample() -> None:
        usage = {process.name: process.usage() for process in shop.all}
        workers = shop.gateway.workers()
        outcomes = [customers.outcomes.popleft() for _ in range(len(customers.outcomes))]
        latencies = [latency for latency, _ in outcomes]
        errors = [error for _, error in outcomes if error]
        journal.add(Sample(journal.now(), usage, latencies, errors, workers))

    def repeat(measurement: Callable[[], object], interval: float) -> None:
        while not stopping.wait(interval):
            try:
                measurement()
            except (
                Exception
            ) as error:  # Faults break measurements too. The verdict notices lasting gaps.
                print(
                    f"{journal.now():.0f} s: will retry {measurement.__name__}: {error!r}",
                    flush=True,
                )

    try:
        for member in shop.members:
            member.start()
        shop.wait_until_healthy()
        bookkeeper.open_shop()
        shop.gateway.start()
        eventually(is_serving, "the gateway serves requests", timeout=RECOVERY_TIMEOUT)
        customers.sign_up()

        journal = Journal(samples)
        journal.add(setup)
        jobs: list[Callable[[], None]] = [
            partial(customers.run, setup.rate, stopping),
            partial(repeat, sample, SAMPLE_INTERVAL),
            partial(repeat, bookkeeper.reconcile, RECONCILE_INTERVAL),
        ]
        threads = [threading.Thread(target=job, daemon=True) for job in jobs]
        for thread in threads:
            thread.start()
        Faults(shop, customers, journal).run(60 * setup.minutes)
        stopping.set()
        for thread in threads:
            thread.join()
        customers.close()
        sample()

        with suppress(AssertionError):  # The books show what is missing.
            eventually(bookkeeper.reconcile, "all orders are settled", timeout=RECOVERY_TIMEOUT)
        books = partial(bookkeeper.books, customers)
        journal.add(eventually(books, "the books can be read", timeout=RECOVERY_TIMEOUT))
    finally:
        stopping.set()
        shop.end()
