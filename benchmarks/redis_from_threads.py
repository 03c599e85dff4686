"""Compare the CPU time of a bucket on Redis with that of redis-py, from a thread that blocks.

This is how Django and Flask use a bucket. Both sides run in one process, store the same pydantic
model on the same server, and validate it on every read. Ours is a client of a member in another
process. The CPU time is that of the whole process, so it includes our node's threads.
"""

import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from importlib.metadata import version
from pathlib import Path

sys.path.append(str(Path(__file__).parents[1]))  # For `tests`.

import _goals
from _harness import HOST, free_ports, machine, running, wait_listening
from bucket_engines import CART, KEYS, Cart
from redis import Redis

import microos
from microos import blocking
from tests.support.servers.programs import extend_path

GOAL = 0.5
"""The least that redis-py's CPU time may be, relative to ours."""

ROUNDS = 7

Operation = Callable[[str], object]


def cpu_us(operation: Operation) -> float:
    """Return the CPU time of one operation, in microseconds."""
    started = time.process_time()
    for key in KEYS * 4:
        operation(key)
    return (time.process_time() - started) / (4 * len(KEYS)) * 1e6


def open_sides(stack: ExitStack, folder: Path) -> dict[str, tuple[Operation, Operation]]:
    """Return our version and redis-py's of each operation."""
    redis_port, member_port = map(str, free_ports(2))
    command = ["redis-server", "--bind", HOST, "--port", redis_port, "--save", ""]
    stack.enter_context(running(command, folder / "redis-server"))
    stack.enter_context(
        running([sys.executable, __file__, "--member", member_port], folder / "member")
    )
    wait_listening([redis_port, member_port], folder)

    url = f"redis://{HOST}:{redis_port}"
    settings = microos.Settings.local(kv={"backend": url}, client=True)
    node = stack.enter_context(blocking.open(seeds=[f"{HOST}:{member_port}"], settings=settings))
    node.wait_ready(30.0)
    carts, hits = node.kv.bucket("carts", Cart), node.kv.bucket("hits", int)
    peer = stack.enter_context(Redis.from_url(url))
    return {
        "put": (
            lambda key: carts.put(key, CART),
            lambda key: peer.set(key, CART.model_dump_json()),
        ),
        "get": (carts.get, lambda key: Cart.model_validate_json(peer.get(key))),
        "incr": (hits.incr, lambda key: peer.incr(f"hits:{key}")),
    }


def main() -> int:
    if sys.argv[1:2] == ["--member"]:
        with blocking.open(settings=microos.Settings.local(bind=f"{HOST}:{sys.argv[2]}")):
            time.sleep(3600.0)

    extend_path()
    lines = [machine(*(f"{name} {version(name)}" for name in ("redis", "hiredis")))]
    lines += [f"medians of {ROUNDS} rounds", "", "operation      ours  redis-py  ratio"]
    with tempfile.TemporaryDirectory(prefix="microos-bench-") as folder, ExitStack() as stack:
        for name, sides in open_sides(stack, Path(folder)).items():
            rounds = [[cpu_us(side) for side in sides] for _ in range(ROUNDS)]
            ours, peer = map(statistics.median, zip(*rounds, strict=True))
            lines.append(f"{name:9}  {ours:5.0f} µs  {peer:5.0f} µs  {peer / ours:5.2f}")
            if peer / ours < GOAL:
                lines[-1] += f"  goal: at least {GOAL}{_goals.MARK}"

    print(*lines, sep="\n")
    _goals.report("redis_from_threads", "\n".join(lines))
    if "--save" in sys.argv:
        result = Path(__file__).parent / "results/redis_from_threads.txt"
        result.write_text("\n".join([*lines, ""]))
    return 0


if __name__ == "__main__":
    sys.exit(main())
