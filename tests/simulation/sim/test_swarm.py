"""Tests the configurations and fault plans that are drawn from seeds."""

from itertools import count
from random import Random

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import asdict, fields

from microos.settings import GossipSettings, KvSettings, RaftSettings, RingSettings, Settings
from microos.testing._sim.simulation import SECOND
from tests.support.simulator.knobs import draw_gossip, draw_kv, draw_raft, draw_ring
from tests.support.simulator.swarm import TAIL_MIN, Config, Fault, draw

SEEDS = st.integers(0, 2**32)

FIXED = {
    "participate": "every member of the group stores replicas",
    "weight": "covered by the placement tests",
    "zone": "drawn by `draw`, for all nodes together",
    "memory": "covered by the tests of a full store",
    "near_cache_memory": "covered by the near cache's eviction tests",
    "near_cache_staleness": "set by the near cache's workload",
    "durable_quota": "covered by the tests of a full durable bucket",
    "backend": "external engines can't be simulated; they are tested against real servers",
    "backends": "like `backend`",
    "mirror": "it only affects a sole member, for which tests/unit/kv/memory has scenarios",
    "require_data_dir": "only checks the deployment when something durable is written",
    "observer": "set by `DirectorySharing`, in the runs in which workers share a directory",
    "transfer_rate": "lowered by `draw`, for rollouts only",
    "uncommitted_bytes_max": "reached only with entries of megabytes",
    "catch_up_bytes": "reached only with entries of megabytes",
    "snapshot_after_bytes": "`snapshot_after_entries` is always reached first",
    "voters": "drawn by `draw`, for full nodes only",
    "learners": "drawn by `draw`, for full nodes only",
    "evidence": "read by the driver, not by the core",
    "probe_timeout_min": "must not exceed the drawn maximum",
    "suspicion_factor": "the accuracy guarantee depends on it",
    "refused_wait": "the accuracy guarantee depends on it",
    "reconnect_timeout": "longer than any run",
    "leave_timeout": "read by the driver, not by the core",
}
"""Settings that keep their default, with the reason."""


def test_every_setting_is_drawn_or_fixed_with_a_reason() -> None:
    drawn = set()
    for seed in range(50):
        chance = Random(seed)
        raft, gossip = draw_raft(chance, TAIL_MIN), draw_gossip(chance, TAIL_MIN)
        for group in (raft, gossip, draw_ring(chance), draw_kv(chance)):
            values, defaults = asdict(group), asdict(type(group)())
            drawn |= {name for name in values if values[name] != defaults[name]}
    kinds = (RaftSettings, GossipSettings, RingSettings, KvSettings)
    names = {field.name for kind in kinds for field in fields(kind)}

    assert names == drawn | FIXED.keys()
    assert not drawn & FIXED.keys()


@pytest.mark.slow
@given(SEEDS)
@settings(max_examples=100, deadline=None)
def test_drawn_settings_are_valid_and_fit_the_quiet_tail(seed: int) -> None:
    chance = Random(seed)
    raft, gossip = draw_raft(chance, TAIL_MIN), draw_gossip(chance, TAIL_MIN)
    ring, kv = draw_ring(chance), draw_kv(chance)

    assert Settings(raft=raft, gossip=gossip, ring=ring, kv=kv)._validation_errors() == []
    assert raft.election_timeout_max * 25 * SECOND <= TAIL_MIN + SECOND


@pytest.mark.slow
@given(SEEDS, st.integers(1, 7), st.integers(15, 40))
@settings(max_examples=100, deadline=None)
def test_drawn_run_survives_json(seed: int, nodes: int, seconds: int) -> None:
    config, plan = draw(seed, nodes, seconds, "cores")

    assert msgspec.json.decode(msgspec.json.encode(config), type=Config) == config
    assert msgspec.json.decode(msgspec.json.encode(plan), type=list[Fault]) == plan
    assert (config, plan) == draw(seed, nodes, seconds, "cores")


@pytest.mark.slow
@given(SEEDS)
@settings(max_examples=100, deadline=None)
def test_no_fault_is_planned_in_the_quiet_tail(seed: int) -> None:
    config, plan = draw(seed, 5, 20, "cores")

    assert all(fault.at_ns < config.tail_ns + SECOND // 50 for fault in plan)
    assert config.end_ns - config.tail_ns >= TAIL_MIN


@given(SEEDS, st.sampled_from(["cores", "node"]))
@settings(max_examples=100, deadline=None)
def test_restarted_nodes_get_time_to_catch_up_with_forged_counters(seed: int, layer: str) -> None:
    config, plan = draw(seed, 5, 20, layer)

    for fault in plan:
        if fault.kind == "fuzz":
            forged_for = min(fault.number("for_ns"), config.tail_ns - fault.at_ns)
            assert config.end_ns - config.tail_ns >= TAIL_MIN + forged_for


def test_the_store_gets_time_to_give_up_on_a_node_that_left_unnoticed(seed: int) -> None:
    runs = (draw(each, 3, 20, "node") for each in count(seed))
    config = next(
        config
        for config, plan in runs
        if config.has_features and not config.store and any(f.kind == "leave" for f in plan)
    )

    assert config.end_ns - config.tail_ns >= TAIL_MIN + RingSettings().replace_after * SECOND


@pytest.mark.slow
def test_long_rollouts_occur_but_take_a_small_share_of_the_virtual_time(seed: int) -> None:
    runs = [draw(each, 5, 20, "node")[0].seconds for each in range(seed, seed + 5000)]

    long_runs = [seconds for seconds in runs if seconds > 300]
    assert 0 < sum(long_runs) < sum(runs) / 7
