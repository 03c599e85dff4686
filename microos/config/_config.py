"""The cluster's configuration: documents that are replicated to every node.

A path names a document and, optionally, a field in it: `orders.limits.per_minute` is the field
`limits.per_minute` of the document `orders`. Reads are local and need no network. Changes go
through the Raft log and take effect exactly once. Changing one field keeps the others, so nodes
can change different fields of one document at the same time.

Reads merge the cluster's documents with those of files, a URL, environment variables and overrides
(`_resolver.py`).
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from itertools import islice
from math import inf
from typing import Any, TypeVar

import msgspec

from microos._base.arguments import require_seconds
from microos._base.handle import (
    Executor,
    Handle,
    any_thread,
    in_caller,
    in_node,
    in_node_now,
    run_inline,
)
from microos._base.hlc import to_unix_time
from microos._base.watch import Watch
from microos._cluster.kernel import Kernel
from microos._security.audit import AuditRecord
from microos._values import UNTYPED, codec_of
from microos.config._documents import TIMEOUT
from microos.config._layers import (
    ConfigSource,
)
from microos.config._paths import DEFAULT, document_name, parse_path
from microos.config._resolver import ConfigResolver
from microos.config._secrets import (
    Secrets,
)
from microos.config._value import ConfigErrorDetail, DeclaredValues, Value

T = TypeVar("T")

CHECK_TIMEOUT = 1.0
"""Seconds that `Config.check` waits for each node by default."""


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


class Config(Handle):
    """Reads, watches and changes the cluster's configuration. It is available as `node.config`."""

    def __init__(
        self,
        kernel: Kernel,
        name: str,
        services: Sequence[str] = (),
        executor: Executor = run_inline,
    ) -> None:
        self._kernel = kernel
        self._clock = kernel.runtime.clock
        self._resolver = ConfigResolver(kernel, name, services)
        self._cluster = self._resolver.cluster
        self._machine = self._cluster.machine
        self._values = DeclaredValues(kernel, self._resolver, executor)

    # Reads.

    @any_thread
    def get(self, path: str, *, namespace: str = DEFAULT) -> Any:
        """Return the value at `path` as this node knows it, or None. No I/O.

        Raises the same errors as `read`.
        """
        return self._cluster.value_at(path, self._resolver.documents_of(path, namespace), "open")

    @any_thread
    def read(self, path: str, *, namespace: str = DEFAULT, secrets: Secrets = "open") -> ConfigItem:
        """Return value, version and revision at `path` as this node knows them. No I/O.

        Args:
            secrets: `open` returns them in clear, `masked` as `(secret)`, `sealed` as stored.

        Raises:
            RejectedError: This program does not have the cluster secret that sealed a value.
        """
        documents, name = self._resolver.documents_of(path, namespace), document_name(path)
        stored = self._machine.get(namespace, name)
        return ConfigItem(
            self._cluster.value_at(path, documents, secrets),
            self._machine.version_of(namespace, name),
            0 if stored is None else stored.revision,
            not self._kernel.log.has_leader,
        )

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
        await self._kernel.log.barrier(timeout=timeout)
        return self.read(path, namespace=namespace, secrets=secrets)

    def paths(self, *, namespace: str = DEFAULT) -> tuple[str, ...]:
        """Return the names of all documents that this program may read, sorted. No I/O."""
        names = self._resolver.names(namespace)
        return tuple(name for name in names if self._cluster.may_read(namespace, name))

    @any_thread
    def watch(
        self, path: str, *, namespace: str = DEFAULT, secrets: Secrets = "open"
    ) -> Watch[ConfigItem]:
        """Return an async iterator over the state at `path`, now and after each change.

        A slow reader skips states but always receives the newest. After a delete, the value of the
        state is None.
        """
        return self._resolver.watch(
            path, namespace, lambda: self.read(path, namespace=namespace, secrets=secrets)
        )

    @any_thread
    def value(self, path: str, type: type[T], *, namespace: str = DEFAULT) -> Value[T]:
        """Return a typed handle to `path`. No I/O.

        Raises:
            TypeError: The type is not supported.
        """
        parse_path(path)
        codec_of(type, f"config {path!r}")
        return self._values.declare(path, type, namespace)

    @in_caller
    async def check(
        self, name: str, value: Any, *, timeout: float = CHECK_TIMEOUT
    ) -> tuple[ConfigErrorDetail, ...]:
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
        return await in_node(self._values.check(name, _encoded(name, value), timeout))

    async def _check_write(
        self, path: str, value: Any, *, if_version: int | None, secret: bool, timeout: float
    ) -> tuple[ConfigErrorDetail, ...]:
        """Return the validation errors that `set` would cause in running services.

        Errors that the document already has in unrelated fields are left out, so that they don't
        block other changes. This raises the errors of `set` that the local replica can predict.
        """
        data = _encoded(path, value)
        command = self._cluster.build_command(path, data, DEFAULT, if_version, "", secret)
        current = self._cluster.machine.get(DEFAULT, command.name)
        proposed = self._cluster.machine.preview(command)
        assert proposed is not None
        errors = await self._values.check(command.name, proposed, timeout / 2)
        if not errors:
            return ()
        document = current.document if current else _encoded(path, {})
        existing = await self._values.check(command.name, document, timeout / 2)
        changed = [command.name.partition("@")[0], *path.split(".")[1:]]

        def overlaps(error: ConfigErrorDetail) -> bool:
            fields = error.path.partition("[")[0].split(".")
            return all(a == b for a, b in zip(fields, changed, strict=False))

        return tuple(error for error in errors if error not in existing or overlaps(error))

    # Changes to the cluster's documents.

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
        return await in_node(
            self._cluster.write(
                path, data, namespace, timeout, if_version=if_version, reason=reason, secret=secret
            )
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
        return await self._cluster.write(
            path, None, namespace, timeout, if_version=if_version, reason=reason
        )

    # History.

    def history(
        self, path: str, *, namespace: str = DEFAULT, secrets: Secrets = "masked"
    ) -> tuple[ConfigVersion, ...]:
        """Return the last 20 versions of a document, newest first, with the values at `path`.

        Versions of large documents may be removed earlier. No I/O.
        """
        name = parse_path(path)[0]
        self._cluster.require("config.read", namespace, name)
        return tuple(
            ConfigVersion(
                name,
                item.version,
                to_unix_time(item.hlc),
                item.author,
                item.reason,
                not item.document,
                self._cluster.value_at(path, [item.document] if item.document else [], secrets),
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
        parse_path(path)
        require_seconds("timeout", timeout)
        deadline = self._clock.now() + timeout
        await self._kernel.log.barrier(timeout=timeout)
        data = self._cluster.earlier_value(path, version, namespace)
        reason = reason or f"rollback to version {version}"
        remaining = max(0.0, deadline - self._clock.now())
        return await self._cluster.write(
            path, data, namespace, remaining, if_version=if_version, reason=reason
        )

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
        """Return the audit records of the documents that this process may read, newest first.

        Every node holds the latest 10,000 records, so this needs no I/O.

        Args:
            name: Only changes of this document.
            author: Only changes by this account, or by the node with this name.
            since, until: Only changes between these Unix times.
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
            and self._cluster.may_read(namespace, record.target)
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
        parse_path(path)
        in_node_now(partial(self._resolver.override, path, _encoded(path, value)))

    def clear_override(self, path: str) -> None:
        """End the override of exactly this path, if there is one. No I/O."""
        self._resolver.clear_override(path)

    def sources(self, path: str = "") -> tuple[ConfigSource, ...]:
        """Return the sources of configuration on this node, lowest first. No I/O.

        Args:
            path: Also return the value that each source has there. Secrets are masked.
        """
        if not path:
            return tuple(source for source, _ in self._resolver.layers(""))
        name = parse_path(path)[0]
        self._cluster.require("config.read", DEFAULT, name)
        return tuple(
            msgspec.structs.replace(source, value=self._cluster.value_at(path, documents, "masked"))
            for source, documents in self._resolver.layers(name)
        )


def _encoded(path: str, value: Any) -> bytes:
    return UNTYPED.encode(value, f"config {path!r}", "document")
