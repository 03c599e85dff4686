"""Registers the features' replicated state machines, and dispatches their events.

Threads: node only.
"""

from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager

from microos._base.concurrency.callbacks import do_nothing
from microos._base.ordered_set import OrderedSet
from microos._base.security.audit import AuditTrail
from microos._kernel.execution.scopes import CancelScopes
from microos._kernel.observability.telemetry import NodeTelemetry
from microos.raft.state_machine import StateMachine


class StateMachineRegistry:
    """The state machines of one node. Features register theirs before the node starts."""

    def __init__(self, telemetry: NodeTelemetry) -> None:
        self._telemetry = telemetry

        self.all: list[StateMachine] = []
        """The state machines, in the order in which they were registered."""
        self.members_only: OrderedSet[int] = OrderedSet()
        """The numbers of the state machines that aren't replicated to clients and observers."""
        self.needed_to_serve: OrderedSet[int] = OrderedSet()
        """The numbers of the state machines whose changes a restart must not forget."""
        self.handlers: dict[int, Callable[[object], None]] = {}
        """Maps each state machine's number to its event handler."""
        self.audit_trails: list[Callable[[], AuditTrail]] = []
        """The trails that `node.auth.audit` includes. Restoring a snapshot replaces a trail."""

        self._on_snapshot: list[Callable[[], Awaitable[None]]] = []
        self._on_timeline_replaced: list[Callable[[], None]] = []
        self._in_timeline = CancelScopes()
        """The open `until_timeline_replaced` blocks."""

        self.timeline = 0
        """How often this node has found that the cluster no longer has what it had applied.

        Session IDs, revisions and event positions can only be compared while this stays the same.
        A new cluster epoch doesn't count, because its numbers exceed all earlier ones.
        """
        self.forked_at = 0
        """The first log position (see `pack_position`) that differs from the previous timeline."""

    def add_audit_trail(self, get_trail: Callable[[], AuditTrail]) -> None:
        """Include a state machine's trail in `node.auth.audit`."""
        self.audit_trails.append(get_trail)

    def register(
        self,
        state_machine: StateMachine,
        on_event: Callable[[object], None] = do_nothing,
        *,
        members_only: bool = False,
    ) -> None:
        """Add a replicated state machine.

        Args:
            on_event: Called with the state machine's events on this node, in log order.
            members_only: If true, the state machine isn't replicated to clients and observers,
                which read it through a `MemberQuery` instead.
        """
        if members_only:
            self.members_only.add(state_machine.number)
        self.all.append(state_machine)
        self.handlers[state_machine.number] = on_event

    def keep_last_known(self, *state_machines: StateMachine) -> None:
        """Make changes survive a restart without a quorum, at the cost of a second write each."""
        self.needed_to_serve.update(each.number for each in state_machines)

    def is_on_every_node(self, state_machine: int) -> bool:
        """Return whether clients and observers have a state machine too. Threads: any."""
        return state_machine in self.handlers and state_machine not in self.members_only

    def on_snapshot(self, save: Callable[[], Awaitable[None]]) -> None:
        """Call `save` before each snapshot, to write the files that the state refers to."""
        self._on_snapshot.append(save)

    def on_timeline_replaced(self, callback: Callable[[], None]) -> None:
        """Call `callback` when this node has loaded the state of a new `timeline`.

        The callback must discard whatever it has derived from the previous state.
        """
        self._on_timeline_replaced.append(callback)

    def until_timeline_replaced(self) -> AbstractContextManager[object]:
        """Cancel the `with` block when this node has loaded the state of a new `timeline`."""
        return self._in_timeline.open()

    def dispatch(self, state_machine: int, event: object) -> None:
        handler = self.handlers.get(state_machine)
        if handler is not None:
            handler(event)
        self._telemetry.publish(event)

    async def save_files(self) -> None:
        for save in self._on_snapshot:
            await save()

    def timeline_replaced(self) -> None:
        self._in_timeline.cancel()
        for callback in self._on_timeline_replaced:
            callback()
