"""How long a slow response excuses an instance's silence."""

from microos.router._balancing.overload import InstanceQueue


def test_silence_is_excused_until_the_next_batch_of_responses_is_due() -> None:
    queue = InstanceQueue()
    queue.completed(sent_at=7.0, now=10.0, others=50)

    assert queue.explains_wait(sent_at=12.0, now=12.5)
    assert not queue.explains_wait(sent_at=13.5, now=14.0)
    assert not queue.explains_wait(sent_at=12.0, now=19.0)


def test_a_slow_response_without_a_queue_excuses_nothing() -> None:
    queue = InstanceQueue()
    queue.completed(sent_at=7.0, now=10.0, others=0)

    assert not queue.explains_wait(sent_at=12.0, now=12.5)


def test_a_queue_may_triple_unless_a_later_call_has_overtaken_this_one() -> None:
    queue = InstanceQueue()
    queue.completed(sent_at=10.0, now=10.3, others=50)

    assert queue.explains_wait(sent_at=10.01, now=11.0)
    assert not queue.explains_wait(sent_at=9.99, now=11.0)
    assert not queue.explains_wait(sent_at=10.31, now=11.3)
