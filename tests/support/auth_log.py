"""Applies commands to the auth state machine, without a node."""

import msgspec

from microos._base.encoding.codec import encode
from microos._base.security.audit import AuditContext
from microos._base.types import Index, SessionId, Term
from microos.auth._messages import (
    AuthCommand,
    AuthorizationCode,
    AuthResult,
    IssueCode,
    StoredAccount,
)
from microos.auth._state_machine import SECOND, AuthStateMachine
from microos.raft.entry import CommandStamp
from microos.raft.state_machine import CommandRejected

ABOUT = AuditContext(0, "ann", "n0")


def secret(number: int) -> bytes:
    """Return the hash of a code or of a refresh token."""
    return number.to_bytes(32, "big")


class Log:
    """Applies commands to a state machine, periodically replacing it with a restored snapshot."""

    def __init__(self) -> None:
        self.state_machine = AuthStateMachine()
        self.index = 0
        self.now = 0

    def do(self, command: AuthCommand | bytes) -> AuthResult | CommandRejected:
        body = command if isinstance(command, bytes) else encode(command)
        self.index += 1
        stamp = CommandStamp(1, Index(self.index), Term(1), self.now * SECOND)
        outcome = self.state_machine.apply(SessionId(1), body, stamp)
        self.state_machine.check()
        if self.index % 5 == 0:
            snapshot = self.state_machine.snapshot()
            self.state_machine = AuthStateMachine()
            self.state_machine.restore(snapshot)
            self.state_machine.check()
            assert self.state_machine.snapshot() == snapshot
        return AuthStateMachine.decode_result(outcome.result)

    def authorize(
        self, number: int, client: str, user: str, *, age: int = 0
    ) -> AuthResult | CommandRejected:
        """Issue a code for a user from a node that is `age` changes behind."""
        valid_from = self.state_machine.accounts.get(user, StoredAccount(user)).valid_from - age
        code = AuthorizationCode(secret(number), client, user, ("read",), "https://x", "challenge")
        code = msgspec.structs.replace(code, valid_from=max(0, valid_from))
        return self.do(IssueCode(ABOUT, code))
