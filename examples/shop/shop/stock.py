"""The stock service, which keeps a shelf for each item in a durable bucket, and ships orders."""

from datetime import UTC, datetime

from pydantic import BaseModel, NonNegativeInt, PositiveInt

import microos
from microos import log
from microos.kv import Bucket
from shop.models import Cart, Product

service = microos.Service("stock", version="1.0")
logger = log.get(__name__)


class SoldOutError(microos.RejectedError):
    reason = "sold_out"
    http_status = 409


class Reservation(Cart):
    made: datetime


class Shelf(BaseModel):
    left: int = 0
    price_cents: int = 0
    reserved: dict[str, Reservation] = {}
    """The recent orders by ID, so that a retried order takes nothing more."""


class Parcel(BaseModel):
    is_shipped: bool = False
    is_recalled: bool = False


def parcels() -> Bucket[Parcel]:
    return microos.current_node().kv.bucket("parcels", Parcel, durable=True)


def shelves() -> Bucket[Shelf]:
    return microos.current_node().kv.bucket("shelves", Shelf, durable=True)


@microos.cached(ttl=60.0)
async def catalog() -> list[Product]:
    found = [Product(item=item, price_cents=s.price_cents) async for item, s in shelves().scan()]
    return sorted(found, key=lambda product: product.item)


@service.rpc(idempotent=True)
async def products() -> list[Product]:
    return await catalog()


@service.rpc
async def fill(item: str, count: NonNegativeInt, price_cents: PositiveInt) -> int:
    """Add to the stock of an item, set its price, and return the new quantity."""

    def filled(shelf: Shelf) -> Shelf:
        return Shelf(left=shelf.left + count, price_cents=price_cents, reserved=shelf.reserved)

    shelf = await shelves().update(item, filled, initial=Shelf())
    await catalog.invalidate()
    return shelf.left


@service.rpc(idempotent=True)
async def left(item: str) -> int:
    return (await shelves().get(item) or Shelf()).left


@service.rpc(idempotent=True)
async def take(cart: Cart) -> int:
    """Reserve the items and return their price. `update` is atomic, so none is sold twice."""
    reservation = Reservation(**cart.model_dump(), made=datetime.now(UTC))

    def taken(shelf: Shelf) -> Shelf:
        if cart.id not in shelf.reserved:
            if shelf.left < cart.count:
                raise SoldOutError(f"cannot take {cart.count} of {cart.item!r}: {shelf.left} left")
            shelf.left -= cart.count
            shelf.reserved[cart.id] = reservation
        elif shelf.reserved[cart.id].count != cart.count:
            raise microos.ConflictError(f"the order ID {cart.id!r} is taken; choose another")
        return shelf

    shelf = await shelves().update(cart.item, taken, initial=Shelf())
    logger.info("items taken", order=cart.id, item=cart.item, left=shelf.left)
    return cart.count * shelf.price_cents


@service.rpc(idempotent=True)
async def reservations(before: datetime) -> list[Reservation]:
    found = [each async for _, shelf in shelves().scan() for each in shelf.reserved.values()]
    return [each for each in found if each.made < before]


@service.rpc(idempotent=True)
async def settle(reservation: Reservation, *, sold: bool) -> None:
    """Forget a reservation, and put its items back on the shelf unless they were sold."""

    def settled(shelf: Shelf) -> Shelf:
        if shelf.reserved.pop(reservation.id, None) and not sold:
            shelf.left += reservation.count
        return shelf

    await shelves().update(reservation.item, settled, initial=Shelf())


@service.rpc(idempotent=True)
async def ship(order_id: str) -> None:
    """Record an order as shipped. A real shop would hand it to a carrier."""

    def shipped(parcel: Parcel) -> Parcel:
        if parcel.is_recalled:
            raise microos.ConflictError(f"the order {order_id!r} has been recalled")
        return Parcel(is_shipped=True)

    await parcels().update(order_id, shipped, initial=Parcel())


@service.task(attempts=1000, max_crashes=100, max_interruptions=100)
async def recall(order_id: str) -> None:
    """Undo an order's shipment, if there is one, and refuse any that is still on its way."""

    def recalled(parcel: Parcel) -> Parcel:
        return Parcel(is_shipped=parcel.is_shipped, is_recalled=True)

    await parcels().update(order_id, recalled, initial=Parcel())
