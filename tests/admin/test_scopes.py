"""Every verb of control connections has a scope."""

from __future__ import annotations

from typing import Any, cast

import pytest
import trio

from microos._admin.messages import SCOPES, Request
from microos._admin.server import Connection
from microos._base.clock import SystemClock
from microos._security.access import ADMIN, Access, Identity, command_scope
from microos.errors import NoQuorumError, UnauthorizedError
from tests.admin.nodes import FakeNode


def test_every_verb_has_a_scope() -> None:
    node = cast(Any, FakeNode())
    connection = Connection(cast(Any, None), node, SystemClock(), node.access)

    assert {*connection._verbs, *connection._streams} == {*SCOPES}


def test_general_scopes_include_those_of_commands() -> None:
    assert command_scope("kv:write", ["kv:write"]) == "kv:write"
    assert command_scope("kv:write", ["admin:read", ADMIN]) == ADMIN
    assert command_scope("kv:read", ["admin:read"]) == "admin:read"
    assert command_scope("kv:write", ["admin:read", "kv:read"]) == "kv:write"


def test_the_state_of_a_node_needs_no_token_even_without_a_quorum() -> None:
    async def learn(timeout: float) -> None:
        raise NoQuorumError("there is no quorum")

    access = Access("shop", lambda refused: None)
    access.replace([], "enforce")
    access.is_known, access.learn = False, learn
    connection = Connection(cast(Any, None), cast(Any, FakeNode()), SystemClock(), access)

    trio.run(connection._authorize, Request(1, "status", 1.0))
    trio.run(connection._authorize, Request(1, "members", 1.0))
    trio.run(connection._authorize, Request(1, "backup", 1.0, {"stale": True}))
    for verb in ("kv.get", "backup"):
        with pytest.raises(NoQuorumError):
            trio.run(connection._authorize, Request(1, verb, 1.0))


def test_documents_of_other_commands_need_more_than_the_scope_of_config() -> None:
    async def verify(token: str) -> Identity:
        return Identity("ann", frozenset(["config:write"]))

    access = Access("shop", lambda refused: None)
    access.replace([], "enforce")
    access.verify = verify
    node = cast(Any, FakeNode())
    connection = Connection(cast(Any, None), node, SystemClock(), access)

    def authorize(namespace: str) -> None:
        arguments = {"path": "routes", "to": 1, "namespace": namespace}
        request = Request(1, "config.rollback", 1.0, arguments, "token")
        trio.run(connection._authorize, request)

    authorize("default")
    with pytest.raises(UnauthorizedError):
        authorize("microos")
