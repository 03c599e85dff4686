import pytest
from hypothesis import given
from hypothesis import strategies as st

from microos._base import limits
from microos._kernel.net.send_queue import FrameQueue


@pytest.mark.prop
@given(
    puts=st.lists(st.tuples(st.binary(min_size=1, max_size=60), st.booleans()), max_size=60),
    size_max=st.integers(1, 200),
)
def test_frames_leave_in_order_urgent_first(puts: list[tuple[bytes, bool]], size_max: int) -> None:
    send_queue = FrameQueue()
    for frame, urgent in puts:
        assert send_queue.put([frame], urgent=urgent)
        send_queue.check()

    out: list[bytes] = []
    while taken := send_queue.take(size_max):
        assert len(taken) == 1 or sum(map(len, taken)) <= size_max
        send_queue.check()
        out += taken

    assert out == [f for f, urgent in puts if urgent] + [f for f, urgent in puts if not urgent]
    assert len(send_queue) == send_queue.size_bytes == send_queue.drops == 0


def test_send_queue_is_limited_in_bytes() -> None:
    send_queue = FrameQueue()
    frame = b"x" * limits.MIB

    taken = sum(send_queue.put([frame], urgent=True) for _ in range(20))

    assert taken == limits.LINK_QUEUE_BYTES // limits.MIB
    assert send_queue.drops == 20 - taken
    send_queue.check()


def test_clear_counts_drops() -> None:
    send_queue = FrameQueue()
    for _ in range(limits.LINK_QUEUE_FRAMES + 5):
        send_queue.put([b"x"], urgent=False)

    send_queue.clear()

    assert send_queue.drops == limits.LINK_QUEUE_FRAMES + 5
    send_queue.check()


def test_bulk_frames_leave_last() -> None:
    send_queue = FrameQueue()
    send_queue.put([b"piece"], bulk=True)
    send_queue.put([b"call"])
    send_queue.put([b"append"], urgent=True)

    assert send_queue.take(100) == [b"append", b"call", b"piece"]
    send_queue.check()
