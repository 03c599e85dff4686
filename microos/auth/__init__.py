"""Authentication and authorization (`node.auth`): accounts, tokens, logins and access policy."""

from typing import TYPE_CHECKING

from microos._base.python.exports import export_lazily

if TYPE_CHECKING:
    from microos._base.security.actors import acting_as, current_identity
    from microos._base.security.audit import AuditRecord
    from microos._base.security.authentication import Identity
    from microos._base.security.policy import Decision, EnforcementMode, Rule
    from microos.auth._accounts import Account, Accounts
    from microos.auth._auth import Auth
    from microos.auth._issuer import Token
    from microos.auth._logins import Logins
    from microos.auth._new_secret import generate_secret
    from microos.auth._policy import AccessPolicy

__all__ = [
    "AccessPolicy",
    "Account",
    "Accounts",
    "AuditRecord",
    "Auth",
    "Decision",
    "EnforcementMode",
    "Identity",
    "Logins",
    "Rule",
    "Token",
    "acting_as",
    "current_identity",
    "generate_secret",
]

export_lazily(globals())
