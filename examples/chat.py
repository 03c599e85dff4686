"""A chat room built on pub/sub. Each line that you type is sent to everyone else in the room.

pip install .
python examples/chat.py ann                              start a room and print its address
python examples/chat.py bob --join 127.0.0.1:40001       join it from any number of other shells
"""

import argparse
import sys
from dataclasses import dataclass

import trio

import microos


@dataclass(frozen=True)
class Line:
    author: str
    text: str


async def show(node: microos.Node, name: str) -> None:
    """Print the messages from everyone else."""
    async with node.subscribe("chat.lobby", type=Line) as messages:
        async for message in messages:
            if message.value.author != name:
                print(f"{message.value.author}: {message.value.text}", flush=True)


async def main(name: str, seeds: list[str]) -> None:
    async with microos.open(seeds=seeds) as node, trio.open_nursery() as nursery:
        print(f"{name} is in the lobby at {node.address}", flush=True)
        nursery.start_soon(show, node, name)
        while text := await trio.to_thread.run_sync(sys.stdin.readline, abandon_on_cancel=True):
            await node.publish("chat.lobby", Line(name, text.strip()))
        nursery.cancel_scope.cancel()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description="Chat with other processes.")
    parser.add_argument("name")
    parser.add_argument("--join", metavar="HOST:PORT", action="append", default=[])
    options = parser.parse_args()
    trio.run(main, options.name, options.join)
