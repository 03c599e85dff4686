"""Loads a fixture, and starts simulated machines at the time when it was saved."""

import json
from pathlib import Path

from microos.settings import Settings
from tests.project.compatibility.formats import workload
from tests.project.compatibility.formats.archives import unpack
from tests.project.compatibility.formats.workload import Shop
from tests.support.simulator.scenario import Cluster

SAVED = Path(__file__).parent

SETTINGS = Settings.local(
    cluster=workload.CLUSTER, secret=workload.SECRET, task={"result_ttl": workload.DECADES}
)


class Fixture:
    def __init__(self, format, name):
        self.format = format
        self.archive = SAVED / f"{format}/{name}.tar.xz"
        saved = json.loads((SAVED / f"{format}/{name}.json").read_bytes())
        self.contents = saved["contents"]
        self.time, self.stages = saved["facts"]["time"], saved["facts"]["stages"]
        self.logins = {stage: saved["facts"][f"login {stage}"] for stage in self.stages}
        held = filter(None, self.contents["locks"].values())
        self.fencing_token = max(saved["facts"]["fencing token"], *held)

    def unhandled_events(self):
        """Return the pending items, and those that wait for them because they have the same key."""
        blocked, items = set(), set()
        for event in self.contents["events"]:
            item, queue = event["value"]["item"], (event["topic"], event["key"])
            if item.startswith("pending") or queue in blocked:
                blocked.add(queue)
                items.add(item)
        return items

    def work(self, kind):
        """Return the items of a kind that format 1, which had no tasks or delays, lacks."""
        return {f"{kind}-{stage}" for stage in self.stages if self.format > 1}

    async def assert_is_in(self, node):
        found = await workload.read_contents(node, self.stages, self.format)
        for part, saved in self.contents.items():
            assert found[part] == saved, part

    def write_to(self, directory):
        for name, data in unpack(self.archive)[0].items():
            (directory / name).write_bytes(data)


def simulate(fixture, scenario, members=1, settings=SETTINGS):
    """Run `scenario(cluster, shop)` on machines that are stopped, just after the fixture's time."""
    shop = Shop()
    cluster = Cluster(members, first=0, settings=settings, services=lambda _: [shop.service])
    set_clocks(cluster, fixture.time + 5)
    cluster.run(lambda _: scenario(cluster, shop))


def set_clocks(cluster, time):
    for number in range(len(cluster.machines)):
        cluster.shift_wall_clock(number, time - cluster.wall_clock(number))


async def start(cluster, *numbers):
    for number in numbers:
        cluster.start(number)
    for number in numbers:
        await cluster.machines[number].opened.wait()
        await cluster[number].wait_ready(30)
