"""The application whose data is saved in the fixtures.

Every saved version is checked against these definitions, so add to them but don't change them.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from decimal import Decimal
from pathlib import Path
from queue import SimpleQueue
from typing import Any

from pydantic import BaseModel

import microos
import microos.blocking
from microos._base.security.keyring import Keyring, format_key

KEY = bytes(range(32))
"""The cluster key. It protects nothing but these fixtures."""

CLUSTER = "fixtures"
PASSWORD = "plum anchor violin 47"

DECADES = 1e9
"""The longest TTL that the settings allow, about 31 years, so that nothing expires before 2058."""

TIMEOUT = 60.0

STAGES = ("snapshot", "log")
"""Everything is written twice: before the snapshot, and after it, where only the log has it."""

DATAGRAM_PAYLOAD = b"\x90"
FRAME_BODY = b"\x92\x05\x07"


class Order(BaseModel):
    item: str
    total: Decimal
    placed: datetime
    note: str = ""


def order(item: str) -> Order:
    return Order(item=item, total=Decimal("9.95"), placed=datetime(2020, 1, 2, tzinfo=UTC))


def keyring() -> Keyring:
    return Keyring([KEY], CLUSTER)


mailer = microos.Service("mailer")
handled: SimpleQueue[Order] = SimpleQueue()


@mailer.on("order.placed", group="mailer", durable=True)
def confirm(placed: Order) -> None:
    handled.put(placed)


@mailer.task(executor="thread")
def send_receipt(placed: Order) -> str:
    return f"receipt for {placed.item}"


@contextmanager
def open_node(
    directory: Path, *services: microos.Service, **changes: Any
) -> Iterator[microos.blocking.Node]:
    """Run a single-node cluster on a data directory."""
    settings = microos.Settings.local(
        name="a",
        cluster=CLUSTER,
        secret=format_key(KEY),
        data_dir=str(directory),
        task={"result_ttl": DECADES},
    ).replace(**changes)
    with microos.blocking.open(*services, settings=settings) as node:
        node.wait_ready(TIMEOUT)
        yield node
