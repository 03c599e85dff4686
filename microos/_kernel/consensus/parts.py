"""The kernel parts that the Raft group depends on in every role."""

import msgspec

from microos._kernel.consensus.state_machines import StateMachineRegistry
from microos._kernel.local.local_node import LocalNode
from microos._kernel.local.tasks import NodeTasks
from microos._kernel.membership.directory import MemberDirectory
from microos._kernel.membership.starvation import StarvationDetector
from microos._kernel.observability.telemetry import NodeTelemetry
from microos._kernel.transport.node_transport import NodeTransport


class GroupParts(msgspec.Struct, frozen=True):
    """The dependencies that `MemberGroup` and `ClientGroup` have in common."""

    local: LocalNode
    tasks: NodeTasks
    telemetry: NodeTelemetry
    transport: NodeTransport
    members: MemberDirectory
    state_machines: StateMachineRegistry
    starvation: StarvationDetector
