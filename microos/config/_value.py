"""Typed access to one config path: validation, the last valid value, and atomic updates."""

from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import lru_cache, partial
from typing import Annotated, Any

import msgspec

from microos._base import limits
from microos._base.encoding.codec import Decoder, encode, encode_in_order, type_name
from microos._base.python.arguments import require_seconds
from microos._base.security.actors import on_behalf_of
from microos._base.telemetry.log_record import log_event
from microos._base.values import Codec, InvalidValueError, storage_codec_of
from microos._base.values.shapes import Shape
from microos._kernel.calls.incoming import IncomingCall
from microos._kernel.execution.handle import (
    Executor,
    Handle,
    any_thread,
    caller_executor,
    in_caller,
    in_node,
    run_inline,
)
from microos._kernel.execution.watch import Watch
from microos._kernel.kernel import Kernel
from microos._kernel.writes.combiner import UpdateCombiner
from microos.config._documents import TIMEOUT
from microos.config._layers import (
    apply_changes,
    removes_field_of,
)
from microos.config._paths import (
    BUILT_IN,
    Namespaces,
    document_name,
    reject_namespace_prefix,
)
from microos.config._resolver import ConfigResolver
from microos.config._secrets import (
    may_contain_secrets,
)
from microos.config._typed import convert_to_declared
from microos.errors import MicroosError, RejectedError
from microos.gossip.members import GossipMember


class ConfigErrorDetail(msgspec.Struct, frozen=True):
    """A validation error in a proposed document, as returned by `Config.check`.

    Example:
        >>> limit = node.config.value("orders.limit", int)
        >>> [error] = await node.config.check("orders", {"limit": "many"})
        >>> error.path
        'orders.limit'
    """

    path: str
    """The path of the invalid field."""
    message: str
    """A description of why the field is invalid."""


class _ValueSnapshot(msgspec.Struct, frozen=True):
    """The value at a path before or after an update."""

    data: bytes
    """The value, kept encoded so that update callbacks can't mutate each other's results.
    """
    version: int
    """The document's version."""
    own: bytes
    """The part of `data` that is stored in the namespace that takes the write."""
    inherited: bytes
    """The value in the namespace below that one, or an encoded None."""


class _ValueUpdateTarget(msgspec.Struct, frozen=True):
    """Adapts a config path to the interface that `_kernel/writes/combiner.py` expects."""

    _kernel: Kernel
    _resolver: ConfigResolver
    _path: str
    _namespaces: Namespaces
    _shape: Shape

    async def read(self, deadline: float) -> _ValueSnapshot:
        cluster = self._resolver.cluster
        path = self._path
        namespaces = self._namespaces
        await cluster.catch_up(self._time_left(deadline))
        data = self._stored_in(namespaces)
        if may_contain_secrets(data):
            raise RejectedError(
                f"config {path!r} contains a secret, which `update` would store as plaintext; "
                "use `set` with secret=True"
            )
        return _ValueSnapshot(
            data,
            cluster.state_machine.version_of(namespaces[-1], document_name(path)),
            own=self._stored_in(namespaces[-1:]),
            inherited=self._stored_in(namespaces[:-1]),
        )

    def _stored_in(self, namespaces: Namespaces) -> bytes:
        """Read only the cluster's layers, so that node-local values don't leak into the write."""
        cluster = self._resolver.cluster
        items = (cluster.state_machine.get(each, document_name(self._path)) for each in namespaces)
        documents = [item.document for item in items if item is not None]
        plain = cluster.plain_at(self._path, namespaces, documents, "encrypted", self._shape)
        return encode_in_order(plain)

    async def write(self, before: _ValueSnapshot, after: _ValueSnapshot, deadline: float) -> None:
        # A batch may have a visitor's update too, so a task waits in `ConfigValue.update` instead.
        timeout = self._time_left(deadline)
        await self._resolver.cluster.commit(
            self._path, after.own, self._namespaces[-1], timeout, before.version, may_wait=False
        )

    async def confirm(self, before: _ValueSnapshot, deadline: float) -> None:
        """Do nothing, because `read` is never stale."""

    async def release(self) -> None:
        """Do nothing, because `read` takes no lock."""

    def _time_left(self, deadline: float) -> float:
        return max(0.0, deadline - self._kernel.runtime.clock.now())


class ConfigValue[T](Handle):
    """A typed handle to a config value. Don't instantiate it; call `Config.value`.

    Numbers, booleans and durations can also be given as strings, such as `"100"`, `"true"` and
    `"1m30s"`. If a write is cancelled, it may or may not take effect.

    Example:
        >>> from dataclasses import dataclass
        >>> @dataclass
        ... class Limits:
        ...     per_minute: int = 100
        >>> limits = node.config.value("orders.limits", Limits)
        >>> limits.current
        Limits(per_minute=100)
        >>> await limits.update(lambda old: Limits(old.per_minute * 2))
        Limits(per_minute=200)
    """

    def __init__(
        self, values: DeclaredValues, path: str, of: type[T], namespaces: Namespaces
    ) -> None:
        self._kernel = values._kernel
        self._resolver = values._resolver
        self._cluster = self._resolver.cluster
        self._updates = values._updates
        self._path = path
        self._of = of
        self._codec: Codec[T] = storage_codec_of(of, f"config {path!r}")
        self._kernel.declare_type("config", path, self._codec)
        self._namespaces = namespaces
        self._namespace = namespaces[-1]
        """The namespace that takes the writes."""
        self._last_valid: bytes | None = None
        """The last valid value in encoded form, or None if no valid value has been read yet."""
        self._last_error = ""
        """The validation error last reported for the current value, to avoid logging it twice."""
        self._last_invalid: bytes | None = None
        """The encoded value that the last read rejected, or None if that read succeeded."""

    @property
    def current(self) -> T:
        """The value from the local replica, or the type's defaults if no value is set.

        If a new value fails validation, the node logs the error once and keeps returning the last
        valid value. Reading this property does no I/O.

        Raises:
            RejectedError: If the value is invalid and this process has never read a valid one, or
                if no value is set and the type has no defaults.
            UnavailableError: If the node has yet to get the cluster's config, or that of its URL.
        """
        return self._valid_value(self._plain())

    def _plain(self) -> Any:
        shape = self._codec.shape
        documents = self._resolver.documents_of(self._path, self._namespaces, shape)
        return self._cluster.plain_at(self._path, self._namespaces, documents, "decrypted", shape)

    def _valid_value(self, plain: Any) -> T:
        """Convert plain data to the declared type, falling back to the last valid value."""
        try:
            value = self._typed(plain)
        except RejectedError as error:
            is_deleted = plain is None  # A deleted value must not live on as the fallback.
            if is_deleted:
                raise
            self._last_invalid = encode_in_order(plain)
            if self._last_valid is None:
                raise
            self._warn_once(str(error.__cause__))
            return self._typed(msgspec.msgpack.decode(self._last_valid))

        # Keep the value encoded, so that the caller can't mutate the fallback.
        self._last_valid = encode_in_order(plain)
        self._last_error = ""
        self._last_invalid = None
        return value

    def _is_still_invalid(self) -> bool:
        """Return whether the value that the last read rejected is still set.

        Validating it again would run the application's code, which may be blocked.
        """
        if self._last_invalid is None:
            return False
        try:
            with on_behalf_of(None):  # Whoever asks for our health needs no access to the value.
                return encode_in_order(self._plain()) == self._last_invalid
        except MicroosError:  # This process may no longer read or decrypt it.
            return False

    def _warn_once(self, reason: str) -> None:
        """Log why the value is ignored, unless an earlier read has just logged the same reason."""
        if reason == self._last_error:
            return
        self._last_error = reason
        log_event(
            self._kernel.runtime.observe,
            "warning",
            "config.value_ignored",
            path=self._path,
            namespace=self._namespaces[-1],
            reason=reason,
        )

    @property
    def version(self) -> int:
        """The document's version in the local replica."""
        name = document_name(self._path)
        self._cluster.require_read(self._namespace, name)
        self._cluster.require_loaded()
        return self._cluster.state_machine.version_of(self._namespace, name)

    @in_caller
    async def set(
        self, value: T, *, if_version: int | None = None, timeout: float | None = None
    ) -> int:
        """Set the value for the whole cluster, and return the document's new version.

        This method raises the same errors as `Config.set`.

        Args:
            value: An instance of the declared type.
            if_version: Write only if the document is at this version. Pass 0 to write only if the
                document doesn't exist. By default, the write is unconditional.
            timeout: Seconds to wait for the change to be committed. Defaults to 5 for each try.

        Raises:
            TypeError: If the value is not of the declared type.
        """
        # The encoded value gets no variable, which a rejection's traceback would keep.
        return await in_node(
            self._cluster.write(
                self._path, self._encoded(value), self._namespace, timeout, if_version=if_version
            )
        )

    @in_caller
    async def update(self, change: Callable[[T], T], *, timeout: float | None = None) -> T:
        """Atomically replace the cluster's value with `change(value)`, and return the new value.

        Concurrent updates on one node are batched into a single write. If `change` raises, the
        value is left unchanged and the exception propagates. Only the fields that `change` modifies
        are written, so fields that this type doesn't declare are preserved, and those that
        `config.namespace` inherits from the default namespace keep following it.

        Args:
            change: A function that takes the current value and returns the new value. The function
                is called again after a write conflict, so it should have no side effects.
            timeout: The overall timeout in seconds, including retries. Defaults to 5, which in a
                task or an event handler starts again whenever the update is shed.

        Raises:
            UnavailableError: If every attempt conflicted with another writer, or too many updates
                are queued. Nothing was changed.
            NoQuorumError, UncertainError, OverloadedError: As for `Config.set`.
            RejectedError: If the value contains a secret, or `change` removes an inherited field.
            UnauthorizedError: Unless the caller may both read and write the document.
            TypeError: If `change` returns a value that is not of the declared type.
        """
        if timeout is not None:
            require_seconds("timeout", timeout)
        run = caller_executor()

        def try_once(time_left: float) -> Awaitable[T]:
            return in_node(self._authorize_and_update(change, time_left, run))

        return await self._kernel.backpressure.run("config updates", try_once, timeout, TIMEOUT)

    async def _authorize_and_update(
        self, change: Callable[[T], T], timeout: float, run: Executor
    ) -> T:
        self._cluster.require_write(self._namespace, document_name(self._path))
        self._cluster.require_read_all(self._namespaces, document_name(self._path))
        return await update_unchecked(self, change, timeout, run)

    @any_thread
    def watch(self) -> Watch[T]:
        """Return an async iterator that yields the value now and after each change."""
        return self._resolver.watch(self._path, self._namespaces, self._plain, self._valid_value)

    def _typed(self, plain: Any) -> T:
        try:
            return convert_to_declared(self._path, plain, self._codec)
        except InvalidValueError as error:
            if plain is not None:
                raise RejectedError(
                    f"config {self._path!r} is not a valid {type_name(self._of)}: {error}; update "
                    "the value to match the declared type"
                ) from error
            with suppress(InvalidValueError):  # No value is set, so try the type's defaults.
                return convert_to_declared(self._path, {}, self._codec)
            raise RejectedError(
                f"config {self._path!r} is not set, and {type_name(self._of)} cannot be "
                "constructed from defaults; set a value or define a default for every field"
            ) from error

    def _validation_error(self, plain: Any) -> ConfigErrorDetail | None:
        """Return the validation error for a value, or None if it is valid."""
        try:
            self._typed(plain)
        except RejectedError as error:
            if plain is None:
                return ConfigErrorDetail(
                    self._path, f"is missing, but {type_name(self._of)} requires it"
                )
            cause = error.__cause__
            if isinstance(cause, InvalidValueError):
                return ConfigErrorDetail(cause.path, cause.problem)
            return ConfigErrorDetail(self._path, str(error))
        return None

    def _encoded(self, value: T) -> bytes:
        return self._codec.encode(value, f"config {self._path!r}", "document", limits.DOCUMENT_MAX)


CHECK_ENDPOINT = "microos.config.faults"
"""The endpoint at which every node validates a proposed document against its declared types."""

_Check = tuple[str, str, bytes]
"""A document's namespace, name and contents."""
_Verdict = tuple[tuple[ConfigErrorDetail, ...], tuple[str, ...]]
"""The validation errors, and the names of the nodes that didn't respond."""

_decode_check: Decoder[_Check] = Decoder(_Check)
_decode_errors: Decoder[list[ConfigErrorDetail]] = Decoder(
    Annotated[list[ConfigErrorDetail], msgspec.Meta(max_length=limits.CONFIG_VALUES)]
)


class DeclaredValues:
    """The typed handles that this process has created, against which new values are validated.

    Args:
        executor: The executor that runs the application's validators when another node proposes a
            value.
    """

    def __init__(self, kernel: Kernel, resolver: ConfigResolver, executor: Executor) -> None:
        self._kernel = kernel
        self._resolver = resolver
        self._executor = executor
        self._updates: UpdateCombiner[_ValueSnapshot] = UpdateCombiner(
            "config.updates", kernel.runtime.random("config.updates")
        )
        kernel.telemetry.add_queues(self._updates.queues)
        # Each handle caches its last valid value, so repeated declarations must return the same
        # handle.
        self._cached: Callable[[str, Any, Namespaces], ConfigValue[Any]] = lru_cache(
            limits.CONFIG_VALUES
        )(self._create)
        self._declared: deque[ConfigValue[Any]] = deque(maxlen=limits.CONFIG_VALUES)
        kernel.calls.serve(CHECK_ENDPOINT, self._serve_validation)

    def declare[T](self, path: str, of: type[T], namespaces: Namespaces) -> ConfigValue[T]:
        """Return the handle for a path and type."""
        try:
            return self._cached(path, of, namespaces)
        except TypeError:  # The annotations of a type may be unhashable.
            return ConfigValue(self, path, of, namespaces)

    def _create(self, path: str, of: Any, namespaces: Namespaces) -> ConfigValue[Any]:
        value = ConfigValue[Any](self, path, of, namespaces)
        if BUILT_IN not in namespaces:
            self._declared.append(value)
        return value

    def invalid_paths(self) -> tuple[str, ...]:
        """Return the paths whose current value this process has read and rejected."""
        handles = tuple(self._declared)  # A copy, because other threads may add handles.
        return tuple(sorted({each._path for each in handles if each._is_still_invalid()}))

    async def check(self, namespace: str, name: str, data: bytes, timeout: float) -> _Verdict:
        """Ask every node to validate an encoded document. See `Config.check`."""
        reject_namespace_prefix(name)
        self._resolver.cluster.require_secrets_intact(
            name.split("."), data, namespace, is_secret=False
        )
        return await self.validate(namespace, name, data, timeout)

    async def validate(self, namespace: str, name: str, data: bytes, timeout: float) -> _Verdict:
        """Like `check`, but only against the declared types. Empty `data` proposes a delete."""
        body = encode((namespace, name, data))
        errors: list[ConfigErrorDetail] = []

        async def ask(member: GossipMember, deadline: float) -> None:
            reply = await self._kernel.calls.attempt(member.node_id, CHECK_ENDPOINT, body, deadline)
            errors.extend(_decode_errors(reply.body))

        _, missing = await self._kernel.broadcaster.scatter_gather(ask, timeout)
        return tuple(dict.fromkeys(errors)), missing

    async def _serve_validation(self, call: IncomingCall) -> bytes:
        """Return the errors that a proposed document would cause in this process's handles."""
        namespace, name, document = _decode_check(call.body)
        base_name, _, _ = name.partition("@")
        errors: list[ConfigErrorDetail] = []
        if not self._kernel.readiness.has_config.is_set():
            return encode(errors)  # What the missing layers provide would seem to be lacking.
        for declared in tuple(self._declared):  # A copy, because other threads may add handles.
            if document_name(declared._path) != base_name:
                continue
            documents = self._resolver.documents_with(
                (namespace, name),
                document,
                declared._namespaces,
                declared._path,
                declared._codec.shape,
            )
            if documents is None:
                continue  # The document is scoped to other nodes, or in another namespace.
            plain = self._resolver.cluster.plain_at(
                declared._path, declared._namespaces, documents, "decrypted", declared._codec.shape
            )
            error = await self._executor(partial(declared._validation_error, plain))
            if error is not None:
                errors.append(error)
        return encode(errors)


async def update_unchecked[T](
    handle: ConfigValue[T], change: Callable[[T], T], timeout: float, run: Executor = run_inline
) -> T:
    """Like `ConfigValue.update`, but without authorization, for microos's own changes."""
    results: list[T] = []  # One per attempt. The last one is the value that was committed.

    def apply_change(before: _ValueSnapshot) -> _ValueSnapshot:
        stored = msgspec.msgpack.decode(before.data)
        value = handle._typed(stored)
        unknown = handle._codec.unknown_fields(before.data, value, "document")

        def to_plain(value: T) -> Any:
            data = handle._encoded(value)
            if unknown is not None:
                data = handle._codec.add_unknown_fields(unknown, value, data, "document")
            return msgspec.msgpack.decode(data)

        old = to_plain(value)  # This comes first, because `change` may modify the value in place.
        results.append(change(value))
        new = to_plain(results[-1])
        if removes_field_of(msgspec.msgpack.decode(before.inherited), old, new):
            raise RejectedError(
                f"config {handle._path!r} cannot be updated in the namespace "
                f"{handle._namespace!r}, because the change removes a field that the default "
                "namespace sets; give the field another value, or delete it there"
            )
        data = own = encode_in_order(apply_changes(stored, old, new))
        if before.own != before.data:
            own = encode_in_order(apply_changes(msgspec.msgpack.decode(before.own), old, new))
        return msgspec.structs.replace(before, data=data, own=own)

    target = _ValueUpdateTarget(
        handle._kernel, handle._resolver, handle._path, handle._namespaces, handle._codec.shape
    )
    key = (handle._namespaces, handle._path)
    scheduler = handle._kernel.calls.scheduler
    await handle._updates.update(scheduler, key, target, apply_change, timeout, run=run)
    return results[-1]
