"""The replicated state machine interface.

Every member applies the same log in the same order, so `apply` must be deterministic. It may depend
only on its arguments and on earlier commands, never on a clock, set iteration order or the
environment. It must not raise either: an invalid command returns `CommandRejected`. An unhandled
exception halts the node, because stopping a replica is safer than letting it diverge.
"""

from abc import ABC, abstractmethod
from collections.abc import Iterable
from typing import Protocol, get_args, runtime_checkable

import msgspec

from microos._base.encoding.codec import Decoder, encode
from microos._base.failures.exceptions import error_from_name, public_error_name
from microos._base.types import SessionId
from microos.errors import MicroosError, RemoteProtocolError
from microos.raft.entry import CommandStamp


class CommandRejected(msgspec.Struct, frozen=True, array_like=True, tag=0):
    """The result of a command that a state machine rejects."""

    error: str
    """Name of the exception class, such as `ConflictError` or `LimitError`."""
    reason: str
    message: str

    def to_error(self) -> MicroosError:
        """Return the exception to raise on the node that submitted the command."""
        return error_from_name(self.error, self.message, self.reason)


def rejected(error: str, reason: str, message: str) -> bytes:
    """Return an encoded `CommandRejected`."""
    return encode(CommandRejected(error, reason, message))


class DeferrableEvent:
    """A mixin for events that other nodes may apply a little later, as part of a batch."""

    __slots__ = ()

    def concerns_only(self, session: int) -> bool:
        """Return whether only the node that submitted the command in `session` is waiting."""
        raise NotImplementedError


class RoutineEntry(msgspec.Struct, DeferrableEvent, frozen=True):
    """An event that marks an entry which most clients may receive a second late."""

    index: int
    awaited_by: tuple[SessionId, ...] = ()
    """The sessions whose nodes need it at once, apart from the submitter's."""

    def concerns_only(self, session: int) -> bool:
        return not self.awaited_by


class SessionEvent(DeferrableEvent):
    """A mixin for events that, as a rule, only the node that owns `session` is waiting for."""

    __slots__ = ()

    session: SessionId

    def concerns_only(self, session: int) -> bool:
        return session == self.session


class CommandOutcome(msgspec.Struct, frozen=True):
    """The result of a command and the events it emitted."""

    result: bytes
    """The encoded result or `CommandRejected`, which is cached for retries."""
    events: tuple[object, ...] = ()
    """Events for local listeners. They are delivered in log order and never persisted."""


class StateMachine(Protocol):
    """A state machine that is replicated through the Raft log.

    Calling the class without arguments must create an empty instance.
    """

    number: int
    name: str
    """A human-readable description of what the state machine stores."""
    version: int

    def apply(self, session: SessionId, command: bytes, stamp: CommandStamp) -> CommandOutcome:
        """Apply a command. `session` is 0 if the command was submitted without a session."""

    def on_sessions_ended(
        self, sessions: tuple[SessionId, ...], stamp: CommandStamp
    ) -> tuple[object, ...]:
        """Release the resources held by the ended sessions, and return the resulting events."""

    def snapshot_parts(self) -> Iterable[bytes]:
        """Serialize the current state. Equal states must produce identical bytes.

        A large state should be encoded lazily, so that it doesn't block the event loop. Commands
        that are applied while the parts are being consumed must not affect them.
        """

    def restore(self, data: bytes) -> None:
        """Restore the state from a snapshot of the same version, or reset it if `data` is empty.

        Raises:
            RemoteProtocolError: If `data` is not a valid snapshot of this state machine.
        """

    def check(self) -> None:
        """Assert all invariants."""


class OldStateMachine(StateMachine, Protocol):
    """A state machine with the rules of an earlier format, which replays that format's entries.

    Its `version` is minus that format, and it emits no events.
    """

    def converted(self) -> bytes:
        """Return the state as today's state machine restores it."""


@runtime_checkable
class HasOldRules(Protocol):
    """A state machine whose old entries can't be translated, and so need their own rules."""

    def with_rules_of(self, format: int) -> OldStateMachine:
        """Return an empty state machine of that format.

        Raises:
            RemoteProtocolError: If there is none.
        """


class TypedStateMachine[C, R, S](ABC):
    """Base class of the built-in state machines, which handles encoding and decoding for them.

        class Counter(TypedStateMachine[Add | Reset, Total, CounterState]): ...

        total = await kernel.log.execute(Counter, Add(1), timeout=5.0)

    The type arguments are the state machine's command, result and snapshot types. Calling the
    snapshot type without arguments must yield the empty state. `execute` rejects a command by
    raising a `MicroosError`, which is re-raised on the node that submitted the command.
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
        """Replace the state, raising `RemoteProtocolError` if it is inconsistent."""

    @abstractmethod
    def check(self) -> None:
        """Assert all invariants."""

    # The `StateMachine` protocol.

    def apply(self, session: SessionId, command: bytes, stamp: CommandStamp) -> CommandOutcome:
        events: list[object] = []
        try:
            result = encode(self.execute(self._decode_command(command), session, stamp, events))
        except RemoteProtocolError:
            # Results are replicated and must be deterministic, so don't include msgspec's error
            # message.
            result = rejected(
                "RejectedError",
                "bad_request",
                f"{self.name}: the command cannot be decoded; all nodes must run compatible "
                "versions",
            )
        except MicroosError as error:
            result = rejected(public_error_name(error), error.reason, str(error))
        return CommandOutcome(result, tuple(events))

    def on_sessions_ended(
        self, sessions: tuple[SessionId, ...], stamp: CommandStamp
    ) -> tuple[object, ...]:
        return ()  # Most state machines hold no per-session state.

    def snapshot_parts(self) -> Iterable[bytes]:
        return [encode(self.dump())]

    def snapshot(self) -> bytes:
        return b"".join(self.snapshot_parts())

    def restore(self, data: bytes) -> None:
        self.load(self._decode_state(data) if data else self._empty_state())

    @classmethod
    def decode_command(cls, data: bytes) -> C:
        """Decode a command, or raise `RemoteProtocolError` if `apply` would call it malformed."""
        return cls._decode_command(data)

    # Result decoding, used on the node that submitted the command.

    @classmethod
    def decode_result(cls, data: bytes) -> R | CommandRejected:
        """Decode a command's result, which is a `CommandRejected` if the command failed."""
        return cls._decode_result(data)

    @classmethod
    def unwrap(cls, data: bytes) -> R:
        """Decode a command's result, raising the corresponding exception if it was rejected.

        Threads: any.
        """
        result = cls._decode_result(data)
        if isinstance(result, CommandRejected):
            raise result.to_error()
        return result
