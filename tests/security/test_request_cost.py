"""No request is expensive for everyone.

Each worst case builds a state of size `n`, and a command that may grow with it. The work is the
number of lines of Python that applying it runs, and the work per byte of command must not grow.
"""

import sys
from collections.abc import Callable, Iterable
from typing import Any, Self, get_args

import pytest

import microos
from microos._base import limits
from microos._base.encoding.codec import encode
from microos._base.security.audit import AuditContext
from microos._base.security.policy import Rule
from microos._base.types import BootId, Index, NodeId, SessionId, Term, pack_position
from microos._kernel.ownership.state_machine import OwnershipStateMachine
from microos.auth import _messages as auth
from microos.auth._state_machine import AuthStateMachine
from microos.config._messages import DeleteDocument, PatchDocument, PutDocument
from microos.config._state_machine import ConfigStateMachine
from microos.discovery import _state_machine as registrations
from microos.discovery._registration import Registration
from microos.errors import LimitError
from microos.event._groups import commands as group
from microos.event._groups.state_machine import GroupStateMachine
from microos.event._log.chunk import EventFilter
from microos.event._log.commands import CopyEvents, CopyOffset, PublishEvents, SetRetention
from microos.event._log.state_machine import EventStateMachine
from microos.event._record import EventRecord
from microos.kv._durable import state_machine as kv
from microos.kv._engines.primaries import TimelineStateMachine
from microos.monitor._inventory import state_machine as inventory
from microos.raft import sessions
from microos.raft.composite import CompositeStateMachine
from microos.raft.entry import EntryKind, LogCommand, RaftEntry
from microos.ring.epochs import DecommissionOwners
from microos.ring.ring import ReplicaOwner
from microos.sync._messages import AcquireLock, CancelAcquire, ForceRelease, ReleaseLock
from microos.sync._state_machine import LockStateMachine
from microos.task._queue.audit import AuditTaskAction, TaskAuditStateMachine
from microos.task._queue.state_machine import TaskStateMachine
from microos.task._records import commands as task
from microos.task._records.commands import AdvanceSchedule, ScheduledRun, ScheduleSpec
from microos.task._records.record import TaskReference
from tests.support.scenarios.joining import form_cluster, join_client
from tests.support.simulator.scenario import Cluster, run_cluster

SMALL = 20
LARGE = 160
SLACK = 1.5
NAME = "shop.job"
BOOT = BootId(1)
BY = AuditContext(0, "root", "node")
SPEC = ScheduleSpec("* * * * *", "UTC", "allow", 10.0)


class LineCounter:
    """Counts the lines that run in a `with` block, including each round of a comprehension."""

    def __enter__(self) -> Self:
        self.lines = 0
        self._previous = sys.gettrace()
        sys.settrace(self._trace)
        return self

    def __exit__(self, *_: object) -> None:
        sys.settrace(self._previous)

    def _trace(self, frame: object, event: str, argument: object) -> Any:
        self.lines += event == "line"
        return self._trace


def commands_of(state_machine: Any) -> tuple[type, ...]:
    commands = get_args(state_machine.__orig_bases__[0])[0]
    return get_args(commands) or (commands,)


class Log:
    """Applies commands to the state machines that they belong to."""

    def __init__(self) -> None:
        self.tasks = TaskStateMachine()
        self.locks = LockStateMachine()
        self.auth = AuthStateMachine()
        state_machines: list[Any] = [
            *(self.tasks, self.locks, self.auth, ConfigStateMachine(), EventStateMachine()),
            *(GroupStateMachine(), kv.DurableStateMachine(), kv.DurableNames()),
            *(OwnershipStateMachine(), inventory.InventoryStateMachine(), TaskAuditStateMachine()),
            registrations.RegistryStateMachine(),
            TimelineStateMachine(),
        ]
        self._owners = {kind: each for each in state_machines for kind in commands_of(each)}
        self.state = CompositeStateMachine(1, state_machines)
        self.session = SessionId(0)
        self.open_session()

    def open_session(self) -> SessionId:
        self.session = self.apply(sessions.OpenSession(9.0, NodeId("node"), BOOT)).session
        return SessionId(self.session)

    def apply(self, command: object) -> Any:
        """Return a command's result. A rejection raises, because it would make any case cheap."""
        owner = self._owners.get(type(command))
        index = Index(self.state.applied + 1)
        number = 0 if owner is None else owner.number
        data = encode(LogCommand(number, self.session, index, index - 1, encode(command)))
        entry = RaftEntry(index=index, term=Term(1), kind=EntryKind.COMMAND, time=0, data=data)
        result = self.state.apply(entry).result or b""
        return sessions.decode_system_result(result) if owner is None else owner.unwrap(result)

    def fill(self, commands: Iterable[Any]) -> None:
        for each in commands:
            self.apply(batch(each) if isinstance(each, task.TaskOperation) else each)

    def assign_everything(self) -> None:
        while self.tasks.has_leftover_work:
            self.apply(task.AdvanceTasks(0.0, task.TaskLimits()))


def batch(*operations: task.TaskOperation) -> task.TaskBatch:
    return task.TaskBatch(operations, 0.0)


def names(n: int) -> list[str]:
    return [f"n{number:04}" for number in range(n)]


def enqueue(id: str, name: str = NAME, after: Iterable[str] = ()) -> task.EnqueueTask:
    return task.EnqueueTask(id, name, b"", after=tuple(map(TaskReference, after)), replace=True)


def worker(*functions: str, generation: int = 1, concurrency: int = 4096) -> task.RegisterWorker:
    specs = [task.FunctionSpec(each, concurrency, fingerprint="f") for each in functions]
    return task.RegisterWorker(generation, "", "node", tuple(specs))


def event(topic: str) -> bytes:
    return encode(EventRecord(topic, "", "id", 0, "shop", b""))


def schedule(name: str) -> AdvanceSchedule:
    run = ScheduledRun("run", b"", b"")
    return AdvanceSchedule(name, None, SPEC, 0.0, 1e11, run=run)


# Each of these fills the state, and returns the worst commands for it.


def many_services(log: Log, n: int) -> list[Any]:
    log.fill(enqueue(id, f"{id}.job") for id in names(n))
    return [
        batch(enqueue("last", after=names(n))),
        batch(*[enqueue(f"after-{id}", after=[id]) for id in names(n)]),
        batch(*[task.DelayEvent(event(topic), 9.0, True) for topic in names(n)]),
    ]


def many_dependencies(log: Log, n: int) -> list[Any]:
    log.fill([*map(enqueue, names(n)), enqueue("hub", after=names(n))])
    log.fill(enqueue(f"after-{id}", after=["hub"]) for id in names(n))
    return [
        batch(*[task.RescheduleTask("hub", NAME, 9.0)] * n),
        batch(*[task.ChangeTask("hub", NAME, "cancel"), task.ChangeTask("hub", NAME, "retry")] * n),
    ]


def long_chain(log: Log, n: int) -> list[Any]:
    ids = names(n)
    log.fill(enqueue(id, after=ids[:number][-1:]) for number, id in enumerate(ids))
    return [
        batch(*[enqueue(ids[0], after=ids[-1:])] * n),
        batch(task.ChangeTask(ids[0], NAME, "delete")),
    ]


def backlog(log: Log, n: int) -> list[Any]:
    log.fill(map(enqueue, names(n)))
    return [batch(worker(NAME))]


def busy_worker(log: Log, n: int) -> list[Any]:
    log.fill([worker(NAME, concurrency=SMALL), *map(enqueue, names(n))])
    return [batch(task.PauseWorker(1, 0)), sessions.CloseSessions((log.session,))]


def many_workers(log: Log, n: int) -> list[Any]:
    opened = []
    for id in names(n):
        opened.append(log.open_session())
        log.apply(batch(worker(NAME, f"shop.{id}", concurrency=1)))
    log.fill(map(enqueue, names(n)))
    attempts = list(zip(names(n), log.tasks.workers.sessions, strict=True))
    failed = task.AttemptOutcome("failed")
    return [
        batch(*[worker(NAME, generation=2 + number) for number in range(n)]),
        batch(*[task.PauseWorker(1, 0)] * n),
        batch(*[task.UpdateAttempt(id, NAME, fence, 0.5, "", False) for id, fence in attempts]),
        batch(*[task.RecordCheckpoint(id, NAME, fence, "started") for id, fence in attempts]),
        batch(*[task.RevokeIds((id.encode(),)) for id, _ in attempts]),
        batch(*[task.TerminateTask(id, NAME) for id, _ in attempts[::2]]),
        batch(*[task.FinishAttempt(id, NAME, fence, failed) for id, fence in attempts]),
        sessions.CloseSessions(tuple(opened)),
    ]


def long_sagas(log: Log, n: int) -> list[Any]:
    log.fill([worker(NAME, concurrency=SMALL), *map(enqueue, names(2 * n))])
    attempts = list(zip(names(SMALL), log.tasks.workers.sessions, strict=False))
    first, first_fence = attempts[0]
    steps = [task.RecordStep(first, NAME, first_fence, name, 0.0, b"") for name in names(2 * n)]
    compensations = [
        task.AddCompensation(id, NAME, fence, name, "shop.undo", id + name, b"")
        for name in "abc"
        for id, fence in attempts
    ]
    log.fill([*steps[:n], *compensations[:-SMALL]])
    succeeded = task.AttemptOutcome("succeeded")
    return [
        batch(*steps[n:]),
        batch(*compensations[-SMALL:]),
        batch(*[task.FinishAttempt(id, NAME, fence, succeeded) for id, fence in attempts]),
        sessions.CloseSessions((log.session,)),
    ]


def declined_by_many_workers(log: Log, n: int) -> list[Any]:
    log.fill([worker(NAME), enqueue("unfit")])
    for _ in range(n):
        log.open_session()
        log.fill([worker(NAME)])
    while fence := next(iter(log.tasks.workers.sessions), None):
        log.fill([task.FinishAttempt("unfit", NAME, fence, task.AttemptOutcome("unfit"))])
    return [batch(enqueue("bystander", "billing.charge"))]


def many_locks(log: Log, n: int) -> list[Any]:
    log.fill(AcquireLock("", name, 0, True) for name in names(n))
    token = log.apply(AcquireLock("", "busy", 0, True)).token
    log.fill(AcquireLock("", "busy", owner, True) for owner in range(n))
    return [
        AcquireLock("", "busy", n, True),
        CancelAcquire("", "busy", 1),
        ReleaseLock("", "busy", 0, token),
        ForceRelease("", "busy", token, BY),
    ]


def large_config(log: Log, n: int) -> list[Any]:
    document = encode(dict.fromkeys(names(n), 0))
    log.fill(PutDocument("", name, document) for name in names(n))
    return [
        PutDocument("", "n0000", document),
        PatchDocument("", "n0000", ("field",), encode(1)),
        DeleteDocument("", "n0000", ("n0001",)),
    ]


def many_chunks(log: Log, n: int) -> list[Any]:
    quotas = SetRetention(seconds=0, quotas=dict.fromkeys(names(n), 1 << 20))
    log.fill([quotas, PublishEvents(tuple(event(f"old.{name}") for name in names(n)))])
    records = tuple(map(event, names(n)))
    return [quotas, PublishEvents(records), CopyEvents("us", CopyOffset(), CopyOffset(), records)]


def many_groups(log: Log, n: int) -> list[Any]:
    log.fill(group.JoinGroup(name, 0, 0) for name in names(n // 4))
    log.apply(group.LeaveGroup("n0001", 0))
    errors = tuple(group.FailedAttempt(position, 0, "t", "", 0.0) for position in range(n))
    letters = tuple(group.NewDeadLetter(position, "t", position) for position in range(n))
    progress = group.PartitionProgress(0, n, tuple(map(group.UnackedEvent, range(n))))
    return [
        group.CommitOffsets("n0000", 0, 1, (progress,), (), errors, letters),
        group.ReportFailures("n0000", tuple(group.BrokerFailure(each, 1) for each in errors), ()),
        group.DeleteGroup("n0001"),
        group.RemoveConsumers(tuple(map(SessionId, range(n)))),
    ]


def many_keys(log: Log, n: int) -> list[Any]:
    keys = [f"bucket\0{name}".encode() for name in names(n)]
    write = kv.DurableWrite(tuple((key, encode(0)) for key in keys))
    log.fill([write, *map(kv.DeclareDurableBucket, names(n))])
    changes = [kv.DeclareDurableBucket("new"), kv.ReleaseDurableBuckets(tuple(names(n)))]
    return [write, kv.DurableIncrement(keys[0], 1, 0, False), *changes]


def many_accounts(log: Log, n: int) -> list[Any]:
    for name in names(n):
        log.apply(auth.CreateAccount(BY, auth.StoredAccount(name)))
        log.apply(auth.AddRule(BY, Rule(f"{name}.*", True)))
        log.auth.logins[name] = auth.StoredLogin(name, name, name, (), bytes(32), 9, 9)
    return [
        auth.CreateAccount(BY, auth.StoredAccount("new")),
        auth.RemoveRule(BY, 1),
        auth.SetPolicyMode(BY, "enforce"),
    ]


def many_sessions(log: Log, n: int) -> list[Any]:
    opened = []
    for _ in range(n):
        opened.append(log.open_session())
        log.apply(AcquireLock("", "busy", 0, True))
    return [sessions.OpenSession(9.0, NodeId("node"), BOOT, tuple(opened))]


def long_records(log: Log, n: int) -> list[Any]:
    audited = AuditTaskAction(0.0, "root", "node", "cancel", NAME, "")
    services = tuple(inventory.ExpectedService(name, "", 0.0) for name in names(n))
    log.fill([inventory.UpdateInventory(services), *[audited] * n])
    owners = tuple(ReplicaOwner(NodeId(name), BOOT) for name in names(n))
    forgotten = [inventory.ForgetOutage("service", "n0000"), inventory.ForgetHistory()]
    return [audited, *forgotten, DecommissionOwners(owners)]


def many_registrations(log: Log, n: int) -> list[Any]:
    declarers = ((NodeId("node"), BOOT),)
    for id in names(n):
        declared = Registration("shop", id, "http://a", declarers=declarers)
        log.apply(registrations.Register(declared, BY))
    revision = pack_position(1, log.state.applied)
    return [
        registrations.HealthVerdict(declared.key, revision, "down", "", 0.0),
        registrations.DropDeclarers(declared.key, declarers, BY),
    ]


def full_tables(log: Log, n: int) -> list[Any]:
    """These small commands may make one pass over a table whose size has a limit of its own."""
    many_accounts(log, n)
    many_registrations(log, n)
    log.fill(schedule(f"{name}.job") for name in names(n))
    log.fill(group.JoinGroup("crowd", number, 0) for number in range(n))
    log.fill(AcquireLock("", "shared", owner, True, limit=1000) for owner in range(n))
    log.fill([enqueue("hub"), *[enqueue(id, f"{id}.job", ["hub"]) for id in names(SMALL)]])
    log.fill(enqueue(id, after=["hub"]) for id in names(n))
    return [
        auth.UpdateAccount(BY, auth.StoredAccount("n0000", version=1), ends_tokens=True),
        auth.DeleteAccount(BY, "n0000"),
        registrations.DeregisterOwner("", BY),
        auth.AddRule(BY, Rule("new.*", True)),
        schedule(NAME),
        task.ReportEntries(NAME, (task.ReportedEntry(NAME, "", "", 0.0, 0.0),), ("n0000.job",)),
        group.JoinGroup("crowd", n, 0),
        group.LeaveGroup("crowd", 0),
        AcquireLock("", "shared", n, True, limit=1000),
        batch(task.ChangeTask("hub", NAME, "cancel")),
        sessions.CloseSessions((log.session,)),
    ]


Case = Callable[[Log, int], list[Any]]
CASES: list[Case] = [
    *(many_services, many_dependencies, long_chain, backlog, busy_worker, many_workers),
    *(long_sagas, declined_by_many_workers, many_locks, large_config, many_chunks),
    *(many_groups, many_keys, many_accounts, many_sessions, long_records, full_tables),
    many_registrations,
]


EXEMPT = {
    "nodes submit it on their own, and no request chooses its contents": """
        AdvanceTasks CheckpointSession DataLoss DiscardChunks DurableTick ExpireSessions FenceSlots
        PausePublishing PauseRing ProposeRingEpoch RaiseClusterVersion RecordWallClock RemoveOrphan
        ReplacedHistory RestoreRing ResumeRing ResumeTtlClock SettleDelayedEvents SettleSlots
        CheckHolds RecordLoss RestoreOwners SetShare ThinChunks
        ExpireCredentials ExpireEvents ExpireTasks UpdateDataHolders UpdateInventory
    """,
    "it only touches tables whose size has a limit of its own": """
        AddPeering AddSigningKey Deregister DiscardDeadLetters ExchangeCode IssueCode
        ForgetProvided RecordProvided RecordRejection RefreshLogin Register RemovePeering
        ForgetTimelines RecordBucketMarker RecordTimeline SealDurableBucket
        ListDeadLetters ResolveDeadLetters ResolveFailing RevokeAccess UpdateBrokerState
    """,
    "only a restore submits it, which replaces the whole state and has a size limit of its own": """
        BeginUpload DropUpload PauseWrites RestoreBackup UploadPiece
    """,
}
"""The commands that have no worst case here, by the reason for that."""


@pytest.fixture
def low_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    """Scale the limits down along with the states, which would otherwise take minutes to build."""
    monkeypatch.setattr("microos.task._queue.entry.WORK_MAX", 8 * SMALL)
    for module in ("lifecycle", "outcomes", "requests"):
        monkeypatch.setattr(f"microos.task._queue.{module}.RELEASES_MAX", SMALL)
    monkeypatch.setattr(limits, "TASK_ID_SEARCH_MAX", SMALL * SMALL)


def relative_work(case: Case, n: int) -> list[float]:
    log = Log()
    commands = case(log, n)
    snapshot = log.state.snapshot()
    work = []
    for command in commands:
        log.state.restore(snapshot)
        with LineCounter() as counter:
            log.apply(command)
        work.append(counter.lines / (n if case is full_tables else len(encode(command))))
    return work


@pytest.mark.slow
@pytest.mark.usefixtures("low_limits")
@pytest.mark.parametrize("case", CASES)
def test_the_work_of_a_command_is_linear_in_its_size(case: Case) -> None:
    pairs = zip(relative_work(case, SMALL), relative_work(case, LARGE), strict=True)
    growth = [large / small for small, large in pairs]

    assert max(growth) <= SLACK, growth


@pytest.mark.sim
def test_every_command_has_a_worst_case_or_is_exempt() -> None:
    exempt = {name for listed in EXEMPT.values() for name in listed.split()}
    covered: set[type] = set()
    for case in CASES:
        for command in case(Log(), 8):
            covered.update(map(type, [command, *getattr(command, "operations", ())]))

    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster)
        kernel = cluster[0]._kernel
        kinds = {*get_args(task.TaskOperation), *get_args(sessions.SystemCommand)}
        for each in kernel.state_machines.all:
            kinds.update(commands_of(each))
        assert {kind.__name__ for kind in kinds - covered} == exempt

    run_cluster(scenario, 1, first=0)


@pytest.mark.usefixtures("low_limits")
def test_the_leader_continues_the_assignments() -> None:
    log = Log()
    log.apply(batch(*map(enqueue, names(50)), worker(NAME)))
    assert len(log.tasks.workers.sessions) < 50

    log.assign_everything()

    assert len(log.tasks.workers.sessions) == 50


def test_a_function_that_has_used_up_its_share_blocks_no_other_operation() -> None:
    log = Log()
    log.apply(task.AdvanceTasks(0.0, task.TaskLimits(quota=10_000)))
    log.apply(batch(*map(enqueue, names(50))))

    result = log.apply(batch(enqueue("latest"), worker("shop.a", "shop.b")))

    assert result == task.TaskVerdicts(("full", "done"), NAME)


@pytest.mark.sim
def test_a_document_cannot_gain_too_many_values(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "DOCUMENT_VALUES_MAX", 10)

    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster)
        config = cluster[0].config
        await config.set("new", {"a": [[0]] * 4})

        for path, value in (("new.b", 0), ("other", [[0]] * 5)):
            with pytest.raises(LimitError, match="10 values"):
                await config.set(path, value)

    run_cluster(scenario, 1, first=0)


def test_schedules_are_limited_per_service_and_in_all(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "SERVICE_SCHEDULES_MAX", 1)
    monkeypatch.setattr(limits, "SCHEDULES_MAX", 2)
    log = Log()

    verdicts = [log.apply(schedule(name)).verdicts for name in ("a.x", "a.y", "b.x", "c.x")]

    assert verdicts == [("done",), ("full",), ("done",), ("full",)]


def test_reported_entries_have_a_limit_of_their_own_and_go_with_their_scheduler(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(limits, "REPORTED_ENTRIES_MAX", 2)
    monkeypatch.setattr(limits, "SCHEDULES_MAX", 1)
    log = Log()
    own = task.ReportedEntry("beat.own", "", "", 0.0, 0.0)
    entries = [task.ReportedEntry(name, "", "", 0.0, 1e11, NAME) for name in ("beat.a", "beat.b")]

    assert log.apply(task.ReportEntries(own.name, (own, *entries))).verdicts == ("full",)
    assert log.apply(schedule(NAME)).verdicts == ("done",)
    assert list(log.tasks.schedules.records) == ["beat.own", "beat.a", NAME]

    for day in range(1, 31):
        log.apply(task.AdvanceTasks(day * 86400.0, task.TaskLimits(), reviews_schedules=True))
    assert list(log.tasks.schedules.records) == [NAME]


@pytest.mark.sim
@pytest.mark.slow
def test_deferred_deletions_complete(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("microos.task._queue.entry.WORK_MAX", 2)
    job = microos.remote(NAME, returns=None)

    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster)
        await join_client(cluster, 1)
        for _ in range(5):
            await cluster[1].tasks.enqueue(job)

        assert await cluster[0].tasks.delete_all(job, state="queued") == 5

    run_cluster(scenario, 2, first=0)


# Subscriptions.


def test_matching_a_pattern_is_linear() -> None:
    def work(n: int) -> float:
        with LineCounter() as counter:
            assert not EventFilter(("**.a." * n + "b",)).matches_topic("a." * 2 * n + "a")
        return counter.lines / n

    assert work(48) <= work(6)
