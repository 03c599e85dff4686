"""The cluster's layer of the configuration: reading and changing its replicated documents.

Every change passes through `ClusterDocuments.write`, which checks authorization and prevents
secrets from being replaced by plaintext. `_state_machine.py` applies the change on every node.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

import msgspec

from microos._base import limits
from microos._base.encoding.codec import encode_in_order
from microos._base.python.arguments import require_seconds, require_str
from microos._base.security.actors import OWNER_NAME, actor
from microos._base.timing.hlc import HybridClock
from microos._base.types import Version
from microos._base.values import UNTYPED, InvalidValueError
from microos._base.values.shapes import ANY, Shape
from microos._kernel.formation.readiness import AWAITING_STATE
from microos._kernel.kernel import Kernel
from microos._kernel.shutdown.handover import HandoverBacklog
from microos.config._access import document_resource, require_write
from microos.config._lookup import (
    dotted_keys,
    find_keys,
    has_value,
    is_map,
    keys_running_past,
    may_have_dotted_key,
    resolve,
)
from microos.config._merging import merge
from microos.config._messages import (
    ConfigCommand,
    DeleteDocument,
    DocumentWritten,
    PatchDocument,
    PutDocument,
)
from microos.config._paths import (
    BUILT_IN,
    DEFAULT,
    SECRET_FIELDS,
    Namespaces,
    document_name,
    over_default,
    parse_path,
    reject_namespace_prefix,
)
from microos.config._secrets import (
    LocatedSecret,
    SecretsMode,
    contains_mask,
    encrypt_secret,
    is_encrypted,
    map_secrets,
    may_contain_secrets,
    preserves_secrets,
    reencrypt_secrets,
    secret_reader,
)
from microos.config._state_machine import ConfigStateMachine
from microos.config._typed import belongs_to, settle
from microos.config._unsettled import as_written, may_contain_unsettled
from microos.errors import ConflictError, NoQuorumError, RejectedError

TIMEOUT = 5.0
"""The default number of seconds to wait for a change to be committed."""

_SPECIAL = b"microos."
"""What the keys of tags, secrets and unsettled values have in common."""


class ClusterDocuments:
    """A node's interface for reading and writing the replicated config documents.

    Args:
        node_name: The name of this node, which is recorded as the author of its changes.
        on_event: A callback that receives the state machine's events.
        below: Returns the documents of a name in this node's files and URL.
    """

    def __init__(
        self,
        kernel: Kernel,
        node_name: str,
        on_event: Callable[[object], None],
        below: Callable[[str], list[bytes]],
    ) -> None:
        self._below = below
        self._kernel = kernel
        self._node_name = node_name
        self._access = kernel.access
        self._clock = kernel.runtime.clock
        self._hlc = HybridClock()
        self.state_machine = ConfigStateMachine()
        self._is_loaded = False
        """Whether the replica has been filled by the cluster. Threads: any.

        A member can commit and confirm before `has_state`, and must then read its own writes.
        """
        kernel.readiness.on_state(self._mark_loaded)
        kernel.state_machines.register(self.state_machine, on_event)
        kernel.reencryption.register(self._reencrypt)
        kernel.shutdown.add_handover("config", self._unclaimed)

    def _mark_loaded(self) -> None:
        self._is_loaded = True

    def require_loaded(self) -> None:
        """Raise `NoQuorumError` if the replica would pass off every value as unset."""
        if not (self._is_loaded or self._kernel.readiness.has_own_copy):
            raise NoQuorumError(
                f"the config can't be read yet, because node {self._node_name!r} is "
                f"{AWAITING_STATE}; retry, or call `node.wait_ready()` first"
            )

    async def catch_up(self, timeout: float) -> None:
        """Wait until the replica has every change that has been acknowledged."""
        await self._kernel.log.barrier(timeout=timeout)
        self._mark_loaded()

    def require_read(self, namespace: str, name: str) -> None:
        """Raise `UnauthorizedError` unless the caller may read a document."""
        if self._access.guards_data:
            self._access.require("config.read", document_resource(namespace, name))

    def require_read_all(self, namespaces: Namespaces, name: str) -> None:
        """Require access to each layer. Skipping a denied one could give staging live values."""
        for namespace in namespaces:
            self.require_read(namespace, name)

    def require_write(self, namespace: str, name: str) -> None:
        """Raise `UnauthorizedError` unless the caller may change a document."""
        require_write(self._access, namespace, name)

    def may_read(self, namespace: str, name: str) -> bool:
        """Return whether the policy allows this process to read a document."""
        return not self._access.guards_data or self._access.allows(
            "config.read", document_resource(namespace, name)
        )

    def value_at(
        self, path: str, namespaces: Namespaces, documents: list[bytes], secrets: SecretsMode
    ) -> Any:
        """Merge documents, given lowest layer first, and return the value at `path`.

        Raises:
            RejectedError: If it contains an unsettled value, or a secret that can't be decrypted.
        """
        plain = self.plain_at(path, namespaces, documents, secrets)
        # Most documents have no tagged values, which a substring search proves cheaply. A secret
        # could hide one.
        for document in documents:
            if _SPECIAL in document:
                break
        else:
            return plain
        if any(map(may_contain_unsettled, documents)):
            try:
                plain = settle(path, plain, ANY)
            except InvalidValueError as error:
                raise RejectedError(f"config {path!r} cannot be read: {error.problem}") from None
        return UNTYPED.convert(plain, "document")

    def shown_at(self, path: str, namespaces: Namespaces, documents: list[bytes]) -> Any:
        """Like `value_at`, but with secrets masked, and unsettled values as they were written."""
        plain = self.plain_at(path, namespaces, documents, "masked")
        return UNTYPED.convert(as_written(plain), "document")

    def plain_at(
        self,
        path: str,
        namespaces: Namespaces,
        documents: list[bytes],
        secrets: SecretsMode,
        shape: Shape = ANY,
    ) -> Any:
        """Like `value_at`, but return the stored representation, with its type tags.

        Args:
            shape: The declared type. It decides whether the key `limits.per_minute` is a part of
                `limits`, or an entry beside it, as `example.com.au` is beside `example.com`.
        """
        keys = path.split(".")
        # The substring searches are only shortcuts, for the documents that most reads meet.
        start_of_key = b"" if shape is ANY else keys[-1].encode("utf-8", "surrogatepass") + b"."
        is_ordinary = True
        value = None
        for document in documents:
            layer = msgspec.msgpack.decode(document)
            if start_of_key and start_of_key in document:
                is_ordinary = False
            if _SPECIAL in document:
                if may_contain_secrets(document):
                    layer = map_secrets(layer, keys[:1], LocatedSecret)
                    is_ordinary = False
                is_ordinary = is_ordinary and not may_contain_unsettled(document)
            value = layer if value is None else merge(value, layer, path.partition(".")[2])

        if is_ordinary:
            # This is `resolve` without its search for secrets, which visits the whole value.
            found = value
            for key in keys[1:]:
                found = found.get(key) if isinstance(found, dict) else None
            if found is not None or not may_have_dotted_key(path, documents):
                return found

        keys = find_keys(path, [value])
        below_name = path.partition(".")[2]
        read_secret = secret_reader(secrets, self._kernel.keyring, namespaces)
        found = resolve(value, keys, read_secret)
        if shape is ANY or not below_name or not (found is None or is_map(found)):
            return found
        parts = {
            key: map_secrets(item, keys, read_secret)
            for key, item in keys_running_past(value, below_name).items()
            if belongs_to(shape, key, item)
        }
        return merge(parts, found or {}) if parts else found

    def _keys_to_write(self, path: str, namespace: str, *above: bytes) -> list[str]:
        """Split a path so that a write reaches the dotted key that a read of it would find."""
        segments = parse_path(path)
        name = segments[0]
        names = dict.fromkeys((name.partition("@")[0], name))
        namespaces = over_default(namespace)
        items = (self.state_machine.get(each, name) for each in namespaces for name in names)
        documents = [item.document for item in items if item is not None]
        if DEFAULT in namespaces:
            documents[:0] = (document for name in names for document in self._below(name))
        documents += above
        if not may_have_dotted_key(path, documents):
            return segments
        return find_keys(path, [msgspec.msgpack.decode(document) for document in documents])

    async def write(
        self,
        path: str,
        data: bytes | None,
        namespace: str,
        timeout: float | None,
        *,
        if_version: int | None = None,
        reason: str = "",
        secret: bool = False,
    ) -> int:
        """Store an encoded value, or delete the value if `data` is None. See `Config.set`."""
        self.require_write(namespace, parse_path(path)[0])
        if timeout is not None:
            require_seconds("timeout", timeout)
        deadline = self._clock.now() + (TIMEOUT if timeout is None else timeout)
        try:
            while True:
                seen = self._dotted_keys(path, namespace)
                try:
                    return await self.commit(
                        path, data, namespace, timeout, if_version, reason, secret
                    )
                except ConflictError:
                    if path.count(".") < 2:
                        raise  # No key on this path can have a dot.
                    # Another node may have added or removed such a key, so split the path again.
                    await self.catch_up(max(0.0, deadline - self._clock.now()))
                    if if_version is not None and self._dotted_keys(path, namespace) == seen:
                        raise
                timeout = max(0.0, deadline - self._clock.now())
        finally:
            del data  # A rejection's traceback leads here.

    def _dotted_keys(self, path: str, namespace: str) -> tuple[str, ...]:
        item = self.state_machine.get(namespace, document_name(path))
        return dotted_keys(path, None if item is None else item.document)

    async def commit(
        self,
        path: str,
        data: bytes | None,
        namespace: str,
        timeout: float | None,
        if_version: int | None,
        reason: str = "",
        secret: bool = False,
        *,
        may_wait: bool = True,
        keys: Sequence[str] = (),
    ) -> int:
        """Like `write`, for a change that has already been authorized.

        Args:
            may_wait: Whether background work waits here if the change is shed.
            keys: The document's name and the keys below it, if they are already known.
        """
        if timeout is not None:
            require_seconds("timeout", timeout)
        command = self.build_command(path, data, namespace, if_version, reason, secret, keys)
        size = len(data or b"")

        async def commit(command: ConfigCommand, time_left: float) -> DocumentWritten:
            log = self._kernel.log
            # Without its built-in documents, a cluster couldn't route calls or serve a database.
            if namespace != BUILT_IN:
                time_left = await log.require_data_dirs(f"config {path!r}", time_left)
            return await log.execute(ConfigStateMachine, command, timeout=time_left)

        try:
            with (
                self._kernel.telemetry.recorder.span("config", f"change {command.name}"),
                self._kernel.log_writes.turn("config changes", timeout, TIMEOUT) as turn,
            ):
                if may_wait:
                    written = await turn.write(size, commit, command)
                else:
                    written = await commit(command, await turn.wait(size))
        finally:
            del data, command  # A rejection's traceback leads here.
        self._mark_loaded()
        return written.version

    def build_command(
        self,
        path: str,
        data: bytes | None,
        namespace: str,
        if_version: int | None,
        reason: str,
        secret: bool,
        keys: Sequence[str] = (),
    ) -> ConfigCommand:
        """Validate a write, and return its command for the Raft log.

        Args:
            data: The encoded value, or None to delete the value at `path`.
            secret: Whether to encrypt the value.
            keys: As for `commit`.
        """
        if_dotted_keys = None if keys else self._dotted_keys(path, namespace)
        keys = keys or self._keys_to_write(path, namespace)
        name, *fields = keys
        # A document that exists can be deleted, whatever its name.
        if data is not None or self.state_machine.get(namespace, name) is None:
            reject_namespace_prefix(path)
        if data is not None:
            self.require_secrets_intact(keys, data, namespace, is_secret=secret)
            if secret:
                data = self._encrypt(keys, namespace, data)

        if not isinstance(if_version, int | None):
            raise TypeError(f"if_version must be an int as returned by `set`, got {if_version!r}")
        require_str("reason", reason)

        author = _author(self._node_name)
        hlc = self._hlc.tick(self._clock.wall())
        if data is None:
            return DeleteDocument(
                namespace,
                name,
                tuple(fields),
                if_version=if_version,
                author=author,
                hlc=hlc,
                reason=reason,
                if_dotted_keys=if_dotted_keys,
            )
        if not fields:
            return PutDocument(
                namespace,
                name,
                data,
                if_version=if_version,
                author=author,
                hlc=hlc,
                reason=reason,
            )
        return PatchDocument(
            namespace,
            name,
            tuple(fields),
            data,
            if_version=if_version,
            author=author,
            hlc=hlc,
            reason=reason,
            if_dotted_keys=if_dotted_keys,
        )

    def earlier_value(
        self, path: str, version: int, namespace: str
    ) -> tuple[Sequence[str], bytes | None]:
        """Return the keys of `path` in a version, and its encoded value or None if it had none.

        Raises:
            RejectedError: If the version is not in the history.
        """
        name, *fields = parse_path(path)
        reject_namespace_prefix(path)
        versions = {item.version: item for item in self.state_machine.history(namespace, name)}
        item = versions.get(Version(version))
        if item is None:
            raise RejectedError(
                f"version {version} not found in the history of config document {name!r}; run "
                "`microos config history` to list the available versions"
            )
        if not item.document:
            return (), None  # This version is a delete.
        if not fields:
            return (), item.document
        document = msgspec.msgpack.decode(item.document)
        keys = self._keys_to_write(path, namespace, item.document)
        value = _stored_under(document, keys)
        # A null field must be restored as null, whereas a missing one is deleted.
        exists = value is not None or has_value(document, keys)
        return keys, encode_in_order(value) if exists else None

    def require_secrets_intact(
        self, keys: Sequence[str], data: bytes, namespace: str, *, is_secret: bool
    ) -> None:
        """Reject a change that would store a secret as plaintext, or corrupt it.

        Args:
            keys: The document's name and the keys below it.
            is_secret: Whether the new value is going to be encrypted as a whole.

        Raises:
            RejectedError: If `keys` lead into a secret, if the new value has plaintext where a
                secret is stored, or if it was copied from a value with masked secrets.
        """
        path = ".".join(keys)
        if contains_mask(data):
            raise RejectedError(
                f"the new value of config {path!r} contains '(secret)', the placeholder for a "
                "masked secret; update the non-secret fields individually"
            )

        self._require_secrets_kept(keys, data, namespace, is_secret=is_secret)
        # A process that overlays this namespace may be writing back a secret that it inherited.
        if namespace not in (DEFAULT, BUILT_IN):
            self._require_secrets_kept(keys, data, DEFAULT, is_secret=is_secret)

    def _require_secrets_kept(
        self, keys: Sequence[str], data: bytes, namespace: str, *, is_secret: bool
    ) -> None:
        """Raise if writing `data` would replace a secret with plaintext, or change part of one."""
        item = self.state_machine.get(namespace, keys[0])
        if item is None or not may_contain_secrets(item.document):
            return  # There is no secret to overwrite.

        path = ".".join(keys)
        document = msgspec.msgpack.decode(item.document)
        if len(keys) > 1 and is_encrypted(_stored_under(document, keys[:-1])):
            raise _overwrites_secret(path)  # A secret can only be replaced as a whole.
        if is_secret:
            return  # The new value will contain no plaintext.
        if not preserves_secrets(_stored_under(document, keys), msgspec.msgpack.decode(data)):
            raise _overwrites_secret(path)

    def _encrypt(self, keys: Sequence[str], namespace: str, data: bytes) -> bytes:
        path = ".".join(keys)
        keyring = self._kernel.keyring
        if keyring is None:
            raise RejectedError(
                f"config {path!r} cannot be encrypted because no cluster secret is configured; "
                "generate one with `microos keygen` and set it on every node"
            )
        return encrypt_secret(data, keyring, self._kernel.runtime.entropy(12), namespace, keys)

    async def _reencrypt(self) -> None:
        """Re-encrypt the secrets that were encrypted with an earlier cluster secret."""
        keyring = self._kernel.keyring
        entropy = self._kernel.runtime.entropy
        assert keyring is not None  # Re-encryption runs only in a cluster with a secret.

        for item in self.state_machine.documents():
            if not may_contain_secrets(item.document):
                continue
            old = msgspec.msgpack.decode(item.document)
            new = reencrypt_secrets(old, keyring, entropy, item.namespace, item.name)
            if new == old:
                continue  # Each secret is either up to date or impossible to decrypt.

            command = PutDocument(
                item.namespace,
                item.name,
                encode_in_order(new),
                if_version=item.version,
                author=_author(self._node_name),
                hlc=self._hlc.tick(self._clock.wall()),
                reason="re-encrypt with the new secret",
            )
            with suppress(ConflictError):  # A concurrent write has already used the new secret.
                await self._kernel.log.execute(ConfigStateMachine, command, timeout=TIMEOUT)

    def _unclaimed(self) -> HandoverBacklog | None:
        """Return a handover backlog if the documents would be lost when the last nodes stop."""
        log = self._kernel.log
        count = self.state_machine.count
        if self.state_machine.get(BUILT_IN, SECRET_FIELDS) is not None:
            count -= 1  # Nobody has stored it, and the application writes it again.
        if not count or not log.is_local:
            return None
        if log.is_durable() or self._kernel.members.staying():
            return None
        return HandoverBacklog(
            remaining=count, description=f"{count} documents", has_recipient=False
        )


def _stored_under(document: Any, keys: Sequence[str]) -> Any:
    """Return a value as it is stored, or the secret that `keys` lead into."""
    return resolve(document, keys, secret_reader("encrypted", None, ()))


def _overwrites_secret(path: str) -> RejectedError:
    return RejectedError(
        f"the new value of config {path!r} would overwrite all or part of a secret with "
        "plaintext; update the non-secret fields individually, replace the entire secret "
        "using secret=True (`--secret`), or delete the secret first"
    )


def _author(node_name: str) -> str:
    """Return a node's name, prefixed with the account on whose behalf this code is acting."""
    acting = actor.get()
    if acting is not None and acting.kind == "owner":
        return f"{OWNER_NAME}@{node_name}"
    if acting is None or acting.identity is None:
        return node_name
    account = acting.identity.name[: limits.LABEL_LENGTH - len(node_name) - 1]
    return f"{account}@{node_name}"
