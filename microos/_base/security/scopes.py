"""The scopes that microos itself checks, and the syntax of all others.

Threads: any.
"""

import re
from collections.abc import Collection

from microos._base.failures.excerpts import quoted
from microos._base.python.fields import closest_name

ADMIN = "microos:admin"
"""The scope that grants every admin operation."""

ADMIN_READ = "microos:admin:read"
"""The scope that grants every read-only admin operation."""

SIGN_UP = "microos:account:signup"
"""The scope that grants creating users, with no more than the creator's own application scopes."""

REGISTER_PREFIX = "microos:register:"
"""Followed by a service's name, the scope that grants registering instances of that service."""

EXPORT_PREFIX = "microos:export:"
"""An account with such a scope belongs to another cluster, and can only use what is exported."""

EXPORT_SERVICE = EXPORT_PREFIX + "service:"
EXPORT_TOPIC = EXPORT_PREFIX + "topic:"
"""These are followed by a service's name and by a topic pattern."""

PLATFORM_SCOPES = (
    ADMIN,
    ADMIN_READ,
    SIGN_UP,
    *(
        f"microos:{area}:{permission}"
        for area in (
            "config",
            "db",
            "event",
            "kv",
            "lock",
            "log",
            "node",
            "ring",
            "route",
            "service",
            "task",
        )
        for permission in ("read", "write")
    ),
    *(f"microos:{area}:read" for area in ("account", "metrics", "policy", "token", "trace")),
    "microos:monitor:write",
)
"""The scopes that microos itself checks. Their prefix is reserved; all others are yours."""

SCOPE = re.compile(r"[!#-\[\]-~]{1,200}")
"""The syntax of a scope token (RFC 6749, §3.3), with a length limit."""


def check_scope_name(scope: str) -> None:
    """Raise `ValueError` if `scope` has the reserved prefix but isn't one of the platform's."""
    if re.fullmatch(rf"({REGISTER_PREFIX}|{EXPORT_SERVICE})\w[\w.:-]*|{EXPORT_TOPIC}.+", scope):
        return
    if scope.lower().startswith("microos:") and scope not in PLATFORM_SCOPES:
        closest = closest_name(scope.lower(), PLATFORM_SCOPES, cutoff=0.0)
        raise ValueError(
            f"unknown scope {quoted(scope)}; "
            f"did you mean {closest!r}? The prefix microos: is reserved "
            f"for these scopes: {', '.join(PLATFORM_SCOPES)}, {REGISTER_PREFIX}SERVICE"
        )


def command_scope(needed: str, scopes: Collection[str]) -> str:
    """Return the scope in `scopes` that grants an admin operation, or `needed` if none does.

    Args:
        needed: The operation's own scope, such as `microos:config:write`.
    """
    is_admin_read = needed.startswith("microos:") and needed.endswith(":read")
    if needed.startswith(REGISTER_PREFIX):
        is_admin_read = False  # A service may be named `read`.
    general = (ADMIN, ADMIN_READ) if is_admin_read else (ADMIN,)
    return next((scope for scope in (needed, *general) if scope in scopes), needed)


def grants_operation(scopes: Collection[str], needed: str) -> bool:
    """Return whether `scopes` has an admin operation's own scope, or a more general one."""
    return command_scope(needed, scopes) in scopes
