"""The models that the gateway and the services exchange."""

from datetime import datetime
from uuid import uuid4

from pydantic import BaseModel, Field, PositiveInt


class Product(BaseModel):
    item: str
    price_cents: PositiveInt


class Cart(BaseModel):
    id: str = Field(default_factory=lambda: uuid4().hex, pattern=r"^[\w-]{1,64}$")
    """The ID of the order. A client that chooses it can safely retry."""
    item: str = Field(min_length=1, max_length=64)
    count: PositiveInt = 1


class Order(Cart):
    customer: str
    total_cents: int
    placed: datetime
