"""Audit records for bad input, such as a forged token or a tampered backup.

    driver.rejections.record("reject backup", "restore", "its signature is invalid")

Strangers can cause these records, so they are limited in two ways. A node commits at most one
record per `INTERVAL` for each kind of rejection, and the next record says how many it summarizes.
Each action also has an audit trail of its own, so a flood of forged tokens evicts only the records
of other tokens.
"""

from functools import partial
from typing import get_args

from microos._base import limits
from microos._kernel.kernel import Kernel
from microos.auth._log import TIMEOUT, AuthLog
from microos.auth._messages import RecordRejection, Rejection, RejectionAction, TokenProblem
from microos.errors import MicroosError

INTERVAL = 60.0
"""The minimum number of seconds between a node's records of the same kind."""

Kind = tuple[str, str]
"""An action and, if it concerns a token, the token's problem."""


class RejectionAuditor:
    """Writes rate-limited audit records in the background."""

    def __init__(self, kernel: Kernel, log: AuthLog) -> None:
        self._kernel = kernel
        self._log = log
        self._pending: dict[Kind, RecordRejection | None] = {}
        """The next record of each kind that has occurred within the last interval."""

    def record(self, action: RejectionAction, target: str, details: str) -> None:
        """Add a record to `node.auth.audit()` soon. Call this method in the node's thread.

        Args:
            target: What was rejected. For a token, this is its `TokenProblem`.
            details: The reason, which must not contain credentials.
        """
        # An arbitrary target isn't part of the kind, or varying it would evade the rate limit.
        problem = target if target in get_args(TokenProblem) else ""
        kind = (action, problem)
        if kind not in self._pending:
            self._kernel.tasks.spawn(partial(self._write, kind))

        count = 1
        if earlier := self._pending.get(kind):
            count = min(earlier.rejection.count + 1, limits.REJECTION_COUNT_MAX)
        length = limits.REJECTION_TEXT_LENGTH
        rejection = Rejection(action, target[:length], details[:length], count)
        self._pending[kind] = RecordRejection(self._log.audit_context(), rejection)

    async def _write(self, kind: Kind) -> None:
        """Commit one record per interval, until an interval passes without a rejection."""
        clock = self._kernel.runtime.clock
        while command := self._pending[kind]:
            self._pending[kind] = None
            try:
                await self._log.submit(command, TIMEOUT)
            except MicroosError:
                # Try again after the interval, unless a newer record has taken this one's place.
                if self._pending[kind] is None:
                    self._pending[kind] = command
            await clock.sleep(INTERVAL)
        del self._pending[kind]
