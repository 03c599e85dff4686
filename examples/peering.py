"""Peering: two simulated clusters share a service and a topic, and one of them is cut off.

pip install '.[http]'
python examples/peering.py
"""

import asyncio

import microos.testing

rate = microos.Service("rate")


@rate.rpc
async def quote(currency: str) -> str:
    return f"1.10 {currency}, from {microos.current_node().cluster}"


@microos.testing.clusters({"eu": (3,), "us": (3, rate)})
async def main(world: microos.testing.Clusters) -> None:
    eu = world["eu"][0]
    us = world["us"][0]
    world.set_round_trip("eu", "us", 0.08)
    await world.peer("eu", "us", services=["rate"])
    await world.peer("us", "eu", topics=["order.*"])
    print(await eu.call(quote, "USD"))

    world.cut_off("eu")
    await asyncio.sleep(10)  # Time is virtual.
    try:
        await eu.call(quote, "USD")
    except microos.UnavailableError:
        print("no quote while eu is cut off")
    await eu.events.topic("order.placed", int).publish(995, id="o-1")
    print("but it still takes orders")

    world.heal()
    async with us.events.topic("order.placed", int).subscribe(after=0) as orders:
        order = await anext(orders)
    print(f"us has received {order.id}: {order.value}")


if __name__ == "__main__":
    main()
