"""The example shop as three peered clusters, which are 20, 80 and 250 ms apart.

Each region is one host, whose firewall only opens the port at which HAProxy ends TLS. Its stock has
a price of its own, so an order shows which region's `stock` has served it.
"""

import os
import shlex
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import AbstractContextManager
from itertools import permutations
from pathlib import Path

import pytest

from microos._base.security.keyring import format_key
from tests.support.environments import ROOT, clean_environment
from tests.support.example_shop import copy_shop
from tests.support.servers.programs import program
from tests.system.chaos.isolation import TRIAL, reason_to_skip
from tests.system.network import wan
from tests.system.network.deployment import App, eventually
from tests.system.network.hosts import Lan, open_lan

pytestmark = [pytest.mark.system, pytest.mark.alone]

PRICES = {"asia": 100, "eu": 200, "us": 300}
ROUND_TRIPS = {("eu", "us"): 0.02, ("eu", "asia"): 0.08, ("us", "asia"): 0.25}
SHARED = "--service stock --topic order.placed"

HAPROXY = """
defaults
    mode http
    timeout connect 5s
    timeout client 30s
    timeout server 30s
listen peering
    bind :8443 ssl crt {pem}
    http-request deny unless {{ path_beg /api/v1/peering/ }}
    server node 127.0.0.1:8000
"""

TAKE = "    reservation = Reservation(**cart.model_dump(), made=datetime.now(UTC))\n"
BUG = "    assert not __import__('os').path.exists(f'{microos.current_node().cluster}.broken')\n"


class Region:
    customers: App

    def __init__(self, lan: Lan, name: str, shop: Path) -> None:
        self.name = name
        self.host = lan.add_host(name)
        self.url = f"https://{self.host.ip}:8443"
        self.certificate = shop / f"{name}.crt"
        self.placed: list[str] = []
        self._lan = lan
        self._shop = shop
        self._microos = str(clean_environment("examples/shop/README.md").bin / "microos")
        self._settings = {
            "MICROOS_CLUSTER": name,
            "MICROOS_SEEDS": "127.0.0.1:7946",
            "MICROOS_SECRET": format_key(os.urandom(32)),
            "SHOP_DATABASE": f"sqlite:///{shop}/{name}.db",
            "PYTHONPATH": f"{shop}:{ROOT}",
        }

    def start(self) -> None:
        host = self.host
        host.allow_only("8443")
        self._start_proxy()
        member = f"--bind 127.0.0.1:7946 --data-dir {host.disk}/data --http 127.0.0.1:8000"
        for service, options in (("orders", member), ("stock", "--client")):
            command = f"cd {self._shop}; exec {self._microos} run shop.{service}:service {options}"
            host.spawn(f"{self.name}-{service}", "sh", "-c", command, environment=self._settings)
        customers = sys.executable, "-m", "tests.system.network.regional_customers"
        settings = self._settings | {"MICROOS_CLIENT": "true"}
        process = host.spawn(self.name, *customers, environment=settings, capture=True)
        self.customers = App(host, process, self._lan.logs / f"{self.name}.log")

    def _start_proxy(self) -> None:
        host = self.host
        pem = f"{host.disk}/server.pem"
        host.run(f"""
            openssl req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256 \\
                -subj /CN={self.name} -addext subjectAltName=IP:{host.ip} \\
                -keyout {pem} -out {self.certificate}
            cat {self.certificate} >> {pem}
        """)
        host.run(f"cat > {host.disk}/haproxy.cfg", HAPROXY.format(pem=pem))
        host.spawn(f"{self.name}-haproxy", "haproxy", "-n", "500", "-f", f"{host.disk}/haproxy.cfg")

    def command(self, arguments: str) -> str:
        """Run `microos` on the region's host, and return what it prints, even if it fails."""
        variables = shlex.join(f"{name}={value}" for name, value in self._settings.items())
        return self.host.run(f"env {variables} {self._microos} {arguments} --timeout 30 2>&1 || :")

    def import_from(self, provider: Region) -> None:
        credential = self._shop / f"{self.name}-{provider.name}.credential"
        credential.write_text(provider.command(f"peering export {self.name} {SHARED}"))
        add = f"peering add {provider.name} {provider.url} --credential-file {credential} {SHARED}"
        add += " --failover stock"  # The test's stock never runs out, so any region's will do.
        if self.name == "eu":
            assert "untrusted certificate" in self.command(add)
        assert "added" in self.command(f"{add} --ca-file {provider.certificate}")

    def order(self, count: int, per_second: float = 10.0) -> Counter[str]:
        """Place orders, and count which region's stock served them, or else their errors."""
        outcomes = self.customers.ask("order", count, per_second)
        self.placed += [id for id, outcome in outcomes.items() if isinstance(outcome, int)]
        regions = {price: name for name, price in PRICES.items()}
        return Counter(regions.get(outcome, outcome) for outcome in outcomes.values())

    def wait_for_stocks(self, *clusters: str) -> None:
        expected = ["", *sorted(clusters)]
        eventually(lambda: self.customers.ask("stocks") == expected, f"{self.name} has {expected}")

    def wait_for_events(self, ids: list[str]) -> None:
        eventually(lambda: {*self.customers.ask("events")} >= {*ids}, f"{self.name} has the events")
        assert max(Counter(self.customers.ask("events")).values()) == 1

    def cut_off(self) -> AbstractContextManager[None]:
        paths = f"{self.name} . router, router . {self.name}"
        return self._lan.bridge.dropping(f"iifname . oifname {{ {paths} }}")


@pytest.fixture
def regions(tmp_path: Path) -> Iterator[dict[str, Region]]:
    program("nft")
    program("haproxy")
    if reason := reason_to_skip(f"{wan.TUN_TRIAL} && {TRIAL}"):
        pytest.skip(reason)
    shop = tmp_path / "shop"
    copy_shop(shop, 8000)
    source = shop / "shop" / "stock.py"
    assert TAKE in source.read_text()
    source.write_text(source.read_text().replace(TAKE, BUG + TAKE))

    with open_lan(tmp_path) as lan:
        regions = {name: Region(lan, name, shop) for name in PRICES}
        wan.separate(lan, {region.host: name for name, region in regions.items()}, ROUND_TRIPS)
        for (one, other), seconds in ROUND_TRIPS.items():
            wan.check_distance(regions[one].host, regions[other].host, seconds)
        for region in regions.values():
            region.start()
        for name, region in regions.items():
            region.customers.insist("fill", PRICES[name])
        for importer, provider in permutations(regions.values(), 2):
            importer.import_from(provider)
        yield regions


def test_every_region_takes_orders_through_a_cut_and_a_broken_service(
    regions: dict[str, Region], tmp_path: Path
) -> None:
    asia, eu, us = regions.values()
    for name, region in regions.items():
        region.wait_for_stocks(*regions.keys() - {name})
        assert region.order(10) == {name: 10}

    with asia.cut_off():
        asia.wait_for_stocks()
        eu.wait_for_stocks("us")
        for name, region in regions.items():
            assert region.order(30) == {name: 30}
        eu.wait_for_events(us.placed)
        assert asia.placed[-1] not in eu.customers.ask("events")
    for region in regions.values():
        region.wait_for_events([*asia.placed, *eu.placed, *us.placed])

    eu.wait_for_stocks("asia", "us")
    broken = tmp_path / "shop" / "eu.broken"
    broken.touch()
    served = eu.order(300) + eu.order(300)  # This takes a minute.
    print("served while the stock of eu is broken:", served)
    # A working failover loses about a dozen orders: five to find that the stock is broken, and then
    # one for each trial of it. One that never starts, keeps coming home or prefers asia loses most.
    assert served["us"] > 0.9 * 600

    broken.unlink()
    eventually(lambda: eu.order(10) == {"eu": 10}, "the calls return", timeout=180)
