"""A release of the stock service that can't list its products."""

from shop import stock
from tests.system.soak.records import CANARY_VERSION


class BadCanaryError(Exception):
    pass


async def broken_catalog() -> None:
    raise BadCanaryError


stock.catalog = broken_catalog  # type: ignore[assignment]
service = stock.service
service.version = CANARY_VERSION
