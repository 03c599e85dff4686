"""The goodput of a service at three times its capacity and afterward, beside gRPC.

    python benchmarks/overloaded_calls.py [--side microos|grpc] [--quick | --save] [CASE...]

| workload | each call needs 5 ms of |
|---|---|
| `async` | CPU time in an `async def` handler |
| `def` | CPU time in a `def` handler |
| `pool` | the instance's only database connection |
| `chain` | CPU time, half of it in a second service that the first one calls |
| `idempotent` | CPU time, as in `async`, but microos may retry and hedge the call |

`bursts` is the opposite test: work that an idle service can finish in time must all succeed.

There is one caller, one instance and a timeout of one second, unless the case names a variant, as
in `chain.20_callers`:

| variant | difference |
|---|---|
| `default_timeout` | microos's default of five seconds, which gRPC gets too |
| `20_callers` | 20 nodes or channels in one process, each with its own connections |
| `3_instances` | three processes for each service, on the same core; gRPC uses round robin |

By default, only `async` and `chain` run in their variants. A case takes about 35 seconds on each
side. `_goodput.py` explains the method.
"""

import asyncio
import logging
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, asynccontextmanager
from contextvars import ContextVar
from functools import cache, partial
from importlib import import_module
from inspect import iscoroutinefunction
from itertools import cycle
from pathlib import Path
from typing import Any, NamedTuple

sys.path.append(str(Path(__file__).parents[1]))  # For `tests`.

import _goodput
import _harness
from _goodput import OK, OURS, Phase, Row, Trial
from _harness import HOST

import microos
import microos.aio
from tests.support.processes import free_port
from tests.support.resource_usage import confined_to

WORK = 0.005

PEAK_GOALS = {"async": 0.85, "def": 0.9, "pool": 0.9, "chain": 0.85, "idempotent": 0.85}
RECOVERY_GOAL = 0.98
WORKLOADS = [*PEAK_GOALS, "bursts"]

LATENESS_MAX = 1.05
"""A response is in time within this multiple of the timeout, counted from when its call was due."""

START_TIMEOUT = 120.0

Call = Callable[[str], Awaitable[object]]
"""Calls the front service's handler with this name."""


class Variant(NamedTuple):
    timeout: float = 1.0
    callers: int = 1
    instances: int = 1


VARIANTS = {
    "default_timeout": Variant(timeout=microos.Settings.local().rpc.timeout),
    "20_callers": Variant(callers=20),
    "3_instances": Variant(instances=3),
}


def compute(seconds: float) -> None:
    until = time.thread_time() + seconds
    while time.thread_time() < until:
        pass


def handlers(call_back: Callable[[], Awaitable[object]], timeout: float) -> list[Callable[[], Any]]:
    """Return the handlers, which are the same on both sides."""
    connection = asyncio.Semaphore(1)

    async def handle_async() -> None:
        compute(WORK)

    def handle_def() -> None:
        compute(WORK)

    async def handle_pool() -> None:
        async with connection:
            await asyncio.sleep(WORK)

    async def handle_chain() -> None:
        compute(WORK / 2)
        await call_back()

    async def handle_rest() -> None:
        compute(WORK / 2)

    async def handle_idempotent() -> None:
        compute(WORK)

    async def handle_quick() -> None:
        await asyncio.sleep(0.05)

    async def handle_slow() -> None:
        await asyncio.sleep(0.7 * timeout)

    return [
        *(handle_async, handle_def, handle_pool, handle_chain),
        *(handle_rest, handle_idempotent, handle_quick, handle_slow),
    ]


# microos.


@cache
def stub(service: str, handler: str) -> Any:
    return microos.remote(f"{service}.handle_{handler}", returns=None)


async def serve_microos(name: str, timeout: float, seed: str) -> None:
    service = microos.Service(name)
    for handler in handlers(stub("back", "rest"), timeout):
        service.rpc(idempotent=handler.__name__ == "handle_idempotent", timeout=timeout)(handler)
    async with microos.aio.open(service, seeds=[seed], client=True) as node:
        await node.wait_ready()
        print("ready", flush=True)
        await asyncio.Event().wait()


@asynccontextmanager
async def on_microos(trial: Trial, variant: Variant, names: Sequence[str]) -> AsyncIterator[Call]:
    port = str(free_port())
    seed = f"{HOST}:{port}"
    daemon = [str(Path(sys.executable).with_name("microos-node")), f"--bind={seed}"]
    trial.stack.enter_context(_harness.running([*daemon, "--data-dir=data"], trial.folder / "seed"))
    _harness.wait_listening([port], trial.folder)
    for name in names:
        for number in range(variant.instances):
            start_server(trial, f"{name}-{number}", variant.timeout, seed)

    async with AsyncExitStack() as stack:
        nodes = []
        for _ in range(variant.callers):
            node = await stack.enter_async_context(microos.aio.open(seeds=[seed], client=True))
            nodes.append(node)
        async with asyncio.timeout(START_TIMEOUT):
            for node in nodes:
                await node.wait_ready()
                async with node.discovery.watch("front") as changes:
                    async for instances in changes:
                        if len(instances) == variant.instances:
                            break
        turns = cycle(nodes)
        yield lambda handler: next(turns).call(stub("front", handler), timeout=variant.timeout)


# gRPC, which is imported by name because type checking doesn't install it.


def grpc_channel(addresses: Sequence[str]) -> Any:
    # Without a pool of its own, a channel shares its connections with the process's other channels.
    options = [("grpc.lb_policy_name", "round_robin"), ("grpc.use_local_subchannel_pool", 1)]
    options.append(("grpc.enable_http_proxy", 0))
    return import_module("grpc").aio.insecure_channel(f"ipv4:{','.join(addresses)}", options)


async def serve_grpc(name: str, timeout: float, address: str, *back_addresses: str) -> None:
    grpc = import_module("grpc")
    current_call: ContextVar[Any] = ContextVar("current_call")
    if back_addresses:
        channel = grpc_channel(back_addresses)
        back = channel.unary_unary("/back/handle_rest")

    async def call_back() -> None:
        await back(b"", timeout=current_call.get().time_remaining())

    def as_method(handler: Callable[[], Any]) -> Any:
        async def in_event_loop(body: bytes, context: object) -> bytes:
            current_call.set(context)
            await handler()
            return body

        def in_thread(body: bytes, context: object) -> bytes:
            handler()
            return body

        method = in_event_loop if iscoroutinefunction(handler) else in_thread
        return grpc.unary_unary_rpc_method_handler(method)

    methods = {each.__name__: as_method(each) for each in handlers(call_back, timeout)}
    server = grpc.aio.server(ThreadPoolExecutor(max_workers=40))
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler(name, methods)])
    server.add_insecure_port(address)
    await server.start()
    print("ready", flush=True)
    await server.wait_for_termination()


@asynccontextmanager
async def on_grpc(trial: Trial, variant: Variant, names: Sequence[str]) -> AsyncIterator[Call]:
    addresses: list[str] = []
    for name in names:
        back_addresses = addresses
        addresses = [f"{HOST}:{free_port()}" for _ in range(variant.instances)]
        for number, address in enumerate(addresses):
            start_server(trial, f"{name}-{number}", variant.timeout, address, *back_addresses)

    @cache
    def method(channel: Any, handler: str) -> Any:
        return channel.unary_unary(f"/front/handle_{handler}")

    async with AsyncExitStack() as stack:
        channels = [grpc_channel(addresses) for _ in range(variant.callers)]
        for channel in channels:
            await stack.enter_async_context(channel)
            await asyncio.wait_for(channel.channel_ready(), START_TIMEOUT)
        turns = cycle(channels)
        yield lambda handler: method(next(turns), handler)(b"", timeout=variant.timeout)


# The load.


def start_server(trial: Trial, name: str, timeout: float, *addresses: str) -> None:
    arguments = [trial.side, str(timeout), *addresses]
    with confined_to(_goodput.SERVER_CORES):
        _harness.server(trial.stack, trial.folder, __file__, name, *arguments)


async def outcome_of(call: Call, handler: str) -> str:
    try:
        await call(handler)
    except microos.RemoteError as error:
        return f"RemoteError from {type(error.__cause__).__name__}"
    except microos.MicroosError as error:
        return type(error).__name__
    except import_module("grpc").RpcError as error:
        return str(error.code().name)
    return OK


def is_uncertain(kind: str) -> bool:
    return kind.endswith(("UncertainError", "DEADLINE_EXCEEDED"))


async def closed_loop_rate(call: Call, handler: str, in_flight: int, seconds: float) -> float:
    latencies: list[float] = []
    until = time.perf_counter() + seconds
    repeat = partial(_harness.repeat_work, lambda _: call(handler), 0, 1, until, latencies)
    await asyncio.gather(*(repeat() for _ in range(in_flight)))
    return len(latencies) / seconds


async def overload(trial: Trial, call: Call, workload: str, variant: Variant) -> list[Row]:
    async def request(due: float) -> str:
        kind = await outcome_of(call, workload)
        is_late = time.monotonic() - due > LATENESS_MAX * variant.timeout
        return "late" if kind == OK and is_late else kind

    # Connecting during the measurement would lower the capacity, and so flatter the goodput.
    for _ in range(5 * variant.callers * variant.instances):
        await outcome_of(call, workload)
    await closed_loop_rate(call, workload, 1, seconds=1.0)  # Warm up.
    capacity = await closed_loop_rate(call, workload, 4 * variant.instances, seconds=2.0)
    phases = [
        Phase("before", load=0.6, seconds=4),
        Phase("peak", load=3.0, seconds=12, goal=PEAK_GOALS[workload]),
        Phase("after", load=0.8, seconds=10, goal=RECOVERY_GOAL),
    ]
    logs = _goodput.Logs(trial.folder)
    outcomes = await _goodput.offer(request, capacity, trial.shortened(phases))
    return [*_goodput.judge(outcomes, capacity, is_uncertain), *logs.judge()]


async def bursts(call: Call, timeout: float) -> list[Row]:
    async def send(what: str, handler: str, count: int, interval: float = 0.0) -> list[Row]:
        async def request(number: int) -> str:
            await asyncio.sleep(number * interval)
            return await outcome_of(call, handler)

        kinds = await asyncio.gather(*map(request, range(count)))
        failures = [kind for kind in kinds if kind != OK]
        text = f"{what}: {count - len(failures)} of {count}"
        row = Row(text, "all", is_met=not failures, has_collapsed=len(failures) > count / 2)
        return [row, *_goodput.most_common(failures)]

    await call("quick")
    waiting = await send("together, each waiting 50 ms", "quick", 500)
    computing = await send("together, half a timeout of CPU time", "async", int(timeout / 2 / WORK))
    slow, quick = await asyncio.gather(
        send("steady, each waiting 0.7 of its timeout", "slow", 500, timeout / 50),
        send("quick calls beside those", "quick", 500, timeout / 50),
    )
    return waiting + computing + slow + quick


async def measure(trial: Trial) -> list[Row]:
    workload, _, variant_name = trial.case.partition(".")
    variant = VARIANTS.get(variant_name, Variant())
    services = ["back", "front"] if workload == "chain" else ["front"]
    side = on_microos if trial.side == OURS else on_grpc
    async with side(trial, variant, services) as call:
        if workload == "bursts":
            return await bursts(call, variant.timeout)
        return await overload(trial, call, workload, variant)


def variants_of(workloads: Sequence[str]) -> list[str]:
    return [f"{workload}.{variant}" for workload in workloads for variant in VARIANTS]


def main() -> int:
    if sys.argv[1:2] == ["--worker"]:
        instance, side, timeout, *addresses = sys.argv[2:]
        service, _, _ = instance.partition("-")
        if side == OURS:
            asyncio.run(serve_microos(service, float(timeout), *addresses))
        else:
            asyncio.run(serve_grpc(service, float(timeout), *addresses))
        return 0
    logging.disable(logging.CRITICAL)  # The callers' errors are counted instead.
    return _goodput.run(
        "Measure the goodput of an overloaded service, beside gRPC.",
        "overloaded_calls.txt",
        sides=dict.fromkeys(WORKLOADS + variants_of(WORKLOADS), (OURS, "grpc")),
        default_cases=WORKLOADS + variants_of(["async", "chain"]),
        measure=lambda trial: asyncio.run(measure(trial)),
    )


if __name__ == "__main__":
    sys.exit(main())
