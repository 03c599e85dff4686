"""Ring state machines that share their results, to speed up large simulations.

Applying a ring command is a pure function that takes milliseconds, and with seven members and an
oracle it would run eight times per command. Instead, the first state machine computes each state
and the others reuse it. `tests/unit/ring` and the `node` layer share nothing, so they still test
that the same commands produce the same state.
"""

from collections.abc import Callable
from contextlib import AbstractContextManager
from unittest.mock import patch

from microos._base.types import Revision
from microos._kernel.ownership import state_machine as ring_ownership
from microos._kernel.ownership.state_machine import OwnershipStateMachine
from microos.ring.effects import RingChanged
from microos.ring.epochs import (
    RingCommand,
    RingState,
    RingTransition,
    apply,
    decode_state,
    encode_state,
)
from microos.ring.placement import PlacementCache
from microos.ring.ring import Ring


class Rings:
    """A cache of all ring states in one run, and of the values derived from them."""

    def __init__(self) -> None:
        self._scores = PlacementCache()
        self._applied: dict[tuple[Revision, Revision, RingCommand], RingTransition] = {}
        self._moved: dict[Revision, tuple[RingChanged, bytes]] = {}
        self._states: dict[bytes, RingState] = {}
        self._newest = Ring()

    def apply(self, state: RingState, command: RingCommand, revision: Revision) -> RingTransition:
        """Apply a command, or return the cached result if another member already has.

        Every state in a run comes from this method, so its revision identifies it.
        """
        key = (state.revision, revision, command)
        found = self._applied.get(key)
        if found is None:
            found = self._applied[key] = apply(state, command, revision, self._scores)
        return found

    def moved(self, state: RingState) -> tuple[RingChanged, bytes]:
        """Return the message that announces a state to a store core, and the encoded state."""
        found = self._moved.get(state.revision)
        if found is None:
            ring = self._newest = state.ring(self._newest)
            ring.check()
            found = self._moved[state.revision] = RingChanged(ring), encode_state(state)
            self._states[found[1]] = state
        return found

    def decode_state(self, data: bytes) -> RingState:
        """Return the state that `data` encodes, without decoding it if it is known."""
        state = self._states.get(data)
        return decode_state(data) if state is None else state


class SharingStateMachine(OwnershipStateMachine):
    """The ring state machine of one member.

    `on_change` is called with every new ring.
    """

    def __init__(self, rings: Rings | None = None) -> None:
        super().__init__()
        self._rings = rings or Rings()
        self.on_change: Callable[[RingChanged], None] = _ignore

    @property
    def moved(self) -> RingChanged:
        """The message that announces the current ring to a store core."""
        return self._rings.moved(self.state)[0]

    def _apply(self, state: RingState, command: RingCommand, revision: Revision) -> RingTransition:
        return self._rings.apply(state, command, revision)

    def restore(self, data: bytes) -> None:
        self._set_state(self._rings.decode_state(data) if data else RingState())

    def _set_state(self, state: RingState) -> None:
        moved, frozen = self._rings.moved(state)
        self.state, self.ring = state, moved.ring
        self._encoded = frozen if state.revision else b""
        self.on_change(moved)


def sharing_placement() -> AbstractContextManager[object]:
    """Return a context in which new nodes share one placement table per ring epoch.

    Placement is a pure function of the members, and the most expensive part of forming a cluster.
    """
    cache = PlacementCache()
    return patch.object(ring_ownership, "PlacementCache", lambda: cache)


def _ignore(moved: RingChanged) -> None:
    """Do nothing."""
