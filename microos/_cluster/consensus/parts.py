"""The kernel parts that the Raft group depends on in every role."""

from __future__ import annotations

import msgspec

from microos._cluster.consensus.state_machines import StateMachineRegistry
from microos._cluster.denials import DenialLog
from microos._cluster.gateway import ClientGateway
from microos._cluster.local_node import LocalNode
from microos._cluster.membership.directory import MemberDirectory
from microos._cluster.tasks import NodeTasks
from microos._cluster.telemetry import NodeTelemetry
from microos._cluster.transport import NodeTransport
from microos._security.access import Authorizer


class GroupParts(msgspec.Struct, frozen=True):
    """The dependencies that `MemberGroup` and `ClientGroup` have in common."""

    local: LocalNode
    tasks: NodeTasks
    telemetry: NodeTelemetry
    access: Authorizer
    denials: DenialLog
    transport: NodeTransport
    members: MemberDirectory
    state_machines: StateMachineRegistry
    gateway: ClientGateway
