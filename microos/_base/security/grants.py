"""The syntax of `oidc.grants`, which map an external provider's claims to scopes.

    orders:read orders:write if realm_access.roles=clerk
    microos:admin if groups=Platform Team and azp=console

A value extends to the next ` and CLAIM=`, so it may contain spaces and equals signs, as LDAP names
do.
"""

import re
from typing import NamedTuple

from microos._base.failures.excerpts import quoted
from microos._base.security.scopes import SCOPE, check_scope_name


class ScopeGrant(NamedTuple):
    """Scopes that a token receives if it meets all of the conditions."""

    scopes: tuple[str, ...]
    conditions: tuple[tuple[str, str], ...]
    """Pairs of a claim and a value that the claim must equal or contain."""


def parse_grant(text: str) -> ScopeGrant:
    """Parse a grant, or raise `ValueError` if it is malformed."""
    head, _, tail = text.partition(" if ")
    scopes = tuple(head.split())
    conditions = []
    parts = re.split(r" and (?=[^\s=]+=)", tail)
    for part in parts:
        if match := re.fullmatch(r"([^\s=]+)=(\S.*)", part):
            claim, value = match.groups()
            conditions.append((claim, value.rstrip()))
    has_valid_scopes = bool(scopes) and all(map(SCOPE.fullmatch, scopes))
    if not has_valid_scopes or len(conditions) < len(parts):
        raise ValueError(
            f"expected `SCOPE if CLAIM=VALUE`, such as 'orders:read if groups=sales', "
            f"got {quoted(text)}"
        )
    for scope in scopes:
        check_scope_name(scope)
    return ScopeGrant(scopes, tuple(conditions))
