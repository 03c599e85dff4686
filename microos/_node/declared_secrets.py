"""Records which fields of stored values the application's types declare secret, and masks them.

A secret marker (`_base/values/secrets.py`) needs a writer that knows the type. But config comes
from files, variables and operators, and anything else may be written as a plain dict. Then only a
reader's type says what is secret, and that reader may be in any process, or not running at all.

So each process adds what its types declare to one built-in config document, which every node and
every backup has. The document only grows, because old values keep a secret that the type has
dropped. An operator may delete it, and the running processes then add their part again.

Threads: any.
"""

import re
import threading
from collections.abc import Iterable
from contextlib import suppress
from functools import lru_cache
from typing import Any, Literal

import msgspec
import trio

from microos._base.encoding.codec import encode
from microos._base.python.new_types import DICTS
from microos._base.types import SessionId
from microos._base.values import Codec, codec_of
from microos._base.values.secrets import MASK
from microos._base.values.shapes import Shape, is_secret_type
from microos._kernel.kernel import Kernel
from microos._kernel.shutdown.handover import HandoverBacklog
from microos.config._documents import TIMEOUT, ClusterDocuments
from microos.config._messages import PutDocument, StoredDocument
from microos.config._paths import BUILT_IN, SECRET_FIELDS
from microos.config._secrets import MASK as CONFIG_MASK
from microos.config._state_machine import ConfigStateMachine
from microos.errors import ConflictError, LimitError, MicroosError, RejectedError
from microos.event._topic import DEAD_LETTER_SUFFIX, topic_matches
from microos.raft.entry import CommandStamp
from microos.service._host import ServiceHost

EVERYTHING = "**"
"""The subject that stands for all of its kind."""

SUBJECTS_MAX = 256
"""The subjects of each kind that are told apart. The fields of any more apply to `EVERYTHING`."""

FIELDS_MAX = 64
"""The number of secret fields beyond which the whole value counts as secret."""

CHECK_INTERVAL = 5.0
"""Seconds between a process's checks that the document has its part, which may be deleted."""


class Declaration(msgspec.Struct, frozen=True):
    """Where the values of one subject have their secrets."""

    kind: Literal["bucket", "config", "table", "topic"]
    subject: str
    """A bucket's name, a config path, `DATABASE/TABLE` in lowercase, or a pattern of topics."""
    fields: tuple[str, ...] | None
    """The names of the secret fields at any depth, or None if the value itself is secret."""

    def covers(self, names: tuple[str, ...]) -> bool:
        """Return whether these keys, starting at the declared value, lead into a secret."""
        return self.fields is None or any(name in self.fields for name in names)


class SecretMasks(msgspec.Struct, frozen=True):
    """Masks untyped values according to some declarations. This is also the document's format."""

    declarations: tuple[Declaration, ...] = ()

    def bucket(self, name: str, value: Any) -> Any:
        """Return the value of a key, with masks for its secrets."""
        return self._named("bucket", name, value)

    def table(self, database: str, name: str, value: Any) -> Any:
        """Return the value of a record, with masks for its secrets."""
        return self._named("table", f"{database}/{name}".lower(), value)

    def _named(self, kind: str, subject: str, value: Any) -> Any:
        for each in self.declarations:
            if each.subject in (subject, EVERYTHING) and each.kind == kind:
                value = _mask(value, (), (), each)
        return value

    def config(self, path: str, value: Any) -> Any:
        """Return the value at a config path, with masks for its secrets."""
        for each in self.declarations:
            if each.kind == "config":
                start = () if each.subject == EVERYTHING else _names(each.subject)
                value = _mask(value, _names(path), start, each)
        return value

    def event(self, topic: str, value: Any) -> Any:
        """Return the value of an event, a message or a dead letter, with masks for its secrets."""
        topics = (topic, topic.removesuffix(DEAD_LETTER_SUFFIX))
        for each in self.declarations:
            if each.kind == "topic" and any(topic_matches(each.subject, name) for name in topics):
                value = _mask(value, (), (), each)
        return value

    def adding(self, declarations: Iterable[Declaration]) -> SecretMasks:
        """Return masks that also hide what these declare. They are equal if that is nothing new."""
        kinds: dict[Any, dict[str, tuple[str, ...] | None]] = {}
        for each in (*self.declarations, *declarations):
            subjects = kinds.setdefault(each.kind, {})
            has_room = each.subject in subjects or len(subjects) < SUBJECTS_MAX
            subject = each.subject if has_room else EVERYTHING
            subjects[subject] = _union(subjects.get(subject, ()), each.fields)
        return SecretMasks(
            tuple(
                Declaration(kind, subject, fields)
                for kind, subjects in kinds.items()
                for subject, fields in subjects.items()
            )
        )


def _union(old: tuple[str, ...] | None, new: tuple[str, ...] | None) -> tuple[str, ...] | None:
    if old is None or new is None:
        return None
    fields = tuple(sorted({*old, *new}))
    return fields if len(fields) <= FIELDS_MAX else None


class DeclaredSecrets:
    """Keeps this process's declarations in the cluster's document, and reads that."""

    def __init__(self, kernel: Kernel, documents: ClusterDocuments) -> None:
        self._kernel = kernel
        self._documents = documents
        self._lock = threading.Lock()
        self._own = SecretMasks()
        self._own_changed = trio.Event()
        # Handlers often open a topic or a table for every request, and operators read many values.
        self._add_once = lru_cache(SUBJECTS_MAX)(self._add)
        self._merge_once = lru_cache(1)(_merge)
        kernel.declare_type = self._declare
        kernel.tasks.on_start(self._keep_recorded)
        kernel.shutdown.add_handover("secret fields", self._unrecorded)

    async def declare_handlers(self, host: ServiceHost) -> None:
        consumers = [(each.patterns, each) for each in host.message_subscribers().values()]
        consumers += [(durable.patterns, each) for durable, each in host.event_subscribers()]
        for patterns, consumer in consumers:
            for pattern in patterns:
                self._declare("topic", pattern, codec_of(consumer.value_type, pattern))

    def _declare(self, kind: str, subject: str, codec: Codec[Any]) -> None:
        if codec.declares_secrets:
            self._add_once(kind, subject, codec)

    def _add(self, kind: Any, subject: str, codec: Codec[Any]) -> None:
        declaration = Declaration(kind, subject, _secret_fields(codec.shape))
        with self._lock:
            own = self._own.adding([declaration])
            if own == self._own:
                return
            self._own = own
        self._kernel.tasks.portal.post(lambda: self._own_changed.set())

    def masks(self) -> SecretMasks:
        """Return what hides all the secrets that any process has ever declared.

        Raises:
            NoQuorumError: If this node has yet to get the cluster's config.
            RejectedError: If an operator has written something invalid to the document.
        """
        self._documents.require_loaded()
        return self._compare()[0]

    def _compare(self) -> tuple[SecretMasks, bool]:
        stored = self._documents.state_machine.get(BUILT_IN, SECRET_FIELDS)
        return self._merge_once(b"" if stored is None else stored.document, self._own)

    async def _keep_recorded(self) -> None:
        """Threads: node only."""
        if not self._own.declarations:  # Most processes never have any, and needn't wake up.
            await self._own_changed.wait()
        await self._kernel.readiness.has_state.wait()
        while True:
            self._own_changed = trio.Event()
            with suppress(MicroosError):  # The next check tries again.
                await self._record()
            with self._kernel.runtime.clock.timeout(CHECK_INTERVAL):
                await self._own_changed.wait()

    async def _record(self) -> None:
        documents = self._documents
        while True:
            version = documents.state_machine.version_of(BUILT_IN, SECRET_FIELDS)
            masks, is_recorded = self._compare()
            if is_recorded:
                return
            with suppress(ConflictError):  # Processes that start together declare the same.
                await documents.commit(SECRET_FIELDS, encode(masks), BUILT_IN, TIMEOUT, version)
            await documents.catch_up(TIMEOUT)

    def _unrecorded(self) -> HandoverBacklog | None:
        """Have a script that stores a secret and exits wait until its declarations are recorded."""
        with suppress(RejectedError):
            if self._own.declarations and self._kernel.log.has_leader and not self._compare()[1]:
                return HandoverBacklog(
                    remaining=1, description=SECRET_FIELDS, has_recipient=True, is_at_risk=False
                )
        return None


def keep_declarations(
    backup: ConfigStateMachine, current: StoredDocument | None, stamp: CommandStamp
) -> None:
    """Add the cluster's declarations to those of a backup that is about to be restored.

    Values outlive a restore, in memory, in engines and in the event log, so their masks must too.
    """
    if current is None:
        return
    stored = backup.get(BUILT_IN, SECRET_FIELDS)
    with suppress(RejectedError, LimitError):  # A restore may be the cure for an invalid document.
        ours, _ = _merge(current.document, SecretMasks())
        masks, has_all = _merge(b"" if stored is None else stored.document, ours)
        if not has_all:
            command = PutDocument(
                BUILT_IN, SECRET_FIELDS, encode(masks), author=current.author, hlc=current.hlc
            )
            backup.execute(command, SessionId(0), stamp, [])


def _merge(document: bytes, own: SecretMasks) -> tuple[SecretMasks, bool]:
    """Return the masks of both, and whether the document has them all."""
    try:
        stored = msgspec.msgpack.decode(document, type=SecretMasks) if document else SecretMasks()
    except msgspec.DecodeError as error:
        raise RejectedError(
            f"no values are shown, because the list of secret fields is invalid: {error}; restore "
            f"it with `microos config rollback {SECRET_FIELDS} VERSION --namespace {BUILT_IN}`"
        ) from None
    merged = stored.adding(own.declarations)
    return merged, merged == stored


def _secret_fields(shape: Shape) -> tuple[str, ...] | None:
    """Return the `Declaration.fields` of a type."""
    if _is_secret(shape):
        return None
    return tuple(
        _names(key)[-1]
        for part in shape.walk()
        for key, field in part.fields_by_any_key.items()
        if isinstance(key, str) and _is_secret(field.shape)
    )


def _is_secret(shape: Shape, above: tuple[Shape, ...] = ()) -> bool:
    """Return whether a type has a secret that isn't stored under the name of a field."""
    if shape in above:
        return False
    parts = shape.parts
    if shape.is_root_model or shape.is_array_like:
        parts = [field.shape for field in shape.fields.values()]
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
    if isinstance(value, DICTS):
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
