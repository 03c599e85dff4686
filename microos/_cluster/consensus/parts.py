"""The parts of the kernel on which the Raft group runs, in every role."""

from __future__ import annotations

import msgspec

from microos._cluster.access_control import AccessControl
from microos._cluster.consensus.machines import MachineRegistry
from microos._cluster.consensus.session_expiry import LogAccess
from microos._cluster.consensus.sessions import Sessions
from microos._cluster.local_node import LocalNode
from microos._cluster.membership.directory import MemberDirectory
from microos._cluster.telemetry import NodeTelemetry
from microos._cluster.transport import NodeTransport
from microos.raft.composite import Machines


class GroupParts(msgspec.Struct, frozen=True):
    """What `Group` and `ClientGroup` are built from each time this node's role changes."""

    local: LocalNode
    telemetry: NodeTelemetry
    access_control: AccessControl
    transport: NodeTransport
    members: MemberDirectory
    machines: MachineRegistry

    def create_sessions(self, log: LogAccess, machines: Machines) -> Sessions:
        return Sessions(
            runtime=self.local.runtime,
            settings=self.local.settings.raft,
            consensus=log,
            machines=machines,
            node=self.local.node_id,
            boot=self.local.boot,
            send=self.transport.links.send,
            attempt=self.transport.calls.attempt,
            with_log=self.members.with_log,
        )
