"""Asks the running services which parts of config values and of events they declare secret.

A secret marker (`_base/values/secrets.py`) needs a writer that knows the type. But config comes
from files, variables and operators, and an event may be published as a plain dict. Then only the
reader's type says what is secret, and the reader may be in any process.
"""

import re
from collections.abc import Iterator
from itertools import chain
from typing import Any, Literal

import msgspec

from microos._base.encoding.codec import encode
from microos._base.values.secrets import MASK
from microos._base.values.shapes import Shape, is_secret_type, shape_of
from microos._kernel.calls.incoming import IncomingCall
from microos._kernel.kernel import Kernel
from microos.config._secrets import MASK as CONFIG_MASK
from microos.config._value import DeclaredValues
from microos.event._topic import DEAD_LETTER_SUFFIX, topic_matches
from microos.service._host import ServiceHost

ENDPOINT = "microos.secrets.declared"

TIMEOUT = 1.0
"""Seconds to wait for the nodes. One that doesn't respond counts as not running."""


class Declaration(msgspec.Struct, frozen=True, array_like=True):
    """Where one declared type has its secrets."""

    kind: Literal["config", "topic"]
    subject: str
    """The config path, or the pattern of topics."""
    fields: tuple[str, ...] | None
    """The names of the secret fields at any depth, or None if the value itself is secret."""

    def covers(self, names: tuple[str, ...]) -> bool:
        """Return whether these keys, starting at the declared value, lead into a secret."""
        return self.fields is None or any(name in self.fields for name in names)


class SecretMasks(msgspec.Struct, frozen=True):
    """Masks untyped values according to some declarations."""

    declarations: tuple[Declaration, ...] = ()

    def config(self, path: str, value: Any) -> Any:
        """Return the value at a config path, with masks for its secrets."""
        for each in self.declarations:
            if each.kind == "config":
                value = _mask(value, _names(path), _names(each.subject), each)
        return value

    def event(self, topic: str, value: Any) -> Any:
        """Return the value of an event, a message or a dead letter, with masks for its secrets."""
        topics = (topic, topic.removesuffix(DEAD_LETTER_SUFFIX))
        for each in self.declarations:
            if each.kind == "topic" and any(topic_matches(each.subject, name) for name in topics):
                value = _mask(value, (), (), each)
        return value


class DeclaredSecrets:
    """Tells other nodes this process's declarations, and collects theirs."""

    def __init__(self, kernel: Kernel, values: DeclaredValues, host: ServiceHost) -> None:
        self._kernel = kernel
        self._values = values
        self._host = host
        kernel.calls.serve(ENDPOINT, self._serve)

    async def collect(self) -> SecretMasks:
        responses, _ = await self._kernel.broadcaster.call_all(
            ENDPOINT, b"", list[Declaration], TIMEOUT
        )
        return SecretMasks(tuple(dict.fromkeys(chain(self._own(), *responses.values()))))

    async def _serve(self, call: IncomingCall) -> bytes:
        return encode(list(self._own()))

    def _own(self) -> Iterator[Declaration]:
        for path, shape in self._values.shapes():
            yield from _declare("config", path, shape)
        host = self._host
        consumers = [(each.patterns, each) for each in host.message_subscribers().values()]
        consumers += [(durable.patterns, each) for durable, each in host.event_subscribers()]
        for patterns, consumer in consumers:
            for pattern in patterns:
                yield from _declare("topic", pattern, shape_of(consumer.value_type))


def _declare(kind: Literal["config", "topic"], subject: str, shape: Shape) -> Iterator[Declaration]:
    if _is_secret(shape):
        yield Declaration(kind, subject, None)
        return
    fields = [field for part in shape.walk() for field in part.fields.values()]
    secret = [field for field in fields if _is_secret(field.shape)]
    if secret:
        names = (_names(name)[-1] for field in secret for name in (field.name, field.key))
        yield Declaration(kind, subject, tuple(dict.fromkeys(names)))


def _is_secret(shape: Shape, above: tuple[Shape, ...] = ()) -> bool:
    """Return whether a type has a secret that isn't in a named field."""
    if shape in above:
        return False
    parts = [shape.fields["root"].shape] if shape.is_root_model else shape.parts
    return is_secret_type(shape.cls) or any(_is_secret(part, (*above, shape)) for part in parts)


def _names(path: str) -> tuple[str, ...]:
    """Split a path into names that don't depend on a scope, or on how a variable spells them."""
    return tuple(re.sub(r"@.*|[\W_]", "", name).lower() for name in path.split("."))


def _mask(value: Any, at: tuple[str, ...], start: tuple[str, ...], declared: Declaration) -> Any:
    """Mask the value that the keys `at` lead to, given that the keys `start` lead to the type."""
    if value is None or at[: len(start)] != start[: len(at)]:
        return value
    is_config = declared.kind == "config"
    if len(at) >= len(start) and declared.covers(at[len(start) :]):
        return CONFIG_MASK if is_config else MASK
    if isinstance(value, dict):
        return {
            key: _mask(item, at + _names(str(key)), start, declared) for key, item in value.items()
        }
    if isinstance(value, list | tuple):
        items = [_mask(item, at, start, declared) for item in value]
        if items == list(value):
            return value
        # After an edit of a config list, we couldn't tell whose secret a mask stands for.
        return CONFIG_MASK if is_config else items
    return value
