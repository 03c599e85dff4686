"""The Flask site of `hosting_vs_peers.py`. It uses Redis if REDIS_URL is set, and else microos."""

import os
import random
import time
from collections.abc import Mapping
from functools import cache

from flask import Flask

KEYS = 50_000
BATCH = 500
VALUE = bytes(1000)
READS_PER_PAGE = 5
RENDERING_SECONDS = 0.005

app = Flask(__name__)

if "REDIS_URL" not in os.environ:
    from microos.integrations.flask import Microos

    Microos(app)


class RedisStore:
    def __init__(self) -> None:
        import redis

        client = redis.Redis.from_url(os.environ["REDIS_URL"])
        self.get = client.get
        self.put = client.set
        self.incr = client.incr
        self.put_many = client.mset


class BucketStore:
    def __init__(self) -> None:
        kv = app.extensions["microos"].node.kv
        fragments = kv.bucket("fragments", bytes)
        self.get = fragments.get
        self.put = fragments.put
        self.incr = kv.bucket("visits", int).incr
        self.put_many = fragments.put_many


@cache
def store() -> RedisStore | BucketStore:
    return RedisStore() if "REDIS_URL" in os.environ else BucketStore()


@app.get("/worker")
def worker() -> str:
    store()
    return str(os.getpid())


@app.get("/load")
def load() -> str:
    for start in range(0, KEYS, BATCH):
        batch: Mapping[str, bytes] = {f"key:{n}": VALUE for n in range(start, start + BATCH)}
        store().put_many(batch)
    return "loaded"


@app.get("/get")
def get() -> tuple[str, int]:
    is_found = store().get(f"key:{random.randrange(KEYS)}") == VALUE
    return ("found", 200) if is_found else ("a key is missing", 404)


@app.get("/put")
def put() -> str:
    store().put(f"key:{random.randrange(KEYS)}", VALUE)
    return "stored"


@app.get("/incr")
def incr() -> str:
    return str(store().incr(f"visitor:{random.randrange(100)}"))


@app.get("/page")
def page() -> tuple[str, int]:
    """Count the visit, read a session and some fragments, and use the CPU as a template would."""
    store().incr(f"visitor:{random.randrange(100)}")
    for _ in range(READS_PER_PAGE):
        if store().get(f"key:{random.randrange(KEYS)}") != VALUE:
            return "a key is missing", 404
    rendered_at = time.thread_time() + RENDERING_SECONDS
    while time.thread_time() < rendered_at:
        sum(range(2000))
    return "page", 200
