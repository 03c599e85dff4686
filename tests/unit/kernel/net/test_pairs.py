"""After any sequence of events, two nodes share exactly one link and agree on it."""

import random

import pytest
import trio
from hypothesis import given, settings
from hypothesis import strategies as st
from trio.testing import MockClock

from microos.testing._sim.memory_network import SECOND
from tests.unit.kernel.net.nodes import Node, Simulation


class RandomDelay:
    """Delays every segment by a random time."""

    def __init__(self, seed: int, longest: float) -> None:
        self._random = random.Random(seed)
        self._longest = longest

    def segment(self, sender: str, receiver: str) -> int:
        return round(self._random.random() * self._longest * SECOND)


def assert_one_link(a: Node, b: Node) -> None:
    [link_of_a] = a.open_links
    [link_of_b] = b.open_links
    assert link_of_a.inbound != link_of_b.inbound
    assert (link_of_a.boot, link_of_b.boot) == (b.boot, a.boot)
    assert a.connections == b.connections == 1


@pytest.mark.slow
@pytest.mark.prop
@settings(max_examples=60, deadline=None)
@given(
    seed=st.integers(0, 2**32),
    delay=st.floats(0.0, 0.05),
    starts=st.tuples(st.floats(0.0, 0.1), st.floats(0.0, 0.1)),
    boots=st.permutations([1, 2]),
)
def test_simultaneous_dials_lose_no_frame(
    seed: int, delay: float, starts: tuple[float, float], boots: list[int]
) -> None:
    async def main() -> None:
        async with trio.open_nursery() as nursery:
            sim = Simulation(nursery)
            sim.rules.segment = RandomDelay(seed, delay).segment  # type: ignore[method-assign]
            a, b = await sim.node("a", boots[0]), await sim.node("b", boots[1])

            async def send_all(me: Node, to: Node, start: float) -> None:
                await trio.sleep(start)
                for n in range(20):
                    assert me.send(to, b"%d" % n)
                    await trio.sleep(delay / 5)

            nursery.start_soon(send_all, a, b, starts[0])
            nursery.start_soon(send_all, b, a, starts[1])
            await trio.sleep(6.0)

            assert_one_link(a, b)
            expected = sorted(b"%d" % n for n in range(20))
            assert sorted(a.bodies) == sorted(b.bodies) == expected
            assert len(a.ups) == len(b.ups) == 1
            assert a.losses == b.losses == []
            sim.check()
            nursery.cancel_scope.cancel()

    trio.run(main, clock=MockClock(autojump_threshold=0))


@pytest.mark.slow
@pytest.mark.prop
@settings(max_examples=40, deadline=None)
@given(
    seed=st.integers(0, 2**32),
    delay=st.floats(0.0, 0.05),
    steps=st.lists(
        st.tuples(
            st.sampled_from(["send a", "send b", "cut", "heal", "close", "restart", "dial"]),
            st.floats(0.0, 8.0),
        ),
        max_size=10,
    ),
)
def test_two_nodes_reconnect_after_any_sequence_of_faults(
    seed: int, delay: float, steps: list[tuple[str, float]]
) -> None:
    async def main() -> None:
        async with trio.open_nursery() as nursery:
            sim = Simulation(nursery)
            random_delay = RandomDelay(seed, delay)
            segment_of_rules = sim.rules.segment

            def segment(sender: str, receiver: str) -> int | None:
                is_open = segment_of_rules(sender, receiver) is not None
                return random_delay.segment(sender, receiver) if is_open else None

            sim.rules.segment = segment  # type: ignore[method-assign]
            a, b = await sim.node("a", 5), await sim.node("b", 1)
            for number, (step, pause) in enumerate(steps):
                match step:
                    case "send a":
                        a.send(b)
                    case "send b":
                        b.send(a)
                    case "cut":
                        sim.cut(a, b)
                    case "heal":
                        sim.heal()
                    case "close":
                        for link in a.open_links:
                            link.close("protocol", discard=True)
                    case "dial":
                        nursery.start_soon(a.links.dial, b.address, None, 1.0)
                    case "restart":
                        b.scope.cancel()
                        sim.nodes.remove(b)
                        b = await sim.node("b", number + 10)
                await trio.sleep(pause)
                sim.check()
            sim.heal()
            await trio.sleep(40.0)

            for _ in range(2):  # The first attempt may only detect that the link is broken.
                a.send(b, b"hello")
                b.send(a, b"hello")
                await trio.sleep(20.0)
            assert a.bodies[-1] == b.bodies[-1] == b"hello"
            assert_one_link(a, b)
            sim.check()
            nursery.cancel_scope.cancel()

    trio.run(main, clock=MockClock(autojump_threshold=0))
