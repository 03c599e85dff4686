"""A node's own access token, when issuing it is slow."""

from contextlib import suppress
from typing import Any

import pytest

from microos.auth._own_token import ServiceToken
from microos.errors import UnavailableError
from tests.support.scenarios.service_accounts import TAKE, denials, run, start
from tests.support.simulator.scenario import Cluster

pytestmark = [pytest.mark.sim]


@pytest.mark.slow
def test_handlers_and_tasks_wait_for_the_first_token(monkeypatch: pytest.MonkeyPatch) -> None:
    issue = ServiceToken._issue

    async def issue_slowly(self: ServiceToken) -> Any:
        await self._clock.sleep_until(self._clock.now() + 0.5)
        return await issue(self)

    monkeypatch.setattr(ServiceToken, "_issue", issue_slowly)

    async def scenario(cluster: Cluster) -> None:
        await start(cluster)
        await cluster.stop(3)
        cluster.start(3)
        taken = 0
        while not taken:
            await cluster.sleep(0.01)
            with suppress(UnavailableError):
                taken = await cluster[0].call(TAKE)

        assert not await denials(cluster)

    run(scenario)
