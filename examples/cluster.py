"""Demo: a cluster on this machine keeps working while its nodes are killed and restarted.

    pip install '.[auth,cli,cron,http,pydantic,sql]'
    python examples/cluster.py [--nodes N] [--json] [--keep]

The demo starts five `microos-node` daemons and three `microos run` processes, which are nodes too
and serve `examples/shop`, and exercises each package once. It then sends orders and writes to the
nodes in turn, retrying each until it is acknowledged, while it kills nodes with SIGKILL:

    orders   ──1──2──3──…──────────────────────────────▶
    store    ──1──2──3──…──────────────────────────────▶
    config   ──1──2──3──…──────────────────────────────▶
                  ✗           + ↺           ✗           ↺
                a shop      a new node    the leader  the leader
                node is     joins, the    is killed   restarts
                killed      shop node
                            restarts

Afterward, it checks that:

- every order exists and no item was sold twice,
- every order's mails were sent, including the delayed tasks that waited while nodes died,
- every node has every acknowledged write, exactly once,
- no call failed on a running node.

Finally, it deploys `demo/broken_stock.py` as a canary, which the cluster has to roll back, and
sends `demo/sale.py` a spike of calls, which it has to shed.

The exit status is 0 if all checks pass. Otherwise it is 1, and the output ends with a node's log.
With `--keep` the cluster keeps running, with an occasional order, until Ctrl-C.

`demo/processes.py` runs the nodes, `demo/packages.py` exercises each package, `demo/traffic.py`
sends the orders and writes, and `demo/scenes.py` defines the steps.
"""

import argparse
import contextlib
import shutil
import signal
import sys
import tempfile
from importlib.util import find_spec
from pathlib import Path

from demo.processes import CheckFailedError, Cluster
from demo.scenes import SCENES, keep_running
from demo.screen import Screen, live_display
from microos.errors import MicroosError

LOG_LINES = 40
"""How many lines of a node's log to print after a failure."""


def main() -> int:
    options = _options()
    # SIGINT needs a handler too, because shells start background jobs with it ignored.
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.default_int_handler)
    folder = Path(tempfile.mkdtemp(prefix="microos-demo-"))
    screen = Screen(_ignore if options.json else _print)
    is_live = sys.stdout.isatty() and not options.json and _has("rich")
    cluster = Cluster(options.nodes, folder, has_http=_has("uvicorn"))
    try:
        with cluster:
            with contextlib.ExitStack() as stack:
                if is_live:
                    screen.print_line = _ignore
                    stack.enter_context(live_display(cluster, screen))
                screen.print_line(f"starting {options.nodes} daemons and the shop in {folder}")
                for scene in SCENES:
                    scene(cluster, screen)
            with contextlib.suppress(KeyboardInterrupt):  # All steps are done.
                print(screen.json() if options.json else screen.table(), flush=True)
                if options.keep:
                    keep_running(cluster)
    except KeyboardInterrupt:
        print("interrupted; all nodes have been killed", file=sys.stderr)
        shutil.rmtree(folder)
        return 130
    except (AssertionError, CheckFailedError, MicroosError) as error:
        return _failed(error, cluster, screen, folder)
    shutil.rmtree(folder)
    return 0


def _failed(error: Exception, cluster: Cluster, screen: Screen, folder: Path) -> int:
    node = error.node if isinstance(error, CheckFailedError) else None
    step = screen.rows[-1].what.strip() if screen.rows else "start"
    where = f" on {node.name}" if node is not None else ""
    log = node.log if node is not None else folder / "*.log"
    print(f"FAILED at “{step}”{where}: {error}\nsee {log} (all in {folder})", file=sys.stderr)
    # The error may be a mere consequence of another node's death.
    for each in cluster.crashed or ([node] if node is not None else []):
        state = f"exited with status {each.wait()}" if each in cluster.crashed else "was running"
        lines = each.log.read_text(errors="replace").splitlines()[-LOG_LINES:]
        print(f"\n{each.name} {state}; {each.log} ends with:", *lines, sep="\n", file=sys.stderr)
    return 1


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description="Run a cluster and kill some of its nodes.")
    parser.add_argument("--nodes", type=int, default=5, help="number of nodes, 3 to 9 (default 5)")
    parser.add_argument("--json", action="store_true", help="print the table as JSON lines")
    parser.add_argument("--keep", action="store_true", help="keep the cluster running until Ctrl-C")
    options = parser.parse_args()
    if not 3 <= options.nodes <= 9:
        parser.error(f"--nodes: expected 3 to 9, got {options.nodes}")
    return options


def _has(package: str) -> bool:
    """Return whether an optional package is installed."""
    return find_spec(package) is not None


def _print(line: str) -> None:
    print(line, flush=True)


def _ignore(line: str) -> None:
    """Print nothing, because the live display or the JSON output shows the steps."""


if __name__ == "__main__":
    sys.exit(main())
