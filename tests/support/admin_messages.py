"""Control socket messages with decoded bodies, so that tests can compare them."""

from dataclasses import dataclass, field
from typing import Any, cast

from microos._admin.control.frames import MORE, ControlMessage, decode_value, pack_message
from microos._admin.operations import operations
from microos._admin.registry import AdminCaller
from microos._base.encoding.codec import encode_in_order
from microos._base.encoding.jsonable import to_jsonable
from microos._base.security.authorizer import Authorizer
from microos._base.timing.clock import Clock, SystemClock
from microos.rpc import messages as rpc


@dataclass
class Request:
    id: int
    operation: str
    timeout: float
    arguments: dict[str, Any] = field(default_factory=dict)
    token: str = ""

    def __bytes__(self) -> bytes:
        budget_ms, body = round(1000 * self.timeout), encode_in_order(self.arguments)
        call = rpc.CallFrame(self.id, self.operation, budget_ms, 1, None, 0, body, token=self.token)
        return pack_message(call)


@dataclass
class Cancel:
    id: int

    def __bytes__(self) -> bytes:
        return pack_message(rpc.CancelFrame(self.id, rpc.CancelReason.CALLER))


@dataclass
class Item:
    id: int
    value: Any

    def __bytes__(self) -> bytes:
        return pack_message(rpc.ResponseFrame(self.id, None, 0, encode_in_order(self.value), MORE))


@dataclass
class Response:
    id: int
    result: Any


@dataclass
class Failure:
    id: int
    error: str
    reason: str
    message: str


@dataclass
class End:
    id: int


@dataclass
class StreamHeartbeat:
    pass


def decoded(message: ControlMessage) -> Item | Response | Failure | End | StreamHeartbeat:
    """Decode a message from the node."""
    if isinstance(message, rpc.FailureFrame):
        return Failure(message.id, message.error, message.reason, message.message)
    assert isinstance(message, rpc.ResponseFrame)
    if not message.body:
        return StreamHeartbeat() if message.metadata else End(message.id)
    return (Item if message.metadata else Response)(message.id, decode_value(message.body))


async def invoke(node: Any, operation: str, /, clock: Clock | None = None, **arguments: Any) -> Any:
    """Run an admin operation without a connection or a policy, and return its result as JSON."""
    caller = AdminCaller(
        cast(Any, node), clock or SystemClock(), Authorizer("", lambda denial: None), 5.0
    )
    return to_jsonable(await operations()[operation].invoke(caller, arguments))
