"""A release of the shop's stock service that starts and looks healthy, but fails every call."""

import microos

service = microos.Service("stock", version="2.0")


@service.rpc(idempotent=True)
async def left(item: str) -> int:
    raise PermissionError("wrong database password")
