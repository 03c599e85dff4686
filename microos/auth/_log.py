"""The log of accounts, keys, logins and rules: changes go to it, and each node has a copy."""

from __future__ import annotations

from math import inf

import trio

from microos._base.arguments import require_seconds
from microos._cluster.kernel import Kernel
from microos._security.access import AuditContext
from microos.auth._machine import AuthMachine
from microos.auth._messages import AuthCommand, AuthCommandApplied, LoginGranted
from microos.errors import MicroosError

TIMEOUT = 5.0
"""Seconds that a change waits for its commit by default."""

BARRIER = 1.0
"""Longest wait for changes that another node has just made [s]."""

RETRY = 5.0
"""Pause after a failed look for changes [s]."""


class AuthLog:
    """The log, as one node sees it.

    Args:
        name: The node's name, for the audit.
    """

    def __init__(self, kernel: Kernel, name: str) -> None:
        self._kernel = kernel
        self._clock = kernel.runtime.clock
        self._name = name
        self.machine = AuthMachine()
        self._catching_up = trio.Lock()
        self._caught_up = -inf
        """When this node last applied what others had committed [s]."""
        self._is_current = False
        """Whether that has succeeded."""

    def about(self, by: str = "") -> AuditContext:
        """Return who sends a command now.

        Args:
            by: An account. Default: that of the running command, or this program.
        """
        by = by or self._kernel.access.actor()
        return AuditContext(int(self._clock.wall() * 1000), by, self._name)

    async def submit(
        self, command: AuthCommand, timeout: float
    ) -> AuthCommandApplied | LoginGranted:
        """Return the result of a command.

        Raises:
            MicroosError: The machine has refused it.
            NoQuorumError, UncertainError, OverloadedError: As for all changes.
        """
        require_seconds("timeout", timeout)
        return await self._kernel.log.execute(AuthMachine, command, timeout=timeout)

    async def catch_up(self) -> bool:
        """Apply what other nodes have committed before; return whether it succeeded.

        One attempt serves all who wait. After a failure, none is made for a while.
        """
        now = self._clock.now()
        async with self._catching_up:
            if self._caught_up < now:
                self._caught_up = self._clock.now()
                try:
                    await self._kernel.log.barrier(timeout=BARRIER)
                    self._is_current = True
                except MicroosError:
                    # Otherwise, each forged token would keep a thread of a web application waiting.
                    self._caught_up = self._clock.now() + RETRY
                    self._is_current = False
            return self._is_current
