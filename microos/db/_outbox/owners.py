"""Decides which cluster may relay an outbox table.

A relay deletes the rows that its cluster has accepted, so a second copy of the application would
destroy the first one's events and tasks. The database therefore records the ID of the table's
owner, which relays all of its rows, whoever wrote them.

| The table's owner | This cluster | Outcome |
|---|---|---|
| this cluster | any | relays |
| another cluster | any | leaves the table alone, until `microos db adopt` |
| none | a test's | relays only the rows that its test run wrote, and claims nothing |
| none | an application's, with a lasting ID | claims the table, and relays |
| none | any other, such as a script's (`application.py`) | leaves the table alone |

A cluster with durable voters keeps its ID, also through a restore or a quorum recovery, whereas a
new cluster has its own, whatever backup it restores. One without data directories has another ID at
each start, so a claim would lock out its own successor. If it has waived them, its lasting ID is
therefore derived from its label, and it shares the table with any cluster of that kind and label.

A table without an owner may be a test's own, or that of an application which still runs 0.7, and
nothing in the database tells them apart. So the ID of a test run ends the IDs of the rows that it
writes, and the run sees no others. A server or script that joins a test's cluster without data
directories is part of that run, as far as an application's table is concerned.

A relay checks the owner after it has read rows, and again before it changes them. So it never takes
a row that was committed after an adoption. Both clusters may get the page that was under way.

The owner must travel with the rows, and no one place exists in every database. A served database
has our catalog (`relay.py`), but may know no SQL. An application's own database has no table
of ours other than the outbox (`owner_view.py`).
"""

from collections.abc import Awaitable, Callable
from typing import NamedTuple, Protocol

import trio

from microos._base.encoding.codec import Decoder, encode
from microos._base.encoding.hashing import xxh3
from microos._base.telemetry.log_record import log_event
from microos._kernel.calls.broadcast import ClusterQuery
from microos._kernel.calls.incoming import IncomingCall
from microos._kernel.kernel import Kernel
from microos.db._outbox.application import ApplicationFinder
from microos.errors import MicroosError, NoMemberError, RejectedError, UncertainError

ENDPOINT = "microos.adopt_outbox"

RETRY_INTERVAL = 1.0
"""Seconds between checks while this cluster may not relay a table."""

CHECK_INTERVAL = 5.0
"""Seconds between checks while it relays one, which may be idle."""

TIMEOUT = 5.0
"""Seconds to wait for the cluster."""

_decode_name: Decoder[str] = Decoder(str)


class OwnerRecord(Protocol):
    """Where a database stores the owner of an outbox table."""

    async def read_owner(self) -> str:
        """Return the ID of the owning cluster, or an empty string if there is none."""

    async def write_owner(self, cluster_id: str, *, replaces: bool) -> None:
        """Record the owner. Unless `replaces` is true, an existing one stays."""


class OutboxProblem(NamedTuple):
    """Why a table's rows aren't relayed, and what to do about that."""

    reason: str
    advice: str


class OutboxOwners:
    """The outbox tables that this node has opened, and those of them that it can't relay."""

    def __init__(self, kernel: Kernel, application: ApplicationFinder) -> None:
        self.kernel = kernel
        self.application = application
        self._records: dict[str, OwnerRecord] = {}
        """By the name that `microos db adopt` takes."""
        self._problems: dict[str, OutboxProblem] = {}
        """By the table's description."""
        self._adoptions = ClusterQuery[str | None](
            kernel.broadcaster,
            ENDPOINT,
            self._handle_adoption,
            response_type=str | None,
            operation="db.adopt",
            scope="microos:db:write",
        )

    def offer(self, name: str, record: OwnerRecord) -> None:
        """Let `adopt` reach a table through this node."""
        self._records[name] = record

    def report(self, table: str, problem: OutboxProblem | None) -> None:
        """Set or clear what `microos doctor` says about a table, and log a new problem."""
        if problem is None:
            self._problems.pop(table, None)
        elif problem != self._problems.get(table):
            self._problems[table] = problem
            log_event(
                self.kernel.runtime.observe,
                "warning",
                "db.outbox_not_relayed",
                table=table,
                reason=problem.reason,
                advice=problem.advice,
            )

    def problems(self) -> list[tuple[str, str, str]]:
        """Return the table, the reason and the advice of each current problem."""
        return [(table, *problem) for table, problem in self._problems.items()]

    async def adopt(self, name: str, timeout: float) -> None:
        """Make this cluster the owner of a table, through the nodes that have opened it.

        Raises:
            RejectedError: If no node has opened the table, or the voters have no data directories.
            UncertainError: If no node has confirmed the adoption.
        """
        self._adoptions.authorize()
        timeout = await self.kernel.log.require_data_dirs("the outbox's rows", timeout)
        responses, silent = await self._adoptions.collect(encode(name), timeout)
        errors = [error for error in responses.values() if error is not None]
        if "" in errors:
            return
        if errors or silent:
            problem = errors[0] if errors else f"no response from {', '.join(silent)}"
            raise UncertainError(
                f"the outbox {name!r} may not have been adopted: {problem}; it is safe to retry"
            )
        raise RejectedError(
            f"no running node has opened the outbox {name!r}, so nothing was changed; start the "
            "application, and take the name from `microos doctor`"
        )

    async def _handle_adoption(self, call: IncomingCall) -> bytes:
        """Respond with None if we don't have the table, or else with the error, if there is one."""
        record = self._records.get(_decode_name(call.body))
        if record is None:
            return encode(None)
        try:
            cluster_id = await self.cluster_id()
            await record.write_owner(self.lasting_id() or cluster_id, replaces=True)
        except MicroosError as error:
            return encode(str(error))
        return encode("")

    async def cluster_id(self) -> str:
        """Return this cluster's ID, which a node only knows once it has joined."""
        kernel = self.kernel
        if not kernel.local.cluster_id:
            await kernel.log.barrier(timeout=TIMEOUT)
        return kernel.local.cluster_id.hex()

    def lasting_id(self) -> str:
        """Return the ID that this cluster will still have after a restart, or an empty string."""
        kernel = self.kernel
        if kernel.runtime.test_run:
            return ""  # It waives data directories too, and may have the application's label.
        if kernel.log.has_durable_voters():
            return kernel.local.cluster_id.hex()
        if kernel.log.has_waived_data_dirs():
            return f"{xxh3(kernel.local.settings.cluster.encode()):016x}"
        return ""


class OutboxOwnership:
    """This cluster's right to relay one table.

    Args:
        name: What `microos db adopt` calls the table.
        table: Describes the table in messages.
    """

    def __init__(self, owners: OutboxOwners, record: OwnerRecord, name: str, table: str) -> None:
        self.is_in_memory = False
        """Whether the rows end with this process in any case, so that any cluster may have them."""
        self.test_run = owners.kernel.runtime.test_run
        """The ID of the test run whose rows this node writes and relays, if any."""
        self.id_suffix = self.test_run
        """What the ID of a row must end with for this cluster to see it, as of the last check."""
        self._owners = owners
        self._record = record
        self._name = name
        self._table = table
        self._clock = owners.kernel.runtime.clock

    async def join_test_run(self) -> None:
        """Become part of the run whose cluster this node has joined. Call this before any write.

        A process that a test starts is no test itself. The test's relay would skip its rows, and
        its own relay would use the test's waiver to claim the table, which locks the test out.
        """
        if not self.test_run and self._owners.kernel.log.has_waived_data_dirs():
            self.test_run = await self._owners.application.find_test_run()

    async def wait(self) -> None:
        """Wait until this cluster may relay the table, and report why it may not.

        Raises:
            MicroosError: If the database or the cluster is unavailable.
        """
        is_first_check = True
        try:
            while (problem := await self._check()) is not None:
                if not is_first_check:  # During that one, this node may still have been joining.
                    self._owners.report(self._table, problem)
                is_first_check = False
                await self._clock.sleep(RETRY_INTERVAL)
        finally:
            self._owners.report(self._table, None)

    async def require(self) -> None:
        """Raise `NoMemberError` unless this cluster may relay the table now."""
        if (problem := await self._check()) is not None:
            raise NoMemberError(
                f"cannot take rows out of the outbox {self._table}, because {problem.reason}; "
                f"{problem.advice}"
            )

    async def while_owner(self, *relays: Callable[[], Awaitable[None]]) -> None:
        """Run a table's relays, and raise as `require` does once this cluster has lost it."""
        try:
            async with trio.open_nursery() as nursery:
                for relay in relays:
                    nursery.start_soon(relay)
                while True:
                    await self._clock.sleep(CHECK_INTERVAL)
                    await self.require()
        except* MicroosError as group:
            raise group.exceptions[0] from None  # Any others have the same cause.

    async def _check(self) -> OutboxProblem | None:
        """Apply the table in the module's docstring."""
        owners = self._owners
        test_run = self.test_run
        cluster_id = await owners.cluster_id()
        owner = await self._record.read_owner()
        # A test's cluster is the owner if a server that the test has started is a member.
        is_ours = bool(owner) and owner in (cluster_id, owners.lasting_id())
        self.id_suffix = "" if is_ours else test_run
        if owner == cluster_id:
            return None
        if owner and owners.kernel.runtime.test_run:
            return OutboxProblem(
                f"it belongs to another cluster, with the ID {owner}",
                "give this test a database of its own, or that cluster will get its rows",
            )

        # This also applies if the table has an owner, whose label and waiver a script may share.
        if not (self.is_in_memory or await owners.application.search()):
            return OutboxProblem(
                "this process provides no services and hasn't joined the application's cluster",
                "set MICROOS_DATA_DIR, MICROOS_NODE or MICROOS_SEEDS as for your application; "
                "if this is the application, open its node with a Service, or give its web "
                "server a MICROOS_DATA_DIR",
            )

        lasting_id = owners.lasting_id()
        if not owner and lasting_id and not test_run:
            # Another cluster may be claiming the table too, so see who has won.
            await self._record.write_owner(lasting_id, replaces=False)
            owner = await self._record.read_owner()
        if not owner:
            if self.is_in_memory or (test_run and owners.kernel.log.accepts_durable_writes()):
                return None
            return OutboxProblem(
                "too few of this cluster's voters are known to have a data directory",
                "give them one with MICROOS_DATA_DIR, or accept that a restart loses events "
                "and tasks by setting `kv.require_data_dir` to false",
            )
        if owner in (cluster_id, lasting_id):
            return None
        return OutboxProblem(
            f"it belongs to another cluster, with the ID {owner}",
            "check this process's database URL and data directory; if this cluster replaces the "
            "other one, or the database is a copy whose waiting rows should take effect here, run "
            f"`microos db adopt {self._name}`",
        )
