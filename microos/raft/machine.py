"""The interface of a replicated state machine. Every member applies the same log in the same order.

`apply` is deterministic and never raises. It depends only on its arguments and on the
commands applied before: not on a clock, the order of a set or the environment. An
invalid command returns `CommandRejected`. An exception stops the node, because a stopped
replica is better than a divergent one.
"""

from abc import ABC, abstractmethod
from typing import Generic, Protocol, TypeVar, get_args

import msgspec

from microos._base.codec import Decoder, encode
from microos._base.exceptions import error_from_name, public_error_name
from microos._base.types import NodeId, SessionId
from microos.errors import MicroosError, RemoteProtocolError
from microos.raft.entry import CommandStamp

C = TypeVar("C")
R = TypeVar("R")
S = TypeVar("S")


class CommandRejected(msgspec.Struct, frozen=True, array_like=True, tag=0):
    """The result of a command that a state machine rejects."""

    error: str
    """The error class: `ConflictError`, `LimitError`, `RejectedError`, `UnavailableError`."""
    reason: str
    message: str

    def to_error(self) -> MicroosError:
        """Return the exception that the submitter of the command raises."""
        return error_from_name(self.error, self.message, self.reason)


def rejected(error: str, reason: str, message: str) -> bytes:
    """Return an encoded `CommandRejected`."""
    return encode(CommandRejected(error, reason, message))


class CommandOutcome(msgspec.Struct, frozen=True):
    """The result and the events of one command."""

    result: bytes
    """MessagePack of the state machine's own result Struct, or of `CommandRejected`. Kept for retries."""
    events: tuple[object, ...] = ()
    """Delivered to the listeners on this node, in log order. Never stored."""
    revoked: tuple[NodeId, ...] = ()
    """The sessions of these nodes end with this command."""


class StateMachine(Protocol):
    """One state machine of the replicated state.

    Its class creates an empty one without arguments.
    """

    number: int
    name: str
    """For people: what it stores."""
    version: int

    def apply(self, session: SessionId, command: bytes, stamp: CommandStamp) -> CommandOutcome:
        """Apply one command of `session`; 0 if it belongs to no session."""

    def ended(self, sessions: tuple[SessionId, ...], stamp: CommandStamp) -> tuple[object, ...]:
        """Release what the ended sessions own, and return the resulting events."""

    def snapshot(self) -> bytes:
        """Return the current state. Equal states give equal bytes."""

    def restore(self, data: bytes) -> None:
        """Replace the state by a frozen one of the same version. No bytes are the empty state.

        Raises:
            RemoteProtocolError: The bytes are not a frozen state of this machine.
        """

    def check(self) -> None:
        """Assert all invariants."""


class TypedMachine(ABC, Generic[C, R, S]):
    """The base of all built-in machines, which converts between their types and the log's bytes.

        class Counter(TypedMachine[Add | Reset, Total, CounterState]): ...

        total = await kernel.log.execute(Counter, Add(1), timeout=5.0)

    The type arguments are the machine's commands, results and snapshot; the snapshot type must
    yield the empty state when called without arguments. `execute` rejects a command by raising a
    `MicroosError`, and the node that submitted the command raises an equal one.
    """

    number: int
    name: str
    version = 1

    _decode_command: Decoder[C]
    _decode_result: Decoder[R | CommandRejected]
    _decode_state: Decoder[S]
    _empty_state: type[S]

    def __init_subclass__(cls) -> None:
        for base in vars(cls).get("__orig_bases__", ()):
            command, result, cls._empty_state = get_args(base)
            cls._decode_command = Decoder(command)
            cls._decode_result = Decoder(result | CommandRejected)
            cls._decode_state = Decoder(cls._empty_state)

    @abstractmethod
    def execute(
        self, command: C, session: SessionId, stamp: CommandStamp, events: list[object]
    ) -> R:
        """Apply a command and return its result.

        Args:
            events: Collects events for this node's listeners, even if the command is rejected.
        """

    @abstractmethod
    def dump(self) -> S:
        """Return the current state."""

    @abstractmethod
    def load(self, state: S) -> None:
        """Replace the state. Raise a RemoteProtocolError if it is inconsistent."""

    @abstractmethod
    def check(self) -> None:
        """Assert all invariants."""

    # The `StateMachine` protocol.

    def apply(self, session: SessionId, command: bytes, stamp: CommandStamp) -> CommandOutcome:
        events: list[object] = []
        try:
            result = encode(self.execute(self._decode_command(command), session, stamp, events))
        except RemoteProtocolError:
            # Results are replicated state, so they must not quote msgspec's error message.
            result = rejected(
                "RejectedError",
                "bad_request",
                f"{self.name}: the command cannot be decoded; all nodes must run compatible "
                "versions",
            )
        except MicroosError as error:
            result = rejected(public_error_name(error), error.reason, str(error))
        return CommandOutcome(result, tuple(events))

    def ended(self, sessions: tuple[SessionId, ...], stamp: CommandStamp) -> tuple[object, ...]:
        return ()  # Most state doesn't belong to a session.

    def snapshot(self) -> bytes:
        return encode(self.dump())

    def restore(self, data: bytes) -> None:
        self.load(self._decode_state(data) if data else self._empty_state())

    # For the node that submitted a command.

    @classmethod
    def decode_result(cls, data: bytes) -> R | CommandRejected:
        """Return the result of a command, or its rejection."""
        return cls._decode_result(data)

    @classmethod
    def unwrap(cls, data: bytes) -> R:
        """Return the result of a command, or raise the error with which it was rejected."""
        result = cls._decode_result(data)
        if isinstance(result, CommandRejected):
            raise result.to_error()
        return result
