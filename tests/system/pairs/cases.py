"""Takes the shop through some circumstances on real processes, and chooses those of each case."""

import asyncio
import shutil
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import ExitStack
from functools import cache
from itertools import combinations, cycle, product
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory

from tests.support.pairs.balance import Problem
from tests.support.pairs.books import ENDPOINTS, Loss, now
from tests.support.pairs.judge import judge
from tests.system.pairs import mail
from tests.system.pairs.circumstances import DATABASES, ENGINES, EVENTS, EXCLUDED_PAIRS, Engine
from tests.system.pairs.sites import ROOT, SERVERS, OperatorError, Site

VISITOR_INTERVAL = 0.4
"""The mean number of seconds between visitors."""

PROVIDER_LATENCY = 0.8
"""Seconds for each request to the card provider, so that a spike needs little CPU time."""

PATIENCE = 180.0
"""Seconds that the books get to balance. Retries back off for a minute, and findings linger."""

CASE_TIMEOUT = 600.0
"""Seconds after which a case that hangs is ended."""

BUSY_MACHINE = ("doctor reports cpu_starved", "doctor reports slow_disk")
"""The symptoms that describe the machine that runs the test, rather than the site."""


@cache
def covering_array() -> list[list[str]]:
    """Return cases of up to three events, among which each pair of circumstances occurs."""
    candidates = {
        (*setups, *events): set(combinations((*setups, *events), 2))
        for setups in product(SERVERS, ENGINES, DATABASES)
        for count in (1, 2, 3)
        for events in combinations(EVENTS, count)
    }
    possible = {
        case: pairs for case, pairs in candidates.items() if pairs.isdisjoint(EXCLUDED_PAIRS)
    }
    uncovered = set().union(*possible.values())
    cases = []
    while uncovered:  # Take each time the shortest case with the most new pairs.
        best = max(possible, key=lambda case: (len(possible[case] & uncovered), -len(case)))
        cases.append(list(best))
        uncovered -= possible[best]
    return cases


def replay_command(case: Sequence[str], seed: int, *, in_order: bool = False) -> str:
    command = f".venv/bin/python -m tests.system.pairs {' '.join(case)} --seed {seed}"
    return f"{command} --in-order" if in_order else command


def run(
    case: Sequence[str],
    seed: int,
    is_known: Callable[[Problem], bool] = lambda _: False,
    *,
    in_order: bool = False,
) -> list[Problem]:
    """Return what is wrong after some circumstances, and leave the log in `build/pairs`.

    Args:
        case: The defaults are gunicorn, the embedded engines and SQLite.
        in_order: Start the events as they are listed, a second apart, whatever the seed.
    """
    names = [*SERVERS, *ENGINES, *DATABASES, *EVENTS]
    if unknown := set(case) - set(names):
        raise ValueError(f"{sorted(unknown)} are not among {names}")

    def chosen(among: Collection[str]) -> str:
        return next(name for name in (*case, *among) if name in among)

    events = [name for name in case if name in EVENTS]
    schedule = [(name, 1.0) for name in events] if in_order else _draw_schedule(events, seed)

    with ExitStack() as stack:
        folder = Path(stack.enter_context(TemporaryDirectory(prefix="microos-site-")))
        engine = ENGINES[chosen(ENGINES)](stack)
        database = DATABASES[chosen(DATABASES)](stack, folder)
        _migrate(database)
        variables = {"SHOP_DATABASE": database, "SHOP_PROVIDER_LATENCY": str(PROVIDER_LATENCY)}
        site = Site(folder, chosen(SERVERS), variables | engine.variables, seed)
        (ROOT / "build/pairs").mkdir(parents=True, exist_ok=True)
        stack.callback(shutil.copy, folder / "log", ROOT / f"build/pairs/{'-'.join(case)}.log")
        return asyncio.run(_run(site, engine, schedule, is_known))


def _draw_schedule(events: Sequence[str], seed: int) -> list[tuple[str, float | None]]:
    """Return each event with the seconds until the next one starts, or None for "after it"."""
    random = Random(f"{seed}/{sorted(events)}")
    return [
        (name, random.choice([None, random.uniform(0, 3), random.uniform(0, 15)]))
        for name in random.sample(sorted(events), len(events))
    ]


def _migrate(url: str) -> None:
    database = mail.create_engine(url)
    mail.metadata.create_all(database)
    database.dispose()


async def _run(
    site: Site,
    engine: Engine,
    schedule: Iterable[tuple[str, float | None]],
    is_known: Callable[[Problem], bool],
) -> list[Problem]:
    problems: list[Problem] = []
    try:
        async with site.running(), asyncio.timeout(CASE_TIMEOUT):
            await site.start_newsletter()
            await _do_business(site, engine, schedule)
            await site.finish_newsletter()
            site.note("the judge arrives")
            problems = await judge(
                [site], PATIENCE, lambda each: each.symptom in BUSY_MACHINE or is_known(each)
            )
    except* OperatorError as errors:
        error: BaseException = errors
        while isinstance(error, BaseExceptionGroup):
            error = error.exceptions[0]
        problems = [Problem(site.name, "the operator is stuck", str(error))]
    return [each for each in (*site.incidents, *problems) if each.symptom not in BUSY_MACHINE]


async def _do_business(
    site: Site, engine: Engine, schedule: Iterable[tuple[str, float | None]]
) -> None:
    """Let customers shop before, during and after the events."""
    is_open = True

    async def shop() -> None:
        async with asyncio.TaskGroup() as visitors:
            for endpoint in cycle(ENDPOINTS):
                if not is_open:
                    return
                visitors.create_task(site.customers.visit(endpoint))
                await asyncio.sleep(site.random.uniform(0.5, 1.5) * VISITOR_INTERVAL)

    async def happen(name: str) -> None:
        site.note(f"{name} begins")
        await EVENTS[name](site, engine)
        site.note(f"{name} ends")

    async with asyncio.TaskGroup() as business:
        business.create_task(shop())
        await asyncio.sleep(3.0)
        async with asyncio.TaskGroup() as running:
            for name, overlap in schedule:
                await asyncio.wait([running.create_task(happen(name))], timeout=overlap)

        # Stay open until some visitors have come who must be served.
        outages = [each.until for each in site.books.losses if each.loss is Loss.REQUESTS]
        await asyncio.sleep(max([now(), *outages]) - now() + 4.0)
        is_open = False
