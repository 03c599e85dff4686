"""Tasks of an application that gives its children no reason to open a node at startup."""

import logging
import os
import time
from concurrent.futures import ThreadPoolExecutor

import microos
from microos import blocking
from microos.metrics import Counter

service = microos.Service("plain")
node = blocking.lazy(service)


@service.task(attempts=1)
def divide(by: int) -> float:
    with microos.span("inside", by=by):
        return 1 / by


@service.task
def wait_for_debug_level() -> None:
    microos.current_task().report_progress(0.5)
    while logging.getLogger("plain").level != logging.DEBUG:
        time.sleep(0.01)


@service.task
def log_level() -> int:
    return logging.getLogger("plain").level


@service.task
def use_node(way: str) -> None:
    def store(through: blocking.Node) -> None:
        through.kv.bucket("plain", str).put("way", way)

    if way == "lazy":
        store(node)
    elif way == "step":
        blocking.current_task().step("store", store, node)
    else:
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda _: store(blocking.current_node()), range(4)))


@service.task
def count() -> None:
    Counter("plain_visits", "Visits.").inc()


@service.task
def die_with_lock() -> int:
    attempt = microos.current_task().attempt
    with blocking.current_node().sync.lock("plain", ttl=600):
        if attempt == 1:
            os._exit(1)
    return attempt
