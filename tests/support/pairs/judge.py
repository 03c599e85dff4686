"""Asks what a user would: is my data right, does everything still work, and was I told?

The judge uses the public API, from processes of its own. It knows the shop and the customers'
books, but not what has happened to the cluster, so it must never get a rule for one circumstance.
"""

import asyncio
import re
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from itertools import pairwise
from math import inf
from pathlib import Path
from typing import Any, Protocol, runtime_checkable

import microos
from microos.auth import acting_as
from microos.gossip import MemberState
from tests.support.pairs import shop
from tests.support.pairs.balance import Problem, balance, examples
from tests.support.pairs.books import FINDINGS, PASSWORD, USERS, Books, Loss, now, owner_of
from tests.support.pairs.journal import Entry
from tests.support.pairs.records import Records, read_records

POLL_INTERVAL = 5.0
"""Seconds between the first inspections. Later ones are further apart."""

FAILURES_TOLERATED = 0.02
"""The share of requests that may fail although no circumstance has declared it."""

REMINDER_INTERVAL = 10.0
"""Seconds between the ticks of the Celery application's periodic task."""

PARKED = 3
"""How many messages a `BillingSite` has sent to a queue without workers, before anything else."""


class Site(Protocol):
    """A cluster that runs the shop."""

    name: str
    books: Books
    imports: Sequence[Site]
    """The sites whose events this one receives."""

    def new_process(self, *services: microos.Service) -> AbstractAsyncContextManager[microos.Node]:
        """Open a client that may do everything, and wait until it is ready."""

    async def show_key(self, bucket: str, key: str) -> str:
        """Return what `microos kv get` shows to an operator."""

    def journal(self) -> Sequence[Entry]:
        """Return the outcomes of the shop's writes."""

    def tracebacks(self) -> list[str]:
        """Return every traceback that the site's processes have logged."""


@runtime_checkable
class BillingSite(Site, Protocol):
    """A site that also runs the Celery application, which needs real processes."""

    async def invoices(self, order_ids: Sequence[str]) -> Mapping[str, str]:
        """Return the result or the error of each order's invoice, if Celery has one."""

    async def celery_status(self) -> Mapping[str, object]:
        """Return what a status page sees, and then purge the messages that the site has parked."""


async def judge(
    sites: Sequence[Site], patience: float, is_known: Callable[[Problem], bool] = lambda _: False
) -> list[Problem]:
    """Return what is wrong with the sites, once the customers have gone home.

    Args:
        patience: Seconds that the sites get to calm down, because retries back off and findings
            linger.
        is_known: Whether a problem is expected to stay, so that waiting for it isn't worthwhile.
    """
    problems = await _wait_for_calm(sites, patience, is_known)
    for site in sites:
        problems += _check_responses(site)
        problems += _check_celery_runs(site)
        if isinstance(site, BillingSite):
            problems += [*_check_reminders(site), *await _check_celery_status(site)]
        problems += await _try_every_feature(site)
        problems += _check_tracebacks(site)
    return problems


# What gets time to come right.


async def _wait_for_calm(
    sites: Sequence[Site], patience: float, is_known: Callable[[Problem], bool]
) -> list[Problem]:
    started = now()
    first_ticks: dict[str, Sequence[str]] = {}
    async with AsyncExitStack() as processes:
        nodes: dict[str, microos.Node] = {}
        records: dict[str, Records] = {}

        async def inspect(site: Site) -> list[Problem]:
            for each in (*site.imports, site):
                if each.name not in nodes:
                    nodes[each.name] = await processes.enter_async_context(each.new_process())
                records[each.name] = await read_records(nodes[each.name])
            node = nodes[site.name]
            await _write_off_lost_tasks(site, node)
            problems = await _findings(site, node)  # The balance asks what `doctor` has shown.
            providers = [(each.books, records[each.name]) for each in site.imports]
            problems += balance(
                site.name, site.books, site.journal(), records[site.name], providers
            )
            problems += _compare_logs(site, records)
            ticks = records[site.name]["ticks"]
            if set(ticks) <= set(first_ticks.setdefault(site.name, ticks)):
                problems.append(Problem(site.name, "schedule stopped", f"after {ticks[:1]}"))
            if isinstance(site, BillingSite):
                problems += await _check_invoices(site, records[site.name])
                if max(_reminders(site, "ran").values(), default=-inf) < started:
                    problems.append(Problem(site.name, "Celery's scheduler stopped", "no reminder"))
            return problems + await _unfinished_work(site, node)

        while True:
            problems: list[Problem] = []
            for site in sites:
                try:
                    problems += await inspect(site)
                except microos.MicroosError as error:
                    problems.append(Problem(site.name, "records unreadable", repr(error)))
            waited = now() - started
            if all(map(is_known, problems)) or waited >= patience:
                return problems
            await asyncio.sleep(max(POLL_INTERVAL, waited / 4))


def _compare_logs(site: Site, records: Mapping[str, Records]) -> Iterator[Problem]:
    """Check that the site has what its providers still have, whatever else they have lost."""
    for provider in site.imports:
        copies = records[site.name][f"ticks of {provider.name}"]
        # A backup needn't hold the events that every group has finished with.
        copies = [*copies, *[tick for each in site.books.losses for tick in each.imported_ticks]]
        if skipped := sorted(set(records[provider.name]["ticks"]) - set(copies)):
            yield Problem(site.name, "skipped events", examples(skipped))


async def _check_invoices(site: BillingSite, records: Records) -> list[Problem]:
    """Check that each order whose customer has got a mail has its invoice too."""
    mailed = [each for each in site.books.requests if each.id in records["mails"]]
    invoices = await site.invoices([each.id for each in mailed])
    differences = {
        "missing invoices": [
            each.id
            for each in mailed
            if each.id not in invoices
            and not site.books.excuses(each, Loss.CHANGES_SINCE_BACKUP, record="invoices")
        ],
        "wrong invoices": [
            f"{each.id}: {text}"
            for each in mailed
            if (text := invoices.get(each.id)) is not None
            and text != f"goods for {each.id}, postage for {each.id}"
            and not _is_lost_task(site, text, each.started, inf)
        ],
    }
    return [Problem(site.name, name, examples(ids)) for name, ids in differences.items() if ids]


def _is_lost_task(site: Site, error: str, since: float, until: float) -> bool:
    """Return whether an error is that of a Celery task whose worker was known to be lost.

    Args:
        since, until: A period that includes the task's life. Every lost task is kept as a failure,
            which has the exact times, so the other traces of its loss can do with rough ones.
    """
    is_lost = "WorkerLostError" in error or "exited or lost its lease" in error
    return is_lost and site.books.overlaps(Loss.RUNNING_TASKS, since, until)


async def _write_off_lost_tasks(site: Site, node: microos.Node) -> None:
    """Delete them as an operator would, so that `doctor` only has other failures to report."""
    if site.books.has_declared(Loss.RUNNING_TASKS):
        offset = now() - time.time()
        for task in await node.tasks.search(state="failed"):
            life = (task.enqueued + offset, task.finished + offset)
            if task.name.startswith("celery.") and _is_lost_task(site, task.error, *life):
                await node.tasks.get(task.id, microos.remote(task.name, returns=Any)).delete()


async def _unfinished_work(site: Site, node: microos.Node) -> list[Problem]:
    problems = []
    for function in ("orders.checkout", "payment.refund", "mail.send"):
        for state in ("scheduled", "queued", "running", "retrying"):
            if tasks := await node.tasks.search(function, state=state):
                details = examples([f"{each.id} is {state}" for each in tasks])
                problems.append(Problem(site.name, "unfinished tasks", details))
    for group in await node.events.groups():
        if group.lag and group.consumers:
            problems.append(Problem(site.name, "unhandled events", f"{group.lag} in {group.name}"))
    return problems


async def _findings(site: Site, node: microos.Node) -> list[Problem]:
    declared = {FINDINGS.get(each.loss) for each in site.books.losses}
    return [
        Problem(site.name, f"doctor reports {finding.check}", finding.problem)
        for finding in await site.books.read_doctor(node)
        if finding.check not in declared
    ]


# What has to be right at the first try.


def _check_celery_runs(site: Site) -> Iterator[Problem]:
    """Check that no message has run twice, unless a restore has brought it back in between."""
    restores = [each for each in site.books.losses if each.loss is Loss.CHANGES_SINCE_BACKUP]
    last_runs: dict[str, float] = {}
    repeated = []
    for entry in site.journal():
        if entry.record == "celery runs":
            message, moment = entry.id.split()
            before, last_runs[message] = last_runs.get(message), float(moment)
            if before is not None and not any(
                before <= each.until and each.since <= float(moment) for each in restores
            ):
                repeated.append(message)
    if repeated:
        yield Problem(site.name, "a Celery task ran twice", examples(repeated))


def _reminders(site: Site, step: str) -> dict[str, float]:
    """Return when each tick of the periodic task was first `due`, or first `ran`, by its ID."""
    times: dict[str, float] = {}
    for entry in site.journal():
        if entry.record == f"reminder {step}":
            id, moment = entry.id.split()
            times.setdefault(id, float(moment))
    return times


def _check_reminders(site: Site) -> Iterator[Problem]:
    """Check that no tick has been sent under two IDs, by two schedulers or by a successor."""
    due, ran = _reminders(site, "due"), _reminders(site, "ran")
    # The tick before may have been slow to get to its send, so only a much shorter gap is a repeat.
    repeated = [
        second
        for first, second in pairwise(id for id in due if id in ran)
        if due[second] - due[first] < REMINDER_INTERVAL / 2
        and not site.books.overlaps(Loss.CHANGES_SINCE_BACKUP, due[first], due[second])
    ]
    if repeated:
        yield Problem(site.name, "a Celery tick was repeated", examples(repeated))


async def _check_celery_status(site: BillingSite) -> list[Problem]:
    expected = {"pongs": 1, "knows invoice": True, "lengths": [PARKED, 0], "purged": PARKED}
    try:
        seen: object = await site.celery_status()
    except microos.MicroosError as error:
        seen = error
    return [] if seen == expected else [Problem(site.name, "Celery's status is wrong", repr(seen))]


def _check_responses(site: Site) -> Iterator[Problem]:
    requests = site.books.requests
    leaks = [
        f"{owner_of(request.id)} saw {seen}"
        for request in requests
        for seen in request.seen
        if owner_of(seen) != owner_of(request.id)
    ]
    if leaks:
        yield Problem(site.name, "saw another's data", examples(leaks))

    undisturbed = [each for each in requests if not site.books.excuses(each, Loss.REQUESTS)]
    failed = [f"{each.endpoint}: {each.error}" for each in undisturbed if each.outcome != "done"]
    if not undisturbed:
        yield Problem(site.name, "no visitors", "all requests were made during a declared outage")
    elif len(failed) > FAILURES_TOLERATED * len(undisturbed):
        details = f"of {len(undisturbed)}, {examples(failed)}"
        yield Problem(site.name, "visitors were turned away", details)


async def _try_every_feature(site: Site) -> list[Problem]:
    """Use each feature once, from a script and from a service that the cluster has never seen."""
    newcomer = _Newcomer(site)
    problems = []

    async def try_out(uses: Sequence[_Use], *services: microos.Service) -> None:
        async with site.new_process(*services) as node:
            for use in uses:
                try:
                    async with asyncio.timeout(newcomer.TIMEOUT):
                        await use(node)
                except (microos.MicroosError, TimeoutError, AssertionError) as error:
                    feature = use.__name__.removeprefix("use_")
                    problems.append(Problem(site.name, f"first use of {feature}", repr(error)))

    try:
        # A script is ready sooner than a service, so it has had less time to learn about others.
        await try_out([newcomer.use_calls])
        await try_out(newcomer.uses(), newcomer.service)
    except microos.MicroosError as error:
        problems.append(Problem(site.name, "no process can start", repr(error)))
    return problems


_Use = Callable[[microos.Node], Awaitable[None]]


class _Newcomer:
    """A new service. Each of its `use_` methods raises an exception unless a feature works."""

    TIMEOUT = 30.0
    """Seconds for each feature."""

    def __init__(self, site: Site) -> None:
        self.service = microos.Service("newcomer")
        self._site = site
        self._books = site.books
        self._greeted = asyncio.Event()

        @self.service.on("newcomer.arrived", group="newcomer", durable=True)
        async def greet(name: str) -> None:
            self._greeted.set()

        @self.service.task
        async def double(number: int) -> int:
            return await microos.current_task().step("double", _double, number)

        self._task = double

    def uses(self) -> list[_Use]:
        return [getattr(self, name) for name in vars(_Newcomer) if name.startswith("use_")]

    async def use_calls(self, node: microos.Node) -> None:
        await node.call(shop.quote, "newcomer")

    async def use_discovery(self, node: microos.Node) -> None:
        assert {each.name for each in shop.SERVICES} <= set(node.discovery.services())

    async def use_accounts(self, node: microos.Node) -> None:
        token = await node.auth.issue(USERS[0], PASSWORD, user=True)
        with acting_as(await node.auth.verify(token.access_token)):
            await node.call(shop.note, "newcomer")

    async def use_buckets(self, node: microos.Node) -> None:
        for name, is_durable in (("newcomer-memory", False), ("newcomer-disk", True)):
            bucket = node.kv.bucket(name, int, durable=is_durable)
            assert await bucket.incr("uses") == 1
            assert await bucket.get("uses") == 1

    async def use_secrets(self, node: microos.Node) -> None:
        # Only the shop's type says that the key is secret, so the cluster has to remember that.
        await node.kv.bucket("gateways").put("card", {"name": "acme", "api_key": "tulip"})
        shown = await self._site.show_key("gateways", "card")
        assert "acme" in shown
        assert "tulip" not in shown, "an operator sees a secret"

    async def use_locks(self, node: microos.Node) -> None:
        holders = 0

        async def hold() -> None:
            nonlocal holders
            async with node.sync.lock(f"points-{USERS[0]}"):
                holders += 1
                await asyncio.sleep(0.5)
                assert holders == 1, "the lock has two holders"
                holders -= 1

        await asyncio.gather(hold(), hold())

    async def use_rules(self, node: microos.Node) -> None:
        try:
            await node.kv.bucket(shop.FORBIDDEN_BUCKET, str).put("key", "value")
        except microos.UnauthorizedError:
            assert node.auth.policy.mode == "enforce", "a write was denied without a policy"
        else:
            assert node.auth.policy.mode != "enforce", "the policy isn't enforced"

    async def use_config(self, node: microos.Node) -> None:
        await node.config.set("newcomer", 1)
        assert node.config.get("newcomer") == 1

    async def use_databases(self, node: microos.Node) -> None:
        table = node.db.table("newcomers", shop.Order, database="shop")
        await table.create("1", shop.Order("1", "newcomer"))
        assert await table.count() == 1

    async def use_tasks(self, node: microos.Node) -> None:
        handle = await node.tasks.enqueue(self._task, 21, id="newcomer")
        assert await handle.result(timeout=self.TIMEOUT) == 42

    async def use_events(self, node: microos.Node) -> None:
        await node.events.topic("newcomer.arrived", str).publish("hello", id="newcomer")
        await self._greeted.wait()

    async def use_retention(self, node: microos.Node) -> None:
        retention = (await node.events.retention()).seconds
        (newest,) = await node.events.search("newcomer.arrived", limit=1, reverse=True)
        # Events are removed in chunks, so one may stay somewhat longer than it has to. The time
        # from a backup to its restore doesn't count.
        age_max = 2 * retention + sum(
            each.until - each.since
            for each in self._books.losses
            if each.loss is Loss.CHANGES_SINCE_BACKUP
        )
        expired = await node.events.search("order.*", until=newest.time - age_max)
        assert not expired, f"{expired[0].id} is {newest.time - expired[0].time:.0f} s old"

    async def use_metrics(self, node: microos.Node) -> None:
        _require_responses(node, (await node.metrics.cluster("pairs_orders")).missing)

    async def use_logs(self, node: microos.Node) -> None:
        _require_responses(node, (await node.logs.read(limit=1)).missing)

    async def use_traces(self, node: microos.Node) -> None:
        with microos.span("newcomer") as span:
            span.keep()
            await node.call(shop.quote, "newcomer")
            trace_id = microos.trace.headers()["traceparent"].split("-")[1]
        trace = await node.traces.read(trace_id)
        assert "pricing.quote" in {each.name for each in trace.spans}


def _require_responses(node: microos.Node, missing: Sequence[str]) -> None:
    dead = {each.name for each in node.members() if each.state is MemberState.DEAD}
    assert dead.issuperset(missing), f"{missing} didn't respond"


async def _double(number: int) -> int:
    return 2 * number


_EXCEPTION = re.compile(r"^(?: *\| )?([\w.]+)(?::|$)", re.MULTILINE)
"""Finds the class of each exception in a traceback, including those in a group."""

_ORDINARY_ERRORS = {
    *("UnavailableError", "NoMemberError", "NoQuorumError", "OverloadedError", "CircuitOpenError"),
    *("RejectedError", "UnauthorizedError", "ConflictError", "LimitError"),
    *("UndeliverableError", "RefundedError", "AccountLockedError"),
    *("UncertainError", "RemoteError", "LeaseLostError", "ConnectionError", "TimeoutError"),
}


def _check_tracebacks(site: Site) -> Iterator[Problem]:
    """Report the platform's own tracebacks, as opposed to those of handlers that met an outage."""
    for traceback in dict.fromkeys(site.tracebacks()):
        is_in_application = f"{Path(__file__).parent.name}/" in traceback
        names = [name.rpartition(".")[2] for name in _EXCEPTION.findall(traceback)]
        is_ordinary = is_in_application and names and names[-1] in _ORDINARY_ERRORS
        if not (is_ordinary or _is_lost_task(site, traceback, -inf, inf)):
            yield Problem(site.name, "traceback", traceback)
