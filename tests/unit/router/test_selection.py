from typing import Any

import pytest

import microos
from microos.errors import NoMemberError
from microos.service._service import Service
from tests.support.scenarios.work import names
from tests.support.simulator.scenario import Cluster, run_cluster

WHERE = microos.remote("shop.where", returns=str)


def shop(number: int) -> tuple[Service, ...]:
    if number == 0:
        return ()
    service = Service("shop", version=f"{number // 3 + 1}.0", labels={"tier": "ab"[number % 2]})

    @service.rpc
    async def where() -> str:
        return f"n{number}"

    return (service,)


@pytest.mark.slow
@pytest.mark.sim
def test_calls_go_to_the_selected_instances_only() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        node = cluster[0]
        await cluster.wait_until(lambda: len(names(cluster, 0, "shop")) == 4, 5.0)

        async def found(**selected: Any) -> set[str]:
            call: Any = node.call
            return {await call(WHERE, **selected) for _ in range(30)}

        assert await found() == {"n1", "n2", "n3", "n4"}
        assert await found(node="n3") == {"n3"}
        assert await found(node=cluster[2].id) == {"n2"}
        assert await found(version="2.0") == {"n3", "n4"}
        assert await found(labels={"tier": "b"}) == {"n1", "n3"}
        assert await found(version="2.0", labels={"tier": "b"}) == {"n3"}
        with pytest.raises(
            NoMemberError, match=r"'shop.where' has no instance of version '3'; available"
        ):
            await node.call(WHERE, version="3")
        found_on = r"available instances: 'n1' \(version '1.0', tier=b\)"
        with pytest.raises(NoMemberError, match=f"on node 'n9'; {found_on}"):
            await node.call(WHERE, node="n9")
        with pytest.raises(TypeError, match="node must be a str, got int 3"):
            await found(node=3)
        cluster.crash(3)
        with pytest.raises(microos.MicroosError, match="n3"):
            await node.call(WHERE, node="n3", timeout=1.0)

    run_cluster(scenario, 5, services=shop)
