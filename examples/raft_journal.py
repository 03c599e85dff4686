"""A replicated journal on `microos.raft`. Every member prints the lines typed into the leader.

pip install .
python examples/raft_journal.py 7001 7002 7003       its own port first, then those of the others
python examples/raft_journal.py 7002 7001 7003
python examples/raft_journal.py 7003 7001 7002

Kill the leader and start it again: nothing that was printed is lost. Each keeps a file, PORT.db.
"""

import asyncio
import sqlite3
import sys
from contextlib import closing, suppress
from random import Random
from threading import Thread
from time import monotonic

from msgspec.msgpack import decode, encode

from microos import raft
from microos.settings import RaftSettings


class Storage:
    """Keeps the log and the hard state. A transaction makes each batch atomic and durable."""

    def __init__(self, path: str) -> None:
        self.db = sqlite3.connect(path)
        self.db.execute("PRAGMA synchronous = EXTRA")
        self.db.execute("CREATE TABLE IF NOT EXISTS log (position INTEGER PRIMARY KEY, entry)")
        self.db.execute("CREATE TABLE IF NOT EXISTS hard_state (id INTEGER PRIMARY KEY, state)")

    def entries(self) -> list[raft.RaftEntry]:
        rows = self.db.execute("SELECT entry FROM log ORDER BY position")
        return [decode(entry, type=raft.RaftEntry) for (entry,) in rows]

    def hard_state(self) -> raft.HardState:
        row = self.db.execute("SELECT state FROM hard_state").fetchone()
        return decode(row[0], type=raft.HardState) if row else raft.HardState()

    def write(self, batch: raft.PersistBatch) -> None:
        with self.db:
            for entry in batch.entries:
                # A new leader may overwrite entries that its predecessor never committed.
                self.db.execute("DELETE FROM log WHERE position >= ?", [entry.index])
                self.db.execute("INSERT INTO log VALUES (?, ?)", [entry.index, encode(entry)])
            if batch.hard_state is not None:
                self.db.execute("REPLACE INTO hard_state VALUES (0, ?)", [encode(batch.hard_state)])


class Member:
    """Drives one Raft core. Its node ID is its port."""

    def __init__(self, me: raft.NodeId, *others: raft.NodeId) -> None:
        self.storage = Storage(f"{me}.db")
        configuration = raft.Configuration(voters=tuple(sorted([me, *others])))
        self.core = raft.Raft(
            me,
            raft.RaftLog(self.storage.entries(), configuration=configuration),
            self.storage.hard_state(),
            applied=raft.Index(0),  # The journal is printed again after a restart.
            settings=RaftSettings(),
            random=Random(),
            now=monotonic(),
        )
        self.has_input = asyncio.Event()

    async def run(self) -> None:
        Thread(target=self.read_lines, args=[asyncio.get_running_loop()], daemon=True).start()
        server = await asyncio.start_server(self.accept, "127.0.0.1", int(self.core.id))
        async with server, asyncio.TaskGroup() as tasks:
            while True:
                with suppress(TimeoutError):
                    await asyncio.wait_for(self.has_input.wait(), self.core.deadline - monotonic())
                self.has_input.clear()
                self.core.wake(monotonic())
                self.perform(self.core.take(), tasks)

    def perform(self, effects: raft.RaftEffects, tasks: asyncio.TaskGroup) -> None:
        for receiver, message in effects.messages:
            tasks.create_task(self.send(receiver, encode(message)))
        if effects.persist is not None:
            self.storage.write(effects.persist)
            self.report(raft.BatchPersisted(effects.persist.token))
        for entry in effects.committed:
            if entry.kind == raft.EntryKind.COMMAND:
                print(f"entry {entry.index}: {entry.data.decode()}", flush=True)
            self.report(raft.EntriesApplied(entry.index))

    def report(self, result: raft.BatchPersisted | raft.EntriesApplied) -> None:
        self.core.receive(result, self.core.id, monotonic())
        self.has_input.set()

    async def send(self, receiver: raft.NodeId, message: bytes) -> None:
        """Send one message over a new connection. Raft makes up for any that get lost."""
        with suppress(OSError):
            async with asyncio.timeout(1.0):
                _, writer = await asyncio.open_connection("127.0.0.1", int(receiver))
                with closing(writer):
                    writer.write(encode([self.core.id, message]))

    async def accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            sender, message = decode(await reader.read())
        self.core.receive(raft.decode_message(message), sender, monotonic())
        self.has_input.set()

    def read_lines(self, loop: asyncio.AbstractEventLoop) -> None:
        for line in sys.stdin:
            loop.call_soon_threadsafe(self.propose, line.strip().encode())

    def propose(self, line: bytes) -> None:
        outcome = self.core.propose([line], monotonic(), leader_only=True)
        self.has_input.set()
        if isinstance(outcome, raft.ProposalDropped):
            print(f"dropped ({outcome.reason}); the leader is {outcome.leader}", flush=True)


if __name__ == "__main__":
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    with suppress(KeyboardInterrupt):
        asyncio.run(Member(*map(raft.NodeId, sys.argv[1:])).run())
