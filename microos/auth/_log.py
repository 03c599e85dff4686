"""Submits changes to accounts, keys, logins and rules, and keeps the local replica up to date."""

from math import inf

import trio

from microos._base.python.arguments import require_seconds
from microos._base.security.audit import AuditContext
from microos._kernel.consensus.retention import RetentionTimer
from microos._kernel.kernel import Kernel
from microos.auth._messages import (
    AddRule,
    AuthCommand,
    AuthCommandApplied,
    CreateAccount,
    DeleteAccount,
    ExpireCredentials,
    LoginGranted,
    RemoveRule,
    SetPolicyMode,
    UpdateAccount,
)
from microos.auth._state_machine import ACCESS_TOKEN_TTL_MAX, AuthStateMachine
from microos.errors import MicroosError

TIMEOUT = 5.0
"""The default number of seconds to wait for a change to be committed."""

BARRIER_TIMEOUT = 1.0
"""Seconds to wait when catching up with changes that another node has just made."""

RETRY_DELAY = 5.0
"""Seconds to back off after failing to catch up."""


class AuthLog:
    """A node's interface to the replicated auth state machine."""

    def __init__(self, kernel: Kernel) -> None:
        self._kernel = kernel
        self._clock = kernel.runtime.clock
        self.state_machine = AuthStateMachine()
        self._catching_up = trio.Lock()
        self._caught_up = -inf
        """When the last attempt to catch up with the Raft log started.

        After a failure, this is instead the earliest time at which to retry.
        """
        self._is_current = False
        """Whether the last attempt to catch up succeeded."""
        self.retention: RetentionTimer | None = None
        if not kernel.settings.client:
            self.retention = kernel.add_retention_timer(self.state_machine, ExpireCredentials)

    def audit_context(self, by: str = "") -> AuditContext:
        """Return the audit context for a command that is submitted now.

        Args:
            by: The acting account. Defaults to the account of the running admin operation, or else
                to this process's service account.
        """
        by = by or self._kernel.access.actor()
        return AuditContext(int(self._clock.wall() * 1000), by, self._kernel.name)

    async def submit(
        self, command: AuthCommand, timeout: float
    ) -> AuthCommandApplied | LoginGranted:
        """Commit a command and return its result, or raise the state machine's error."""
        require_seconds("timeout", timeout)
        # Logins, signing keys and audit records are the platform's own, and a cluster without data
        # directories needs them for the users of an external identity provider.
        if isinstance(command, CreateAccount | UpdateAccount | DeleteAccount):
            timeout = await self._kernel.log.require_data_dirs("the account", timeout)
        elif isinstance(command, AddRule | RemoveRule | SetPolicyMode):
            timeout = await self._kernel.log.require_data_dirs("the access policy", timeout)
        return await self._kernel.log.execute(AuthStateMachine, command, timeout=timeout)

    def staleness(self) -> str:
        """Return why this node's accounts are too old to check a secret, or an empty string."""
        group = self._kernel.log.group
        confirmed_at = -inf if group is None else group.freshness.confirmed_at
        if self._clock.now() - confirmed_at <= ACCESS_TOKEN_TTL_MAX:
            return ""
        since = "since it started" if confirmed_at == -inf else "for an hour"
        return f"this node has been partitioned {since}, so its account data may be stale"

    async def catch_up(self) -> bool:
        """Wait until all committed entries are applied locally, and return True on success.

        Concurrent callers share a single attempt, and a failure is cached for `RETRY_DELAY`
        seconds.
        """
        now = self._clock.now()
        async with self._catching_up:
            if self._caught_up < now:
                self._caught_up = self._clock.now()
                try:
                    await self._kernel.log.barrier(timeout=BARRIER_TIMEOUT)
                    self._is_current = True
                except MicroosError:
                    # Without a backoff, each forged token would tie up a web server thread.
                    self._caught_up = self._clock.now() + RETRY_DELAY
                    self._is_current = False
            return self._is_current
