"""The parts of `make test-all`, which `tests/README.md` describes."""

from pathlib import Path

TESTS = Path(__file__).parents[1]

PARTS = {
    "kernel": (
        *("unit/base", "unit/settings", "unit/kernel", "unit/testing"),
        *("unit/gossip", "unit/raft", "unit/ring", "unit/rpc"),
        "simulation",
    ),
    "features": (
        *("unit", "api/behavior", "security"),
        *("system/test_database_servers.py", "system/test_outages.py"),
        *("system/test_commits.py", "system/test_interrupted_writes.py"),
        "system/test_starting_in_an_outage.py",
        "system/test_engine_data_of_previous_release.py",
    ),
    "hosting": (
        *("unit/hosting", "unit/admin", "unit/node", "unit/cli", "unit/http"),
        *("api/integrations", "api/examples", "system/proc", "system/mirror", "project"),
    ),
    "operations": (
        *("system/console", "system/incidents", "system/network", "system/deploy"),
        *("system/chaos", "system/soak"),
    ),
    "pairs": ("simulation/pairs",),
    "real-pairs": ("system/pairs",),
    "planted-bugs": ("simulation/sim/test_planted_bugs.py",),
}
"""The folders and modules of each part. If several contain a module, the innermost one counts."""

_PART_BY_PATH = {TESTS / path: name for name, paths in PARTS.items() for path in paths}


def part_of(module: Path) -> str | None:
    """Return the name of the part that runs a test module, or None if there is none."""
    for path in (module, *module.parents):
        if path in _PART_BY_PATH:
            return _PART_BY_PATH[path]
    return None
