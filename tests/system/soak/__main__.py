"""The soak test: the example shop under steady load, restarts and kills (`make soak`).

                        ┌─▶ steady   three workers, two of which are never restarted
    customers ─ HTTP ───┼─▶ second   two recycled workers
                        └─▶ third    two recycled workers

Each server is a uvicorn with a data directory, an agent and a task runner. Its workers run
`app.py`. `run.py` injects the faults, and `verdict.py` says what must hold at the end.
`docs/internals/soak-test.md` explains the method, and where the results go.
"""

import argparse
import os
import platform
import shutil
import signal
import sys
from math import inf
from operator import attrgetter
from pathlib import Path
from types import SimpleNamespace

import msgspec

import microos
from microos._base import limits
from tests.support import resource_usage as system
from tests.system.soak import chart, cluster, load, probe, records
from tests.system.soak.cluster import ROOT
from tests.system.soak.run import soak
from tests.system.soak.verdict import Run

STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)

SAVED_FROM = {"soak": 60, "soak_1_core": 20, "soak_leak": 20}
"""The minutes from which each kind of run replaces its saved result."""


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.system.soak", description="Soak test the shop."
    )
    add = parser.add_argument
    add("--minutes", type=float, default=60.0, help="how long the load runs (default: 60)")
    add("--rate", type=float, default=10.0, help="requests per second (default: 10)")
    add("--port", type=int, default=14100, help="the first of 61 ports (default: 14100)")
    add("--cores", type=int, help="confine the shop to this many cores, and the load to the others")
    add("--leak", action="store_true", help="plant a leak in a worker, which must fail the test")
    add("--folder", type=Path, help="where to put samples and logs (default: build/soak*)")
    add("--check", type=Path, metavar="FILE", help="only judge and plot the samples in this file")
    options = parser.parse_args()
    folder = options.folder or ROOT / "build" / run_name(options.cores, has_leak=options.leak)
    samples: Path = options.check or folder.resolve() / "samples.jsonl"
    if not options.check:
        if not (system.PROC.is_dir() and probe.is_supported()):
            parser.error("the soak test needs Linux with glibc 2.33 or later, to measure memory")
        shop_cores = own_cores = available = system.available_cores()
        if options.cores is not None:
            if not 1 <= options.cores < len(available):
                parser.error(f"--cores must leave one of the {len(available)} cores for the load")
            shop_cores = available[-options.cores :]
            own_cores = available[: -options.cores]
        file_system = system.file_system(samples.parent)
        if file_system in system.IN_MEMORY:
            parser.error(f"{samples.parent} is on {file_system}; choose a --folder on a real disk")
        shutil.rmtree(samples.with_name("shop"), ignore_errors=True)
        samples.parent.mkdir(parents=True, exist_ok=True)
        samples.write_bytes(b"")
        for number in STOP_SIGNALS:
            signal.signal(number, _interrupt)
        with system.confined_to(own_cores):
            soak(_setup(options, file_system), samples, options.port, shop_cores)

    run = Run(records.read(samples))
    report = run.report()
    print(report, end="")
    samples.with_name("soak.txt").write_text(report, encoding="utf-8")
    samples.with_name("soak.svg").write_text(chart.render(run), encoding="utf-8")
    name = run_name(run.setup.cores, has_leak=run.setup.has_leak)
    if run.books is not None and run.setup.minutes >= SAVED_FROM.get(name, inf):
        shutil.copy(samples.with_name("soak.txt"), ROOT / f"benchmarks/results/{name}.txt")
        if name == "soak":
            shutil.copy(samples.with_name("soak.svg"), ROOT / "docs/images")
    return 1 if run.failures() else 0


def run_name(cores: int | None, *, has_leak: bool) -> str:
    return "soak" + (f"_{cores}_core" if cores else "") + ("_leak" if has_leak else "")


def _interrupt(number: int, frame: object) -> None:
    """Abort the run, and ignore further signals so that they can't abort the cleanup."""
    for each in STOP_SIGNALS:
        signal.signal(each, signal.SIG_IGN)
    sys.exit(128 + number)


def _setup(options: argparse.Namespace, file_system: str) -> records.Setup:
    settings = msgspec.structs.asdict(microos.Settings.local())
    defaults = SimpleNamespace(**settings, limits=limits)
    shortened = [
        f"{name} = {value} (default {attrgetter(name)(defaults):.0f})"
        for name, value in cluster.SHORTENED.items()
    ]
    shortened += [
        f"SQLite's page cache = {records.SQLITE_CACHE} KiB per connection (default 2000)",
        f"event retention = {load.EVENT_RETENTION} s (default one day)",
        f"the shop's review mail is sent after {load.REVIEW_DELAY} s (default three days)",
        f"the shop's reservations are settled after {load.RESERVATION_AGE} s (default nightly)",
    ]
    cores = f"{os.cpu_count()} cores"
    if options.cores:
        cores = f"the shop on {options.cores} of {cores} and the load on the rest"
    environment = (
        f"microos {microos.__version__}, Python {platform.python_version()}, "
        f"{platform.system()}, {cores}, data directories on {file_system}"
    )
    return records.Setup(
        options.minutes, options.rate, environment, shortened, options.cores, options.leak
    )


if __name__ == "__main__":
    sys.exit(main())
