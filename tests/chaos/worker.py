"""A process that runs a node and its workload, under trio or asyncio.

    python -m tests.chaos.worker CONFIG

CONFIG is a `WorkerConfig` as JSON. On SIGTERM the node drains and stops. Commands arrive on
standard input. All but `write` take the arguments DEADLINE and MORE, and print one line, which is
empty on success:

    ready     wait until the readiness probe passes
    check     print the operations that fail at DEADLINE, or the replicas missing MORE seconds later
    stop      stop the workload
    audit     wait until all events are handled, and record those that are retained
    write     fill the log, so that the disks need more space
"""

from __future__ import annotations

import os
import signal
import sys
from pathlib import Path
from random import Random
from time import monotonic
from typing import Any, Literal

import anyio
import anyio.abc
import msgspec

import microos
import microos.aio
from microos.errors import NoQuorumError
from tests.chaos.clients import Clients, work
from tests.chaos.history import Recorder

POLL_INTERVAL = 0.1


class WorkerConfig(msgspec.Struct, kw_only=True):
    """The parameters of a worker."""

    number: int
    nodes: int
    """Number of nodes in the cluster."""
    starts: int
    """How many times this node has been started, including this time."""
    backend: Literal["trio", "asyncio"]
    store: int
    """See `Clients`."""
    seed: int
    history: str
    settings: dict[str, Any]


def main() -> None:
    start = msgspec.json.decode(sys.argv[1], type=WorkerConfig)
    with Path(start.history).open("ab", buffering=0) as file:
        recorder = Recorder(file, f"n{start.number}.{start.starts}")
        anyio.run(live, start, recorder, backend=start.backend)


async def live(start: WorkerConfig, recorder: Recorder) -> None:
    """Run the node and its workload until SIGTERM."""
    settings = microos.Settings.load(**start.settings)
    random = Random(f"{start.seed} {start.number} {start.starts}")
    open_node = microos.open if start.backend == "trio" else microos.aio.open
    with anyio.open_signal_receiver(signal.SIGTERM) as signals:
        async with (
            open_node(work(recorder), settings=settings) as node,
            anyio.create_task_group() as tasks,
        ):
            clients = Clients(node, recorder, random, start.store)
            tasks.start_soon(clients.watch_clock)
            tasks.start_soon(clients.run)
            tasks.start_soon(listen, start, node, clients, tasks)
            tasks.start_soon(fail, node)
            await anext(signals)
            tasks.cancel_scope.cancel()


async def listen(
    start: WorkerConfig, node: microos.Node, clients: Clients, tasks: anyio.abc.TaskGroup
) -> None:
    """Handle the commands on standard input."""
    while True:
        await anyio.wait_readable(sys.stdin.fileno())
        for line in os.read(sys.stdin.fileno(), 4096).decode().splitlines():
            command, *numbers = line.split()
            if command == "write":
                tasks.start_soon(clients.fill_log)
            else:
                deadline, more = map(float, numbers)
                print(await execute(command, start, node, clients, deadline, more), flush=True)


async def execute(
    command: str,
    start: WorkerConfig,
    node: microos.Node,
    clients: Clients,
    deadline: float,
    more: float,
) -> str:
    """Run a command and return what went wrong, or an empty string."""
    match command:
        case "ready":
            return await readiness(node, deadline + more)
        case "check":
            problem = await failures(start, node, clients, deadline)
            return problem or (
                ""
                if "client" in start.settings
                else await missing_redundancy(node, deadline + more)
            )
        case "stop":
            await clients.stop()
            return ""
        case _:
            while lag := await clients.lag():
                if monotonic() > deadline:
                    break
                await anyio.sleep(POLL_INTERVAL)
            await clients.audit()
            return f"the consumer group lags by {lag} events" if lag else ""


async def readiness(node: microos.Node, deadline: float) -> str:
    """Wait until the node is ready, or return the reason why it isn't by the deadline."""
    try:
        await node.wait_ready(max(0.0, deadline - monotonic()))
    except NoQuorumError as error:
        return str(error)
    return ""


async def failures(
    start: WorkerConfig, node: microos.Node, clients: Clients, deadline: float
) -> str:
    """Return the operations that still fail at the deadline."""
    if reason := await readiness(node, deadline):
        return reason
    failed = await clients.check(start.number, start.nodes, deadline)
    return "; ".join(f"{operation.kind} {operation.key}: {operation.error}" for operation in failed)


async def missing_redundancy(node: microos.Node, deadline: float) -> str:
    """Wait until the cluster can tolerate the loss of any one node, or return why it can't."""
    while True:
        slots = node.kv.statistics().under_replicated
        voters = node.statistics().voters_may_fail
        if (slots == 0 and voters > 0) or monotonic() > deadline:
            break
        await anyio.sleep(POLL_INTERVAL)
    if slots:
        return f"{slots} slots lack a replica"
    return "" if voters else "the cluster can't tolerate a voter failure"


async def fail(node: microos.Node) -> None:
    sys.exit(f"the node has failed: {await node.wait_failed()}")


if __name__ == "__main__":
    main()
