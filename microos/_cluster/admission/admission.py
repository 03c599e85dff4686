"""Admits machines that present a join token, revokes them, and rotates the traffic key.

    new machine                        any member
      token, public key ────────────▶  RegisterMember ─▶ Raft log: the key is registered
                        ◀────────────  the cluster's keys and its member list

Every node checks the public key in a peer's certificate against that peer's registered key
(`rejection_reason`), so only the machine that holds the private key can act as that member. The
machine saves its keys in the `member` file and never needs a token again.

The traffic key is rotated daily and whenever a member is revoked. A node that was offline during a
rotation contacts any known member, proves possession of its registered key, and receives the
current traffic key in return. A client is admitted in the same way, but receives no keys.

Stored values and backups are encrypted with a separate secret. That secret is rotated along with
the traffic key when an operator requests a rotation or revokes a member. The leader then
re-encrypts all stored values. A revocation marks all earlier secrets as *exposed*: they still
decrypt old data, but the signing keys and backups that they protect are no longer trusted.

`credentials.py` implements the joining machine's side, and `keys.py` holds the current keys.
"""

from __future__ import annotations

import hashlib
from collections.abc import Collection
from math import inf

import trio

from microos._base.codec import encode
from microos._base.limits import KEY_SIZE, KEYS_MAX
from microos._base.types import Address, NodeId, is_untrusted, registered_id
from microos._cluster.admission.credentials import (
    FILE,
    REJECTIONS,
    admission_tls,
    request_admission,
)
from microos._cluster.admission.keys import ClusterKeys, encrypt_secrets, encrypt_traffic_key
from microos._cluster.admission.registry import (
    CreateJoinToken,
    MemberRegistry,
    RegisterFirstMember,
    RegisterMember,
    RemoveMembers,
    RevokeClient,
    RotateTrafficKey,
    public_entries,
)
from microos._cluster.consensus.log import ReplicatedLog
from microos._cluster.local_node import LocalNode
from microos._cluster.membership.directory import MemberDirectory
from microos._cluster.membership.seeds import SeedResolver
from microos._cluster.reencryption import Reencryption
from microos._cluster.transport import NodeTransport
from microos._net.handshake import (
    AdmissionRequest,
    AdmissionResponse,
    Bye,
    HandshakeConnection,
    LinkMessage,
    RegisteredMember,
)
from microos._net.network import TlsSessionFactory
from microos._security.access import AuditContext, Authorizer
from microos._security.join_token import SECRET_SIZE, JoinToken
from microos._security.keyring import key_id
from microos._storage.files import write_small
from microos._telemetry.log_record import log_event
from microos.errors import (
    ConflictError,
    MicroosError,
    RejectedError,
    RemoteProtocolError,
    StorageError,
    UnauthorizedError,
    UnavailableError,
)
from microos.gossip.members import MemberState

KEY_ROTATION_INTERVAL = 24 * 3600.0
"""Seconds after which the traffic key is rotated."""


POLL_INTERVAL = 2.0
"""Seconds between checks for a traffic key that needs to be rotated or fetched."""


COMMIT_TIMEOUT = 1.5
"""Seconds that the admitting node waits for a commit, just short of the handshake timeout."""

REMOVE_AFTER = 600.0
"""Seconds a node without a data directory may be offline before it needs a new join token."""


class AdmissionController:
    """Maintains the member registry, and admits machines on behalf of the cluster."""

    def __init__(
        self,
        local: LocalNode,
        keys: ClusterKeys,
        access: Authorizer,
        transport: NodeTransport,
        directory: MemberDirectory,
        seeds: SeedResolver,
        log: ReplicatedLog,
        reencryption: Reencryption,
    ) -> None:
        self._runtime = local.runtime
        self._clock = local.runtime.clock
        self._settings = local.settings
        self._label = local.settings.cluster
        self._node = local.node_id
        self._access = access
        self._transport = transport
        self._directory = directory
        self._seeds = seeds
        self._log = log
        self._reencryption = reencryption
        self._me = RegisteredMember(local.node_id, local.name, keys.own_key.public, local.address)
        self._tls_factory: TlsSessionFactory | None = None
        self._revoked: dict[NodeId, None] = {}
        """The members whose revocation has already been reported."""
        self._remove_at: dict[NodeId, float] = {}
        self._must_save = False
        self._awake = trio.Event()
        self.keys = keys
        self.registry = keys.registry

    def on_event(self, event: object) -> None:
        """Apply a registry change: adopt any new keys and disconnect revoked members."""
        version = self.keys.secrets.version
        self.keys.apply_registry()
        self._transport.disconnect_unregistered()
        for member in self.keys.members.values():
            if member.revoked and member.node_id == self._node:
                self.keys.admission_error = REJECTIONS["revoked"]
            elif member.revoked:
                if any(each.node_id == member.node_id for each in self._directory.all()):
                    self._directory.forget(member.node_id)
                if member.node_id not in self._revoked:
                    self._revoked[member.node_id] = None
                    log_event(
                        self._runtime.observe,
                        "warning",
                        "cluster.revoked",
                        node=member.node_id,
                        name=member.name,
                    )
        self._must_save = True
        self._awake.set()
        if self.keys.secrets.version > version:
            self._reencryption.start()

    # Admin operations.

    async def create_token(
        self, services: Collection[str], ttl: float, uses: int, timeout: float, client_only: bool
    ) -> str:
        """Issue a new join token.

        Args:
            services: The services that the new members may announce. An empty collection allows all
                services.
            ttl: Seconds until the token expires.
            uses: The number of machines that can join with the token.
            client_only: Whether the token admits only untrusted clients.
        """
        if self._must_register():
            await self._register()
        secret = self._runtime.entropy(SECRET_SIZE)
        digest = hashlib.sha256(secret).digest()
        offer = CreateJoinToken(
            self._audit_context(),
            digest,
            tuple(sorted(set(services))),
            int(ttl * 1_000_000),
            uses,
            client_only,
        )
        await self._log.execute(MemberRegistry, offer, timeout=timeout)
        return str(
            JoinToken(self._label, str(self._me.address), self.keys.own_key.public[:32], secret)
        )

    async def revoke(self, name: str, timeout: float) -> None:
        """Revoke the member with the given name or ID.

        Raises:
            ConflictError: If no member matches, or more than one does.
            RejectedError: If the member is this machine.
            UnavailableError: If the remaining live voters would not form a majority.
        """
        current = {n: member for n, member in self.registry.members.items() if not member.revoked}
        processes = [m.node_id for m in self._directory.all() if name in (m.node_id, m.name)]
        ids = [registered_id(node_id) for node_id in processes if is_untrusted(node_id)]
        found = [n for n, member in current.items() if n in ids or name == member.name]
        if name in current:
            found = [NodeId(name)]  # Another machine may have chosen this ID as its name.
        # A machine that rejoined after its Raft log was corrupted is registered under several node
        # IDs that share one public key.
        if len({current[node_id].key for node_id in found}) != 1:
            how_many = "several members are" if found else "no member is"
            raise ConflictError(
                f"{how_many} named {name!r}; run `microos cluster list` to see names and IDs",
                reason="absent",
            )
        if current[found[0]].key == self._me.key:
            raise RejectedError(
                f"{name!r} cannot revoke itself, because it would know the keys that it generates "
                "to replace its own; revoke it from another member"
            )
        if current[found[0]].is_client:
            command = RevokeClient(self._audit_context(), found[0])
            await self._log.execute(MemberRegistry, command, timeout=timeout)
        else:
            await self.rotate(timeout, found[0])

    async def rotate(self, timeout: float, revoked: str = "", *, with_secret: bool = True) -> None:
        """Rotate the traffic key, optionally revoking a member.

        Args:
            revoked: The ID of the member to revoke.
            with_secret: Whether to also rotate the secret that encrypts stored values.

        Raises:
            ConflictError: If there is no such member (`absent`).
            UnavailableError: If the remaining live voters would not form a majority.
        """
        deadline = self._clock.now() + timeout
        while True:
            if with_secret and len(self.keys.credentials.cluster.secrets) >= KEYS_MAX:
                await self._reencryption.run_once()  # The oldest secret is about to be dropped.
            current = self.keys.credentials.cluster
            remaining, key = self.registry.remaining(without=revoked), self._new_key()
            # Check on every attempt, because a concurrent request may have revoked a voter.
            if revoked and not self._keeps_majority(remaining.keys()):
                raise UnavailableError(
                    "revoking this member would leave the cluster without a quorum; restart the "
                    "unavailable voters first, or wait until they have been replaced"
                )
            secrets, unexposed = current.secrets, len(current.secrets) - current.exposed
            if with_secret:
                secrets = (self._new_key(), *secrets)[:KEYS_MAX]
                unexposed = 1 if revoked else min(unexposed + 1, len(secrets))
            number = self.registry.key_number + 1
            copies = {
                node_id: encrypt_traffic_key(member, key, number)
                for node_id, member in remaining.items()
            }
            exposed, nonce = len(secrets) - unexposed, self._runtime.entropy(12)
            joined = encrypt_secrets(secrets, exposed, key, self._label, nonce)
            command = RotateTrafficKey(self._audit_context(), number, copies, joined, revoked)
            try:
                await self._log.execute(
                    MemberRegistry, command, timeout=deadline - self._clock.now()
                )
                return
            except ConflictError as error:
                # A version conflict is retryable: it only means that a node joined concurrently.
                if error.reason != "version" or self._clock.now() >= deadline:
                    raise

    def _new_key(self) -> bytes:
        """Generate a random key whose ID doesn't collide with any current key."""
        current = self.keys.credentials.cluster
        ids = set(map(key_id, (current.traffic, *current.secrets)))
        while True:
            key = self._runtime.entropy(KEY_SIZE)
            if key_id(key) not in ids:
                return key

    def _audit_context(self) -> AuditContext:
        return AuditContext(int(self._clock.wall() * 1000), self._access.actor(), self._me.name)

    # Admitting other machines.

    async def serve(self, connection: HandshakeConnection) -> LinkMessage:
        """Handle an admission request from a machine that lacks the cluster's keys.

        Returns:
            The response to send.

        Raises:
            DecryptionError, RemoteProtocolError: If the machine violates the protocol.
        """
        if self._tls_factory is None:
            self._tls_factory = admission_tls(
                self._runtime, self._label, self._node, self.keys.credentials.private
            )
        await connection.start_tls(self._tls_factory.accept(), self._clock)
        request = await connection.message()
        if (
            not isinstance(request, AdmissionRequest)
            or request.member.key[:32] != connection.certified_key
        ):
            raise RemoteProtocolError(
                "the key in the admission request does not match the sender's key"
            )
        member = request.member
        known = self.keys.members.get(member.node_id)
        if known is None or (request.token and known.key != member.key):
            # Validate locally first, so that unauthenticated peers can't flood the Raft log.
            if request.token:
                token = self.registry.tokens.get(hashlib.sha256(request.token).digest())
                if token is None or not token.uses:
                    return Bye("token_unknown" if token is None else "token_used")
                if token.has_expired(self.registry.time, self._audit_context()):
                    return Bye("token_expired")
                if token.client_only and not member.is_client:
                    return Bye("client_only")
            else:
                former = [
                    each
                    for each in self.keys.members.values()
                    if each.key == member.key and not each.is_client
                ]
                if not former or any(each.revoked for each in former):
                    return Bye("revoked" if former else "unregistered")
            try:
                await self._log.execute(
                    MemberRegistry,
                    RegisterMember(self._audit_context(), request.token, member),
                    timeout=COMMIT_TIMEOUT,
                )
            except UnauthorizedError as error:
                return Bye(error.reason)
            except MicroosError:
                return Bye("no_quorum")
        known = self.keys.members.get(member.node_id)
        if known is None or known.key != member.key:
            return Bye("unregistered")
        if known.revoked:
            return Bye("revoked")
        cluster = self.keys.credentials.cluster
        if known.is_client:
            members = public_entries(cluster.members)
            return AdmissionResponse((), 1, bytes(KEY_SIZE), cluster.changes, members)
        return cluster

    # Background maintenance.

    async def run(self) -> None:
        """Save new keys, register the first member, and rotate the traffic key when it is due."""
        had_leader = True
        while True:
            self._awake = trio.Event()
            try:
                if self._must_save:
                    await self._save()
                if self._must_register():
                    await self._register()
                elif self._log.leads() and self._is_key_old():
                    await self.rotate(COMMIT_TIMEOUT, with_secret=False)
                elif self._log.leads() and (
                    departed := self.registry.remaining().keys() & self._long_absent()
                    | self._exited_clients()
                ):
                    await self._log.execute(
                        MemberRegistry,
                        RemoveMembers(tuple(sorted(departed))),
                        timeout=COMMIT_TIMEOUT,
                    )
                elif not (had_leader or self._has_leader_contact()):
                    await self._fetch_keys()
            except (MicroosError, OSError):
                self._runtime.counters["admission.failures"] += 1
            had_leader = self._has_leader_contact()
            me = self.keys.members.get(self._node)
            if had_leader and me is not None and not me.revoked:
                self.keys.admission_error = ""  # Earlier rejections were based on a stale registry.
            with self._clock.timeout_at(self._clock.now() + POLL_INTERVAL):
                await self._awake.wait()

    def _keeps_majority(self, nodes: Collection[NodeId]) -> bool:
        voters, views = self._log.configuration.voters, self._directory.adverts.group()
        alive = [v for v in voters if v in views and views[v].state == "alive" and v in nodes]
        return 2 * len(alive) > len(voters)

    def _has_leader_contact(self) -> bool:
        # `leader` remains set for a while after the leader stops accepting this node's key.
        log = self._log
        return (
            log.member_group.consensus.has_active_leader
            if log.member_group is not None
            else log.has_leader
        )

    def _long_absent(self) -> set[NodeId]:
        """Return the diskless nodes that died or left more than `REMOVE_AFTER` seconds ago."""
        members, limit = self._directory, self._clock.now() - REMOVE_AFTER
        views = members.adverts.group()
        return {
            member.node_id
            for member in members.all()
            if member.state > MemberState.SUSPECT
            and member.since < limit
            and (member.node_id not in views or views[member.node_id].durable is False)
        }

    def _exited_clients(self) -> set[NodeId]:
        """Return the clients without a data directory that have left or have long been absent.

        A removed machine can't be revoked, so one that may still hold locks stays registered.
        """
        now, group = self._clock.now(), self._log.member_group
        assert group is not None
        in_session = {
            registered_id(each.node_id) for each in group.state_machines.sessions().values()
        }
        states = {registered_id(m.node_id): m.state for m in self._directory.all()}
        self._remove_at = {
            node_id: min(
                self._remove_at.get(node_id, inf),
                now + (POLL_INTERVAL if state is MemberState.LEFT else REMOVE_AFTER),
            )
            for node_id, member in self.registry.members.items()
            if member.is_client and member.is_ephemeral and not member.revoked
            if (state := states.get(node_id)) is not MemberState.ALIVE
        }
        return {node_id for node_id, due in self._remove_at.items() if due <= now} - in_session

    def _addresses(self) -> list[Address]:
        """Return the addresses of current and former members, and of the seeds."""
        members = self._directory
        known = [m.address for m in members.all() if not m.is_client] + [
            m.address for m in members.former
        ]
        seeds = sorted(self._seeds.addresses())
        return [address for address in known + seeds if address != self._me.address]

    def _is_key_old(self) -> bool:
        # Clock skew can put the key's creation time in the future.
        return abs(self._clock.wall() - self.registry.key_time) > KEY_ROTATION_INTERVAL

    async def _save(self) -> None:
        """Persist the keys. If the write fails, for example on a full disk, `run` retries it."""
        self._must_save = False
        try:
            await write_small(self._runtime.disk, FILE, encode(self.keys.credentials))
        except StorageError:
            self._must_save = True
            self._runtime.counters["admission.failures"] += 1

    def _must_register(self) -> bool:
        """Return whether this node bootstrapped the cluster and isn't registered yet.

        Any other node was registered when it was admitted, even if it hasn't received the
        corresponding Raft log entry yet.
        """
        return not self.registry.key_number and [*self.keys.members] == [self._node]

    async def _register(self) -> None:
        """Register this node as the cluster's first member."""
        me, key = self._me, self.keys.credentials.cluster.traffic
        copy = encrypt_traffic_key(me, key, 1)
        await self._log.execute(
            MemberRegistry,
            RegisterFirstMember(self._audit_context(), me, copy),
            timeout=COMMIT_TIMEOUT,
        )

    async def _fetch_keys(self) -> None:
        """Fetch the current traffic key from another member, in case we missed a rotation."""
        members = [member for member in self.keys.members.values() if not member.is_client]
        trusted = {member.key[:32] for member in members if not member.revoked}
        former = (member.address for member in members if member.node_id != self._node)
        for address in dict.fromkeys([*self._addresses(), *former]):
            try:
                cluster = await request_admission(
                    self._runtime,
                    address,
                    self._label,
                    self.keys.credentials.private,
                    AdmissionRequest(self._me),
                    trusted,
                    POLL_INTERVAL / 2,
                )
            except UnauthorizedError as error:
                # `unauthenticated` means that we don't trust the peer's key yet, which is expected
                # if the peer joined recently.
                if error.reason != "unauthenticated":
                    self.keys.admission_error = str(error)
            except UnavailableError:
                pass
            else:
                current = self.keys.credentials.cluster
                # Compare key numbers too, because a revoked member could have sent us the latest
                # registry while withholding the rotated key.
                if (cluster.changes, cluster.number) > (current.changes, current.number):
                    self.keys.admission_error = ""
                    self.keys.adopt(cluster)
                    self._transport.disconnect_unregistered()
                    await self._save()
                    return
