"""Injects faults into a cluster, waits for it to recover, and audits it at the end.

A fault is a context manager, and lasts while its block runs. The guarantees cover one failure at a
time, so a recovery that is merely slow is waited for, and after one that fails, no fault begins and
no disk is wiped. Otherwise the harness itself would destroy data, and blame microos for it.
"""

import signal
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import ExitStack, asynccontextmanager
from functools import partial
from time import monotonic

import trio

from microos.errors import UnavailableError
from tests.system.chaos.bridge import Bridge
from tests.system.chaos.history import Kind, read_history
from tests.system.chaos.machine import Machine, Run, Worker
from tests.system.chaos.plan import Fault
from tests.system.chaos.worker import Command

RECOVERY = 30.0
"""Seconds after the faults end by which all operations should work again."""

REPLACEMENT = 60.0
"""Seconds within which lost replicas and voters should then be replaced."""

PATIENCE = 180.0
"""Seconds after which a step of a recovery or of the audit has failed, rather than being slow."""

RESPONSE_MARGIN = 40.0
"""Seconds beyond `PATIENCE` in which a worker can finish its last attempts and say what failed."""

PAUSE = 2.0
"""Fault-free seconds before each round."""

LOSS = 20
"""Percentage of packets that the `loss` fault drops."""


class Cluster:
    """The machines under test."""

    def __init__(self, run: Run, bridge: Bridge, machines: Sequence[Machine]) -> None:
        self._run = run
        self._bridge = bridge
        self._machines = machines
        self._workers = _workers_of(machines)

    async def exercise(self, rounds: Iterable[Sequence[Fault]], seconds: float) -> None:
        """Start the cluster, inject rounds of faults for some seconds, and audit the result."""
        await _start(self._machines)
        await self._require("recover", self._workers, "ready", REPLACEMENT)
        await self._recover()
        start = trio.current_time()
        for faults in rounds:
            await trio.sleep(PAUSE)
            elapsed = trio.current_time() - start
            if self._run.has_failed:
                print("the cluster has failed to recover, so no more faults follow", flush=True)
                break
            if elapsed > seconds:
                break
            print(f"{elapsed:6.1f} s  {', '.join(map(str, faults))}", flush=True)
            async with trio.open_nursery() as nursery:
                for fault in faults:
                    nursery.start_soon(self._inject, fault)
            await self._recover()
        await self._audit()
        await _kill(self._machines)

    async def _inject(self, fault: Fault) -> None:
        """Inject a fault, and undo it when its duration is over."""
        await trio.sleep(fault.after)
        if self._run.has_failed:
            return
        with self._run.recorder.attempt("fault", "faults", value=str(fault)):
            async with self._fault(fault):
                await trio.sleep(fault.seconds)

    @asynccontextmanager
    async def _fault(self, fault: Fault) -> AsyncIterator[None]:
        machines = [self._machines[number] for number in fault.machines]
        others = [machine for machine in self._machines if machine not in machines]
        with ExitStack() as stack:
            match fault.kind:
                case "split":
                    stack.enter_context(self._bridge.dropping(_between(machines, others)))
                case "deaf":
                    stack.enter_context(self._bridge.dropping(_from_to(others, machines)))
                case "bridge":
                    stack.enter_context(self._bridge.dropping(_between(machines[1:], others)))
                case "loss":
                    stack.enter_context(self._bridge.dropping(f"numgen random mod 100 < {LOSS}"))
                case "pause":
                    for machine in machines:
                        stack.enter_context(machine.paused())
                case "pause_agent":
                    for machine in machines:
                        stack.enter_context(machine.paused_agent())
                case "clock":
                    for machine in machines:
                        stack.enter_context(machine.wrong_clock(fault.clock_step))
                case "disk":
                    for machine in machines:
                        stack.enter_context(machine.full_disk())
                    # A node notices the full disk only when its log needs a new segment.
                    await others[0].workers[0].send("fill_log", monotonic())
                case "rollout":
                    await self._roll_out(machines)
                case _:
                    await self._terminate(fault.kind, machines)
                    yield
                    await _start(machines)
                    return
            yield

    async def _terminate(self, kind: str, machines: Sequence[Machine]) -> None:
        workers = _workers_of(machines)
        match kind:
            case "kill":
                await _kill(machines)
            case "replace":
                await _kill(machines)
                machines[0].lose_data()
            case "outage":
                # Keys include the generation of the store, so the clients must restart too.
                await _kill(machines)
                self._run.store += 1
            case "restart":
                await _end(workers, signal.SIGTERM)
            case "scale_in":
                await _end(workers, signal.SIGTERM, must_succeed=True)
            case "kill_worker":
                await workers[0].end(signal.SIGKILL)
            case "stop_worker":
                await workers[-1].end(signal.SIGTERM)
            case "kill_agent":
                machines[0].kill_agent()
            case _:
                raise ValueError(f"unknown kind of fault: {kind}")

    async def _roll_out(self, machines: Sequence[Machine]) -> None:
        for machine in machines:
            await _end(machine.workers, signal.SIGTERM, must_succeed=True)
            if not self._run.topology.keeps_disks:
                machine.lose_data()
            await machine.start()
            await self._require("recover", machine.workers, "ready", REPLACEMENT)
            if self._run.has_failed:
                return

    async def _recover(self) -> None:
        """Wait until operations succeed, and the cluster can survive the next fault."""
        members = _workers_of([machine for machine in self._machines if machine.is_member])
        if not self._run.has_failed:
            await self._require("recover", self._workers, "operations", RECOVERY)
        if not self._run.has_failed:
            await self._require("recover", members, "redundancy", REPLACEMENT)
        if not self._run.has_failed:
            self._run.recorder.record("healthy", "cluster")

    async def _audit(self) -> None:
        """Stop the workload, and record what has become of its events and tasks."""
        await _start(self._machines)  # After a failure, the audit may still find lost data.
        await self._require("audit", self._workers, "stop", REPLACEMENT)
        task_ids = {
            operation.key: None
            for operation in read_history(self._run.history)
            if operation.kind == "enqueue" and operation.outcome == "ok"
        }
        auditors = self._workers[:1]
        await self._require("audit", auditors, "events", RECOVERY)
        await self._require("audit", auditors, "consumers", RECOVERY)
        await self._require("audit", auditors, "tasks", REPLACEMENT, list(task_ids))

    async def _require(
        self,
        kind: Kind,
        workers: Sequence[Worker],
        command: Command,
        limit: float,
        task_ids: Sequence[str] = (),
    ) -> None:
        """Run a command on several workers, and record whether it succeeded within `limit`."""

        async def require(worker: Worker) -> None:
            key = f"{command}/{worker.name}"
            with self._run.recorder.attempt(kind, key, timeout=limit):
                problem = "the worker didn't respond"
                with trio.move_on_after(PATIENCE + RESPONSE_MARGIN):
                    problem = await worker.request(command, monotonic() + PATIENCE, task_ids)
                if problem:
                    self._run.has_failed = True
                    raise UnavailableError(problem)

        async with trio.open_nursery() as nursery:
            for worker in workers:
                nursery.start_soon(require, worker)


async def _start(machines: Sequence[Machine]) -> None:
    for machine in machines:
        await machine.start()


async def _kill(machines: Sequence[Machine]) -> None:
    async with trio.open_nursery() as nursery:
        for machine in machines:
            nursery.start_soon(machine.kill)


async def _end(
    workers: Sequence[Worker], number: signal.Signals, *, must_succeed: bool = False
) -> None:
    """Signal several workers concurrently, and wait for them to exit."""
    async with trio.open_nursery() as nursery:
        for worker in workers:
            nursery.start_soon(partial(worker.end, number, must_succeed=must_succeed))


def _workers_of(machines: Sequence[Machine]) -> list[Worker]:
    return [worker for machine in machines for worker in machine.workers]


def _from_to(senders: Sequence[Machine], receivers: Sequence[Machine]) -> str:
    """Return an nftables expression that matches the packets from `senders` to `receivers`."""
    return f"iifname . oifname {{ {_pairs(senders, receivers)} }}"


def _between(some: Sequence[Machine], others: Sequence[Machine]) -> str:
    """Like `_from_to`, but in both directions."""
    return f"iifname . oifname {{ {_pairs(some, others)}, {_pairs(others, some)} }}"


def _pairs(senders: Sequence[Machine], receivers: Sequence[Machine]) -> str:
    return ", ".join(f"{one.name} . {other.name}" for one in senders for other in receivers)
