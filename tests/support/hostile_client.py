"""An untrusted client whose own authorization checks have been removed."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Any

import pytest
from tests.support.scenarios.admission import SETTINGS, form_cluster
from tests.support.scenarios.untrusted_clients import join_client

from microos import Node
from microos._base.security.access import Authorizer
from microos.errors import UnauthorizedError
from microos.service import Service
from tests.support import attacker
from tests.support.simulator.scenario import Cluster, run_cluster

Scenario = Callable[[Cluster, Node, Node], Awaitable[None]]


def run(scenario: Scenario, allowed: Sequence[str], *services: Service) -> None:
    """Run a scenario in which only `orders` and the members may access the `allowed` resources."""
    named = {name: Service(name) for name in ("orders", "intruder")}
    named |= {service.name: service for service in services}

    async def main(cluster: Cluster) -> None:
        await form_cluster(cluster, 1, 2)
        await cluster.wait_until(lambda: len(cluster[0].statistics().voters) == 3, 30.0)
        policy = cluster[0].auth.policy
        await cluster[0].auth.accounts.create("admin", scopes=["microos:admin"])
        await policy.allow("*/*", scope="")
        await policy.deny("*/*", scope="", source="orders", priority=1)
        await policy.deny("*/*", scope="", source="intruder", priority=1)
        for resource in allowed:
            await policy.allow(resource, scope="", source="orders", priority=2)
        await policy.set_mode("enforce")
        for number, name in enumerate(named, 3):
            await join_client(cluster, number, name)
            attacker.remove_checks(cluster[number])
        await cluster.sleep(1.0)
        await scenario(cluster, cluster[3], cluster[4])

    run_cluster(
        main,
        5,
        settings=SETTINGS,
        services=lambda number: [*named.values()][number - 3 : number - 2] * (number >= 3),
        first=0,
        platform_events=True,
    )


async def denied(*attempts: Awaitable[Any]) -> None:
    for attempt in attempts:
        with pytest.raises(UnauthorizedError):
            await attempt


async def grant(member: Node, client: Node, *scopes: str) -> None:
    """Give a client the token of a new account."""
    secret = await member.auth.accounts.create("granted", scopes=scopes)
    token = await member.auth.issue("granted", secret)
    await attacker.use_account(client, await member.auth.verify(token.access_token))
    await client._kernel.log.barrier(timeout=5.0)


def is_for_members(state_machine: Any, command: Any, access: Authorizer) -> bool:
    """Return whether a type of command is denied to every client, whatever it contains."""
    try:
        state_machine.authorize(command(*[None] * len(command.__struct_fields__)), access)
    except Exception as error:
        return "only members may submit it" in str(error)
    return False
