"""Five cores, whose messages a test delivers by hand."""

from collections.abc import Callable

from microos._base.encoding.codec import encode
from microos.ring.effects import SendRingRequest
from tests.unit.ring.harness import Harness, asks_for_clock

Filter = Callable[[str, SendRingRequest], bool]


class Cluster:
    """The owners a (the coordinator), b and c, and the clients d and e."""

    def __init__(self, *, fast_path: bool = True) -> None:
        self.nodes = {name: Harness(name, "abc", fast_path=fast_path) for name in "abcde"}
        self.served: list[SendRingRequest] = []
        self._deferred: dict[int, tuple[Harness, SendRingRequest]] = {}

    def __getitem__(self, name: str) -> Harness:
        return self.nodes[name]

    def deliver(self, is_wanted: Filter = lambda sender, ask: True) -> None:
        """Serve the requests that `is_wanted` selects, until none are left."""
        while True:
            for node in self.nodes.values():
                while node.responses:
                    handle, deferred = node.responses.pop(0)
                    sender, ask = self._deferred.pop(handle)
                    sender.respond_to(ask, deferred)
            wanted = [
                (name, ask)
                for name, node in self.nodes.items()
                for ask in node.asks
                if is_wanted(name, ask)
            ]
            if not wanted and not any(node.responses for node in self.nodes.values()):
                return
            for name, ask in wanted:
                self._serve(self[name], ask)

    def _serve(self, sender: Harness, ask: SendRingRequest) -> None:
        sender.asks.remove(ask)
        self.served.append(ask)
        handle = len(self.served)
        owner = self[ask.owner.node_id]
        response = owner.core.serve(ask.request, sender.core.me.node_id, owner.now, handle)
        owner.perform()
        if response is None:
            self._deferred[handle] = sender, ask
        else:
            sender.respond_to(ask, response)

    def wait(self, seconds: float) -> None:
        for node in self.nodes.values():
            node.wait(seconds)

    def settle(self, is_wanted: Filter = lambda sender, ask: True) -> None:
        """Deliver requests for long enough to get past any backoff."""
        for _ in range(8):
            self.deliver(is_wanted)
            self.wait(0.05)

    def put(self, data: int, **how: object) -> int:
        number = self["e"].put(encode(data), clocks=False, **how)
        self.deliver(not_from("d"))
        result = self["e"].done[number]
        assert isinstance(result, int)
        return result

    def get(self) -> object:
        number = self["e"].get()
        self.settle(not_from("d"))
        return self["e"].done[number]

    def begin_slow_put(self, data: int | None, **how: object) -> int:
        """Let a put from d choose its version, and hold back its writes."""
        number = self["d"].put(None if data is None else encode(data), clocks=False, **how)
        self.deliver(lambda sender, ask: asks_for_clock(ask))
        self.wait(0.002)
        return number

    def swap(self, condition: int, data: int) -> object:
        number = self["a"].write_if(condition, encode(data))
        self.deliver(not_from("d"))
        return self["a"].done[number]

    def count(self, kind: type) -> int:
        return sum(isinstance(ask.request, kind) for ask in self.served)


def not_from(name: str) -> Filter:
    return lambda sender, ask: sender != name


def not_to(name: str) -> Filter:
    return lambda sender, ask: ask.owner.node_id != name
