"""A state machine for the tests of what surrounds state machines."""

from microos._base.encoding.codec import Decoder, encode
from microos._base.types import SessionId
from microos.raft.entry import CommandStamp
from microos.raft.state_machine import CommandOutcome

_decode: Decoder[list[tuple[int, bytes]]] = Decoder(list[tuple[int, bytes]])


class Notebook:
    """A state machine that records every command with its session."""

    name = "notebook"
    version = 1

    def __init__(self, number: int = 7) -> None:
        self.number = number
        self.lines: list[tuple[int, bytes]] = []

    def apply(self, session: SessionId, command: bytes, stamp: CommandStamp) -> CommandOutcome:
        self.lines.append((session, command))
        return CommandOutcome(encode(len(self.lines)), (("line", command),))

    def on_sessions_ended(
        self, sessions: tuple[SessionId, ...], stamp: CommandStamp
    ) -> tuple[object, ...]:
        return tuple(("ended", session) for session in sessions)

    def snapshot_parts(self) -> list[bytes]:
        return [encode(self.lines)]

    def restore(self, data: bytes) -> None:
        self.lines = _decode(data) if data else []

    def check(self) -> None:
        """Do nothing; this state machine has no invariants."""
