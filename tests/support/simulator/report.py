"""Runs one simulation and reports the result, writing a replay file if it fails.

The file records every drawn value and every injected fault, including triggered ones, so it still
reproduces the run after the code that draws the values has changed.
"""

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from traceback import format_exception_only
from unittest.mock import patch

import msgspec

from microos._base import limits
from microos._base.telemetry.metric_registry import Sample
from microos.testing._sim.simulation import KINDS, SimulationFailure
from tests.support.simulator.cores import CoresSimulation
from tests.support.simulator.layer import Layer
from tests.support.simulator.nodes import NodesSimulation
from tests.support.simulator.streams import StreamsSimulation
from tests.support.simulator.swarm import Config, Fault, draw

FOLDER = Path("sim-failures")
FORMAT = 1
RUNS = {"cores": CoresSimulation, "node": NodesSimulation, "streams": StreamsSimulation}


class PlanFile(msgspec.Struct, kw_only=True):
    """The content of `sim-failures/<kind>-<layer>-<seed>.json`."""

    format: int = FORMAT
    kind: str = ""
    invariant: str = ""
    detail: str = ""
    at_ns: int = 0
    commit: str = ""
    config: Config
    plan: list[Fault]
    trace_hash: str = ""
    columns: list[str] = []


class Verdict(msgspec.Struct, kw_only=True):
    """The result of one run."""

    seed: int
    failure: SimulationFailure | None
    trace_hash: str
    events: int
    operations: int
    counts: dict[str, int]
    file: str = ""

    @property
    def exit_code(self) -> int:
        return 0 if self.failure is None else KINDS[self.failure.kind]

    def report(self) -> str:
        """Describe the failure, and how to replay its plan file if it has one."""
        failure = self.failure
        assert failure is not None
        replay = f"\npython -m tests.simulation.sim --plan {self.file}" if self.file else ""
        return (
            f"seed {self.seed}: {failure.kind} {failure.invariant} at {failure.at_ns / 1e9:.6f} s\n"
            f"{failure.detail}{replay}"
        )


def run(config: Config, plan: list[Fault], *, printed: bool = False) -> Verdict:
    """Run one simulation and return its verdict.

    If the run fails, its plan file is written to `sim-failures/`.

    Args:
        printed: Print every event as it happens.
    """
    original = msgspec.convert(msgspec.to_builtins(config), Config)
    sim = RUNS[config.layer](config, plan)
    sim.columns.printed = printed
    with _independent_of_the_checkout():
        sim.run()
    verdict = Verdict(
        seed=config.seed,
        failure=sim.sim.failure,
        trace_hash=sim.sim.trace_hash(),
        events=sim.sim.executed,
        operations=sim.operations(),
        counts=sim.sim.counts,
    )
    if verdict.failure is not None:
        verdict.file = str(_write(original, sim, verdict))
    return verdict


@contextmanager
def _independent_of_the_checkout() -> Iterator[None]:
    """Keep stack frames, and this process's real CPU time and memory, out of the nodes' messages.

    A frame has a path, a line number and a function's name, and the length of a message decides
    when it arrives. With frames, a seed that failed in one checkout would take another course in
    the next, and so would any seed after a file had been moved.
    """

    def describe(endpoint: object, error: BaseException) -> str:
        return "".join(format_exception_only(error))[-limits.TRACEBACK_LENGTH :]

    def zero(labels: tuple[str, ...], value: float) -> Sample:
        return Sample(labels, 0.0)

    with (
        patch("microos._endpoints.endpoint.Endpoint.format_traceback", describe),
        patch("microos._base.telemetry.tracebacks._format_stack", lambda frames, length: ""),
        patch("microos.service._lifespans.format_exception", format_exception_only),
        patch("microos.sync._leader_task.format_exception", format_exception_only),
        patch("microos._base.telemetry.process_metrics.Sample", zero),
        patch("microos.metrics._history.cpu_time", lambda: 0.0),
        patch("microos.metrics._history.resident_memory", lambda: 0),
    ):
        yield


def run_seed(seed: int, nodes: int, seconds: int, layer: str, *, printed: bool = False) -> Verdict:
    """Draw a configuration and a fault plan from a seed, and run them."""
    config, plan = draw(seed, nodes, seconds, layer)
    return run(config, plan, printed=printed)


def load(path: Path) -> PlanFile:
    """Read a plan file.

    Raises:
        ValueError: If the file is not a plan file or has an unsupported format.
    """
    try:
        found = msgspec.json.decode(path.read_bytes(), type=PlanFile)
    except msgspec.DecodeError as error:
        raise ValueError(f"{path} is not a simulator plan file: {error}") from error
    if found.format != FORMAT:
        raise ValueError(f"plan file {path} has format {found.format}, expected {FORMAT}")
    found.config.triggers_ppm = 0  # The plan contains the triggered crashes.
    return found


def _write(config: Config, sim: Layer, verdict: Verdict) -> Path:
    failure = verdict.failure
    assert failure is not None
    found = PlanFile(
        kind=failure.kind,
        invariant=failure.invariant,
        detail=failure.detail,
        at_ns=failure.at_ns,
        commit=_commit(),
        config=config,
        plan=sim.faults,
        trace_hash=verdict.trace_hash,
        columns=sim.columns.lines(),
    )
    FOLDER.mkdir(exist_ok=True)
    path = FOLDER / f"{failure.kind}-{config.layer}-{config.seed}.json"
    path.write_bytes(msgspec.json.format(msgspec.json.encode(found), indent=1))
    return path


def _commit() -> str:
    try:
        done = subprocess.run(
            ["git", "rev-parse", "--short", "HEAD"], capture_output=True, text=True, check=True
        )
    except OSError, subprocess.CalledProcessError:
        return ""
    return done.stdout.strip()
