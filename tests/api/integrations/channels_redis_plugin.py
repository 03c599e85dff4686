"""A pytest plugin that runs the test suite of channels_redis with our layer in place of its own."""

import asyncio
import logging
import sys
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest

import microos
from microos import blocking
from microos.integrations.channels import MicroosChannelLayer


class LayerInPlaceOfRedis(MicroosChannelLayer):
    def __init__(self, hosts: object = None, **options: Any) -> None:
        super().__init__(timeout=60, **options)

    async def close_pools(self) -> None:
        pass


core = SimpleNamespace(
    RedisChannelLayer=LayerInPlaceOfRedis, ChannelFull=MicroosChannelLayer.ChannelFull
)
stand_ins: dict[str, Any] = {
    "channels_redis": SimpleNamespace(core=core),
    "channels_redis.core": core,
    "async_timeout": asyncio,
}
sys.modules.update(stand_ins)

# Two tests reject any log line but the exact one of channels_redis. Our own tests check ours.
logging.getLogger("microos").setLevel(logging.ERROR)


@pytest.fixture(scope="session", autouse=True)
def node() -> Iterator[None]:
    with blocking.open(
        settings=microos.Settings.local(kv={"timeout": 60.0, "drop_grace": 120.0})
    ) as opened:
        opened.wait_ready(60)
        yield
