"""The endpoint of a handler that `Service.on` subscribes to messages or events.

Threads: any.
"""

from collections.abc import Callable
from typing import Any, get_origin

import msgspec

from microos._endpoints.endpoint import Endpoint
from microos._endpoints.types import require_awaited
from microos.event._record import Event


class SubscriberEndpoint(Endpoint):
    """The endpoint for a message or event handler, whose return value is ignored."""

    is_subscriber = True
    usage = "it is a subscriber; publish to one of its topics instead"

    def __init__(self, service: str, handler: Callable[..., Any], timeout: float) -> None:
        super().__init__(service, handler, internal=True, timeout=timeout)
        # The event envelope and its payload are passed separately, so decode `Event[Order]` as a
        # plain `Event`.
        self.parameters = tuple(
            msgspec.structs.replace(each, kind=Event) if get_origin(each.kind) is Event else each
            for each in self.parameters
        )
        self._prepare_for_calls()

    def check_signature(self, *, is_durable: bool) -> None:
        """Raise `TypeError` unless the handler takes a value and perhaps its topic or event."""
        match [parameter.kind for parameter in self.parameters]:
            case [value]:
                is_valid = value is not Event
            case [value, second]:
                takes_event = is_durable and second is Event
                is_valid = value is not Event and (second is str or takes_event)
            case _:
                is_valid = False
        if not is_valid or self.has_streams or self.keyword_only:
            raise TypeError(
                f"{self.name}: a message handler must accept the message value as its "
                "first argument, optionally followed by the topic (str) or, with "
                "durable=True, the event (microos.Event); streams and keyword-only parameters "
                "are not supported"
            )

    def arguments(self, body: bytes, *, is_json: bool = False) -> tuple[Any, ...]:
        """Decode the arguments, and reattach the value to the `Event`, which is sent without it."""
        decoded = super().arguments(body, is_json=is_json)
        if not isinstance(decoded[-1], Event):
            return decoded
        value, event = decoded
        return value, msgspec.structs.replace(event, value=value)

    def result(self, value: Any, *, is_json: bool = False) -> bytes:
        require_awaited(self.name, value)
        return b""
