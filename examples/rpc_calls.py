"""RPC: define a service, call it, and handle the three kinds of error.

pip install .
python examples/rpc_calls.py        runs the server and client in one process, then exits
"""

from dataclasses import dataclass

import trio

import microos


@dataclass(frozen=True)
class Receipt:
    order_id: str
    charged_cents: int


remote_charge = microos.remote("payments.charge", returns=Receipt, idempotent=True)
"""A stub, for callers that don't import the service's code."""

payments = microos.Service("payments", version="2.0.1")


@payments.rpc(idempotent=True, timeout=2.0)
async def charge(order_id: str, card: str, amount_cents: int) -> Receipt:
    if amount_cents <= 0:
        raise microos.RejectedError(f"amount_cents must be positive, got {amount_cents}")
    print(f"charging {order_id} for {microos.current_call().caller[:4]}…")
    return Receipt(order_id, amount_cents)


async def pay(node: microos.Node, order_id: str, card: str, amount_cents: int) -> Receipt | None:
    try:
        return await node.call(remote_charge, order_id, card, amount_cents, timeout=1.5)
    except microos.UnavailableError as error:  # The card wasn't charged, so a retry is safe.
        print(f"postponed {order_id}: {error}")
    except microos.UncertainError as error:  # It may have been charged, so check first.
        print(f"unknown outcome for {order_id}: {error}")
    except microos.RejectedError as error:  # The request is invalid, so don't retry it.
        print(f"rejected {order_id}: {error}")
    return None


async def main() -> None:
    async with microos.open() as node:
        assert await pay(node, "o-1", "4711", 995) is None  # No node serves payments yet.
    async with microos.open(payments) as node:
        await node.wait_ready()
        # You can call the handler itself or its stub; both return a typed Receipt.
        receipt = await node.call(charge, "o-2", "4711", 1995)
        assert await pay(node, "o-2", "4711", 1995) == receipt
        assert await pay(node, "o-3", "4711", 0) is None
        print(f"{receipt.order_id}: {receipt.charged_cents / 100:.2f}")


if __name__ == "__main__":
    trio.run(main)
