"""The checkout of `examples/shop` under kills, partitions, cancellations and a deployment.

Each service is a client on a host of its own, and `payment` has its own environment. The customers
run in the cluster's only member.
"""

import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from microos._base.security.keyring import format_key
from tests.support.environments import ROOT, clean_environment, environment_with
from tests.support.example_shop import copy_shop
from tests.support.scenarios.checkout import DONE, assert_all_or_nothing, next_release
from tests.support.servers.programs import program
from tests.system.chaos.isolation import reason_to_skip
from tests.system.network.deployment import App, eventually
from tests.system.network.hosts import Lan, open_lan

pytestmark = pytest.mark.system

SERVICES = ("orders", "stock", "payment")


@pytest.fixture
def lan(tmp_path: Path) -> Iterator[Lan]:
    program("nft")
    if reason := reason_to_skip():
        pytest.skip(reason)
    with open_lan(tmp_path) as lan:
        yield lan


class Shop:
    customers: App

    def __init__(self, lan: Lan, path: Path) -> None:
        copy_shop(path, 8000)
        self._path = path
        self._lan = lan
        self._hosts = {name: lan.add_host(name) for name in ("member", *SERVICES)}
        self._settings = {
            "MICROOS_BIND": "0.0.0.0:7946",
            "MICROOS_SEEDS": f"{self._hosts['member'].ip}:7946",
            "MICROOS_SECRET": format_key(bytes(32)),
            "MICROOS_SYNC__TTL": "5",
            "SHOP_DATABASE": f"sqlite:///{path}/shop.db",
        }

    def start_member(self) -> None:
        host = self._hosts["member"]
        own = {"MICROOS_DATA_DIR": f"{host.disk}/data", "PYTHONPATH": str(ROOT)}
        command = sys.executable, "-m", "tests.system.network.checkout_customers"
        process = host.spawn("member", *command, environment=self._settings | own, capture=True)
        self.customers = App(host, process, self._lan.logs / "member.log")

    def start_services(self) -> None:
        for name in SERVICES:
            if name == "payment":
                environment = environment_with("microos[cli]")
                module, project = name, self._path / name
            else:
                environment = clean_environment("examples/shop/README.md")
                module, project = f"shop.{name}", self._path
            command = str(environment.bin / "microos"), "run", f"{module}:service", "--client"
            variables = self._settings | {"PYTHONPATH": str(project)}
            self._hosts[name].spawn(name, *command, environment=variables)

    def kill(self, *names: str) -> None:
        for name in names:
            self._hosts[name].kill_processes()

    def check_out(self, *ids: str) -> None:
        for id in ids:
            self.customers.insist("check_out", id)

    def wait_until_charged(self, count: int) -> None:
        """Wait until this many checkouts have only the shipment left to do."""
        eventually(
            lambda: self.customers.ask("unfinished").count("stock.recall") == count,
            f"{count} checkouts are about to ship",
        )

    def settle(self) -> None:
        eventually(lambda: self.customers.ask("unfinished") == [], "all tasks have finished")


def test_every_order_ends_paid_and_shipped_or_neither(lan: Lan, tmp_path: Path) -> None:
    undone = ["cancelled", "charged", "refunded", "recalled"]
    expected = {
        "cut-off": DONE,
        "cut-off-cancelled": undone,
        "cut-off-declined": ["failed", "refunded"],
        "killed": [*DONE, "screened"],
        "killed-cancelled": undone,
        "killed-declined": ["failed", "screened", "shipped", "refunded", "recalled"],
    }
    shop = Shop(lan, tmp_path / "shop")
    shop.start_member()
    shop.start_services()
    for id in expected:
        shop.customers.insist("place", id)

    # The worker can't hear of the cancellation, so the end of its lease must release the refund.
    with ExitStack() as partition:
        with lan.bridge.dropping("oifname stock"):
            shop.check_out("cut-off", "cut-off-cancelled", "cut-off-declined")
            shop.wait_until_charged(2)
            for direction in ("iifname", "oifname"):
                partition.enter_context(lan.bridge.dropping(f"{direction} orders"))
        shop.customers.insist("cancel", "cut-off-cancelled")
        eventually(
            lambda: "refunded" in shop.customers.ask("facts", "cut-off-cancelled"),
            "the charge is refunded during the partition",
        )
        assert lan.dropped()
    shop.settle()

    # Every process dies halfway, and a new release takes over.
    shop.kill("stock")
    shop.check_out("killed", "killed-cancelled")
    shop.wait_until_charged(2)
    shop.kill("payment")
    shop.check_out("killed-declined")
    shop.kill("orders")
    shop.customers.insist("cancel", "killed-cancelled")
    shop.kill("member")
    source = tmp_path / "shop" / "shop" / "orders.py"
    source.write_text(next_release(source.read_text()))
    shop.start_member()
    shop.start_services()
    shop.settle()

    outcomes = {id: shop.customers.insist("facts", id) for id in expected}
    assert_all_or_nothing(outcomes.values())
    for id, facts in expected.items():
        assert {*outcomes[id]} >= {*facts}, id
    assert shop.customers.insist("refuses_late_calls", "killed-cancelled")
