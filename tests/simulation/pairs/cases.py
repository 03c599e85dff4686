"""Takes the shop through some circumstances, and chooses those of each case."""

import asyncio
from collections.abc import Callable, Collection
from contextlib import ExitStack
from functools import cache
from itertools import combinations, cycle
from random import Random
from unittest.mock import patch

import microos.testing
from microos._base.failures.exceptions import leaves_of
from microos.db._backends.backend import BUILTIN_BACKENDS
from tests.simulation.pairs.circumstances import (
    EVENTS,
    EXCLUDED_PAIRS,
    MONTH,
    OLD_LIMITS,
    SETTINGS,
    SETUPS,
    TOPOLOGIES,
    World,
)
from tests.simulation.pairs.sites import RECOVERY, OperatorError, Site, release
from tests.support.pairs.balance import Problem
from tests.support.pairs.books import ENDPOINTS
from tests.support.pairs.journal import SIMULATED
from tests.support.pairs.judge import judge
from tests.support.pairs.outside import MAIL_SERVERS, PROVIDERS
from tests.support.pairs.shop import REMINDER_DELAY
from tests.support.shared_database import SERVERS

VISITOR_INTERVAL = 0.6
"""The mean number of seconds between a site's visitors."""

PATIENCE = 900.0
"""Seconds that the books get to balance, which is longer than any finding lingers."""


def _pairs(names: Collection[str]) -> set[frozenset[str]]:
    return set(map(frozenset, combinations(names, 2)))


def _event_groups() -> list[tuple[str, ...]]:
    """Return groups of three events, among which each pair of events occurs.

    A third event makes a case half as long again, but lets it cover three pairs instead of one.
    """

    # The greedy search takes each time the group with the most new pairs. Its result depends on
    # the order of the candidates, so we keep the best of a few.
    def search(attempt: int) -> list[tuple[str, ...]]:
        candidates = {each: _pairs(each) for each in combinations(EVENTS, 3)}
        order = Random(attempt).sample(list(candidates), len(candidates))
        uncovered = _pairs(EVENTS)
        groups: list[tuple[str, ...]] = []
        for new_pairs in (3, 2, 1):
            for group in order:
                if len(candidates[group] & uncovered) >= new_pairs:
                    groups.append(group)
                    uncovered -= candidates[group]
        return groups

    shortest = min([search(attempt) for attempt in range(5)], key=len)
    return sorted(shortest)


EVENT_GROUPS = _event_groups()


@cache
def cases_for(seed: int) -> dict[tuple[str, ...], list[str]]:
    """Return each group of events with its setups, so that every two circumstances meet.

    Which setups a given group meets changes from night to night.
    """
    # Most setups are expensive, and `backups_with_events` replaces a default, so a case gets as few
    # as will do.
    setups = [
        [topology, *others]
        for topology in TOPOLOGIES
        for number in range(3)
        for others in combinations(SETUPS, number)
    ]
    excluded = set(map(frozenset, EXCLUDED_PAIRS))
    wanted = _pairs([*TOPOLOGIES, *SETUPS, *EVENTS]) - _pairs(TOPOLOGIES) - excluded

    # This search is greedy too, and starts again if it has missed a pair.
    random = Random(seed)
    for _ in range(100):
        uncovered = set(wanted)
        cases = {}
        for events in random.sample(EVENT_GROUPS, len(EVENT_GROUPS)):
            candidates = [[*row, *events] for row in random.sample(setups, len(setups))]
            possible = [each for each in candidates if not _pairs(each) & excluded]
            cases[events] = max(
                possible, key=lambda each: (len(_pairs(each) & uncovered), -len(each))
            )
            uncovered -= _pairs(cases[events])
        if not uncovered:
            return cases
    raise AssertionError(f"no case combines {sorted(map(sorted, uncovered))}")


def with_topology(case: Collection[str]) -> list[str]:
    """Return the circumstances of a case, including the default topology."""
    return [*case] if set(case) & set(TOPOLOGIES) else ["three_machines", *case]


def replay_command(case: Collection[str], seed: int) -> str:
    return f'make pairs CASE="{" ".join(case)}" SEED={seed}'


def run(
    case: Collection[str],
    seed: int,
    *,
    patience: float = PATIENCE,
    is_known: Callable[[Problem], bool] = lambda _: False,
) -> list[Problem]:
    """Return what the judge finds after some circumstances. The default is three machines."""
    if unknown := set(case) - {*TOPOLOGIES, *SETUPS, *EVENTS}:
        raise ValueError(f"{sorted(unknown)} are not among {[*TOPOLOGIES, *SETUPS, *EVENTS]}")
    for pair, reason in EXCLUDED_PAIRS.items():
        if set(pair) <= set(case):
            raise ValueError(f"{' with '.join(pair)} makes no sense: {reason}")

    members = 1 if "one_machine" in case else 3
    layouts = {"eu": (members,) if "daemons" in case else (members, *release(1).SERVICES)}
    if "peered" in case:
        layouts["us"] = (1, *release(1).SERVICES)
    # These are the presets that real nodes choose.
    settings = microos.Settings.local() if members == 1 else microos.Settings.lan()
    for name, changes in SETTINGS.items():
        if name in case:
            settings = settings.replace(**changes)
    problems: list[Problem] = []

    @microos.testing.clusters(
        layouts, seed=seed, settings=settings, timeout=3 * MONTH, schedules=True, backend="asyncio"
    )
    async def scenario(clusters: microos.testing.Clusters) -> None:
        try:
            async with asyncio.TaskGroup() as tasks:
                sites = [
                    Site(name, clusters[name], tasks, seed, layouts[name][0]) for name in layouts
                ]
                world = World(clusters, sites)
                await _set_up(world, case)
                await _do_business(world, [name for name in EVENTS if name in case], seed)
                problems.extend(await judge(sites, patience, is_known))
        except* OperatorError as errors:
            problems.append(Problem("eu", "the operator is stuck", str(leaves_of(errors)[0])))

    with ExitStack() as patches:
        backends = {"shared": "tests.support.shared_database:Connection"}
        patches.enter_context(patch.dict(BUILTIN_BACKENDS, backends))
        patches.enter_context(patch.dict(SERVERS, clear=True))
        patches.enter_context(patch.dict(PROVIDERS, clear=True))
        patches.enter_context(patch.dict(MAIL_SERVERS, clear=True))
        patches.callback(SIMULATED.clear)
        for name, value in OLD_LIMITS.items() if "old" in case else ():
            patches.enter_context(patch(name, value))
        scenario()
    return problems


async def _set_up(world: World, case: Collection[str]) -> None:
    if "daemons" in case:
        for _ in range(2):
            world.eu.add_client(*release(1).SERVICES)
    for site in world.sites:
        await site.ready()
        await site.sign_up_users()
    for name, setup in SETUPS.items():
        if name in case:
            await setup(world)


async def _do_business(world: World, events: list[str], seed: int) -> None:
    """Let customers shop before, during and after the events."""
    random = Random(f"{seed}/{events}")
    random.shuffle(events)
    is_open = True

    async def shop_at(site: Site) -> None:
        async with asyncio.TaskGroup() as visitors:
            for endpoint in cycle(ENDPOINTS):
                await site.awake()
                if not is_open:
                    return
                visitors.create_task(site.customers.visit(endpoint))
                await asyncio.sleep(site.random.uniform(0.5, 1.5) * VISITOR_INTERVAL)

    async with asyncio.TaskGroup() as business:
        for site in world.sites:
            business.create_task(shop_at(site))
        await asyncio.sleep(REMINDER_DELAY + 5.0)  # By then, the first orders are complete.

        async with asyncio.TaskGroup() as running:
            for name in events:
                happening = running.create_task(EVENTS[name](world))
                # The next one starts after it, or at some point while it lasts.
                overlap = random.choice([None, random.uniform(0, 3), random.uniform(0, 20)])
                await asyncio.wait([happening], timeout=overlap)

        await asyncio.sleep(RECOVERY + 10.0)
        is_open = False
