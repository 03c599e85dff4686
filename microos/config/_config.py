"""`Config`: the public API for the configuration documents that are replicated to every node.

A path identifies a document and, optionally, a field within it: `orders.limits.per_minute` is the
field `limits.per_minute` of the document `orders`. Reads are local and never touch the network.
Writes go through the Raft log and are applied exactly once. Writing one field doesn't affect the
other fields, so nodes can update different fields of a document concurrently.

When a value is read, the cluster's documents are merged with local sources: files, a URL,
environment variables and overrides (`_resolver.py`).
"""

from functools import partial
from itertools import islice
from math import inf
from typing import Any

import msgspec

from microos._base.python.arguments import require_seconds
from microos._base.security.audit import AuditRecord
from microos._base.timing.hlc import to_unix_time
from microos._base.values import storage_codec_of
from microos._kernel.execution.handle import (
    Handle,
    any_thread,
    in_caller,
    in_node,
    in_node_now,
)
from microos._kernel.execution.watch import Watch
from microos._kernel.kernel import Kernel
from microos.config._documents import TIMEOUT
from microos.config._edits import encode_value
from microos.config._layers import (
    ConfigSource,
)
from microos.config._paths import BUILT_IN, DEFAULT, document_name, over_default, parse_path
from microos.config._resolver import ConfigResolver
from microos.config._secrets import (
    SecretsMode,
)
from microos.config._value import ConfigErrorDetail, ConfigValue, DeclaredValues

CHECK_TIMEOUT = 1.0
"""Seconds that `Config.check` waits for each node by default."""


class ConfigItem(msgspec.Struct, frozen=True):
    """A config value together with its version, as returned by `Config.read`.

    Example:
        >>> await node.config.set("orders.limit", 100)
        1
        >>> item = node.config.read("orders.limit")
        >>> item.value, item.version
        (100, 1)
    """

    value: Any
    """The value at the requested path, or None if there is none."""
    version: int
    """The number of times that the document has changed, or 0 if it has never existed.

    Like `revision`, it describes the document in the namespace that a write would go to.
    """
    revision: int
    """The Raft log position of the document's latest change, or 0 if it doesn't exist."""
    is_stale: bool = False
    """Whether this node may have missed changes, because it is partitioned, leaderless or behind.

    It becomes true within 5 seconds of a missed change, and stays true until the node catches up.
    """


class ConfigVersion(msgspec.Struct, frozen=True):
    """An entry in a document's history, as returned by `Config.history`.

    Example:
        >>> await node.config.set("orders.limit", 100, reason="launch")
        1
        >>> [change] = node.config.history("orders")
        >>> change.version, change.reason, change.value
        (1, 'launch', {'limit': 100})
    """

    name: str
    """The document's name."""
    version: int
    """The version that this change created."""
    time: float
    """The Unix time of the change, according to the author's clock."""
    author: str
    """The name of the node that made the change, or `ACCOUNT@NODE` if the change was made by an
    authenticated admin operation.
    """
    reason: str
    """The comment that the author supplied with the change, if any."""
    is_deleted: bool
    """Whether this change deleted the document."""
    value: Any
    """The value at the requested path in this version, or None if there was none."""


class Config(Handle):
    """The cluster's dynamic configuration, available as `node.config`. Don't instantiate it.

    A path is a document name, optionally followed by dot-separated field names, as in
    `orders.limits.per_minute`. It also reaches an existing key that contains dots, such as a host
    name. Every node holds a replica of the documents that it may read, so the synchronous methods
    do no I/O. Writes go through the Raft log; if a write is cancelled, it may or may not take
    effect.

    If the setting `config.namespace` selects a namespace such as `staging`, reads merge it over the
    default namespace, while writes, versions and the history belong to `staging` alone. A
    `namespace` argument addresses exactly that namespace, whatever the setting.

    Methods that take a path raise `LimitError` if the path is malformed or too long, and
    `UnauthorizedError` if the access policy denies the operation. Until the node has the cluster's
    config and the values of `config.url`, reads raise `UnavailableError`, and watches wait.

    Example:
        >>> await node.config.set("features.new_checkout", True)
        1
        >>> node.config.get("features.new_checkout")
        True
        >>> node.config.get("features")
        {'new_checkout': True}
    """

    def __init__(self, kernel: Kernel, resolver: ConfigResolver, values: DeclaredValues) -> None:
        self._kernel = kernel
        self._clock = kernel.runtime.clock
        self._resolver = resolver
        self._cluster = self._resolver.cluster
        self._state_machine = self._cluster.state_machine
        self._values = values

    def _target(self, namespace: str | None) -> str:
        """Return the namespace that takes the writes, given a `namespace` argument."""
        return self._resolver.namespaces(namespace)[-1]

    # Reads.

    @any_thread
    def get(self, path: str, *, namespace: str | None = None) -> Any:
        """Return the value at `path` from the local replica, or None if there is none.

        Args:
            path: A document name, optionally followed by dot-separated field names.
            namespace: The only namespace to use. By default, `config.namespace` applies.

        Raises:
            RejectedError: If the value contains a secret that this process can't decrypt, or an
                ambiguous value from a local source, such as YAML's `no`. `value` can read those.
        """
        namespaces = self._resolver.namespaces(namespace)
        documents = self._resolver.documents_of(path, namespaces)
        return self._cluster.value_at(path, namespaces, documents, "decrypted")

    @any_thread
    def read(
        self, path: str, *, namespace: str | None = None, secrets: SecretsMode = "decrypted"
    ) -> ConfigItem:
        """Return the value at `path` from the local replica, with its version and revision.

        Args:
            path: A document name, optionally followed by dot-separated field names.
            namespace: The only namespace to use. By default, `config.namespace` applies.
            secrets: How to return secrets: as plaintext (`"decrypted"`, the default), as the string
                `(secret)` (`"masked"`), or as they are stored (`"encrypted"`).

        Raises:
            RejectedError: If the value contains a secret that this process can't decrypt, or an
                ambiguous value from a local source, such as YAML's `no`. `value` can read those.
        """
        namespaces = self._resolver.namespaces(namespace)
        documents = self._resolver.documents_of(path, namespaces)
        name = document_name(path)
        stored = self._state_machine.get(namespaces[-1], name)
        return ConfigItem(
            value=self._cluster.value_at(path, namespaces, documents, secrets),
            version=self._state_machine.version_of(namespaces[-1], name),
            revision=0 if stored is None else stored.revision,
            is_stale=self._kernel.log.is_stale,
        )

    async def read_latest(
        self,
        path: str,
        *,
        namespace: str | None = None,
        secrets: SecretsMode = "decrypted",
        timeout: float = TIMEOUT,
    ) -> ConfigItem:
        """Like `read`, but linearizable: the result reflects every previously acknowledged write.

        Args:
            path: A document name, optionally followed by dot-separated field names.
            namespace: The only namespace to use. By default, `config.namespace` applies.
            secrets: How to return secrets, as for `read`. Defaults to `"decrypted"`.
            timeout: Seconds to wait for a quorum. Defaults to 5.

        Raises:
            NoQuorumError: If a quorum of voters didn't respond in time.
        """
        require_seconds("timeout", timeout)
        await self._cluster.catch_up(timeout)
        return self.read(path, namespace=namespace, secrets=secrets)

    def paths(self, *, namespace: str | None = None) -> tuple[str, ...]:
        """Return the sorted names of all documents that this process is allowed to read.

        Args:
            namespace: The namespace to list. By default, `config.namespace` applies.
        """
        namespaces = self._resolver.namespaces(namespace)
        return tuple(
            name
            for name in self._resolver.names(namespaces)
            if all(self._cluster.may_read(each, name) for each in namespaces)
        )

    def namespaces(self) -> tuple[str, ...]:
        """Return `"default"`, then the sorted namespaces with a document that you may read.

        The namespace of the built-in documents, `microos`, is omitted.
        """
        self._cluster.require_loaded()
        documents = self._state_machine.documents()
        found = {item.namespace for item in documents if self._cluster.may_read(*item.key)}
        return (DEFAULT, *sorted(found - {DEFAULT, BUILT_IN}))

    @any_thread
    def watch(
        self, path: str, *, namespace: str | None = None, secrets: SecretsMode = "decrypted"
    ) -> Watch[ConfigItem]:
        """Return an async iterator that yields the item at `path` now and after each change.

        A slow reader skips intermediate states but always receives the latest one. After a delete,
        the item's value is None.

        Args:
            path: A document name, optionally followed by dot-separated field names.
            namespace: The only namespace to use. By default, `config.namespace` applies.
            secrets: How to return secrets, as for `read`. Defaults to `"decrypted"`.
        """
        namespaces = self._resolver.namespaces(namespace)
        return self._resolver.watch(
            path, namespaces, lambda: self.read(path, namespace=namespace, secrets=secrets)
        )

    @any_thread
    def value[T](self, path: str, type: type[T], *, namespace: str | None = None) -> ConfigValue[T]:
        """Return a typed handle that validates the value at `path`.

        Args:
            path: A document name, optionally followed by dot-separated field names.
            type: The expected type, such as `int`, a dataclass or a pydantic model.
            namespace: The only namespace to use. By default, `config.namespace` applies.

        Raises:
            TypeError: If the type is not supported.
        """
        parse_path(path)
        storage_codec_of(type, f"config {path!r}")
        return self._values.declare(path, type, self._resolver.namespaces(namespace))

    @in_caller
    async def check(
        self, name: str, value: Any, *, namespace: str | None = None, timeout: float = CHECK_TIMEOUT
    ) -> tuple[ConfigErrorDetail, ...]:
        """Validate a proposed document against every running process, without changing anything.

        Each process checks the document against the types that it has declared with `value`. This
        requires read access to the document.

        Args:
            name: The name of a whole document.
            value: The proposed contents of the document.
            namespace: Where it would be stored. By default, `config.namespace` applies.
            timeout: Seconds to wait for each node. Nodes that don't respond are skipped. Defaults
                to 1.

        Returns:
            The validation errors, or an empty tuple if no process would reject the value.

        Raises:
            RejectedError: If the value contains a masked secret.
            TypeError: If the value can't be encoded.
        """
        require_seconds("timeout", timeout)
        namespace = self._target(namespace)
        return await in_node(self._check(namespace, name, encode_value(name, value), timeout))

    async def _check(
        self, namespace: str, name: str, data: bytes, timeout: float
    ) -> tuple[ConfigErrorDetail, ...]:
        # Validation errors can quote the stored values that the document is merged with.
        self._cluster.require_read_all(over_default(namespace), document_name(name))
        errors, _ = await self._values.check(namespace, name, data, timeout)
        return errors

    # Writes to cluster-wide documents.

    @in_caller
    async def set(
        self,
        path: str,
        value: Any,
        *,
        if_version: int | None = None,
        reason: str = "",
        secret: bool = False,
        namespace: str | None = None,
        timeout: float | None = None,
    ) -> int:
        """Set the value at `path` for the whole cluster, and return the document's new version.

        Args:
            path: A document name, optionally followed by dot-separated field names.
            value: A value of any supported type. Dataclasses and models are stored as maps.
            if_version: Write only if the document is at this version (compare-and-set). Pass 0 to
                write only if the document doesn't exist. By default, the write is unconditional.
            reason: An optional comment for the history and the audit trail.
            secret: If true, encrypt the value with the cluster secret. The value is decrypted
                transparently when it is read. Defaults to false.
            namespace: The only namespace to use. By default, `config.namespace` applies.
            timeout: Seconds to wait for the change to be committed. Defaults to 5 for each try.

        Raises:
            ConflictError: If the document is not at `if_version`.
            LimitError: If the document would become too large.
            RejectedError: If the path passes through a value that is not a map, if `secret` is set
                but the cluster has no secret, if a secret would be replaced by plaintext, or if
                the voters have no data directory (`no_data_dir`).
            NoQuorumError: If a quorum of voters didn't respond. Nothing was changed.
            UncertainError: If the change may or may not have been applied.
            OverloadedError: If the Raft log was still backlogged when the timeout expired.
            TypeError: If the value can't be encoded, or an argument has the wrong type.

        Example:
            >>> await node.config.set("orders", {"limit": 100}, if_version=0)
            1
            >>> await node.config.set("orders.limit", 500, reason="Black Friday")
            2
        """
        namespace = self._target(namespace)
        # The encoded value gets no variable, which a rejection's traceback would keep.
        return await in_node(
            self._cluster.write(
                path,
                encode_value(path, value),
                namespace,
                timeout,
                if_version=if_version,
                reason=reason,
                secret=secret,
            )
        )

    async def delete(
        self,
        path: str,
        *,
        if_version: int | None = None,
        reason: str = "",
        namespace: str | None = None,
        timeout: float | None = None,
    ) -> int:
        """Delete the document or field at `path`, and return the document's new version.

        Deleting a path that doesn't exist has no effect. This method raises the same errors as
        `set`.

        Args:
            path: A document name, optionally followed by dot-separated field names.
            if_version: Only delete if the document is at this version. By default, the delete is
                unconditional.
            reason: An optional comment for the history and the audit trail.
            namespace: The only namespace to use. By default, `config.namespace` applies.
            timeout: Seconds to wait for the change to be committed. Defaults to 5 for each try.
        """
        namespace = self._target(namespace)
        return await self._cluster.write(
            path, None, namespace, timeout, if_version=if_version, reason=reason
        )

    # History.

    def history(
        self, path: str, *, namespace: str | None = None, secrets: SecretsMode = "masked"
    ) -> tuple[ConfigVersion, ...]:
        """Return the last 20 versions of a document, newest first, each with its value at `path`.

        Fewer versions may be retained for large documents.

        Args:
            path: A document name, optionally followed by dot-separated field names.
            namespace: The only namespace to use. By default, `config.namespace` applies.
            secrets: How to return secrets, as for `read`. Defaults to `"masked"`.
        """
        name = parse_path(path)[0]
        namespace = self._target(namespace)
        self._cluster.require_read(namespace, name)
        self._resolver.reject_unknown_prefix(path, (namespace,))
        self._cluster.require_loaded()
        versions = []
        for item in reversed(self._state_machine.history(namespace, name)):
            documents = [item.document] if item.document else []
            version = ConfigVersion(
                name=name,
                version=item.version,
                time=to_unix_time(item.hlc),
                author=item.author,
                reason=item.reason,
                is_deleted=not item.document,
                value=self._cluster.value_at(path, (namespace,), documents, secrets),
            )
            versions.append(version)
        return tuple(versions)

    async def rollback(
        self,
        path: str,
        version: int,
        *,
        if_version: int | None = None,
        reason: str = "",
        namespace: str | None = None,
        timeout: float | None = None,
    ) -> int:
        """Restore the value that `path` had in an earlier version, and return the new version.

        A rollback is an ordinary write, and raises the same errors as `set`.

        Args:
            path: A document name, optionally followed by dot-separated field names.
            version: The version to restore, from `history`.
            if_version: Only write if the document is currently at this version. By default, the
                write is unconditional.
            reason: A comment for the history. Defaults to "rollback to version N".
            namespace: The only namespace to use. By default, `config.namespace` applies.
            timeout: Seconds to wait for the change to be committed. Defaults to 5 for each try.

        Raises:
            RejectedError: If `version` is not in the history.
        """
        namespace = self._target(namespace)
        self._cluster.require_write(namespace, parse_path(path)[0])
        if timeout is not None:
            require_seconds("timeout", timeout)
        started = self._clock.now()
        # This node may not have applied the requested version yet.
        await self._cluster.catch_up(TIMEOUT if timeout is None else timeout)
        keys, data = self._cluster.earlier_value(path, version, namespace)
        reason = reason or f"rollback to version {version}"
        if timeout is not None:
            timeout = max(0.0, started + timeout - self._clock.now())
        return await self._cluster.commit(
            path, data, namespace, timeout, if_version, reason, keys=keys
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
        namespace: str | None = None,
    ) -> tuple[AuditRecord, ...]:
        """Return the audit records of the documents that this process may read, newest first.

        Every node retains the latest 10,000 records. By default, the records are not filtered.

        Args:
            name: Only include changes to this document.
            author: Only include changes made by the account or node with this name.
            since: Only include changes at or after this Unix time.
            until: Only include changes at or before this Unix time.
            limit: The maximum number of records to return. Defaults to 100.
            offset: The number of matching records to skip. Defaults to 0.
            reverse: If true, return the oldest records first.
            namespace: The documents' namespace. By default, `config.namespace` applies.
        """
        namespace = self._target(namespace)
        self._resolver.reject_unknown_prefix(name, (namespace,))

        def matches(record: AuditRecord) -> bool:
            if record.namespace != namespace:
                return False
            if name != "" and name != record.target:
                return False
            author_names = (record.actor, record.node, f"{record.actor}@{record.node}")
            if author != "" and author not in author_names:
                return False
            is_in_period = since <= record.time <= until
            return is_in_period and self._cluster.may_read(record.namespace, record.target)

        self._cluster.require_loaded()
        trail = self._state_machine.audit
        if reverse:
            records = iter(trail)  # Oldest first, as they are stored.
        else:
            records = reversed(trail)  # Newest first.
        return tuple(islice(filter(matches, records), offset, offset + limit))

    # Local layers.

    @any_thread
    def override(self, path: str, value: Any) -> None:
        """Override the value at `path` in this process only, until you call `clear_override`.

        An override takes precedence over the cluster's value and all other sources.

        Args:
            path: A document name, optionally followed by dot-separated field names.
            value: A value of any supported type.

        Raises:
            LimitError: If there are too many overrides.
            TypeError: If the value can't be encoded.
        """
        parse_path(path)
        in_node_now(partial(self._resolver.override, path, encode_value(path, value)))

    def clear_override(self, path: str) -> None:
        """Remove an override, if there is one.

        Args:
            path: The exact path that was passed to `override`.
        """
        self._resolver.clear_override(path)

    def sources(self, path: str = "", *, namespace: str | None = None) -> tuple[ConfigSource, ...]:
        """Return this node's configuration sources, from lowest to highest precedence.

        Args:
            path: If given, also report each source's value at this path, with secrets masked.
            namespace: Report the sources as if `config.namespace` selected this namespace.
        """
        namespaces = over_default(self._target(namespace))
        if not path:
            return tuple(source for source, _ in self._resolver.layers("", namespaces))
        name = parse_path(path)[0]
        self._cluster.require_read_all(namespaces, name)
        self._resolver.reject_unknown_prefix(path, namespaces)
        return tuple(
            msgspec.structs.replace(
                source, value=self._cluster.shown_at(path, namespaces, documents)
            )
            for source, documents in self._resolver.layers(path, namespaces)
        )
