"""Tasks that `task.enqueue` submits, without knowing the types of their parameters."""

from functools import partial

import pytest
from pydantic import SecretStr

from microos import Service, Settings
from microos.errors import OverloadedError
from tests.support.simulator.scenario import Cluster, run_cluster


def test_secrets_are_masked_and_problems_are_reported() -> None:
    users = Service("users")

    @users.task
    async def measure(password: SecretStr) -> int:
        return len(password.get_secret_value())

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster.open(1, client=True)  # It has to ask a member whether the function exists.
        await cluster.sleep(1)
        enqueue = partial(cluster.ask, 1, "task.enqueue", name="users.measure")

        good = await enqueue(arguments=["hunter2"])
        bad = await enqueue(arguments={"phrase": "hunter2"})
        await cluster.sleep(1)
        shown = [await cluster.ask(1, "task.show", id=each["id"]) for each in (good, bad)]
        assert shown[0]["result_json"] == "7"
        assert "phrase" in shown[1]["error"]
        assert "hunter2" not in str(shown)

        async def flood() -> None:
            for _ in range(20):
                await enqueue(arguments=["x" * 300_000], delay=3600)

        with pytest.raises(OverloadedError, match="quota"):
            await flood()

    settings = Settings.local(task={"quota": 4 << 20})
    run_cluster(
        scenario, 2, first=1, seeds=1, settings=settings, services=lambda n: [] if n else [users]
    )
