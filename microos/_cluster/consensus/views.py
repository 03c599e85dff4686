"""Computes the part of the replicated state that one untrusted client may read.

Log entries can't simply be filtered, because a state machine that misses commands diverges. Such a
client therefore never applies entries. It receives each machine's `view`, and receives it again
whenever the view changes because of a command, the policy or the client's token.
"""

from __future__ import annotations

from hashlib import sha256

from microos._base.codec import encode
from microos._base.types import Index, NodeId
from microos._cluster.consensus.machines import MachineRegistry
from microos._security.access import Actor, Authorizer, on_behalf_of
from microos.raft.composite import CompositeMachine
from microos.raft.machine import TypedMachine


class ClientViews:
    """Tracks the views that one stream has sent."""

    def __init__(self, registry: MachineRegistry, access: Authorizer) -> None:
        self._access = access
        self._machines = [
            machine
            for machine in registry.all
            if isinstance(machine, TypedMachine) and machine.number not in registry.members_only
        ]
        self._inputs: dict[int, object] = {}
        """What each machine's last view was computed from."""
        self._digests: dict[int, bytes] = {}
        self._urgent: dict[int, bool] = {}

    def is_urgent(self, machines: CompositeMachine, position: Index) -> bool:
        """Return whether a change after `position` must not wait for the client's next batch."""
        changes = machines.changed_at.items()
        return any(index > position and self._urgent.get(number) for number, index in changes)

    def changes(self, machines: CompositeMachine, client: Actor) -> list[bytes]:
        """Return the chunks that bring the client up to date. Cost: O(changed machines' state)."""
        access, views = self._access, {}
        for machine in self._machines:
            number = machine.number
            changes = machines.changed_at.get(number), machine.view_version
            inputs = changes, access.policy, access.mode, client
            if self._inputs.get(number) == inputs:
                continue
            self._inputs[number] = inputs
            self._urgent[number] = machine.is_urgent_for(client.client)
            with on_behalf_of(client):
                view = encode(machine.view(access))
            if (digest := sha256(view).digest()) != self._digests.get(number):
                self._digests[number], views[number] = digest, view
        return machines.view_chunks(NodeId(client.client), views)
