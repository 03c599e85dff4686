"""No node can forward a command that belongs to the leader or to another node."""

import pytest

from microos._base.encoding.codec import encode
from microos._base.types import NodeId, SessionId, Term
from microos.errors import RejectedError, RemoteProtocolError
from microos.raft.composite import SYSTEM
from microos.raft.entry import LogCommand
from microos.raft.messages import ProposeRequest
from microos.raft.sessions import ExpireSessions
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim]


def test_a_leader_only_command_is_rejected_on_both_routes() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        group = cluster[0]._kernel.log.require_member()
        command = encode(LogCommand(SYSTEM, 0, 1, 0, encode(ExpireSessions((SessionId(7),)))))
        epoch = group.state_machines.epoch.to_bytes(4)
        proposal = encode(ProposeRequest(Term(1), (command,)))

        with pytest.raises(RemoteProtocolError, match="reserved"):
            group.consensus.inbox.receive(epoch + proposal, NodeId("a"))
        with pytest.raises(RejectedError, match="reserved"):
            group.decode_forwarded(command, NodeId("a"))

    run_cluster(scenario, 1)


def test_a_forwarded_command_must_be_in_its_senders_session() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster[0].config.set("limit", 1)  # This opens a session.
        group = cluster[0]._kernel.log.require_member()
        session_id, session = next(iter(group.state_machines.sessions().items()))
        command = LogCommand(1, session=session_id, sequence=1, acknowledged=0, body=b"")

        assert group.decode_forwarded(encode(command), session.node_id) == command
        with pytest.raises(RejectedError, match="another node's session"):
            group.decode_forwarded(encode(command), NodeId("a"))

    run_cluster(scenario, 1)
