"""Accounts, logins and protected services in a simulated cluster."""

from base64 import urlsafe_b64encode
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from hashlib import sha256
from typing import Any

import jwt
import trio

import microos
from microos import Node, Service
from microos.auth import Token
from microos.errors import MicroosError, UnauthorizedError
from microos.settings import Settings
from tests.support.scenarios.keys import A
from tests.support.simulator.scenario import Cluster

SETTINGS = Settings.local(secret=A)
REDIRECT = "https://shop.example/back"
VERIFIER = "v" * 43
CHALLENGE = urlsafe_b64encode(sha256(VERIFIER.encode()).digest()).decode().rstrip("=")
WEB: dict[str, Any] = {"secret": "", "redirects": [REDIRECT], "login_scopes": ["read", "write"]}
"""The properties of a public login client."""

Seen = tuple[str, str]
"""The account and the calling service, as a handler sees them."""


def services(machine: int) -> list[Service]:
    service = Service(f"s{machine}")

    @service.rpc(scope="write")
    async def follow(path: list[int]) -> list[Seen]:
        """Call this endpoint along `path`, and return the identity that each hop sees."""
        call = microos.current_call()
        assert call.identity is not None
        seen = [(call.identity.name, call.caller)]
        if path:
            seen += await microos.current_node().call(FOLLOW[path[0]], path[1:])
        return seen

    @service.rpc
    async def plain() -> str:
        return "plain"

    @service.rpc(public=True)
    async def status() -> str:
        return "open"

    @service.rpc(scope="write")
    async def count() -> AsyncIterator[int]:
        while True:
            yield 1
            await trio.sleep(0.5)

    return [service]


FOLLOW = [microos.remote(f"s{n}.follow", returns=list[Seen], timeout=5.0) for n in range(3)]
PLAIN = [microos.remote(f"s{n}.plain", returns=str) for n in range(3)]


async def is_valid(node: Node, token: str) -> bool:
    try:
        await node.auth.verify(token)
    except UnauthorizedError:
        return False
    return True


async def becomes_invalid(
    cluster: Cluster, nodes: Iterable[Node], token: str, within: float
) -> None:
    """Wait until every node rejects `token`."""
    started = cluster.now
    for node in nodes:
        while await is_valid(node, token):
            assert cluster.now - started <= within, f"{node.name} still accepts the token"
            await cluster.sleep(cluster.bounds.tick)


def login_id_of(token: Token) -> str:
    """Return the ID of a login, which anyone who holds its access token can read."""
    login_id: str = jwt.decode(token.access_token, options={"verify_signature": False})["sid"]
    return login_id


async def log_in(node: Node, client: str = "web") -> Token:
    """Log in the user `ann` through an OAuth client and return her tokens."""
    code = await node.auth.logins.authorize(
        client, "ann", scopes=["read", "write"], redirect=REDIRECT, challenge=CHALLENGE
    )
    return await node.auth.logins.exchange(client, code, redirect=REDIRECT, verifier=VERIFIER)


async def reasons(*attempts: Callable[[], Awaitable[object]]) -> list[str]:
    """Run `attempts` concurrently and return each error's reason, or "" for a success."""
    found = [""] * len(attempts)

    async def run(number: int) -> None:
        try:
            await attempts[number]()
        except MicroosError as error:
            found[number] = error.reason

    async with trio.open_nursery() as nursery:
        for number in range(len(attempts)):
            nursery.start_soon(run, number)
    return found
