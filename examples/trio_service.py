"""Run a node inside a trio application. The node leaves the cluster when the block exits.

    python examples/trio_service.py        starts a new cluster and runs until SIGTERM or Ctrl-C

To join an existing cluster, set the listen address and a seed node:

    MICROOS_BIND=127.0.0.1:7950 MICROOS_SEEDS=127.0.0.1:7946 python examples/trio_service.py
"""

import signal

import trio

import microos
from contract import Order, Receipt, charge

orders = microos.Service("orders", version="1.4.0")


@orders.rpc
async def place(order: Order) -> Receipt:
    """Charge the card and confirm the order."""
    return await microos.current_node().call(charge, order.id, order.card, order.total_cents)


async def main() -> None:
    with trio.open_signal_receiver(signal.SIGTERM, signal.SIGINT) as signals:
        async with microos.open(orders) as node:
            print(f"orders at {node.address}", flush=True)
            await anext(aiter(signals))


if __name__ == "__main__":
    trio.run(main)
