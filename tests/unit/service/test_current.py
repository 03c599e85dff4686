"""The current node and the current call."""

import time
from math import inf

import pytest

from microos._kernel.execution.current_node import current_node
from microos._kernel.execution.handle import current_deadline
from microos.service._current import Call, call_context, current_call
from tests.unit.service.nodes import open_now

CALL = Call("a", 7.0, {}, 1, "orders.place")


def test_current_node_raises_if_no_node_is_open() -> None:
    with pytest.raises(RuntimeError) as caught:
        current_node()

    assert str(caught.value) == (
        "no node is open in this process; open one with microos.open, microos.aio.open or "
        "microos.blocking.open, or create exactly one with microos.blocking.lazy"
    )


def test_current_node_raises_if_several_nodes_are_open() -> None:
    with open_now("one", "two"), pytest.raises(RuntimeError) as caught:
        current_node()

    assert str(caught.value) == (
        "multiple nodes are open in this process; pass the node explicitly"
    )


def test_closing_one_node_keeps_the_other_open() -> None:
    with open_now("one"):
        with open_now("two"):
            pass
        with open_now("one"):
            assert current_node() == "one"

        # It is registered once despite being opened twice, so the first `closed` removes it.
        with pytest.raises(RuntimeError):
            current_node()


def test_the_node_of_the_running_handler_is_current() -> None:
    with open_now("one", "two"), call_context("two", CALL, time.monotonic):
        assert current_node() == "two"


def test_the_end_of_a_nested_call_restores_the_outer_one() -> None:
    with call_context("one", CALL, time.monotonic):
        outer = current_deadline.get()
        with call_context("two", Call("b", 3.0, {}, 2, "payments.charge"), time.monotonic):
            inner = current_deadline.get()
            assert inner is not None
            assert (current_node(), current_call().caller, inner.deadline) == ("two", "b", 3.0)
        assert (current_node(), current_call(), current_deadline.get()) == ("one", CALL, outer)
        assert outer is not None
        assert outer.deadline == 7.0

    assert current_deadline.get() is None
    assert inner.deadline == inf  # A task started by the handler may outlive it.


def test_current_call_raises_outside_a_handler() -> None:
    with pytest.raises(RuntimeError, match="no current call outside a handler"):
        current_call()


def test_a_call_is_immutable() -> None:
    with pytest.raises(AttributeError):
        CALL.caller = "b"  # type: ignore[misc]
