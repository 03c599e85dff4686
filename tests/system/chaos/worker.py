"""A process that runs a node and its workload, under trio or asyncio.

    python -m tests.system.chaos.worker CONFIG

CONFIG is a `WorkerConfig` as JSON. On SIGTERM the node drains and stops. Each line on standard
input is a `Request`, which is answered with a `Response` on standard output:

    ready         wait until the readiness endpoint passes
    operations    retry every kind of operation until it succeeds
    redundancy    wait until the cluster can lose a node
    fill_log      write enough that the disks need more space
    stop          stop the workload
    events        record the events that are retained
    consumers     wait until the consumer group has no lag
    tasks         wait for the results of tasks, and record them
"""

import os
import signal
import sys
from random import Random
from time import monotonic
from typing import Any, Literal

import anyio
import anyio.abc
import msgspec

import microos
import microos.aio
from microos.errors import MicroosError, UnavailableError
from tests.system.chaos.clients import Clients
from tests.system.chaos.service import recorder, work

POLL_INTERVAL = 0.1

Command = Literal[
    "ready", "operations", "redundancy", "fill_log", "stop", "events", "consumers", "tasks"
]


class WorkerConfig(msgspec.Struct, kw_only=True):
    """The parameters of a worker."""

    number: int
    workers: int
    """Number of workers in the cluster."""
    backend: Literal["trio", "asyncio"]
    store: int
    """See `Clients`."""
    seed: str
    settings: dict[str, Any]


class Request(msgspec.Struct):
    number: int
    command: Command
    deadline: float
    """When to give up, on the machine's monotonic clock."""
    task_ids: list[str]


class Response(msgspec.Struct):
    number: int
    """That of the request, because a response may arrive after the harness has stopped waiting."""
    problem: str
    """Empty on success."""


def main() -> None:
    config = msgspec.json.decode(sys.argv[1], type=WorkerConfig)
    recorder()  # Create it before the threads of `def` handlers could each create their own.
    anyio.run(live, config, backend=config.backend)


async def live(config: WorkerConfig) -> None:
    """Run the node and its workload until SIGTERM."""
    settings = microos.Settings.load(**config.settings)
    open_node = microos.open if config.backend == "trio" else microos.aio.open
    with anyio.open_signal_receiver(signal.SIGTERM) as signals:
        async with open_node(work, settings=settings) as node, anyio.create_task_group() as tasks:
            clients = Clients(node, recorder(), Random(config.seed), config.store)
            tasks.start_soon(clients.watch_clock)
            tasks.start_soon(clients.adapt_load)
            tasks.start_soon(clients.run)
            tasks.start_soon(listen, config, node, clients, tasks)
            tasks.start_soon(exit_on_failure, node)
            await anext(signals)
            tasks.cancel_scope.cancel()


async def listen(
    config: WorkerConfig, node: microos.Node, clients: Clients, tasks: anyio.abc.TaskGroup
) -> None:
    """Handle the requests on standard input concurrently, so that none holds up the next."""
    unfinished = b""
    while True:
        await anyio.wait_readable(sys.stdin.fileno())
        *lines, unfinished = (unfinished + os.read(sys.stdin.fileno(), 65536)).split(b"\n")
        for line in lines:
            request = msgspec.json.decode(line, type=Request)
            tasks.start_soon(respond, request, config, node, clients)


async def respond(
    request: Request, config: WorkerConfig, node: microos.Node, clients: Clients
) -> None:
    problem = ""
    try:
        await execute(request, config, node, clients)
    except MicroosError as error:
        problem = f"{type(error).__name__}: {error}"
    print(msgspec.json.encode(Response(request.number, problem)).decode(), flush=True)


async def execute(
    request: Request, config: WorkerConfig, node: microos.Node, clients: Clients
) -> None:
    """Run a command, and raise a `MicroosError` if it hasn't succeeded by its deadline."""
    deadline = request.deadline
    match request.command:
        case "ready":
            await node.wait_ready(max(0.0, deadline - monotonic()))
        case "operations":
            await node.wait_ready(max(0.0, deadline - monotonic()))
            await clients.check(config.number, config.workers, deadline)
        case "redundancy":
            while problem := missing_redundancy(node):
                if monotonic() > deadline:
                    raise UnavailableError(problem)
                await anyio.sleep(POLL_INTERVAL)
        case "fill_log":
            await clients.fill_log()
        case "stop":
            await clients.stop()
        case "events":
            await clients.audit_events(deadline)
        case "consumers":
            await clients.wait_for_consumers(deadline)
        case "tasks":
            await clients.audit_tasks(request.task_ids, deadline)


def missing_redundancy(node: microos.Node) -> str:
    """Return why the cluster can't tolerate the loss of any one node, or an empty string."""
    if slots := node.kv.statistics().under_replicated:
        return f"{slots} slots lack a replica"
    if not node.statistics().voters_may_fail:
        return "the cluster can't tolerate a voter failure"
    return ""


async def exit_on_failure(node: microos.Node) -> None:
    sys.exit(f"the node has failed: {await node.wait_failed()}")


if __name__ == "__main__":
    main()
