"""Runs the workload on a simulated cluster of the microos on the path, and saves its files.

`save.py` starts this script. The nodes are that commit's real ones, and only their clocks, sockets
and disks are simulated.
"""

import json
import os
import sys
from contextlib import suppress
from functools import partial
from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import Any
from unittest.mock import patch

import trio
from archives import pack, unpack
from msgspec.msgpack import encode
from msgspec.structs import replace

import microos
from microos.errors import MicroosError

FORMAT, FOLDER = int(sys.argv[1]), Path(sys.argv[2])

# Failed work is stored with its traceback, in which an imported module would have its full path.
workload: Any = sys.modules.setdefault("workload", ModuleType("workload"))
source = Path(__file__).with_name("workload.py").read_bytes()
exec(compile(source, "workload.py", "exec"), vars(workload))

SNAPSHOT_AFTER = (420, 460, 310)
"""The members take their snapshots between the stages, during the second and during the first."""


def loaded(*names: str) -> Any:
    """Return a class of microos, which has had several modules and names."""
    modules = [module for name, module in sys.modules.items() if name.startswith("microos.")]
    return next(vars(each)[name] for name in names for each in modules if name in vars(each))


class Recording:
    """A cluster that runs the workload."""

    def __init__(self, members: int, *, tokens: bool = False) -> None:
        self.shop = workload.Shop(has_tasks=FORMAT > 1)
        self.stages: list[str] = []
        self.facts: dict[str, Any] = {}
        settings: dict[str, Any] = {"cluster": workload.CLUSTER, "raft": {"dead_after": 3600.0}}
        settings |= {"bootstrap": "tokens"} if tokens else {"secret": workload.SECRET}
        if FORMAT > 1:
            settings["task"] = {"result_ttl": workload.DECADES}

        simulator = import_module(f"microos.{'sim' if FORMAT == 1 else 'testing._sim'}.cluster")
        self.cluster = simulator.Cluster(
            members + tokens,
            first=0,
            seeds=members,
            settings=microos.Settings.local(**settings),
            services=lambda number: [self.shop.service] * (number < members),
        )
        self.machines = self.cluster.machines if FORMAT == 1 else self.cluster._machines
        self.disks = [each.platter if FORMAT == 1 else each.memory_disk for each in self.machines]

    def run(self, scenario: Any) -> None:
        run = self.cluster.run if FORMAT == 1 else self.cluster._run
        run(lambda _: scenario(self))

    @property
    def time(self) -> float:
        machine = self.machines[0]
        return float((machine.line if FORMAT == 1 else machine.machine_clock).wall())

    async def start(self, *numbers: int, **changes: Any) -> None:
        for number in numbers:
            raft = replace(
                self.cluster.settings.raft, snapshot_after_entries=SNAPSHOT_AFTER[number]
            )
            self.cluster.start(number, **{"raft": raft, **changes})
        for number in numbers:
            await self.machines[number].opened.wait()
            await self.cluster[number].wait_ready(30)
        await self.cluster.sleep(3)

    def snapshots(self, number: int) -> list[str]:
        return [name for name in self.disks[number].seen() if name.endswith(".snap")]

    async def hold(self, number: int, name: str) -> None:
        with suppress(MicroosError):
            async with self.cluster[number].sync.lock(name, ttl=workload.LOCK_TTL):
                await trio.sleep_forever()

    async def write_stage(self, stage: str, until: float) -> None:
        node = self.cluster[0]
        self.stages.append(stage)
        await workload.write_config(node, stage)
        self.facts[f"login {stage}"] = await workload.write_accounts(node, stage)
        await workload.write_events(node, stage)
        if FORMAT > 1:
            await workload.write_keys(node, stage)
            await workload.write_tasks(node, self.shop, stage)
        async with node.sync.lock("released", ttl=7) as lease:
            self.facts["fencing token"] = lease.token
        self.cluster.start_soon(partial(self.hold, 0, f"held-{stage}"))
        await self.send_malformed_command()
        await self.cluster.sleep(max(15, workload.START + until - self.time))

    async def send_malformed_command(self) -> None:
        node, command = self.cluster[0], [99, "malformed"]
        machine = loaded("ConfigStateMachine", "ConfigMachine")
        with suppress(MicroosError):
            if FORMAT == 1:
                await node.config._kernel.submit(machine.number, encode(command), timeout=5)
            else:
                await node._kernel.log.execute(machine, command, timeout=5)
        assert self.is_stored(0, encode(command))

    def is_stored(self, number: int, data: bytes) -> bool:
        return any(data in file for file in self.disks[number].seen().values())

    async def write_first_stage(self) -> None:
        node, older = self.cluster[0], self.snapshots(0)
        events = workload.events_of(node)
        await (events.keep if FORMAT == 1 else events.retention)(seconds=workload.DECADES)
        # This many topics close a chunk, which is stored in a file of its own.
        for number in range(256):
            await events.topic(f"filler.{number}", int).publish(number)
        await self.write_stage("snapshot", until=45)
        assert self.snapshots(0) == older, "the whole stage must be in the snapshot"
        while self.snapshots(0) == older:
            await events.topic("filler.more", int).publish(0)
            await self.cluster.sleep(0.02)

    async def write_last_stage(self, stage: str) -> None:
        older = self.snapshots(0)
        await self.write_stage(stage, until=105)
        placed = workload.events_of(self.cluster[0]).topic("order.placed", workload.Order)
        await placed.publish(workload.Order(f"pending-last-{stage}"), key="plain")
        await self.cluster.sleep(1)
        assert self.snapshots(0) == older, "the stage must be in the log only"

    async def read(self, name: str) -> None:
        """Save what this release says that the cluster holds."""
        contents = await workload.read_contents(self.cluster[0], self.stages, FORMAT)
        facts = {"time": self.time, "stages": self.stages, **self.facts}
        lines = [f"{json.dumps(key)}: {json.dumps(each)}" for key, each in contents.items()]
        text = f'{{"facts": {json.dumps(facts)}, "contents": {{\n' + ",\n".join(lines) + "\n}}\n"
        (FOLDER / f"{name}.json").write_text(text, encoding="utf-8")

    def save(self, name: str, count: int) -> None:
        """Save the directories as a kill of every process would leave them."""
        for number in range(count):
            for code in (__file__, microos.__path__[0]):
                assert not self.is_stored(number, bytes(Path(code).parent)), "a path was stored"
        (FOLDER / f"{name}.tar.xz").write_bytes(pack([disk.seen() for disk in self.disks[:count]]))


async def one(recording: Recording) -> None:
    await recording.start(0)
    await recording.write_first_stage()
    await recording.write_last_stage("log")
    (FOLDER / "backup").write_bytes(await recording.cluster[0].backup(events=True))
    await recording.read("one")
    recording.save("one", 1)


async def three(recording: Recording) -> None:
    """Member 2 lacks the second stage, and the leader has an entry that nobody else has."""
    cluster = recording.cluster
    await recording.start(0, 1, 2)
    await recording.write_first_stage()
    # Only the end of its session frees this lock for the second stage.
    cluster.start_soon(partial(recording.hold, 2, "held-log"))
    await cluster.sleep(1)
    await cluster.stop(2)
    await cluster.sleep(3)
    await recording.write_last_stage("log")
    await recording.read("three")

    leader = cluster.leader()
    cluster.crash(1 - leader, silent=True, power=False)
    await workload.is_refused(
        cluster[leader].config.set("uncommitted", 1, timeout=0.1), MicroosError
    )
    assert recording.is_stored(leader, b"uncommitted")
    recording.save("three", 3)


async def tokens(recording: Recording) -> None:
    """A cluster without a `secret`, whose client is revoked while it holds a lock."""
    cluster = recording.cluster
    await recording.start(0, seeds=())
    await recording.write_first_stage()

    auth = cluster[0].auth if FORMAT == 1 else cluster[0].auth.cluster
    token = await auth.create_join_token(**({} if FORMAT == 1 else {"client": True}))
    ring = replace(cluster.settings.ring, participate=False)
    await recording.start(1, seeds=(), bootstrap="seeds", join_token=token, client=True, ring=ring)
    cluster.start_soon(partial(recording.hold, 1, "held-log"))
    await cluster.sleep(1)
    cluster.crash(1, silent=True, power=False)
    await auth.revoke_member("n1")

    await recording.write_last_stage("log")
    await recording.read("tokens")
    recording.save("tokens", 2)


async def inherited(recording: Recording) -> None:
    """The previous format's directory, which these formats took over without rewriting it."""
    earlier = FOLDER.with_name(str(FORMAT - 1))
    facts = json.loads((earlier / "one.json").read_bytes())["facts"]
    recording.stages, recording.facts = facts.pop("stages"), facts
    recording.disks[0].restore(unpack(earlier / "one.tar.xz")[0])
    recording.cluster.shift_wall_clock(0, facts.pop("time") - recording.time + 1)
    await recording.start(0, raft=recording.cluster.settings.raft)
    await recording.cluster.sleep(30)
    await recording.write_last_stage("inherited")
    await recording.read("inherited")
    recording.save("inherited", 1)


def main() -> None:
    recordings = {one: Recording(1), three: Recording(3)}
    if FORMAT <= 4:
        recordings[tokens] = Recording(1, tokens=True)
    if 4 <= FORMAT <= 6:
        recordings[inherited] = Recording(1)

    # Each segment of the log is allocated in full, and every test would unpack megabytes of zeros.
    package = {1: "storage", 2: "_storage", 3: "_storage"}.get(FORMAT, "_kernel.storage")
    import_module(f"microos.{package}.wal")
    loaded("WriteAheadLog", "Wal").open.__kwdefaults__["segment_bytes"] = 64 * 1024

    for scenario, recording in recordings.items():
        if not (FOLDER / f"{scenario.__name__}.tar.xz").exists():
            recording.run(scenario)


if __name__ == "__main__":
    # A lock records the host name of its holder.
    system = os.uname_result(("", "example", "", "", ""))
    with patch("os.uname", return_value=system), patch("socket.gethostname", lambda: "example"):
        main()
