"""Admits machines with a join token, excludes them again, and replaces the traffic key.

    new machine                               any node
      token, own public key ─────────────────▶  Join ─▶ log: registered with this key
                            ◀─────────────────  keys of the cluster, all members

Every node compares the public key in a certificate with the registered one (`objection`). So only
the machine that has the private key can be this member. The machine stores its keys in the file
`member`, and never needs a token again.

The traffic key is replaced every day, and when a member is excluded. Certificates are signed by an
authority that is derived from this key, so they end with it. A node that was away meanwhile has an
old key. It proves its registered key to any member that it knows, and gets the present one.

Another secret seals stored values and backups. It is replaced together with the traffic key if an
operator replaces that or excludes a member. The leader then seals all values again.

Both requests use TLS with certificates of an authority that everyone can derive. They prove only
the keys in them: the new machine knows the node's key from the token, and a member from its file.
"""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Iterable, Mapping
from typing import TYPE_CHECKING

import msgspec
import trio

from microos._base.codec import Decoder, encode
from microos._base.hashing import label_hash
from microos._base.limits import KEY_SIZE, KEYS_MAX
from microos._base.types import Address, NodeId, parse_address
from microos._cluster.admission.registry import NUMBER as MEMBERS
from microos._cluster.admission.registry import (
    Command,
    Forget,
    Found,
    Join,
    Offer,
    Registry,
    Rotate,
    decode_answer,
)
from microos._cluster.consensus.group import Group
from microos._cluster.membership.seeds import is_literal
from microos._cluster.runtime import Runtime
from microos._net.handshake import (
    Admit,
    Admitted,
    Bye,
    Connection,
    Hello,
    LinkMessage,
    Registered,
    link_frame,
)
from microos._net.sealed import Sealer
from microos._net.wire import FLAG_ADMISSION, pack_preface
from microos._security.access import About
from microos._security.access import Refused as Denial
from microos._security.join_token import SECRET_SIZE, JoinToken, parse_token
from microos._security.keyring import Keyring, SealError, key_id, parse_keys
from microos._storage.files import read_small, write_small
from microos.errors import (
    ConflictError,
    MicroosError,
    RemoteProtocolError,
    StorageError,
    UnauthorizedError,
    UnavailableError,
    by_name,
)
from microos.gossip.members import State
from microos.raft.machine import Refused
from microos.settings import Settings

if TYPE_CHECKING:
    from microos._cluster.kernel import Kernel

FILE = "member"
"""Small file with the keys of this node."""

KEY_LIFETIME = 24 * 3600.0
"""The traffic key is replaced after this time [s]."""

SWITCH_AFTER = 0.5
"""A node that learns a new traffic key begins to use it after this time [s]. Until then, the others
learn it as well."""

OLD_KEY_KEPT = 1.5
"""It accepts the previous key for this time [s]."""

LOOK_INTERVAL = 2.0
"""How often a node checks whether it must replace or request the traffic key [s]."""

JOIN_TIMEOUT = 5.0
"""Longest wait of a new machine for its admission [s]."""

COMMIT_TIMEOUT = 1.5
"""Longest wait of the node that admits it for the log [s]. The handshake ends a little later."""

GONE_AFTER = 600.0
"""Seconds of absence after which a node without a data directory needs a new token."""

REFUSALS = {
    "token_unknown": "this cluster does not know the join token, or has forgotten it",
    "token_expired": "the join token has expired",
    "token_used": "the join token was used before",
    "revoked": "this node was excluded from the cluster; to admit the machine again, use an empty "
    "data directory",
    "identity": "another machine has the id of this node; use an empty data directory",
    "full": "the cluster has too many members",
    "unregistered": "this node is not a member of the cluster; use an empty data directory",
}
"""Why a machine is not admitted, by the reason that it receives."""


class Credentials(msgspec.Struct, frozen=True, array_like=True):
    """The keys of a member: the content of the file `member`."""

    private: bytes
    """Of its `MemberKey`."""
    cluster: Admitted = Admitted((bytes(32),), 0, bytes(32), 0, ())
    """The keys of the cluster. Number 0: the node was not admitted yet."""


class Admitting(msgspec.Struct, frozen=True):
    """This machine asks a node of the cluster for its admission."""

    address: str


class Excluded(msgspec.Struct, frozen=True):
    """A member was excluded."""

    node: str
    name: str


_decode_credentials: Decoder[Credentials] = Decoder(Credentials)


async def obtain(
    runtime: Runtime,
    settings: Settings,
    node: NodeId,
    name: str,
    address: Address,
    *,
    is_member: bool = False,
) -> Credentials | None:
    """Return the keys of this node: from its file, for its join token, or for a new cluster.

    Args:
        is_member: Whether the data directory already belongs to a cluster.

    Returns:
        None if the cluster has no join tokens.

    Raises:
        StorageError: The data directory belongs to a cluster with the other admission mode.
        UnauthorizedError: The join token was refused.
        UnavailableError: The node that has created the token does not answer.
    """
    data = await read_small(runtime.disk, FILE)
    saved = Credentials(runtime.entropy(32)) if data is None else _decode_credentials(data)
    if saved.cluster.number:
        if settings.secret is not None and not settings.uses_tokens:
            raise _mode_mismatch("with join tokens", "remove the secret")
        return saved
    if not settings.uses_tokens:
        return None
    if is_member:
        raise _mode_mismatch("without join tokens", "remove bootstrap=tokens or the join token")
    from microos._net.identity import MemberKey

    # Before the request: without an answer, it is repeated with the same key.
    await write_small(runtime.disk, FILE, encode(saved))
    me = Registered(node, name, MemberKey(saved.private).public, address)
    if settings.join_token is None:
        secrets = parse_keys(settings.secret) if settings.secret else (runtime.entropy(32),)
        cluster = Admitted(secrets, 1, runtime.entropy(32), 0, (me,))
    else:
        token = parse_token(settings.join_token)
        runtime.observe("node", Admitting(token.address))
        cluster = await ask_for_admission(
            runtime,
            parse_address(token.address),
            settings.cluster,
            saved.private,
            Admit(me, token.secret),
            {token.key},
            JOIN_TIMEOUT,
        )
    credentials = Credentials(saved.private, cluster)
    await write_small(runtime.disk, FILE, encode(credentials))
    return credentials


def _mode_mismatch(mode: str, remedy: str) -> StorageError:
    return StorageError(
        f"the data directory belongs to a cluster {mode}, and a cluster can't change its admission "
        f"mode; {remedy}, or restore a backup into a new cluster with empty data directories",
        reason="foreign",
    )


async def ask_for_admission(
    runtime: Runtime,
    address: Address,
    label: str,
    private: bytes,
    ask: Admit,
    trusted: Collection[bytes],
    timeout: float,
) -> Admitted:
    """Return the keys of the cluster from the node at an address.

    Args:
        trusted: The public keys of which the node must have one.
        timeout: [s]

    Raises:
        UnauthorizedError: The node refuses, or has another key.
        UnavailableError: It does not answer.
    """
    connection = None
    answer: LinkMessage | None = None
    try:
        with runtime.clock.timeout_at(runtime.clock.now() + timeout):
            connection = Connection(await runtime.network.dial(address))
            await connection.stream.send_all(pack_preface(label_hash(label), FLAG_ADMISSION))
            sealer = _sealer(runtime, label, ask.member.node, private)
            await connection.seal(sealer.dial(), runtime.clock)
            if connection.certified_key not in trusted:
                raise UnauthorizedError(
                    f"the node at {address} is not the one that has created the join token; "
                    "create a new token with `microos cluster token`",
                    reason="unauthenticated",
                )
            await connection.stream.send_all(link_frame(ask))
            answer = await connection.message()
    except (OSError, trio.BrokenResourceError, RemoteProtocolError) as error:
        raise UnavailableError(
            f"the node at {address} does not admit this machine ({error}); check that it runs, and "
            "that its cluster has join tokens"
        ) from error
    finally:
        if connection is not None:
            connection.stream.abort()
    match answer:
        case Admitted(secrets) if len(set(map(key_id, secrets))) == len(secrets):
            return answer
        case Bye(reason) if reason in REFUSALS:
            raise UnauthorizedError(f"{address}: {REFUSALS[reason]}", reason=reason)
    raise UnavailableError(f"the node at {address} cannot admit this machine now; try again")


def _sealer(runtime: Runtime, label: str, node: NodeId, private: bytes) -> Sealer:
    """Return TLS whose certificates prove only the key of their sender."""
    from microos._net.tls import Tls  # Loads OpenSSL.

    known = hashlib.sha256(b"microos admission 1" + label.encode()).digest()
    keyring = Keyring((known,), label)
    return Tls(keyring, label=label, name="", node=node, entropy=runtime.entropy, private=private)


def _joined(secrets: Iterable[bytes], traffic: bytes, label: str, nonce: bytes) -> bytes:
    """Return the secrets of stored values, sealed with the traffic key."""
    return Keyring((traffic,), label).seal_value(b"".join(secrets), nonce)


def _split(sealed: bytes, traffic: bytes, label: str) -> tuple[bytes, ...]:
    """Return the secrets of stored values.

    Raises:
        SealError: A faulty member has sealed something else.
    """
    data = Keyring((traffic,), label).open_value(sealed)
    secrets = tuple(data[at : at + KEY_SIZE] for at in range(0, len(data), KEY_SIZE))
    is_whole = 0 < len(data) == len(secrets) * KEY_SIZE <= KEYS_MAX * KEY_SIZE
    if not is_whole or len(set(map(key_id, secrets))) != len(secrets):
        raise SealError("expected some secrets of stored values, found other data")
    return secrets


class Admission:
    """The registered members of the cluster, as one node sees them.

    The transport needs its keys, so it is created before most other parts of the kernel, and
    doesn't use them until the node starts.
    """

    def __init__(self, kernel: Kernel, credentials: Credentials) -> None:
        from microos._net.identity import MemberKey

        local, label = kernel.local, kernel.settings.cluster
        self._kernel = kernel
        self._runtime = local.runtime
        self._clock = local.runtime.clock
        self._label = label
        self._node = local.node_id
        self._credentials = credentials
        self._key = MemberKey(credentials.private)
        self._me = Registered(local.node_id, local.name, self._key.public, local.address)
        self._sealer: Sealer | None = None
        self._excluded: dict[NodeId, None] = {}
        """The excluded members that have been reported."""
        self._must_save = False
        self._awake = trio.Event()
        self.registry = Registry()
        self.traffic = Keyring((credentials.cluster.traffic,), label)
        """Seals datagrams, and signs the certificate of this node."""
        self.secrets = Keyring(credentials.cluster.secrets, label)
        """Seals stored values and backups."""
        self.members: Mapping[NodeId, Registered]
        """All members, including excluded ones."""
        self._learn_members()
        self.fault = ""
        """Why the cluster does not admit this node any more."""

    # Members.

    @property
    def valid_until(self) -> float:
        """When the present certificates of all members end at the latest [s since 1970]."""
        return self.registry.key_time + KEY_LIFETIME

    def _learn_members(self) -> None:
        """Update `members` from the log, or from what another member has told if that is newer."""
        told, changes = self._credentials.cluster, self.registry.changes
        if changes and changes >= told.changes:
            members = tuple(self.registry.members.values())
            told = msgspec.structs.replace(told, changes=changes, members=members)
            self._credentials = msgspec.structs.replace(self._credentials, cluster=told)
        self.members = {member.node: member for member in told.members}

    def objection(self, hello: Hello, key: bytes) -> str:
        """Return the reason to refuse a node, or an empty text.

        Args:
            key: The public key in its certificate.
        """
        member = self.members.get(hello.node)
        if member is None:
            return "unregistered"
        if member.revoked:
            return "revoked"
        if member.key[:32] != key:
            return "identity"
        if member.services and hello.service not in ("", *member.services):
            return "service"
        return ""

    def may_announce(self, node: NodeId, service: str) -> bool:
        """Return whether the join token of a member allows it to announce a service."""
        member = self.members.get(node)
        if member is None:
            return False
        return not member.services or service in member.services

    def sign(self, announcement: bytes) -> bytes:
        """Return the proof that this node has made an announcement (`gossip/state.py`)."""
        return self._key.sign(announcement)

    def is_valid(self, node: NodeId, announcement: bytes, proof: bytes) -> bool:
        """Return whether a member has made an announcement. Others are counted."""
        from microos._net.identity import is_signed

        member = self.members.get(node)
        if member is None or member.revoked:
            self._runtime.counters["admission.announced_by_others"] += 1
            return False
        if not is_signed(member.key, announcement, proof):
            self._runtime.counters["admission.forged"] += 1
            why = "another node has announced something in the name of this one"
            denial = Denial("cluster.announce", "", member.name, why, True)
            self._kernel.access_control.report_refusal(denial)
            return False
        return True

    def on_event(self, event: object) -> None:
        """Use a new traffic key, and shut out excluded members."""
        registry, present = self.registry, self._credentials.cluster
        version = self.secrets.version
        if registry.key_number > present.number and self._node in registry.copies:
            try:
                key = self._key.open(registry.copies[self._node])
                if len(key) != KEY_SIZE:
                    raise SealError(f"expected a key of {KEY_SIZE} bytes, found {len(key)}")
                secrets = _split(registry.secrets, key, self._label)
                self._replace_key(
                    msgspec.structs.replace(
                        present, number=registry.key_number, traffic=key, secrets=secrets
                    )
                )
            except SealError:
                self._runtime.counters["admission.unreadable_key"] += 1
        self._learn_members()
        for member in self.members.values():
            if member.revoked and member.node == self._node:
                self.fault = REFUSALS["revoked"]
            elif member.revoked:
                self._shut_out(member.node)
                if member.node not in self._excluded:
                    self._excluded[member.node] = None
                    self._runtime.observe("cluster", Excluded(member.node, member.name))
        self._must_save = True
        self._awake.set()
        if self.secrets.version > version:
            self._kernel.reencryption.start()

    def _shut_out(self, node_id: NodeId) -> None:
        self._kernel.transport.links.close(node_id, "revoked")
        if any(member.node == node_id for member in self._kernel.members.all()):
            self._kernel.members.forget(node_id)

    def _replace_key(self, cluster: Admitted) -> None:
        """Use another traffic key soon, and forget the previous one a little later."""
        old, new = self._credentials.cluster.traffic, cluster.traffic
        if cluster.secrets != self._credentials.cluster.secrets:
            self.secrets.replace(cluster.secrets)
        self._credentials = msgspec.structs.replace(self._credentials, cluster=cluster)
        if key_id(old) == key_id(new):  # They cannot be told apart, or are the same.
            self.traffic.replace((new,))
            return
        self.traffic.replace((old, new))

        def use(*keys: bytes) -> None:
            if self._credentials.cluster.traffic == new:
                self.traffic.replace(keys)

        now = self._clock.now()
        self._clock.call_at(now + SWITCH_AFTER, lambda: use(new, old))
        self._clock.call_at(now + OLD_KEY_KEPT, lambda: use(new))

    # Requests of operators.

    async def create_token(
        self, services: Collection[str], lifetime: float, uses: int, timeout: float
    ) -> str:
        """Return a new join token.

        Args:
            services: The only services that the new members may announce. Empty: all.
            lifetime: [s]
            uses: How many machines can join with it.
        """
        if self._must_register():
            await self._register()
        secret = self._runtime.entropy(SECRET_SIZE)
        digest = hashlib.sha256(secret).digest()
        offer = Offer(
            self._about(), digest, tuple(sorted(set(services))), int(lifetime * 1_000_000), uses
        )
        await self._submit(offer, timeout)
        return str(JoinToken(self._label, str(self._me.address), self._key.public[:32], secret))

    async def revoke(self, name: str, timeout: float) -> None:
        """Exclude the member with a name or an id.

        Raises:
            ConflictError: There is not exactly one such member.
            UnavailableError: Too few voters would remain.
        """
        present = self.registry.remaining()
        found = [node for node, member in present.items() if name in (node, member.name)]
        # A machine whose log was damaged has several ids.
        if len({present[node].key for node in found}) != 1:
            how_many = "several members are" if found else "no member is"
            raise ConflictError(
                f"{how_many} called {name!r}; `microos cluster list` shows names and ids",
                reason="absent",
            )
        await self.rotate(timeout, found[0])

    async def rotate(self, timeout: float, excluded: str = "", *, with_secret: bool = True) -> None:
        """Replace the traffic key, and exclude the member with an id.

        Args:
            with_secret: Also replace the secret that seals stored values.

        Raises:
            ConflictError: There is no such member (`absent`).
            UnavailableError: Too few voters would remain.
        """
        from microos._net.identity import sealed_for

        deadline = self._clock.now() + timeout
        while True:
            if with_secret and len(self._credentials.cluster.secrets) >= KEYS_MAX:
                await (
                    self._kernel.reencryption.run_once()
                )  # Because the oldest secret is forgotten now.
            present = self._credentials.cluster
            remaining, key = self.registry.remaining(without=excluded), self._new_key()
            # In each attempt, because another request may just have excluded a voter.
            if excluded and not self._keeps_majority(remaining.keys()):
                raise UnavailableError(
                    "the cluster would lose its majority of voters; first start the voters that "
                    "are down, or wait until others have replaced them"
                )
            secrets = present.secrets
            if with_secret:
                secrets = (self._new_key(), *secrets)[:KEYS_MAX]
            copies = {
                node: sealed_for(member.key, key, self._runtime.entropy(32))
                for node, member in remaining.items()
            }
            number = self.registry.key_number + 1
            joined = _joined(secrets, key, self._label, self._runtime.entropy(12))
            command = Rotate(self._about(), number, copies, joined, excluded)
            try:
                await self._submit(command, deadline - self._clock.now())
                return
            except ConflictError as error:
                if error.reason != "version" or self._clock.now() >= deadline:
                    raise  # Otherwise a machine has just joined.

    def _new_key(self) -> bytes:
        """Return a random key whose id differs from those of the present ones."""
        present = self._credentials.cluster
        ids = set(map(key_id, (present.traffic, *present.secrets)))
        while True:
            key = self._runtime.entropy(KEY_SIZE)
            if key_id(key) not in ids:
                return key

    def _about(self) -> About:
        """Return who sends a command now, for the audit."""
        return About(int(self._clock.wall() * 1000), self._kernel.access.actor(), self._me.name)

    async def _submit(self, command: Command, timeout: float) -> None:
        answer = decode_answer(
            await self._kernel.log.submit(MEMBERS, encode(command), timeout=timeout)
        )
        if isinstance(answer, Refused):
            raise by_name(answer.error, answer.message, answer.reason)

    # Admission of others.

    async def serve(self, connection: Connection) -> LinkMessage:
        """Return the answer to a machine that lacks the keys of the cluster.

        Raises:
            SealError, RemoteProtocolError: It breaks the protocol.
        """
        if self._sealer is None:
            self._sealer = _sealer(
                self._runtime, self._label, self._node, self._credentials.private
            )
        await connection.seal(self._sealer.accept(), self._clock)
        ask = await connection.message()
        if not isinstance(ask, Admit) or ask.member.key[:32] != connection.certified_key:
            raise RemoteProtocolError("expected Admit with the key of its sender, found another")
        member = ask.member
        known = self.members.get(member.node)
        if known is None or (ask.token and known.key != member.key):
            # Strangers must not be able to fill the log.
            if ask.token:
                token = self.registry.tokens.get(hashlib.sha256(ask.token).digest())
                if token is None or not token.uses:
                    return Bye("token_unknown" if token is None else "token_used")
                if token.ends <= self.registry.time:
                    return Bye("token_expired")
            else:
                former = [each for each in self.members.values() if each.key == member.key]
                if not former or any(each.revoked for each in former):
                    return Bye("revoked" if former else "unregistered")
            try:
                await self._submit(Join(self._about(), ask.token, member), COMMIT_TIMEOUT)
            except UnauthorizedError as error:
                return Bye(error.reason)
            except MicroosError:
                return Bye("no_quorum")
        known = self.members.get(member.node)
        if known is None or known.key != member.key:
            return Bye("unregistered")
        if known.revoked:
            return Bye("revoked")
        return self._credentials.cluster

    # The task of this node.

    async def run(self) -> None:
        """Save new keys, register the first member, and replace an old traffic key."""
        had_leader = True
        while True:
            self._awake = trio.Event()
            try:
                if self._must_save:
                    await self._save()
                if self._must_register():
                    await self._register()
                elif self._kernel.log.leads() and self._is_key_old():
                    await self.rotate(COMMIT_TIMEOUT, with_secret=False)
                elif self._kernel.log.leads() and (
                    gone := self.registry.remaining().keys() & self._gone()
                ):
                    await self._submit(Forget(tuple(sorted(gone))), COMMIT_TIMEOUT)
                elif not (had_leader or self._hears_leader()):
                    await self._ask_members()
            except (MicroosError, OSError):
                self._runtime.counters["admission.failures"] += 1
            had_leader = self._hears_leader()
            me = self.members.get(self._node)
            if had_leader and me is not None and not me.revoked:
                self.fault = ""  # A member that did not know this node yet has refused it.
            with self._clock.timeout_at(self._clock.now() + LOOK_INTERVAL):
                await self._awake.wait()

    def _keeps_majority(self, nodes: Collection[NodeId]) -> bool:
        voters, views = self._kernel.log.configuration.voters, self._kernel.members.adverts.group()
        alive = [v for v in voters if v in views and views[v].state == "alive" and v in nodes]
        return 2 * len(alive) > len(voters)

    def _hears_leader(self) -> bool:
        # `leader` stays set for a while, even if the leader no longer accepts this node's key.
        log = self._kernel.log
        return log.group.consensus.hears_leader if isinstance(log.group, Group) else log.has_leader

    def _gone(self) -> set[NodeId]:
        """Return the nodes without a data directory that have been dead or away for long."""
        members, limit = self._kernel.members, self._clock.now() - GONE_AFTER
        views = members.adverts.group()
        return {
            member.node
            for member in members.all()
            if member.state > State.SUSPECT
            and member.since < limit
            and (member.node not in views or views[member.node].durable is False)
        }

    def _addresses(self) -> list[Address]:
        """Return the addresses of current and former members, and of the seeds."""
        members, settings = self._kernel.members, self._kernel.settings
        known = [m.address for m in members.all()] + [m.address for m in members.former]
        seeds = [parse_address(seed) for seed in settings.seeds if is_literal(seed)]
        return [address for address in known + seeds if address != self._me.address]

    def _is_key_old(self) -> bool:
        # A node with a wrong clock may have dated the key in the future.
        return abs(self._clock.wall() - self.registry.key_time) > KEY_LIFETIME

    async def _save(self) -> None:
        """Save the keys. If that fails, `run` tries it again: the disk may be full."""
        self._must_save = False
        try:
            await write_small(self._runtime.disk, FILE, encode(self._credentials))
        except StorageError:
            self._must_save = True
            self._runtime.counters["admission.failures"] += 1

    def _must_register(self) -> bool:
        """Return whether this node bootstrapped the cluster and isn't registered yet.

        All others were registered when they were admitted, even if the log has not arrived yet.
        """
        return not self.registry.key_number and [*self.members] == [self._node]

    async def _register(self) -> None:
        """Register this node with its own key."""
        from microos._net.identity import sealed_for

        me, key = self._me, self._credentials.cluster.traffic
        copy = sealed_for(me.key, key, self._runtime.entropy(32))
        await self._submit(Found(self._about(), me, copy), COMMIT_TIMEOUT)

    async def _ask_members(self) -> None:
        """Get the present traffic key, because this node may have missed its replacement."""
        trusted = {member.key[:32] for member in self.members.values() if not member.revoked}
        former = (member.address for member in self.members.values() if member.node != self._node)
        for address in dict.fromkeys([*self._addresses(), *former]):
            try:
                cluster = await ask_for_admission(
                    self._runtime,
                    address,
                    self._label,
                    self._credentials.private,
                    Admit(self._me),
                    trusted,
                    LOOK_INTERVAL / 2,
                )
            except UnauthorizedError as error:
                # `unauthenticated`: this node does not know the other one, which may be new.
                if error.reason != "unauthenticated":
                    self.fault = str(error)
            except UnavailableError:
                pass
            else:
                present = self._credentials.cluster
                # An excluded member may have reported the last change, but without the new key.
                if (cluster.changes, cluster.number) > (present.changes, present.number):
                    self.fault = ""
                    self._replace_key(cluster)
                    self._learn_members()
                    await self._save()
                    return
