"""A member that participates normally but also sends well-formed, random messages.

It sends arbitrary Raft, gossip, KV and other messages to any node in any order, and returns
incorrect responses. The other members must stay up and uphold their guarantees. Some guarantees
rely on every member, as `docs/operations/security.md` explains, so this member never

- acknowledges Raft entries that its log does not contain, or claims to be the leader;
- writes to the workload's keys, documents, locks or sessions;
- acknowledges a KV request that it has not carried out.
"""

from collections.abc import Callable, Sequence
from random import Random
from typing import Any

from microos._base.encoding.codec import Decoder, encode
from microos._base.types import Address, Index, NodeId, Term
from microos._kernel.calls.driver import CallDriver
from microos._kernel.calls.peer import DeferredResponder, InlineHandler
from microos._kernel.calls.store_connection import RingServer
from microos._kernel.calls.streams import PullRequest
from microos._kernel.consensus.disk.snapshot_transfer import (
    SnapshotAck,
    SnapshotOffer,
    SnapshotPiece,
)
from microos._kernel.consensus.sessions.expiry import KeepAliveRequest, KeepAliveResponse
from microos._kernel.membership.driver import GossipDriver
from microos._kernel.net.wire import Channel
from microos.errors import RemoteProtocolError
from microos.event._messages.sender import MessageEnvelope
from microos.gossip.members import GossipMember
from microos.gossip.messages import DatagramMessage, LinkMessage
from microos.raft.core import Raft
from microos.raft.entry import LogCommand
from microos.raft.messages import Message, pack_for_epoch
from microos.raft.sessions import SystemCommand
from microos.ring.core import StoreCore
from microos.ring.messages import (
    AnyRingRequest,
    AnyRingResponse,
    RequestEnvelope,
    RingRequest,
    StoreFrame,
)
from microos.ring.reports import InSyncReport
from microos.rpc.messages import Frame
from tests.support.simulator.fuzzer import MessageFuzzer, store_fields

NAMES = (b"fuzz\0k", b"fuzz\0l", b"fuzz\0m")
"""Keys that the workload does not use."""

UNKNOWN_ID = 1 << 40
"""The workload's calls have lower IDs, and only the real member may respond to those."""

CHANNELS: dict[Channel, Any] = {
    Channel.GOSSIP: LinkMessage,
    Channel.RAFT: Message,
    Channel.SESSION: KeepAliveRequest | KeepAliveResponse,
    Channel.SNAPSHOT: SnapshotOffer | SnapshotPiece | SnapshotAck,
    Channel.RPC: Frame,
    Channel.STORE: StoreFrame,
}
BODIES: Sequence[Any] = (
    InSyncReport,
    PullRequest,
    list[MessageEnvelope],
    list[str],
    int,
)

HARMLESS_FIELDS: dict[str, Callable[[], Any]] = {
    "commit": lambda: Index(0),
    "commit_term": lambda: Term(0),
    "VoteRequest.last_index": lambda: Index(0),
    "VoteRequest.last_term": lambda: Term(0),
    "VoteResponse.granted": lambda: False,
    "AppendResponse.reject": lambda: True,
    "AppendRequest.previous_index": lambda: Index(0),
    "AppendRequest.previous_term": lambda: Term(0),
    "AppendRequest.entries": lambda: (),
    "round": lambda: 0,
    "renewed": lambda: (),
    "ended": lambda: (),
}
"""Harmless values for the fields with which a member makes commitments or ends sessions."""

_decode_response = Decoder[AnyRingResponse](AnyRingResponse)


class FaultyMember:
    """Sends random messages on behalf of one process.

    Args:
        others: The other nodes.
        send: Sends a frame to a node on the given channel.
        raft, core: The process's own cores, if any, as a source of plausible numbers.
        slot: A slot that contains some of the workload's keys.
    """

    def __init__(
        self,
        rng: Random,
        others: Sequence[NodeId],
        send: Callable[[NodeId, Channel, bytes], object],
        *,
        membership: GossipDriver | None,
        calls: CallDriver | None,
        raft: Raft | None,
        core: StoreCore | None,
        slot: int,
    ) -> None:
        self.is_active = True
        """Whether the member currently returns incorrect responses too."""
        self._random = rng
        self._others = others
        self._send = send
        self._membership = membership
        self._calls = calls
        self._raft = raft
        fields = HARMLESS_FIELDS | {
            "to": lambda: rng.choice(others),
            "node_id": self._node,
            "boot": self._boot,
            "accuser": self._node,
            "host": lambda: self._address().host,
            "port": lambda: self._address().port,
            "UserState.kind": lambda: rng.choice([0, 1, 63]),
            "id": lambda: UNKNOWN_ID + rng.randrange(8),
            "CallFrame.endpoint": lambda: rng.choice([*self._endpoints(), "fuzz"]),
            "CallFrame.body": self._body,
            "RequestEnvelope.request": self._store_request,
            "ProposeRequest.data": lambda: (self._command(),),
        }
        self._fuzzer = self._store_fuzzer = MessageFuzzer(rng, self._numbers, fields)
        if core is not None:
            known = store_fields(rng, core, slot, NAMES) | {"boot": self._boot}
            self._store_fuzzer = MessageFuzzer(rng, self._numbers, known)
        if calls is not None:
            for endpoint in self._endpoints():
                if endpoint in calls._inline:
                    calls._inline[endpoint] = self._wrong(calls._inline[endpoint])
            if calls.store.server is not None:
                calls.store.server = self._wrong_in_store(calls.store.server)

    def send_random_message(self) -> None:
        """Send one message to one node."""
        rng, fuzzer, calls = self._random, self._fuzzer, self._calls
        to, kind = rng.choice(self._others), rng.randrange(3)
        if kind == 0 and self._membership is not None:
            messages = [fuzzer.of(DatagramMessage) for _ in range(rng.randrange(1, 5))]
            self._membership.send_datagram(encode(messages), self._address())
        elif kind == 1 and calls is not None and rng.random() < 0.5:
            envelope = RequestEnvelope(UNKNOWN_ID, 1000, self._store_request())
            self._send(to, Channel.STORE, encode([envelope]))
        elif kind == 1 and calls is not None:
            endpoint = rng.choice([*self._endpoints(), "fuzz"])
            calls.post(to, endpoint, self._body(), calls.scheduler.now() + 1.0, _ignore)
        else:
            channel = rng.choice(list(CHANNELS))
            body = encode(fuzzer.of(CHANNELS[channel]))
            self._send(to, channel, pack_for_epoch(1, body) if channel is Channel.RAFT else body)

    def _endpoints(self) -> list[str]:
        """Return the internal microos endpoints."""
        if self._calls is None:
            return []
        known = [*self._calls._inline, *self._calls._handlers]
        return [endpoint for endpoint in known if endpoint.startswith("microos.")]

    def _wrong(self, handler: InlineHandler) -> InlineHandler:
        """Wrap a handler so that it sometimes responds with the wrong type of message."""

        def respond_incorrectly(
            body: bytes, sender: NodeId, later: DeferredResponder
        ) -> bytes | None:
            right = handler(body, sender, later)
            if right is None or not self.is_active or self._random.random() < 0.7:
                return right
            wrong = encode(self._store_fuzzer.of(AnyRingResponse))
            # The second byte is the message type. A response of the right type could acknowledge a
            # write that never happened.
            return right if wrong[1:2] == right[1:2] else wrong

        return respond_incorrectly

    def _wrong_in_store(self, server: RingServer) -> RingServer:
        """Like `_wrong`, but for the store's requests."""

        def respond_incorrectly(request: RingRequest, *arguments: Any) -> AnyRingResponse | None:
            right = server(request, *arguments)
            if right is None or not self.is_active or self._random.random() < 0.7:
                return right
            try:
                # This process decodes its own frames too. Undecodable ones are sent separately.
                wrong = _decode_response(encode(self._store_fuzzer.of(AnyRingResponse)))
            except RemoteProtocolError:
                return right
            return right if type(wrong) is type(right) else wrong

        return respond_incorrectly

    # Message contents.

    def _store_request(self) -> Any:
        return self._store_fuzzer.of(AnyRingRequest)

    def _body(self) -> bytes:
        return encode(self._store_fuzzer.of(self._random.choice(BODIES)))

    def _command(self) -> bytes:
        """Return a sessionless command, including those that only the leader should propose."""
        body = encode(self._fuzzer.of(SystemCommand))
        return encode(LogCommand(self._random.randrange(7), 0, self._fuzzer.number(), 0, body))

    def _numbers(self) -> list[int]:
        numbers = [0]
        if self._raft is not None:
            raft = self._raft
            numbers += [raft.term, raft.term + 1, raft.term + 5, raft.log.last_index]
        return numbers + [member.incarnation for member in self._members()]

    def _node(self) -> NodeId:
        return self._random.choice([*self._others, NodeId("f" * 32)])

    def _boot(self) -> int:
        return self._random.choice([1, 7, *(member.boot for member in self._members())]) or 1

    def _address(self) -> Address:
        return self._random.choice([Address("", 0), *(m.address for m in self._members())])

    def _members(self) -> Sequence[GossipMember]:
        return () if self._membership is None else self._membership.members


def _ignore(outcome: object) -> None:
    """Discard a response."""
