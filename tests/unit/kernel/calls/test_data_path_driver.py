"""A data path's driver learns about its peers from the node's thread."""

from math import inf

import pytest

from microos._kernel.calls.incoming import IncomingCall
from microos._kernel.calls.outgoing import Outcome
from microos.errors import UncertainError
from microos.gossip.members import MemberState
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = pytest.mark.sim

ENDPOINT = "microos.echo"


async def echo(call: IncomingCall) -> bytes:
    return call.body


def test_a_call_on_a_data_connection_fails_when_gossip_declares_its_callee_dead() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        caller = cluster[0]._kernel
        callee = cluster[1]._kernel
        callee.calls.serve(ENDPOINT, echo)
        path = caller.paths.loop
        assert path is not None
        calls = path.calls

        # The first call goes through the node's thread, which then dials a data connection.
        await calls.attempt(callee.node_id, ENDPOINT, b"", inf)
        await cluster.wait_until(lambda: calls.peer_for(callee.node_id, ENDPOINT) is not None, 1.0)

        def is_callee_dead() -> bool:
            states = {member.node_id: member.state for member in caller.members.all()}
            return states[callee.node_id] is MemberState.DEAD

        failed: list[Outcome] = []
        kept: list[Outcome] = []
        cluster.pause(1, 60.0)
        calls.post(callee.node_id, ENDPOINT, b"", inf, failed.append)
        calls.post(callee.node_id, ENDPOINT, b"", inf, kept.append, fail_if_peer_dead=False)
        await cluster.wait_until(is_callee_dead, 30.0)
        await cluster.sleep(0.01)

        assert [type(outcome) for outcome in failed] == [UncertainError]
        assert "failed before responding" in str(failed[0])
        assert kept == []

    run_cluster(scenario, 3, data_paths=True)
