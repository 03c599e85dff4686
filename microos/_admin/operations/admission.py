"""Operations that admit machines with join tokens, and revoke them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

from msgspec import Meta, Struct

from microos._admin.output import Acknowledged, table, time_cell
from microos._admin.parameters import WAIT_MAX, CliSyntax, MemberName, ServiceName
from microos._admin.registry import GROUPS, operation
from microos._base import limits
from microos._security.access import ADMIN

if TYPE_CHECKING:
    from microos._node.node import Node
    from microos.auth._cluster import AdmittedMachine

GROUPS["cluster"] = """Admit machines with tokens, and revoke them again.

    This is for clusters whose first node was started with `--bootstrap tokens`.
    """


class JoinTokenCreated(Struct):
    token: str


class MemberRevoked(Struct):
    node: str


class BackupSecret(Struct):
    secret: str


@operation(
    "cluster.list",
    scope="node:read",
    show=table(
        "name state services joined until address node",
        state=lambda row: "revoked" if row["is_revoked"] else "member",
        services=lambda row: row["services"] or "all",
        joined=time_cell("joined"),
        until=time_cell("until"),
    ),
)
async def list_machines(node: Node) -> list[AdmittedMachine]:
    """List the machines that have joined, what they may announce, and those that were revoked.

    UNTIL is the end of a member's certificate, which is renewed earlier. For an revoked machine,
    it is the time of the exclusion.
    """
    return list(node.auth.cluster.machines())


@operation("cluster.token", scope=ADMIN, show="{token}")
async def create_token(
    node: Node,
    *,
    services: Annotated[
        tuple[ServiceName, ...],
        Meta(max_length=limits.SERVICES_PER_NODE),
        CliSyntax("--service", "NAME"),
    ] = (),
    ttl: Annotated[float, Meta(ge=1.0, le=WAIT_MAX)] = 3600.0,
    uses: Annotated[int, Meta(ge=1, le=limits.REGISTERED_MAX)] = 1,
    timeout: float,
) -> JoinTokenCreated:
    """Print a token with which a new machine joins: `microos-node --join-token TOKEN`.

    Args:
        services: A service that the machine may announce. Default: all.
        ttl: Its lifetime. Default: 1h.
        uses: How many machines can join with it.

    Example:
        microos cluster token --service orders --ttl 1h
    """
    token = await node.auth.cluster.create_join_token(
        services=services, ttl=ttl, uses=uses, timeout=timeout
    )
    return JoinTokenCreated(token)


@operation(
    "cluster.revoke",
    scope=ADMIN,
    confirm="{member} will be permanently revoked and can never rejoin",
    show="{member} is revoked",
)
async def revoke(node: Node, member: MemberName, *, timeout: float) -> MemberRevoked:
    """Exclude the machine of MEMBER for good, even if it returns with its disk.

    All members close their links to it within two seconds, and replace the key that it knows.
    Unused join tokens end, because the machine may have created some.

    Example:
        microos cluster revoke node-3f2a
    """
    await node.auth.cluster.revoke_member(member, timeout=timeout)
    return MemberRevoked(member)


@operation("cluster.rotate", scope=ADMIN, show="all keys are replaced")
async def rotate(node: Node, *, timeout: float) -> Acknowledged:
    """Replace all keys: of traffic, certificates, stored secrets and backups. No call is lost.

    Those of traffic and certificates are also replaced every day. To open new backups in another
    cluster, get their secret with `microos cluster secret`.
    """
    await node.auth.cluster.rotate_keys(timeout=timeout)
    return Acknowledged()


@operation("cluster.secret", scope=ADMIN, show="{secret}")
async def secret(node: Node) -> BackupSecret:
    """Print the secret that seals backups, until the keys are replaced.

    A new cluster whose first node has it as MICROOS_SECRET can restore them. Keep it apart from the
    backups.

    Example:
        (umask 077; microos cluster secret > /safe/secret)
    """
    return BackupSecret(node.auth.cluster.secret())
