"""Traffic splits between versions: exact and sticky shares, and calls that select instances."""

import random

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from microos.discovery._instance import Instance
from microos.errors import NoMemberError
from microos.router._policy import Policy
from microos.router._selection import ANY, InstanceSelector
from microos.router._services.endpoint import RoutedEndpoint
from microos.router._services.explain import rank
from microos.router._services.service import RoutedService
from microos.router._splits.split import TrafficSplit
from tests.unit.router.model import instance

KEYS = [f"user-{number}" for number in range(10_000)]


def endpoint_with(*versions: str, seed: int = 0) -> RoutedEndpoint:
    """Return the routing state of an endpoint with one instance of each version."""
    generator = random.Random(seed)
    service = RoutedService("shop", "me", generator)
    service.sync(
        [
            Instance("shop", version, found.node, found.name, "127.0.0.1:1", {}, (), "alive")
            for version, found in zip(versions, map(instance, range(len(versions))), strict=True)
        ],
        callers=1,
    )
    endpoint = RoutedEndpoint("shop.buy", service, Policy(), generator, lambda _: None)
    service.endpoints["shop.buy"] = endpoint
    return endpoint


def keys_of(share: float, version: str = "2") -> set[str]:
    """Return the keys whose calls go to a version with this share."""
    split = TrafficSplit("shop", {version: share})
    return {k for k in KEYS if split.choose(k, random.Random(0)).version == version}


@pytest.mark.slow
def test_a_version_gets_its_exact_share_and_keeps_its_keys() -> None:
    found = {percent: keys_of(percent / 100) for percent in (0, 1, 50, 60, 99, 100)}

    for percent, keys in found.items():
        assert abs(len(keys) / len(KEYS) - percent / 100) <= (0.015 if 0 < percent < 100 else 0)
    assert found[1] < found[50] < found[60] < found[99]
    assert 0.085 <= len(found[60] - found[50]) / len(KEYS) <= 0.115
    # All nodes agree, even across restarts, as long as they have the same secret.
    assert [number for number in range(8) if KEYS[number] in found[50]] == [0, 1, 2, 5, 7]
    plain = TrafficSplit("shop", {"2": 0.5})
    generator = random.Random(1)
    assert 4850 <= sum(plain.choose(None, generator).version == "2" for _ in KEYS) <= 5150


@pytest.mark.slow
@given(
    st.lists(
        st.builds(
            InstanceSelector,
            version=st.sampled_from([None, "1", "2", "9"]),
            without=st.sampled_from([(), (InstanceSelector(version="1"),), (ANY,)]),
            fallback=st.sampled_from([None, ANY]),
        ),
        max_size=8,
    )
)
def test_a_call_that_selects_instances_leaves_those_of_other_calls_unchanged(
    selections: list[InstanceSelector],
) -> None:
    endpoint = endpoint_with("1", "2", "2", "3")
    before, calls = endpoint.candidates, 0

    for selection in selections:
        try:
            found = endpoint.choose(0.0, selector=selection, tried={}, declined={})
        except NoMemberError:
            assert selection.fallback is None
            continue
        assert found is not None
        matches = selection.includes(endpoint.service.instances[found.node_id])
        assert matches or (selection.fallback and not endpoint.selected(selection))
        calls += 1

    assert endpoint.candidates is before
    assert endpoint.service.balancer.candidates == before
    picked = {endpoint.choose(0.0, tried={}, declined={}) for _ in range(100)}
    assert picked == set(before)


def test_a_split_call_falls_back_to_any_version_and_a_selected_one_fails() -> None:
    endpoint = endpoint_with("1", "1")

    assert endpoint.choose(
        0.0, selector=InstanceSelector(version="2", fallback=ANY), tried={}, declined={}
    )
    with pytest.raises(NoMemberError) as caught:
        endpoint.choose(0.0, selector=InstanceSelector(version="2"), tried={}, declined={})
    assert caught.value.reason == "none_usable"


def test_a_split_call_avoids_a_version_whose_checks_fail() -> None:
    endpoint = endpoint_with("1", "2")
    old, new = endpoint.service.instances.values()
    endpoint.service.sync([old, msgspec.structs.replace(new, health="critical")], callers=1)

    only = InstanceSelector(version="2", fallback=ANY)
    found = endpoint.choose(0.0, selector=only, tried={}, declined={})

    assert found is not None
    assert endpoint.service.instances[found.node_id].version == "1"


def test_a_retry_of_a_split_call_may_leave_its_version() -> None:
    endpoint = endpoint_with("1", "2")
    only = InstanceSelector(version="2", fallback=ANY)
    first = endpoint.choose(0.0, selector=only, tried={}, declined={})
    assert first is not None

    second = endpoint.choose(0.0, selector=only, tried={first.node_id: False}, declined={})

    assert second is not None
    assert endpoint.service.instances[second.node_id].version == "1"


def test_a_retry_does_not_reach_a_version_without_calls_while_another_is_usable() -> None:
    endpoint = endpoint_with("1", "2")
    old, new = endpoint.service.instances.values()
    only = TrafficSplit("shop", {"2": 0.0}).choose(None, random.Random(1))

    def second() -> str:
        found = endpoint.choose(0.0, selector=only, tried={old.node: False}, declined={})
        assert found is not None
        return endpoint.service.instances[found.node_id].version

    assert second() == "1"
    endpoint.service.sync([msgspec.structs.replace(old, health="critical"), new], callers=1)
    assert second() == "2"


@pytest.mark.parametrize(("share", "best"), [(0.1, "1"), (0.9, "2")])
def test_instances_of_the_version_with_most_calls_rank_first(share: float, best: str) -> None:
    endpoint = endpoint_with("1", "2")
    endpoint.service.splits = (TrafficSplit("shop", {"2": share}),)

    first, last = [row.ranked for row in rank(endpoint, 0.0)]

    assert first.version == best
    assert "this version receives 10% of traffic" in last.reasons
