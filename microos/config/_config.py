"""The cluster's configuration: documents that are replicated to every node.

A path names a document and, optionally, a field in it: `orders.limits.per_minute` is the field
`limits.per_minute` of the document `orders`. Reads are local and need no network. Changes go
through the Raft log and take effect exactly once. Changing one field keeps the others, so nodes
can change different fields of one document at the same time.

Reads merge the cluster's documents with those of files, a URL, environment variables and overrides
(`_layers.py`).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import lru_cache, partial
from itertools import islice
from math import inf
from typing import Any, Generic, TypeVar

import msgspec
import trio

from microos._base import limits
from microos._base.codec import Decoder, encode, encode_in_order, type_name
from microos._base.handle import (
    Executor,
    Handle,
    any_thread,
    caller_executor,
    in_caller,
    in_node,
    in_node_now,
    run_here,
)
from microos._base.hlc import HybridClock, seconds
from microos._base.types import Version
from microos._base.watch import Watch, Watches
from microos._cluster.calls.broadcast import call_all
from microos._cluster.calls.driver import Incoming
from microos._cluster.combiner import Combiner
from microos._cluster.kernel import Kernel
from microos._cluster.shutdown.handover import Backlog
from microos._cluster.statistics import QueueStatistics
from microos._security.access import actor
from microos._security.audit import AuditRecord
from microos._values import UNTYPED, Codec, InvalidValueError, codec_of
from microos._values.tags import MARKER
from microos.config._layers import (
    ConfigSource,
    Reader,
    Source,
    documents_of,
    merge,
    nested,
    with_changes,
)
from microos.config._machine import ConfigMachine
from microos.config._messages import Changed, Delete, Patch, Put, Written, decode_answer
from microos.config._secrets import (
    Secrets,
    contains_mask,
    is_sealed,
    keeps_secrets,
    may_contain_secrets,
    opener,
    resolve,
    seal,
    sealed_again,
)
from microos.config._typed import converted, parse_assignments
from microos.errors import LimitError, RejectedError, by_name, require_seconds, require_text
from microos.raft.composite import Restored
from microos.raft.machine import Refused
from microos.settings import ConfigSettings

T = TypeVar("T")

DEFAULT = "default"
"""The namespace of programs. Only here, values from outside the cluster are used."""

TIMEOUT = 5.0
"""Default timeout of a change [s]."""

FAULTS = "microos.config.faults"
"""Endpoint of every node: returns what its program would refuse about a document."""

CHECK_TIMEOUT = 1.0
"""[s]"""

_decode_check: Decoder[tuple[str, bytes]] = Decoder(tuple[str, bytes])

FILE_INTERVAL = 0.5
"""Time between two looks at a file [s]."""


class ConfigItem(msgspec.Struct, frozen=True):
    """One document, as this node has applied it."""

    value: Any
    """Plain data, or None if there is no value."""
    version: int
    """Number of changes of the document; 0 if it never existed."""
    revision: int
    """Position of the last change in the log."""
    is_stale: bool = False
    """Whether this node may be missing changes, because it is cut off or there is no leader.

    A client notices this within 5 seconds of a change that it has missed.
    """


class ConfigVersion(msgspec.Struct, frozen=True):
    """One version in the history of a document."""

    name: str
    version: int
    """The version that it made."""
    time: float
    """Seconds since 1970, by the clock of the author."""
    author: str
    """The node that made the change. For a command of an account: `ACCOUNT@NODE`."""
    reason: str
    is_deleted: bool
    """Whether the document was deleted."""
    value: Any


class ConfigFault(msgspec.Struct, frozen=True):
    """A field of a value that a running program would refuse."""

    path: str
    message: str


class SourceFailed(msgspec.Struct, frozen=True):
    """A source cannot be read. Its last good documents stay in use."""

    source: str
    why: str


class SourceRecovered(msgspec.Struct, frozen=True):
    """A source can be read again."""

    source: str


class ValueIgnored(msgspec.Struct, frozen=True):
    """A value does not have the type that the program declares. The last valid one stays in use."""

    path: str
    why: str


class Config(Handle):
    """`node.config`.

    Args:
        name: The node's name. It is the author of changes.
        services: The services of this process. A document `orders@billing` changes `orders` on
            nodes with the service or the name `billing`.
        executor: Runs validators when another node asks whether a value is acceptable.
    """

    def __init__(
        self, kernel: Kernel, name: str, services: Sequence[str] = (), executor: Executor = run_here
    ) -> None:
        self._executor = executor
        self._kernel = kernel
        self._name = name
        self._suffixes = ("", *dict.fromkeys(f"@{scope}" for scope in (*services, name)))
        self._machine = ConfigMachine()
        self._access = kernel.access
        self._hlc = HybridClock()
        self._watches = Watches()
        kernel.register(self._machine, self._on_event)
        kernel.on_secret(self._seal_again)
        self._access.on_change.append(self._watches.check)
        kernel.add_queues(self._queues)
        runtime = kernel.runtime
        self._clock = runtime.clock
        self._updates: Combiner[_Snapshot] = Combiner(
            "config.updates", runtime.clock, runtime.random("config.updates"), kernel.spawn
        )
        kernel.add_queues(self._updates.queues)
        self._values: Callable[[str, Any, str], Value[Any]] = lru_cache(limits.CONFIG_VALUES)(
            self._declare
        )
        """Returns the handle of a path, type and namespace, which keeps the last valid value."""
        self._declared: deque[Value[Any]] = deque(maxlen=limits.CONFIG_VALUES)
        """The handles that this program has made, to check new values."""
        kernel.serve(FAULTS, self._answer_faults)
        kernel.add_handover("config", self._unclaimed)
        self._below: list[Source] = []
        """Layers below the cluster, lowest first."""
        self._above: list[Source] = []
        self._overrides: dict[str, bytes] = {}
        """Encoded values by path."""
        settings = kernel.settings.config
        if settings.files or settings.url:
            self._add_readers(settings)
        if settings.values:
            self._above.append(self._environment())

    def _unclaimed(self) -> Backlog | None:
        """Return the documents if they disappear with the last nodes."""
        kernel, count = self._kernel, self._machine.count
        if not (count and kernel.has_log) or kernel.is_log_durable() or kernel.staying():
            return None
        return Backlog(remaining=count, description=f"{count} documents", has_recipient=False)

    def _environment(self, path: str = "", codec: Codec[Any] = UNTYPED) -> Source:
        """Return the environment's layer, with the values at `path` parsed by their type."""
        assignments = self._kernel.settings.config.values or ()
        values = parse_assignments(assignments, path.split("."), codec.shape)
        source = Source("environment")
        source.replace(documents_of(nested(values)), self._clock.now())
        return source

    # Reads.

    @any_thread
    def get(self, path: str, *, namespace: str = DEFAULT) -> Any:
        """Return the value at `path` as this node knows it, or None. No I/O.

        Raises the same errors as `read`.
        """
        documents = self._documents_of(path, namespace)
        return self._value_at(path, documents, "open")

    @any_thread
    def read(self, path: str, *, namespace: str = DEFAULT, secrets: Secrets = "open") -> ConfigItem:
        """Return value, version and revision at `path` as this node knows them. No I/O.

        Args:
            secrets: `open` returns them in clear, `masked` as `(secret)`, `sealed` as stored.

        Raises:
            RejectedError: This program does not have the cluster secret that sealed a value.
        """
        return self._item(path, namespace, self._documents_of(path, namespace), secrets)

    def _documents_of(
        self, path: str, namespace: str, environment: Source | None = None
    ) -> list[bytes]:
        """Return the document in each layer that has it, lowest first.

        Args:
            environment: Replaces the layer of the environment.
        """
        name = _parse(path)[0]
        if self._access.guards_data:
            self._require("config.read", namespace, name)
        documents = self._in_cluster(namespace, name)
        if namespace == DEFAULT and (self._below or self._above):
            return [*_in(self._below, name), *documents, *self._in_above(name, environment)]
        return documents

    def _in_above(self, name: str, environment: Source | None) -> list[bytes]:
        sources = (
            environment if environment and s.layer == "environment" else s for s in self._above
        )
        return _in(sources, name)

    def _in_cluster(self, namespace: str, name: str) -> list[bytes]:
        """Return the cluster's document, and those that change it on this node."""
        found = []
        for suffix in self._suffixes:
            item = self._machine.get(namespace, name + suffix)
            if item is not None:
                found.append(item.document)
        return found

    def _item(
        self, path: str, namespace: str, documents: list[bytes], secrets: Secrets
    ) -> ConfigItem:
        """Return the state at a path, with the value from these documents, lowest first."""
        name = path.partition(".")[0]
        document = self._machine.get(namespace, name)
        return ConfigItem(
            self._value_at(path, documents, secrets),
            self._machine.version_of(namespace, name),
            0 if document is None else document.revision,
            not self._kernel.has_leader,
        )

    def _value_at(self, path: str, documents: list[bytes], secrets: Secrets) -> Any:
        """Return the value at a path in these documents, lowest first."""
        plain = self._plain_at(path, documents, secrets)
        if not any(MARKER in document or may_contain_secrets(document) for document in documents):
            return plain
        return UNTYPED.convert(plain, "document")

    def _plain_at(self, path: str, documents: list[bytes], secrets: Secrets) -> Any:
        """Like `_value_at`, but return the data as it is stored, with its tags."""
        if not documents:
            return None
        value, has_secrets = None, False
        for document in documents:
            has_secrets = has_secrets or may_contain_secrets(document)
            value = merge(value, msgspec.msgpack.decode(document))
        fields = path.split(".")[1:]
        if has_secrets:
            return resolve(value, fields, opener(secrets, self._kernel.keyring, path))
        for field in fields:
            value = value.get(field) if isinstance(value, dict) else None
        return value

    async def read_latest(
        self,
        path: str,
        *,
        namespace: str = DEFAULT,
        secrets: Secrets = "open",
        timeout: float = TIMEOUT,
    ) -> ConfigItem:
        """Return the state at `path`, including every change acknowledged before this call.

        Raises:
            NoQuorumError: No majority of the voters answered in time.
        """
        require_seconds("timeout", timeout)
        await self._kernel.barrier(timeout=timeout)
        return self.read(path, namespace=namespace, secrets=secrets)

    def paths(self, *, namespace: str = DEFAULT) -> tuple[str, ...]:
        """Return the names of all documents that this program may read, sorted. No I/O."""
        names = dict.fromkeys(self._machine.names(namespace))
        if namespace == DEFAULT:
            for source in (*self._below, *self._above):
                names.update(dict.fromkeys(source.documents))
        return tuple(name for name in sorted(names) if self._may_read(namespace, name))

    def _require(self, operation: str, namespace: str, name: str) -> None:
        """Raise an UnauthorizedError unless the rules allow to use a document."""
        if self._access.guards_data:
            self._access.require(operation, _resource(namespace, name))

    def _may_read(self, namespace: str, name: str) -> bool:
        return not self._access.guards_data or self._access.allows(
            "config.read", _resource(namespace, name)
        )

    @any_thread
    def watch(
        self, path: str, *, namespace: str = DEFAULT, secrets: Secrets = "open"
    ) -> Watch[ConfigItem]:
        """Return an async iterator over the state at `path`, now and after each change.

        A slow reader skips states but always receives the newest. After a delete, the value of the
        state is None.
        """
        return self._watch(
            path, namespace, lambda: self.read(path, namespace=namespace, secrets=secrets)
        )

    def _watch(
        self,
        path: str,
        namespace: str,
        current: Callable[[], Any],
        convert: Callable[[Any], T] | None = None,
    ) -> Watch[T]:
        return self._watches.watch(f"{namespace}/{_parse(path)[0]}", current, convert)

    @any_thread
    def value(self, path: str, of: type[T], *, namespace: str = DEFAULT) -> Value[T]:
        """Return a typed handle to `path`. No I/O.

        Raises:
            TypeError: The type is not supported.
        """
        _parse(path)
        codec_of(of, f"config {path!r}")
        try:
            return self._values(path, of, namespace)
        except TypeError:  # Annotations of a type may have no hash.
            return Value(self, path, of, namespace)

    def _declare(self, path: str, of: Any, namespace: str) -> Value[Any]:
        value = Value[Any](self, path, of, namespace)
        if namespace == DEFAULT:
            self._declared.append(value)
        return value

    @in_caller
    async def check(
        self, name: str, value: Any, *, timeout: float = CHECK_TIMEOUT
    ) -> tuple[ConfigFault, ...]:
        """Return what the running programs would refuse about a new value of a document.

        They compare it with the types that they have given to `value`. Nothing is changed.

        Args:
            name: Of a whole document.
            timeout: Longest wait for a node [s]. A node that does not answer refuses nothing.

        Raises:
            RejectedError: The value contains a hidden secret.
            TypeError: It cannot be encoded.
        """
        require_seconds("timeout", timeout)
        return await in_node(self._check(name, _encoded(name, value), timeout))

    async def _check(self, name: str, data: bytes, timeout: float) -> tuple[ConfigFault, ...]:
        self._protect_secrets(name, data, DEFAULT, is_secret=False)
        answers, _ = await call_all(
            self._kernel, FAULTS, encode((name, data)), tuple[ConfigFault, ...], timeout
        )
        return tuple(dict.fromkeys(fault for found in answers.values() for fault in found))

    async def _answer_faults(self, call: Incoming) -> bytes:
        """Return what this program would refuse."""
        name, document = _decode_check(call.body)
        base, at, scope = name.partition("@")
        if at + scope not in self._suffixes:
            return encode(())  # It is for other nodes.
        documents = _in(self._below, base)
        for suffix in self._suffixes:
            if suffix == at + scope:
                documents.append(document)
            elif item := self._machine.get(DEFAULT, base + suffix):
                documents.append(item.document)
        found = []
        for declared in tuple(self._declared):
            if declared._path.partition(".")[0] == base:
                above = self._in_above(base, declared._environment)
                plain = self._plain_at(declared._path, documents + above, "open")
                fault = await self._executor(partial(declared._fault_of, plain))
                found += [fault] if fault else []
        return encode(found)

    # Changes of the cluster's documents.

    @in_caller
    async def set(
        self,
        path: str,
        value: Any,
        *,
        if_version: int | None = None,
        reason: str = "",
        secret: bool = False,
        namespace: str = DEFAULT,
        timeout: float = TIMEOUT,
    ) -> int:
        """Set the value at `path` for the whole cluster; return the document's new version.

        Args:
            path: Name of a document, or of a field in it: names joined by dots.
            value: A value of any supported type. Dataclasses and models become maps.
            if_version: Change the document only if it has this version. 0 means that it does not
                exist.
            reason: Appears in the history.
            secret: Seal the value with the cluster secret. Programs read it as any other value.
            timeout: Longest wait for the change to be committed [s].

        Raises:
            ConflictError: The document has another version (`version`).
            LimitError: The document would become too large.
            RejectedError: The path leads through a value that is not a map, `secret` is set and the
                cluster has no secret, or a secret would be replaced by a value in clear.
            NoQuorumError: No majority of the voters answered; nothing was changed.
            UncertainError: The change may have happened.
            OverloadedError: Earlier commands left no room until the deadline.
            TypeError: The value cannot be encoded, or an argument has the wrong type.
        """
        data = _encoded(path, value)
        return await in_node(self._set(path, data, if_version, reason, secret, namespace, timeout))

    async def _set(
        self,
        path: str,
        data: bytes,
        if_version: int | None,
        reason: str,
        secret: bool,
        namespace: str,
        timeout: float,
    ) -> int:
        name, *fields = _parse(path)
        self._protect_secrets(path, data, namespace, is_secret=secret)
        if secret:
            keyring = self._kernel.keyring
            if keyring is None:
                raise RejectedError(
                    f"config {path!r} cannot be kept secret, because the cluster has no secret; "
                    "start its nodes with one from `microos keygen`"
                )
            data = seal(data, keyring, self._kernel.runtime.entropy(12))
        about = if_version, self._author(), self._stamp(), reason
        if fields:
            return await self._change(Patch(namespace, name, tuple(fields), data, *about), timeout)
        return await self._change(Put(namespace, name, data, *about), timeout)

    def _protect_secrets(self, path: str, data: bytes, namespace: str, *, is_secret: bool) -> None:
        """Refuse a change that would store a secret in clear, or damage it.

        Raises:
            RejectedError: The value at `path` is part of a secret, the new value has something in
                clear where a secret is, or it was copied from one with hidden secrets.
        """
        if contains_mask(data):
            raise RejectedError(
                f"the new value of config {path!r} contains '(secret)', which stands for a hidden "
                "secret; change only other fields"
            )
        name, *fields = path.split(".")
        item = self._machine.get(namespace, name)
        if item is None or not may_contain_secrets(item.document):
            return

        def stored(path: str) -> Any:
            return self._plain_at(path, [item.document], "sealed")

        is_part = bool(fields) and is_sealed(stored(path.rpartition(".")[0]))
        if is_part or not (is_secret or keeps_secrets(stored(path), msgspec.msgpack.decode(data))):
            raise RejectedError(
                f"the new value of config {path!r} would replace a secret, or a part of one, by a "
                "value in clear; change only other fields, set the whole secret with secret=True "
                "(`--secret`), or delete it first"
            )

    async def delete(
        self,
        path: str,
        *,
        if_version: int | None = None,
        reason: str = "",
        namespace: str = DEFAULT,
        timeout: float = TIMEOUT,
    ) -> int:
        """Delete the document or field at `path`; return the document's new version.

        Raises the same errors as `set`. It is not an error if nothing exists at `path`.
        """
        name, *fields = _parse(path)
        about = if_version, self._author(), self._stamp(), reason
        return await self._change(Delete(namespace, name, tuple(fields), *about), timeout)

    async def _seal_again(self) -> None:
        """Seal secrets with the present cluster secret, if an earlier one has sealed them."""
        keyring, entropy = self._kernel.keyring, self._kernel.runtime.entropy
        assert keyring is not None
        for namespace, name, item in self._machine.documents():
            if not may_contain_secrets(item.document):
                continue
            old = msgspec.msgpack.decode(item.document)
            new = sealed_again(old, keyring, entropy)
            if new != old:
                about = item.version, self._author(), self._stamp(), "seal with the new secret"
                command = Put(namespace, name, encode_in_order(new), *about)
                # A document that has changed meanwhile is refused, and sealed with the new secret.
                await self._kernel.submit(self._machine.number, encode(command), timeout=TIMEOUT)

    def _stamp(self) -> int:
        return self._hlc.tick(self._clock.wall())

    def _author(self) -> str:
        """Return the name of this node, after that of the account for which a command runs."""
        acting = actor.get()
        if acting is None or acting.identity is None:
            return self._name
        account = acting.identity.name[: limits.LABEL_TEXT - len(self._name) - 1]
        return f"{account}@{self._name}"

    async def _change(self, command: Put | Patch | Delete, timeout: float) -> int:
        self._require("config.write", command.namespace, command.name)
        require_seconds("timeout", timeout)
        if not isinstance(command.if_version, int | None):
            raise TypeError(
                f"if_version must be an int as returned by `set`, found {command.if_version!r}"
            )
        require_text("reason", command.reason)
        with self._kernel.recorder.span("config", f"change {command.name}"):
            data = await self._kernel.submit(self._machine.number, encode(command), timeout=timeout)
        match decode_answer(data):
            case Written(version):
                return version
            case Refused(kind, reason, message):
                raise by_name(kind, message, reason)
            case other:
                raise AssertionError(f"expected an answer to a change, found {other!r}")

    # Their history.

    def history(
        self, path: str, *, namespace: str = DEFAULT, secrets: Secrets = "masked"
    ) -> tuple[ConfigVersion, ...]:
        """Return the last 20 versions of a document, newest first, with the values at `path`.

        Versions of large documents may be removed earlier. No I/O.
        """
        name = _parse(path)[0]
        self._require("config.read", namespace, name)
        return tuple(
            ConfigVersion(
                name,
                item.version,
                seconds(item.hlc),
                item.author,
                item.reason,
                not item.document,
                self._value_at(path, [item.document] if item.document else [], secrets),
            )
            for item in reversed(self._machine.history(namespace, name))
        )

    async def rollback(
        self,
        path: str,
        version: int,
        *,
        if_version: int | None = None,
        reason: str = "",
        namespace: str = DEFAULT,
        timeout: float = TIMEOUT,
    ) -> int:
        """Set the value at `path` to that of an earlier version; return the new version.

        Raises the same errors as `set`.

        Raises:
            RejectedError: The version is not in the history.
        """
        name, *fields = _parse(path)
        require_seconds("timeout", timeout)
        deadline = self._clock.now() + timeout
        await self._kernel.barrier(timeout=timeout)
        versions = {item.version: item for item in self._machine.history(namespace, name)}
        item = versions.get(Version(version))
        if item is None:
            raise RejectedError(
                f"config document {name!r} has no version {version} in its history; choose one "
                "that `microos config history` lists"
            )
        reason = reason or f"rollback to version {version}"
        about = if_version, self._author(), self._stamp(), reason
        document = item.document
        if fields and document:
            value = self._plain_at(path, [document], "sealed")
            parent = self._plain_at(path.rpartition(".")[0], [document], "sealed")
            exists = value is not None or (isinstance(parent, dict) and fields[-1] in parent)
            document = encode_in_order(value) if exists else b""
        if document:
            self._protect_secrets(path, document, namespace, is_secret=False)
        command: Put | Patch | Delete
        if not document:
            command = Delete(namespace, name, tuple(fields), *about)
        elif fields:
            command = Patch(namespace, name, tuple(fields), document, *about)
        else:
            command = Put(namespace, name, document, *about)
        return await self._change(command, max(0.0, deadline - self._clock.now()))

    def audit(
        self,
        name: str = "",
        *,
        author: str = "",
        since: float = 0.0,
        until: float = inf,
        limit: int = 100,
        offset: int = 0,
        reverse: bool = False,
        namespace: str = DEFAULT,
    ) -> tuple[AuditRecord, ...]:
        """Return the last changes of all documents that this program may read, newest first.

        All nodes have the same records. The cluster keeps the last 10,000. No I/O.

        Args:
            name: Only changes of this document.
            author: Only changes by this account, or by the node with this name.
            since, until: Only changes in this time [s since 1970].
            limit: Maximum number of changes.
            offset: Number of changes to skip.
            reverse: Return the oldest first.
        """
        found = (
            record
            for record in (self._machine.audit if reverse else reversed(self._machine.audit))
            if record.namespace == namespace
            and name in ("", record.target)
            and author in ("", record.actor, record.node, f"{record.actor}@{record.node}")
            and since <= record.time <= until
            and self._may_read(namespace, record.target)
        )
        return tuple(islice(found, offset, offset + limit))

    # Layers outside the cluster.

    @any_thread
    def override(self, path: str, value: Any) -> None:
        """Use another value at `path` in this process alone, until `clear_override(path)`. No I/O.

        It wins over the cluster's value and over all other sources.

        Raises:
            LimitError: There are too many overrides.
            TypeError: The value cannot be encoded.
        """
        _parse(path)
        in_node_now(partial(self._override, path, _encoded(path, value)))

    def _override(self, path: str, data: bytes) -> None:
        if path not in self._overrides and len(self._overrides) >= limits.CONFIG_OVERRIDES:
            raise LimitError(
                f"config {path!r} cannot be overridden: there are already "
                f"{limits.CONFIG_OVERRIDES} overrides; clear some first"
            )
        others = {other: old for other, old in self._overrides.items() if other != path}
        self._replace_overrides({**others, path: data})  # The last override wins.

    def clear_override(self, path: str) -> None:
        """End the override of exactly this path, if there is one. No I/O."""
        self._replace_overrides({p: data for p, data in self._overrides.items() if p != path})

    def _replace_overrides(self, overrides: dict[str, bytes]) -> None:
        values = ((path, msgspec.msgpack.decode(data)) for path, data in overrides.items())
        try:
            documents = documents_of(nested(values))
        except ValueError as error:
            raise LimitError(f"config cannot be overridden: {error}") from error
        self._overrides = overrides
        above = [source for source in self._above if source.layer != "override"]
        source = next((s for s in self._above if s.layer == "override"), Source("override"))
        # The last layer wins.
        self._above = [*above, source] if documents else above
        self._notify(source.replace(documents, self._clock.now()))

    def sources(self, path: str = "") -> tuple[ConfigSource, ...]:
        """Return the sources of configuration on this node, lowest first. No I/O.

        Args:
            path: Also return the value that each source has there. Secrets are masked.
        """
        now, name = self._clock.now(), _parse(path)[0] if path else ""
        if path:
            self._require("config.read", DEFAULT, name)
        has_leader = self._kernel.has_leader
        cluster = ConfigSource(
            "cluster",
            "",
            "ok" if has_leader else "stale",
            len(self._machine.names(DEFAULT)),
            0.0 if has_leader else None,
            "" if has_leader else self._kernel.reason(),
        )
        found = [
            *((source.describe(now), _in([source], name)) for source in self._below),
            (cluster, self._in_cluster(DEFAULT, name)),
            *((source.describe(now), _in([source], name)) for source in self._above),
        ]
        if not path:
            return tuple(source for source, _ in found)
        return tuple(
            msgspec.structs.replace(source, value=self._value_at(path, documents, "masked"))
            for source, documents in found
        )

    def _add_readers(self, settings: ConfigSettings) -> None:
        # Imported here because few nodes need it.
        from microos.config._sources import FileReader, UrlReader, reason_of

        for name in settings.files:
            source, reader = Source("file", name), FileReader(name)
            self._below.append(source)
            # Programs find these values as soon as the node is open.
            try:
                source.replace(reader.read(), self._clock.now())
            except Exception as error:  # Whatever it is, the other sources are used.
                self._source_failed(source, reason_of(error))
            self._kernel.on_start(partial(self._follow, source, reader, FILE_INTERVAL))
        if settings.url:
            source = Source("url", settings.url)
            self._below.append(source)
            url = UrlReader(settings.url)
            self._kernel.on_start(partial(self._follow, source, url, settings.url_interval))

    async def _follow(self, source: Source, reader: Reader, interval: float) -> None:
        """Read a source at intervals, until cancelled."""
        from microos.config._sources import read, reason_of

        limiter = trio.CapacityLimiter(1)
        while True:
            try:
                documents = await read(reader, limiter)
            except Exception as error:  # Whatever it is, the last good documents stay in use.
                self._source_failed(source, reason_of(error))
            else:
                if source.error:
                    self._kernel.runtime.observe("config", SourceRecovered(source.name))
                self._notify(source.replace(documents, self._clock.now()))
            await self._clock.sleep_until(self._clock.now() + interval)

    def _source_failed(self, source: Source, why: str) -> None:
        if source.error != why:
            self._kernel.runtime.observe("config", SourceFailed(source.name, why))
        source.error = why

    # Watches.

    def _notify(self, names: Iterable[str]) -> None:
        """Wake the watches of documents that have changed outside the cluster."""
        for name in names:
            self._watches.notify(f"{DEFAULT}/{name}")

    def _on_event(self, event: object) -> None:
        match event:
            case Changed():
                key = f"{event.namespace}/{event.name}"
                self._watches.notify(key)
                base, at, _ = key.partition("@")
                if at:
                    self._watches.notify(base)
            case Restored():
                for key in self._watches:
                    self._watches.notify(key)

    def _queues(self) -> tuple[QueueStatistics, ...]:
        waiting, bound = self._watches.waiting, len(self._watches) * limits.WATCH_QUEUE
        return (QueueStatistics("config.watches", waiting, bound, "latest", 0),)


def _in(sources: Iterable[Source], name: str) -> list[bytes]:
    """Return the document `name` of each source that has it."""
    # One read of `documents` each: another thread may replace them.
    found = (source.documents.get(name) for source in sources)
    return [document for document in found if document is not None]


class _Snapshot(msgspec.Struct, frozen=True):
    """The value at a path before or after an update."""

    data: bytes
    """Encoded, so that one update function cannot modify the result of another."""
    version: int
    """Version of the document."""


class _UpdateTarget:
    """Adapts one path to `_cluster/combiner.py`."""

    def __init__(self, config: Config, path: str, namespace: str) -> None:
        self._config = config
        self._path = path
        self._namespace = namespace

    async def read(self, deadline: float) -> _Snapshot:
        config, path, namespace = self._config, self._path, self._namespace
        await config._kernel.barrier(timeout=self._left(deadline))
        # Values of other layers must not be written to the cluster.
        document = config._machine.get(namespace, path.partition(".")[0])
        documents = [] if document is None else [document.document]
        data = encode_in_order(config._plain_at(path, documents, "sealed"))
        if may_contain_secrets(data):
            raise RejectedError(
                f"config {path!r} contains a secret, which `update` would store in clear; "
                "use `set` with secret=True"
            )
        return _Snapshot(data, config._machine.version_of(namespace, path.partition(".")[0]))

    async def write(self, before: _Snapshot, after: _Snapshot, deadline: float) -> None:
        timeout = self._left(deadline)
        await self._config._set(
            self._path, after.data, before.version, "", False, self._namespace, timeout
        )

    async def release(self) -> None:
        """Do nothing: `read` reserves nothing."""

    def _left(self, deadline: float) -> float:
        return max(0.0, deadline - self._config._kernel.runtime.clock.now())


class Value(Handle, Generic[T]):
    """A handle to one configuration value of a declared type.

    Texts are accepted for numbers, booleans and durations: `"100"`, `"true"`, `"1m30s"`.
    """

    def __init__(self, config: Config, path: str, of: type[T], namespace: str) -> None:
        self._config = config
        self._path = path
        self._of = of
        self._codec: Codec[T] = codec_of(of, f"config {path!r}")
        self._environment = config._environment(path, self._codec)
        self._namespace = namespace
        self._valid = b""
        """The last value that fitted the type, encoded; empty before the first one."""
        self._fault = ""
        """Why the present value does not fit, once this was reported."""

    @property
    def current(self) -> T:
        """The value as this node knows it, or the type's defaults if none is set. No I/O.

        If a new value does not fit the type, the last valid one stays in use, and the node logs
        the reason once.

        Raises:
            RejectedError: The value does not fit the type, and this program has not read a valid
                one before; or none is set, and the type has no defaults.
        """
        return self._valid_value(self._plain())

    def _plain(self) -> Any:
        documents = self._config._documents_of(self._path, self._namespace, self._environment)
        return self._config._plain_at(self._path, documents, "open")

    def _valid_value(self, plain: Any) -> T:
        """Return plain data as the declared type, or else the last valid value."""
        try:
            value = self._typed(plain)
        except RejectedError as error:
            if plain is None or not self._valid:
                raise
            why, before = str(error.__cause__), self._fault
            self._fault = why
            if why != before:
                self._config._kernel.runtime.observe("config", ValueIgnored(self._path, why))
            return self._typed(msgspec.msgpack.decode(self._valid))
        self._valid, self._fault = encode_in_order(plain), ""
        return value

    @property
    def version(self) -> int:
        """Version of the document as this node knows it. No I/O."""
        return self._config.read(self._path, namespace=self._namespace).version

    @in_caller
    async def set(
        self, value: T, *, if_version: int | None = None, timeout: float = TIMEOUT
    ) -> int:
        """Set the value; return the document's new version. Raises the same errors as `Config.set`.

        Raises:
            TypeError: The value is not of the declared type.
        """
        path, data = self._path, self._encoded(value)
        return await in_node(
            self._config._set(path, data, if_version, "", False, self._namespace, timeout)
        )

    @in_caller
    async def update(self, change: Callable[[T], T], *, timeout: float = TIMEOUT) -> T:
        """Replace the cluster's value by `change(value)` atomically; return the new value.

        Updates that wait on one node are written together, as one change of the document. If
        `change` raises, the value stays the same and the exception is passed on. Only the fields
        that `change` modifies are written, so those that this type does not declare survive.

        Args:
            change: Returns the new value for the current one. May be called several times.
            timeout: Longest wait for all attempts together [s].

        Raises:
            UnavailableError: Nothing was changed. Other writers changed the document each time, or
                too many updates are waiting.
            NoQuorumError, UncertainError, OverloadedError: As `Config.set`.
            TypeError: `change` returned a value that is not of the declared type.
        """
        require_seconds("timeout", timeout)
        return await in_node(self._update(change, timeout, caller_executor()))

    async def _update(self, change: Callable[[T], T], timeout: float, run: Executor) -> T:
        # `change` sees the present value, so this cannot wait until the new one is written.
        self._config._require("config.write", self._namespace, self._path.partition(".")[0])
        results: list[T] = []

        def apply_change(before: _Snapshot) -> _Snapshot:
            stored = msgspec.msgpack.decode(before.data)
            value = self._typed(stored)
            old = msgspec.msgpack.decode(self._encoded(value))
            results.append(change(value))
            new = msgspec.msgpack.decode(self._encoded(results[-1]))
            return _Snapshot(encode_in_order(with_changes(stored, old, new)), before.version)

        target = _UpdateTarget(self._config, self._path, self._namespace)
        key = (self._namespace, self._path)
        await self._config._updates.update(key, target, apply_change, timeout, run=run)
        return results[-1]

    @any_thread
    def watch(self) -> Watch[T]:
        """Return an async iterator over the value, now and after each change."""
        return self._config._watch(self._path, self._namespace, self._plain, self._valid_value)

    def _typed(self, plain: Any) -> T:
        try:
            return self._converted(plain)
        except InvalidValueError as error:
            if plain is not None:
                raise RejectedError(
                    f"config {self._path!r} is not a valid {type_name(self._of)}: {error}; "
                    "set a value of this type"
                ) from error
            with suppress(InvalidValueError):
                return self._converted({})
            raise RejectedError(
                f"config {self._path!r} is not set, and {type_name(self._of)} has no defaults; "
                "set a value, or use a type whose fields have defaults"
            ) from error

    def _fault_of(self, plain: Any) -> ConfigFault | None:
        """Return why a value does not fit the type; None if it does."""
        try:
            self._typed(plain)
        except RejectedError as error:
            if plain is None:
                return ConfigFault(self._path, f"is missing, and {type_name(self._of)} needs it")
            cause = error.__cause__
            if isinstance(cause, InvalidValueError):
                return ConfigFault(cause.path, cause.problem)
            return ConfigFault(self._path, str(error))
        return None

    def _encoded(self, value: T) -> bytes:
        return self._codec.encode(value, f"config {self._path!r}", "document")

    def _converted(self, plain: Any) -> T:
        return converted(self._path, plain, self._codec)


def _resource(namespace: str, name: str) -> str:
    """Return the name of a document in rules. `orders@billing` is a part of `orders`."""
    name = name.partition("@")[0]
    return name if namespace == DEFAULT else f"{namespace}:{name}"


def _encoded(path: str, value: Any) -> bytes:
    return UNTYPED.encode(value, f"config {path!r}", "document")


def _parse(path: str) -> list[str]:
    """Return the name of the document and the names of the fields below it.

    Raises:
        LimitError: The path is too long or has an empty part.
        TypeError: The path is not a text.
    """
    require_text("path", path)
    parts = path.split(".")
    if not all(parts) or len(path) > limits.CONFIG_PATH_TEXT:
        raise LimitError(
            f"a config path has 1 to {limits.CONFIG_PATH_TEXT} characters and no empty part, "
            f"found {path!r}; write names joined by dots, such as orders.limits"
        )
    return parts
