"""Pub/sub: transient messages, and durable events with consumer groups."""

from typing import TYPE_CHECKING

from microos._base.python.exports import export_lazily

if TYPE_CHECKING:
    from microos.event._events import Events
    from microos.event._groups.info import GroupInfo
    from microos.event._log.commands import Retention
    from microos.event._messages.transient import Message, MessageReader
    from microos.event._reader import EventReader
    from microos.event._record import Event, FailedEvent
    from microos.event._topic import StartPosition
    from microos.event._topic_handle import Topic

__all__ = [
    "Event",
    "EventReader",
    "Events",
    "FailedEvent",
    "GroupInfo",
    "Message",
    "MessageReader",
    "Retention",
    "StartPosition",
    "Topic",
]

export_lazily(globals())
