"""The scopes that admin operations need."""

from typing import Any, cast

import pytest
import trio

from microos._admin.operations import operations
from microos._admin.registry import AdminCaller
from microos._base.security.actors import Actor, on_behalf_of
from microos._base.security.authentication import Identity
from microos._base.security.authorizer import Authorizer
from microos._base.security.policy import Rule
from microos._base.security.scopes import ADMIN, PLATFORM_SCOPES, check_scope_name, command_scope
from microos._base.timing.clock import SystemClock
from microos.errors import NoQuorumError, UnauthorizedError
from microos.router._routes import NAMESPACE
from tests.unit.admin.nodes import FakeNode


def authorize(access: Authorizer, operation: str, token: str = "", **arguments: Any) -> None:
    caller = AdminCaller(cast(Any, FakeNode()), SystemClock(), access, 1.0, token)
    trio.run(caller.authorize, operations()[operation], arguments)


def test_only_these_operations_need_no_scope() -> None:
    unscoped = {name for name, each in operations().items() if not each.scope}
    anonymous = {name for name, each in operations().items() if each.anonymous}

    assert unscoped == {"token.issue", "token.show", "token.revoke", "account.recover"}
    assert anonymous == {"members", "status", "doctor"}


def test_only_administrators_can_change_accounts_or_signing_keys() -> None:
    scopes = {
        name: each.scope
        for name, each in operations().items()
        if name.startswith(("account.", "token.")) and each.scope
    }

    assert scopes.pop("account.list") == "microos:account:read"
    assert set(scopes.values()) == {ADMIN}


def test_general_scopes_include_those_of_commands() -> None:
    assert command_scope("microos:kv:write", ["microos:kv:write"]) == "microos:kv:write"
    assert command_scope("microos:kv:write", ["microos:admin:read", ADMIN]) == ADMIN
    assert command_scope("microos:kv:read", ["microos:admin:read"]) == "microos:admin:read"
    assert (
        command_scope("microos:kv:write", ["microos:admin:read", "microos:kv:read"])
        == "microos:kv:write"
    )


def test_the_scopes_of_an_application_grant_no_operation() -> None:
    access = Authorizer("shop", lambda rejected: None)
    scopes = [*PLATFORM_SCOPES, "microos:register:SERVICE"]
    lookalikes = frozenset(scope.removeprefix("microos:") for scope in scopes)

    for each in operations().values():
        if each.scope:
            assert each.scope in scopes
            ann = Actor(Identity("ann", lookalikes), kind="http")
            with on_behalf_of(ann), pytest.raises(UnauthorizedError):
                access.require_scope(each.resource, each.scope)


def test_a_misspelled_platform_scope_is_rejected() -> None:
    with pytest.raises(ValueError, match="did you mean 'microos:kv:write'"):
        check_scope_name("microos:kv:writ")


def test_the_state_of_a_node_needs_no_token_even_without_a_quorum() -> None:
    async def learn(timeout: float) -> None:
        raise NoQuorumError("there is no quorum")

    access = Authorizer("shop", lambda rejected: None)
    access.replace([], "enforce")
    access.is_known = False
    access.authority.load_policy = learn  # type: ignore[method-assign]

    authorize(access, "status")
    authorize(access, "members")
    authorize(access, "backup", stale=True)
    for operation in ("kv.get", "backup"):
        with pytest.raises(NoQuorumError):
            authorize(access, operation)


def test_documents_of_other_commands_need_more_than_the_scope_of_config() -> None:
    async def verify(token: str, recipient: object) -> Identity:
        return Identity("ann", frozenset(["microos:config:write"]))

    access = Authorizer("shop", lambda rejected: None)
    access.replace([], "enforce")
    access.authority.verify = verify  # type: ignore[method-assign]

    authorize(access, "config.rollback", "token", namespace="default")
    with pytest.raises(UnauthorizedError):
        authorize(access, "config.rollback", "token", namespace=NAMESPACE)


@pytest.mark.parametrize(
    ("removed", "operation"),
    [("event.retry_one", "event.retry"), ("config.audit", "config.documents")],
)
def test_a_rule_that_denies_a_removed_operation_denies_its_successor(
    removed: str, operation: str
) -> None:
    async def verify(token: str, recipient: object) -> Identity:
        return Identity("ann", frozenset(["microos:config:read", "microos:event:write"]))

    access = Authorizer("shop", lambda rejected: None)
    access.authority.verify = verify  # type: ignore[method-assign]
    access.replace([], "enforce")
    authorize(access, operation, "token")

    access.replace([Rule(f"microos.{removed}", allow=False)], "enforce")

    with pytest.raises(UnauthorizedError):
        authorize(access, operation, "token")
