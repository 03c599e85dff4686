"""Process metrics, compared with those of prometheus_client."""

import gc

import pytest
from prometheus_client import CollectorRegistry
from prometheus_client.gc_collector import GCCollector
from prometheus_client.process_collector import ProcessCollector

from microos import metrics


def test_names_and_values_match_prometheus_client() -> None:
    registry = CollectorRegistry()
    collectors = ProcessCollector(registry=registry), GCCollector(registry)
    gc.collect()
    ours = {family.name: family for family in metrics.registry.collect(has_sources=True)}

    theirs = {family.name: family for each in collectors for family in each.collect()}

    assert theirs.keys() - ours.keys() <= {"process_max_fds"}
    for name in theirs.keys() & ours.keys():
        assert ours[name].kind == theirs[name].type
        expected = {tuple(s.labels.values()): s.value for s in theirs[name].samples}
        found = {sample.labels: sample.value for sample in ours[name].samples}
        assert found == pytest.approx(expected, rel=0.05, abs=10.0), name
    (pause,) = ours["python_gc_pause_seconds"].samples
    assert isinstance(pause.value, float)
    assert pause.value > 0.0
