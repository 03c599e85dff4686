"""Buckets on real Redis, Valkey, Redis Cluster and memcached servers."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from typing import Any
from uuid import uuid4

import pytest

import microos
from tests.behavior.app import PATIENCE, SETTINGS
from tests.kv.test_backends import conform
from tests.servers.caches import CACHES

pytestmark = pytest.mark.srv


def private(url: str) -> str:
    """Return a URL under which a shared server is empty."""
    return f"{url}?prefix={uuid4().hex}:"


@asynccontextmanager
async def opened(**kv: Any) -> AsyncIterator[microos.Node]:
    async with microos.open(settings=SETTINGS.replace(kv=kv)) as node:
        await node.wait_ready(PATIENCE)
        yield node


@pytest.fixture(params=CACHES)
def url(request: pytest.FixtureRequest) -> str:
    return private(request.getfixturevalue(f"{request.param}_url"))


async def test_buckets_on_an_engine_conform(url: str) -> None:
    async with opened(backend=url) as node:
        await conform(partial(node.kv.bucket, durable=url.startswith("redis")))

        assert await node.kv.buckets() == ["a:b", "others", "things"]
        assert node.kv.statistics().entries == (await node.kv.durable_usage()).keys == 0
