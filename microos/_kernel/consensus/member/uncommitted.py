"""Keeps the leader from appending a command that is already waiting in its log.

Members and clients can't tell a slow command from a lost one, so they repeat it. Sessions make the
copies harmless, but each of them takes as long to commit as the original. If the leader appended
them all, a backlog would cause enough copies to keep it growing, long after its cause had gone.

Equal bytes mean the same command, because whatever can be repeated has a sequence number or a
nonce. Whoever has repeated it gets the result when the original is applied. A copy that arrives
after the original has committed, or after a change of leader, is still appended.

Threads: node only.
"""

from collections import deque
from collections.abc import Sequence

from microos._base.types import Index
from microos.raft.core import Raft
from microos.raft.election import ElectionRole
from microos.raft.entry import RaftEntry


class UncommittedCommands:
    """The commands that this node has appended in its term as the leader, but not yet committed."""

    def __init__(self, raft: Raft) -> None:
        self._raft = raft
        self._entries: deque[RaftEntry] = deque()
        """Their entries as of the last call, oldest first."""
        self._commands: set[bytes] = set()

    def drop_repetitions(self, commands: Sequence[bytes]) -> Sequence[bytes]:
        """Return those of the commands that aren't among the uncommitted ones."""
        self._forget_ended()
        if self._raft.role is not ElectionRole.LEADER:
            return commands
        self._note_appended()
        if not self._commands or self._commands.isdisjoint(commands):
            return commands
        return [command for command in commands if command not in self._commands]

    def _forget_ended(self) -> None:
        """Forget the entries that have committed, or that another leader may have replaced."""
        while self._entries:
            oldest = self._entries[0]
            if oldest.index > self._raft.commit and oldest.term == self._raft.term:
                return
            self._entries.popleft()
            self._commands.discard(oldest.data)

    def _note_appended(self) -> None:
        known = self._entries[-1].index if self._entries else self._raft.commit
        for entry in self._raft.log.slice(Index(known + 1), self._raft.log.last_index):
            # An inherited entry may have been applied elsewhere before the repetition was sent.
            if entry.term == self._raft.term:
                self._entries.append(entry)
                self._commands.add(entry.data)
