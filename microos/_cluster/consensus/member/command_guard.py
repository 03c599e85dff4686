"""Prevents a node from submitting leader-only commands or impersonating another node's session."""

from __future__ import annotations

from collections.abc import Callable

from microos._base import limits
from microos._base.types import NodeId, SessionId, registered_id
from microos._cluster.runtime import Runtime
from microos.errors import OverloadedError, RejectedError, RemoteProtocolError, UnauthorizedError
from microos.raft.composite import CompositeStateMachine
from microos.raft.entry import LogCommand, decode_command
from microos.raft.messages import ProposeRequest
from microos.raft.sessions import CloseSessions, OpenSession, decode_system_command, is_reserved


class CommandGuard:
    """Validates the commands that arrive from other nodes.

    Args:
        on_foreign: Called with the ID of any member that proposes a command in another member's
            session. If members have no individual credentials, pass None to allow such proposals.
        lacks_log: Returns whether a node has announced that it has no replica of the Raft log, in
            which case other members submit commands on its behalf.
    """

    def __init__(
        self,
        runtime: Runtime,
        state_machines: CompositeStateMachine,
        on_foreign: Callable[[NodeId], None] | None = None,
        lacks_log: Callable[[NodeId], bool] = lambda node_id: False,
    ) -> None:
        self._counters = runtime.counters
        self._state_machines = state_machines
        self._on_foreign = on_foreign
        self._lacks_log = lacks_log

    def filter_proposal(self, message: ProposeRequest, sender: NodeId) -> ProposeRequest:
        """Strip any commands that belong to other members' sessions from a proposal.

        Raises:
            RemoteProtocolError: If the proposal contains a command that only the leader may append.
        """
        if any(map(is_reserved, message.data)):
            raise RemoteProtocolError(
                "the proposal contains a command that is reserved for the leader"
            )
        if self._on_foreign is None:
            return message
        own = tuple(data for data in message.data if self._may_propose(data, sender))
        if len(own) < len(message.data):
            self._counters["raft.foreign_sessions"] += len(message.data) - len(own)
            self._on_foreign(sender)
        return ProposeRequest(message.term, own)

    def decode_forwarded(self, data: bytes, sender: NodeId) -> LogCommand:
        """Decode a command that another node has forwarded for submission.

        Raises:
            RejectedError: If only the leader may append the command, or if the command uses a
                session that the sender doesn't own. Accepting such a command would leave the
                session unusable.
        """
        if is_reserved(data):
            raise RejectedError("this command is reserved for the leader")
        command = decode_command(data)
        session = self._state_machines.sessions().get(SessionId(command.session))
        is_foreign = session is not None and session.node_id != sender
        if is_foreign or (self._on_foreign is not None and not self._may_propose(data, sender)):
            raise RejectedError("the command belongs to another node's session")
        return command

    def check_untrusted(self, command: LogCommand, client: NodeId) -> None:
        """Raise an error unless an untrusted client stays within its own sessions.

        The command's own session must be known, because future session IDs are easy to predict.
        """
        known = self._state_machines.sessions()
        owners = [known[SessionId(command.session)].node_id] if command.session else []
        if not command.state_machine:
            match decode_system_command(command.body):
                case OpenSession(node_id=node_id):
                    owners.append(node_id)
                    machine_id = registered_id(client)
                    held = sum(registered_id(each.node_id) == machine_id for each in known.values())
                    if held >= limits.CLIENT_SESSIONS_MAX:
                        raise OverloadedError(
                            f"this machine has reached its limit of {held} sessions; try again "
                            "later"
                        )
                case CloseSessions(closed) if all(session in known for session in closed):
                    owners += [known[session].node_id for session in closed]
                case _:
                    owners.clear()
        if set(owners) != {client}:
            raise UnauthorizedError("a client may only submit commands in its own sessions")

    def _may_propose(self, data: bytes, sender: NodeId) -> bool:
        """Return whether a command's session belongs to the sender or to a client or observer.

        Clients and observers submit commands through any member. An observer can already be in the
        Raft configuration while it is still waiting for disk space to create its log.
        """
        command = decode_command(data)
        sessions, owners = [SessionId(command.session)], []
        if not command.state_machine:
            match decode_system_command(command.body):
                case OpenSession(node_id=node_id):
                    owners.append(node_id)
                case CloseSessions(closed):
                    sessions += closed
        known = self._state_machines.sessions()
        owners += [known[session].node_id for session in sessions if session in known]
        group = self._state_machines.configuration.members()
        return all(o == sender or o not in group or self._lacks_log(o) for o in owners)
