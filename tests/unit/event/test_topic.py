import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from microos.event._messages.pattern_index import PatternIndex
from microos.event._topic import check_patterns, check_topic, topic_matches

words = st.lists(st.sampled_from("ab"), min_size=1, max_size=5)
patterns = st.lists(st.sampled_from(["a", "b", "*", "**"]), min_size=1, max_size=5)


@pytest.mark.prop
@given(pattern=patterns, topic=words)
def test_patterns_agree_with_regular_expressions(pattern: list[str], topic: list[str]) -> None:
    parts = {"*": r"\.[^.]+", "**": r"(\.[^.]+)*"}
    expression = "".join(parts.get(word, rf"\.{word}") for word in pattern)

    found = topic_matches(".".join(pattern), ".".join(topic))

    assert found == bool(re.fullmatch(expression, "." + ".".join(topic)))


@pytest.mark.prop
@given(kept=st.lists(patterns, max_size=8), removed=st.lists(patterns, max_size=4), topic=words)
def test_index_finds_exactly_the_matching_patterns(
    kept: list[list[str]], removed: list[list[str]], topic: list[str]
) -> None:
    index = PatternIndex[int]()
    texts = dict(enumerate(".".join(pattern) for pattern in kept + removed))
    for key, text in texts.items():
        index.add(text, key)
    for key in range(len(kept), len(texts)):
        index.remove(texts.pop(key), key)

    for name in (".".join(topic), ".".join([*topic, "dlq"])):
        assert sorted(index.match(name)) == [k for k in texts if topic_matches(texts[k], name)]


def test_platform_events_and_dead_letters_are_selected_only_by_name() -> None:
    assert not topic_matches("**", "microos.member.dead")
    assert topic_matches("microos.**", "microos.member.dead")
    assert not topic_matches("order.**", "order.placed.dlq")
    assert topic_matches("order.*.dlq", "order.placed.dlq")


@pytest.mark.parametrize("topic", ["", "a..b", ".a", "a.", "a.*", "x" * 257])
def test_invalid_topic_is_rejected(topic: str) -> None:
    with pytest.raises(
        ValueError, match=r"topic must be a dot-separated name|only allowed in subscriptions"
    ):
        check_topic(topic)


@pytest.mark.parametrize("pattern", ["", "a..b", "a*", "a.***", "x" * 257])
def test_invalid_pattern_is_rejected(pattern: str) -> None:
    with pytest.raises(ValueError, match=r"a dot-separated name|must occupy an entire segment"):
        check_patterns([pattern])


def test_topic_must_be_a_string() -> None:
    with pytest.raises(TypeError, match="topic must be a str, got int 5"):
        check_topic(5)  # type: ignore[arg-type]
