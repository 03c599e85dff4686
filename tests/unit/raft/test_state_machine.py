"""`TypedStateMachine`: the only place that converts typed commands to and from log bytes."""

import msgspec
import pytest

from microos._base.encoding.codec import encode
from microos._base.types import Index, SessionId, Term
from microos.errors import LimitError, RejectedError, RemoteProtocolError
from microos.raft.entry import CommandStamp
from microos.raft.state_machine import CommandOutcome, TypedStateMachine


class Add(msgspec.Struct, array_like=True, tag=1):
    amount: int


class Total(msgspec.Struct, array_like=True, tag=1):
    value: int = 0


class Counter(TypedStateMachine[Add, Total, Total]):
    number = 99
    name = "counter"
    total = 0

    def execute(
        self, command: Add, session: SessionId, stamp: CommandStamp, events: list[object]
    ) -> Total:
        events.append("attempted")
        if self.total + command.amount > 10:
            raise LimitError("the counter is full", reason="count")
        self.total += command.amount
        return Total(self.total)

    def dump(self) -> Total:
        return Total(self.total)

    def load(self, state: Total) -> None:
        self.total = state.value

    def check(self) -> None: ...


def apply(state_machine: Counter, command: bytes) -> CommandOutcome:
    return state_machine.apply(SessionId(1), command, CommandStamp(1, Index(1), Term(1), 0))


def test_the_submitter_receives_the_result() -> None:
    assert Counter.unwrap(apply(Counter(), encode(Add(3))).result) == Total(3)


def test_the_submitter_raises_the_error_with_which_the_state_machine_rejects_a_command() -> None:
    outcome = apply(Counter(), encode(Add(11)))

    with pytest.raises(LimitError, match=r"^the counter is full$") as caught:
        Counter.unwrap(outcome.result)
    assert caught.value.reason == "count"
    assert outcome.events == ("attempted",)


@pytest.mark.parametrize("command", [b"", b"\xc1", encode([1, "three"]), encode([2, 3])])
def test_a_malformed_command_is_rejected_without_being_executed(command: bytes) -> None:
    outcome = apply(Counter(), command)

    with pytest.raises(RejectedError, match="counter: the command cannot be decoded"):
        Counter.unwrap(outcome.result)
    assert outcome.events == ()


def test_a_snapshot_restores_the_state_and_an_empty_one_resets_it() -> None:
    original, restored = Counter(), Counter()
    apply(original, encode(Add(3)))

    restored.restore(original.snapshot())
    assert restored.total == 3
    with pytest.raises(RemoteProtocolError):
        restored.restore(b"\xc1")
    restored.restore(b"")
    assert restored.total == 0
