"""A store core without a driver. The test responds to its requests."""

import random
from collections.abc import Mapping
from functools import cache
from typing import Any

from microos._base.encoding.codec import Decoder
from microos._base.types import Version
from microos.ring.core import StoreCore
from microos.ring.effects import (
    LiveMembersChanged,
    RingChanged,
    RingRequestFailed,
    RingResponseReceived,
    SendRingRequest,
    StoreEffects,
)
from microos.ring.entry import pack_entry, version_bytes
from microos.ring.messages import (
    AnyRingRequest,
    AnyRingResponse,
    CoordinateResponse,
    KeyReadRequest,
    MultiWriteRequest,
    MultiWriteResponse,
    ReplicaCode,
    ReplicaResponse,
    RingRequest,
    check_versions,
)
from microos.ring.ring import SLOTS
from microos.settings import KvSettings
from tests.unit.ring.log import Log, owner

NAME = b"b\0k"
SETTINGS = KvSettings(
    memory=1 << 20,
    compare_interval=1e6,
    drop_grace=10.0,
    tombstone_window=3600.0,
    transfer_rate=1 << 25,
)


@cache
def moved(*epochs: str) -> RingChanged:
    log = Log()
    for names in epochs:
        log.propose(names)
    return RingChanged(log.state.ring())


class Harness:
    """A core with its pending requests and results."""

    def __init__(
        self, me: str = "a", names: str = "abc", up: str | None = None, *, fast_path: bool = False
    ) -> None:
        """Create the core. By default, operations skip the fast path (`ring/fast_path.py`)."""
        self.now = 100.0
        self._epochs: tuple[str, ...] = (names,)
        self.core = StoreCore(
            owner(me), SETTINGS, random=random.Random(1), now=self.now, wall=1_700_000_000.0
        )
        if not fast_path:
            self.core._routes._find = lambda slot: None  # type: ignore[method-assign]
        self.up(names if up is None else up)
        self.core.receive(moved(names), self.now)
        self.slot = next(s for s in range(SLOTS) if self.order(s)[0] == owner(names[0]))
        self.asks: list[SendRingRequest] = []
        self.done: dict[int, object] = {}
        self.responses: list[tuple[int, CoordinateResponse]] = []

    def order(self, slot: int) -> Any:
        return self.core.ring.current(slot)

    def up(self, names: str, zones: Mapping[str, str] = {}) -> None:
        boots = {owner(name).node_id: owner(name).boot for name in names}
        of_node = {owner(name).node_id: zone for name, zone in zones.items()}
        self.core.receive(LiveMembersChanged(boots, zones=of_node), self.now)

    def propose(self, names: str) -> None:
        self._epochs += (names,)
        self.core.receive(moved(*self._epochs), self.now)
        self.perform()

    def perform(self) -> None:
        effects: StoreEffects = self.core.take()
        self.asks += effects.requests
        self.done |= dict(effects.done)
        self.responses += [
            (h, response)
            for h, response in effects.responses
            if isinstance(response, CoordinateResponse)
        ]
        self.core.check()

    def put(self, value: bytes | None = b"v", *, clocks: bool = True, **how: Any) -> int:
        """Start a write. Unless `clocks` is false, the owners return their clocks immediately."""
        options: dict[str, Any] = {"ttl_ms": 0, "consistency_one": False, "version": None, **how}
        deadline = self.now + options.pop("timeout", 2.0)
        number = self.core.put(self.slot, NAME, value, deadline=deadline, now=self.now, **options)
        self.perform()
        if clocks:
            self.respond_with_clocks()
        return number

    def respond_with_clocks(self) -> None:
        """Respond to every pending clock request."""
        asked = [ask for ask in self.asks if asks_for_clock(ask)]
        self.asks = [ask for ask in self.asks if not asks_for_clock(ask)]
        revision = self.core.ring.revision
        for ask in asked:
            is_read = isinstance(ask.request, KeyReadRequest)
            response = (
                ReplicaResponse(ReplicaCode.OK, revision, 1)
                if is_read
                else MultiWriteResponse(ReplicaCode.OK, revision, 1, b"")
            )
            self.respond_to(ask, response)

    def get(self, *, one: bool = False) -> int:
        number = self.core.get(
            self.slot, NAME, consistency_one=one, deadline=self.now + 2.0, now=self.now
        )
        self.perform()
        return number

    def write_if(
        self,
        condition: int = 0,
        value: bytes = b"v",
        *,
        left: int = 0,
        timeout: float = 2.0,
        is_update: bool = False,
    ) -> int:
        number = self.core.write_if(
            self.slot,
            NAME,
            value,
            ttl_ms=left,
            condition=Version(condition),
            deadline=self.now + timeout,
            now=self.now,
            is_update=is_update,
        )
        self.perform()
        return number

    def begin_update(self) -> int:
        now = self.now
        number = self.core.begin_update(self.slot, NAME, deadline=now + 2.0, now=now)
        self.perform()
        return number

    def end_update(self) -> int:
        now = self.now
        number = self.core.end_update(self.slot, NAME, deadline=now + 2.0, now=now)
        self.perform()
        return number

    def take(self, name: str) -> SendRingRequest:
        """Remove and return the first pending request to a node."""
        at = next(n for n, ask in enumerate(self.asks) if ask.owner.node_id == name)
        return self.asks.pop(at)

    def respond(
        self, name: str, code: int = ReplicaCode.OK, entry: bytes | None = None, **more: Any
    ) -> SendRingRequest:
        ask = self.take(name)
        revision = more.pop("revision", self.core.ring.revision)
        self.respond_to(ask, ReplicaResponse(int(code), revision, 1, entry, **more))
        return ask

    def respond_to(self, ask: SendRingRequest, response: Any) -> None:
        self.core.receive(RingResponseReceived(ask.token, response), self.now)
        self.perform()

    def silent(self, name: str, *, sent: bool = True) -> None:
        self.core.receive(RingRequestFailed(self.take(name).token, sent), self.now)
        self.perform()

    def wait(self, seconds: float) -> None:
        """Let time pass, and wake the core at its deadlines."""
        until = self.now + seconds
        while self.core.deadline <= until:
            self.now = max(self.now, self.core.deadline)
            self.core.wake(self.now)
            self.perform()
        self.now = until

    @property
    def asked(self) -> list[str]:
        return sorted(ask.owner.node_id for ask in self.asks)


def asks_for_clock(ask: SendRingRequest) -> bool:
    request = ask.request
    if isinstance(request, KeyReadRequest):
        return request.head_only
    return isinstance(request, MultiWriteRequest) and not request.entries


def entry(stamp: int, data: bytes = b"v", *, left: int = 0, flags: int = 0) -> bytes:
    return pack_entry(version_bytes(stamp, 1), expiry=left, flags=flags, value=data)


def decode_request(data: bytes) -> RingRequest:
    """Decode and check a request, as its receiver does."""
    request = _decode_request(data)
    check_versions(request)
    return request


def decode_response(data: bytes) -> AnyRingResponse:
    """Decode and check a response, as its receiver does."""
    response = _decode_response(data)
    check_versions(response)
    return response


_decode_request = Decoder[AnyRingRequest](AnyRingRequest)
_decode_response = Decoder[AnyRingResponse](AnyRingResponse)


def owner_with(data: bytes | None = None, names: str = "abc") -> Harness:
    """Return an owner of the slot whose replica stores `data` under the name."""
    harness = Harness(names=names, fast_path=True)
    if data is not None:
        harness.core.replica.store.apply(harness.slot, NAME, data)
    return harness


def non_owner() -> Harness:
    """Return a node that doesn't own the slot."""
    harness = Harness(me="d", names="abcd", fast_path=True)
    harness.slot = next(s for s in range(SLOTS) if owner("d") not in harness.order(s))
    return harness


def kinds(harness: Harness) -> list[str]:
    return [type(ask.request).__name__ for ask in harness.asks]
