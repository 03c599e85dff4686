"""The README's application on three machines gets through every fault without an operator.

The machines and the load balancer are set up as `docs/operations/deployment.md` says. Run this test
with `-s` to see how long requests failed after each fault.
"""

import json
import os
import re
import signal
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from subprocess import Popen
from typing import NamedTuple

import pytest

from microos._base.security.keyring import format_key
from tests.support.environments import clean_environment
from tests.support.guides import blocks
from tests.support.servers.programs import program
from tests.system.chaos.isolation import reason_to_skip
from tests.system.deploy.files import snippet
from tests.system.network.deployment import eventually
from tests.system.network.hosts import KERNEL_TRIAL, Host, Lan, open_lan

pytestmark = [pytest.mark.system, pytest.mark.alone]

RECOVERY_MAX = 30.0
"""The seconds after a fault within which the guide promises that requests succeed again."""

STREAK = 30
"""How many orders in a row must succeed. The load balancer spreads them over all machines."""

# A disk that fails on request. The agent runs no application code, so this is a `sitecustomize`.
FAULTS = """
import os
from microos._base.process import platform

sync_file = platform.sync_file


def sync_or_fail(*arguments, **options):
    if os.path.exists("fail-once"):
        os.remove("fail-once")
    elif not os.path.exists("fail-always"):
        return sync_file(*arguments, **options)
    raise OSError(5, "Input/output error")


platform.sync_file = sync_or_fail
"""

# The README's application, with a route for in-memory buckets.
SITE = """
from shop import NodeDep, app


@app.post("/visits/{item}")
async def visit(item: str, node: NodeDep) -> int:
    return await node.kv.bucket("visits", int).incr(item)


@app.get("/shelves")
async def shelves(node: NodeDep) -> dict[str, int]:
    return {key: left async for key, left in node.kv.bucket("shelves", int, durable=True).scan()}
"""


class Order(NamedTuple):
    started: float
    ended: float
    item: str
    """Empty unless the order was acknowledged."""
    has_succeeded: bool


class Machine:
    def __init__(self, host: Host, secret: str) -> None:
        self.host = host
        self._server: Popen[str]
        self.write("shop.py", blocks("../../README.md", "python")["shop.py"])
        self.write("faulty_shop.py", SITE)
        self.write("sitecustomize.py", FAULTS)
        self.write("secret", secret)

    def write(self, name: str, text: str = "") -> None:
        self.host.run(f"cat > {self.host.disk}/{name}", text)

    def start(self) -> None:
        # The guide's command, with enough patience for nine workers that start on two cores.
        script = snippet("embedded").replace("shop:app", "faulty_shop:app --no-access-log")
        script = re.sub(r"--workers \d", "--workers 3 --timeout-worker-healthcheck 20", script)
        script = f"export HOME=$PWD PYTHONPATH=$PWD:$PYTHONPATH\n{script}"
        self._server = self.host.spawn(
            self.host.name,
            *("sh", "-ec", f"cd {self.host.disk}\necho $$ > server\n{script}"),
            environment=clean_environment(
                "README.md", "A web application without Redis or Celery"
            ).variables,
        )

    def stop(self) -> None:
        self.host.run(f"kill -TERM $(cat {self.host.disk}/server)")
        self._server.wait(4 * RECOVERY_MAX)

    def agent(self) -> str:
        return self.host.run(f"cat {self.host.disk}/shop-data/lock").split()[0]

    def processes(self) -> set[str]:
        """Return the PIDs of the agent and the workers."""
        names = self.host.run(f"ls {self.host.disk}/shop-data/workers || true")
        return set(re.findall(r"^(\d+)-", names, re.MULTILINE))

    def send_signal(self, number: signal.Signals, *pids: str) -> None:
        self.host.run(f"kill -{int(number)} {' '.join(pids)}")

    def wait_ready(self) -> None:
        def is_ready() -> bool:
            return len(self.processes()) == 4 and self.passes("ready")

        eventually(is_ready, f"{self.host.name} is ready", timeout=4 * RECOVERY_MAX)

    def passes(self, endpoint: str) -> bool:
        return bool(fetch(self.host, f"http://127.0.0.1:8000/microos/health/{endpoint}"))


def fetch(host: Host, url: str) -> str:
    """Return the body of a successful response, or an empty string."""
    return host.run(f"curl --silent --fail --noproxy '*' --max-time 10 {url} || true")


class Customers:
    def __init__(self, lan: Lan, host: Host) -> None:
        self._log = lan.logs / "customers.log"
        self._process = host.spawn("customers", sys.executable, str(CUSTOMERS))

    def orders(self) -> list[Order]:
        lines = self._log.read_text().split("\n")[:-1]
        return sorted(Order(*json.loads(line)) for line in lines)

    def wait_for_streak(self) -> None:
        since = time.monotonic()

        def has_streak() -> bool:
            latest = [each for each in self.orders() if each.started > since][-STREAK:]
            return len(latest) == STREAK and all(each.has_succeeded for each in latest)

        eventually(has_streak, "orders succeed", timeout=4 * RECOVERY_MAX)

    @contextmanager
    def recovering_from(self, fault: str) -> Iterator[None]:
        """Check that orders succeed again in time after the fault that the block injects."""
        injected = time.monotonic()
        yield
        self.wait_for_streak()
        failed = [each for each in self.orders() if each.ended > injected]
        failed = [each for each in failed if not each.has_succeeded]
        outage = max([injected, *(each.started for each in failed)]) - injected
        print(f"{fault}: {len(failed)} orders failed, the last one {outage:.1f} s later")
        # The bound needs both cores, hence `alone`: a leader that is short of CPU deliberately
        # waits up to four times as long before it replaces a dead node (`ring/planner.py`).
        assert outage < RECOVERY_MAX, f"{fault}, at a load average of {os.getloadavg()[0]:.0f}"

    def stop(self) -> None:
        self._process.communicate()


CUSTOMERS = Path(__file__).with_name("customers.py")


@pytest.fixture
def lan(tmp_path: Path) -> Iterator[Lan]:
    program("nft")
    program("haproxy")
    if reason := reason_to_skip(KERNEL_TRIAL):
        pytest.skip(reason)
    with open_lan(tmp_path) as lan:
        yield lan


@pytest.mark.guarantee("what-survives-what", "Three machines")
def test_three_machines_run_unattended(lan: Lan) -> None:
    balancer, _, _, _, *hosts = (lan.add_host(f"host{n}") for n in range(1, 8))
    secret = format_key(os.urandom(32))
    machines = [Machine(host, secret) for host in hosts]
    first, second, third = machines
    for machine in machines:
        machine.start()
    balancer.run(f"cat > {balancer.disk}/haproxy.cfg", snippet("haproxy.cfg"))
    balancer.spawn("haproxy", "haproxy", "-n", "200", "-f", f"{balancer.disk}/haproxy.cfg")
    for machine in machines:
        machine.wait_ready()
    customers = Customers(lan, balancer)
    customers.wait_for_streak()

    with customers.recovering_from("one disk error"):
        first.write("fail-once")
    first.host.run(f"test ! -e {first.host.disk}/fail-once")

    with customers.recovering_from("a failing disk"):
        second.write("fail-always")
        eventually(lambda: not second.passes("serving"), "its health endpoint fails")
    second.host.run(f"rm {second.host.disk}/fail-always")
    second.wait_ready()

    among_machines = "ip saddr 10.0.0.5-10.0.0.7 ip daddr 10.0.0.5-10.0.0.7"
    with (
        lan.bridge.dropping(f"{among_machines} ip saddr {third.host.ip}"),
        lan.bridge.dropping(f"{among_machines} ip daddr {third.host.ip}"),
    ):
        with customers.recovering_from("a partition"):
            eventually(lambda: not third.passes("serving"), "its health endpoint fails")
        alerts = count_alerts(lan)
        with lan.bridge.dropping(among_machines):
            eventually(lambda: count_alerts(lan) > alerts, "every machine's health endpoint fails")
            assert fetch(balancer, "http://127.0.0.1/docs"), "the load balancer must fail open"
    with customers.recovering_from("the end of a quorum outage"):
        pass
    for machine in machines:
        machine.wait_ready()

    with customers.recovering_from("killed workers"):
        first.send_signal(signal.SIGKILL, *sorted(first.processes() - {first.agent()})[:2])
    first.wait_ready()

    with customers.recovering_from("a killed agent"):
        second.send_signal(signal.SIGKILL, second.agent())
    second.wait_ready()

    with customers.recovering_from("a paused agent"):
        third.send_signal(signal.SIGSTOP, third.agent())
        eventually(lambda: not third.passes("ready"), "its health endpoint fails")
    third.send_signal(signal.SIGCONT, third.agent())
    third.wait_ready()

    with customers.recovering_from("a full restart without one machine"):
        for machine in machines:
            machine.host.kill_processes()
        first.start()
        second.start()
    third.start()
    for machine in machines:
        machine.wait_ready()

    for machine in machines:
        with customers.recovering_from(f"the deployment of {machine.host.name}"):
            machine.stop()
            machine.start()
            machine.wait_ready()

    customers.stop()
    acknowledged = {order.item for order in customers.orders() if order.item}
    shelves = json.loads(eventually(lambda: fetch(balancer, "http://127.0.0.1/shelves"), "stock"))
    assert {item: shelves.get(item) for item in acknowledged} == dict.fromkeys(acknowledged, 99)

    def has_shipped_everything() -> bool:
        logs = "".join(read_log(lan, host.name) for host in hosts)
        return acknowledged <= set(re.findall(r"item='([\d-]+)'", logs))

    eventually(has_shipped_everything, "every acknowledged order has been shipped")
    print(f"{len(acknowledged)} orders were acknowledged, and none was lost")


def read_log(lan: Lan, name: str) -> str:
    return (lan.logs / f"{name}.log").read_text()


def count_alerts(lan: Lan) -> int:
    return read_log(lan, "haproxy").count("backend 'serving' has no server available")
