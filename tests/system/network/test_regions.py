"""Three regions that are 80 ms apart, set up as `docs/runbooks/regions.md` describes.

Each region has a daemon, a server and a caller. They are in three zones, so that only their region
can keep the work together.
"""

import os
import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager
from itertools import combinations
from pathlib import Path

import pytest

from microos._base.security.keyring import format_key
from tests.support.servers.programs import program
from tests.system.chaos.isolation import TRIAL, reason_to_skip
from tests.system.network import regional_app, wan
from tests.system.network.deployment import PROGRAMS, App, eventually
from tests.system.network.hosts import Host, Lan, open_lan
from tests.system.network.regional_app import TASK_CONCURRENCY

pytestmark = pytest.mark.system

ROOT = Path(__file__).parents[3]

CALLS = 12
TASKS = 6


class Region:
    def __init__(self, lan: Lan, name: str) -> None:
        self.name = name
        self.hosts = [lan.add_host(f"{name}-{role}") for role in ("daemon", "api", "web")]
        self.daemon, self.api, self.web = self.hosts
        self._lan = lan

    def start(self, seeds: str, secret: str) -> None:
        self._settings = {"MICROOS_SECRET": secret, "MICROOS_SEEDS": seeds, "MICROOS_PRESET": "wan"}
        command = [str(PROGRAMS / "microos-node"), "--data-dir", f"{self.daemon.disk}/data"]
        environment = self._environment(self.daemon, "a")
        self.daemon.spawn(self.daemon.name, *command, environment=environment)
        self.start_server()
        self.caller = self._start_app(self.web, "c")

    def start_server(self) -> None:
        self.server = self._start_app(self.api, "b", "serve")

    def _start_app(self, host: Host, zone: str, *arguments: str) -> App:
        command = [sys.executable, regional_app.__file__, *arguments]
        environment = self._environment(host, zone)
        environment |= {"MICROOS_CLIENT": "true", "PYTHONPATH": str(ROOT)}
        process = host.spawn(host.name, *command, environment=environment, capture=True)
        return App(host, process, self._lan.logs / f"{host.name}.log")

    def _environment(self, host: Host, zone: str) -> dict[str, str]:
        own = {"MICROOS_NAME": host.name, "MICROOS_RING__ZONE": f"{self.name}/{zone}"}
        return self._settings | own

    def cut_off(self) -> AbstractContextManager[None]:
        paths = ", ".join(f"{host.name} . router, router . {host.name}" for host in self.hosts)
        return self._lan.bridge.dropping(f"iifname . oifname {{ {paths} }}")

    def check_calls_stay(self) -> None:
        assert self.caller.ask("calls", CALLS) == [self.name] * CALLS

    def wait_until_served_by(self, *regions: Region) -> None:
        """Wait until a series of calls, and one of tasks, succeed there at the first attempt."""
        names = {region.name for region in regions}
        eventually(
            lambda: names.issuperset(self.caller.ask("calls", CALLS)),
            f"calls from {self.name} run in {names}",
        )
        first_attempts = [[name, 1] for name in names]
        eventually(
            lambda: all(run in first_attempts for run in self.caller.ask("tasks", TASKS)),
            f"tasks from {self.name} run in {names}",
        )

    def wait_until_connected(self, other: Region) -> None:
        name = other.server.name
        eventually(lambda: name in self.caller.ask("instances"), f"{self.name} discovers {name}")
        assert self.caller.insist("call_instance", name) == other.name

    def count_writes(self) -> dict[str, int]:
        return {kind: len(keys) for kind, keys in self.caller.ask("acknowledged").items()}

    def wait_for_writes(self) -> None:
        """Wait for two more writes of each kind, because the first may be on its way already."""
        before = self.count_writes()
        eventually(
            lambda: all(count >= before[kind] + 2 for kind, count in self.count_writes().items()),
            f"{self.name} writes keys and enqueues tasks",
        )

    def check_keys_of(self, writer: Region) -> None:
        assert self.caller.insist("lost", writer.caller.ask("acknowledged")) == []


@pytest.fixture
def regions(tmp_path: Path) -> Iterator[list[Region]]:
    program("nft")
    if reason := reason_to_skip(f"{wan.TUN_TRIAL} && {TRIAL}"):
        pytest.skip(reason)
    with open_lan(tmp_path) as lan:
        regions = [Region(lan, name) for name in ("eu", "us", "asia")]
        wan.separate(lan, {host: region.name for region in regions for host in region.hosts})
        for region, other in combinations(regions, 2):
            wan.check_distance(region.web, other.api, wan.ROUND_TRIP)
        wan.check_distance(regions[0].web, regions[0].api, 0.0)

        seeds = ",".join(f"{region.daemon.ip}:7946" for region in regions)
        secret = format_key(os.urandom(32))
        for region in regions:
            region.start(seeds, secret)
        yield regions


def test_work_stays_in_its_region_fails_over_and_survives_a_cut(regions: list[Region]) -> None:
    eu, *others = regions
    wait_until_whole(regions)
    check_overflow(eu, others)
    check_failover(eu, others)

    for region in regions:
        region.caller.ask("start_writing")
    first_leader = leading(regions)
    check_cut(first_leader, regions)
    leaders = (first_leader, leading(regions))
    check_cut(next(region for region in regions if region not in leaders), regions)

    for writer, reader in zip(regions, [*others, eu], strict=True):
        writer.caller.ask("stop_writing")
        reader.check_keys_of(writer)
        reader.caller.insist("wait_for_tasks", writer.caller.ask("acknowledged")["task"])


def leading(regions: list[Region]) -> Region:
    def find() -> list[Region]:
        leaders = {region.caller.ask("leader") for region in regions}
        return [region for region in regions if leaders == {region.daemon.name}]

    return eventually(find, "all regions know the same leader")[0]


def wait_until_whole(regions: list[Region]) -> None:
    """Wait until each region can use all servers, and uses only its own."""
    for region in regions:
        for other in regions:
            region.wait_until_connected(other)
    for region in regions:
        region.wait_until_served_by(region)


def check_overflow(home: Region, others: list[Region]) -> None:
    def occupied() -> tuple[int, int]:
        return home.server.ask("occupied"), sum(each.server.ask("occupied") for each in others)

    home.caller.ask("occupy", TASK_CONCURRENCY)
    eventually(lambda: occupied() == (TASK_CONCURRENCY, 0), "tasks fill their own region")
    home.caller.ask("occupy", 3)
    eventually(lambda: occupied() == (TASK_CONCURRENCY, 3), "further tasks spill over")
    for region in (home, *others):
        region.server.ask("release")

    home.check_calls_stay()
    eventually(lambda: set(home.caller.ask("flood")) > {home.name}, "some calls spill over")
    home.wait_until_served_by(home)


def check_failover(home: Region, others: list[Region]) -> None:
    home.server.ask("fail")
    home.wait_until_served_by(*others)
    home.server.ask("repair")
    home.wait_until_served_by(home)

    home.api.kill_processes()
    home.wait_until_served_by(*others)
    home.start_server()
    home.wait_until_served_by(home)


def check_cut(island: Region, regions: list[Region]) -> None:
    others = [region for region in regions if region is not island]
    island.wait_for_writes()

    with island.cut_off():
        for region in regions:
            region.check_calls_stay()
        others[0].wait_for_writes()
        stranded = island.count_writes()
        others[1].wait_for_writes()
        for region in others:
            region.wait_until_served_by(region)
        others[0].wait_until_connected(others[1])
        others[0].check_keys_of(island)
        island.check_calls_stay()
        assert island.count_writes() == stranded

    island.wait_for_writes()
    wait_until_whole(regions)
