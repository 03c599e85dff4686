"""Applies commands to the event log's state machine, without a node."""

import msgspec

from microos._base.encoding.codec import encode
from microos._base.types import Index, SessionId, Term
from microos.event._log.commands import Command, PublishEvents, Result
from microos.event._log.state_machine import EventStateMachine
from microos.event._record import EventRecord
from microos.raft.entry import CommandStamp
from microos.raft.state_machine import CommandRejected

RECORD = EventRecord("order.placed", "", "", 0, "shop", b"\xc0")


class Log:
    """Applies commands at consecutive indexes."""

    def __init__(self) -> None:
        self.state_machine = EventStateMachine()
        self.time = 1
        """Log time in microseconds."""
        self.term = 1
        self._index = 0

    def apply(self, command: Command) -> Result | CommandRejected:
        self._index += 1
        stamp = CommandStamp(1, Index(self._index), Term(self.term), self.time)
        outcome = self.state_machine.apply(SessionId(1), encode(command), stamp)
        self.state_machine.check()
        return EventStateMachine.decode_result(outcome.result)

    def publish(self, **fields: object) -> Result | CommandRejected:
        return self.apply(PublishEvents((encode(msgspec.structs.replace(RECORD, **fields)),)))
