"""Runs the examples of Raft and gossip as processes, and misuses the three libraries."""

import re
import subprocess
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from random import Random

import pytest
from msgspec.structs import replace

from microos import LimitError, SettingsError, gossip, raft, ring
from microos.settings import GossipSettings, RaftSettings
from tests.support.environments import ROOT, clean_environment
from tests.support.processes import eventually, free_port


class Group:
    """Three processes of one example, which are named after their ports."""

    def __init__(self, script: str, folder: Path) -> None:
        self.ports = sorted(str(free_port()) for _ in range(3))
        self.running: dict[str, subprocess.Popen[bytes]] = {}
        self._command = [clean_environment(script).python, ROOT / script]
        self._folder = folder

    def start(self, port: str, *peers: str) -> None:
        with (self._folder / port).open("w") as output:
            self.running[port] = subprocess.Popen(
                [*self._command, port, *peers],
                cwd=self._folder,
                stdin=subprocess.PIPE,
                stdout=output,
                bufsize=0,
            )

    def kill(self, port: str) -> None:
        with self.running.pop(port) as process:
            process.kill()

    def close(self) -> None:
        for port in list(self.running):
            self.kill(port)

    def printed(self, port: str) -> str:
        """Return the output of a process since its latest start."""
        return (self._folder / port).read_text()


@pytest.fixture
def journal(tmp_path: Path) -> Iterator[Group]:
    with closing(Group("examples/raft_journal.py", tmp_path)) as group:
        yield group


def start_voters(group: Group, *ports: str) -> None:
    for port in ports:
        group.start(port, *(set(group.ports) - {port}))


def entries(group: Group, port: str) -> list[str]:
    return re.findall(r"entry (.*)\n", group.printed(port))


def commit(group: Group, word: str) -> str:
    """Type a word into every member until all have printed it, and return the leader."""

    def attempt() -> str:
        found = [re.findall(rf"{word} from (\d+)\n", group.printed(port)) for port in group.running]
        if all(found):
            return str(found[0][-1])
        for port, process in group.running.items():
            assert process.stdin is not None
            process.stdin.write(f"{word} from {port}\n".encode())
        return ""

    return eventually(attempt, f"all members have printed {word!r}")


@pytest.mark.proc
def test_the_journal_survives_its_leader_and_then_all_members(journal: Group) -> None:
    start_voters(journal, *journal.ports)
    leader = commit(journal, "first")
    journal.kill(leader)
    before_the_kill = entries(journal, leader)
    successor = commit(journal, "second")
    journal.close()
    before_the_restart = entries(journal, successor)

    # Of these two, only the third member has the second word, and only on its disk.
    start_voters(journal, *(set(journal.ports) - {successor}))
    commit(journal, "third")

    assert before_the_restart[: len(before_the_kill)] == before_the_kill
    for port in journal.running:
        assert entries(journal, port)[: len(before_the_restart)] == before_the_restart


def wait_for_states(group: Group, *states: str) -> None:
    line = ", ".join(f"{port} {state}" for port, state in zip(group.ports, states, strict=True))
    eventually(
        lambda: all(group.printed(port).endswith(f"{line}\n") for port in group.running),
        f"all members print {line!r}",
    )


@pytest.mark.proc
def test_members_find_each_other_and_notice_a_crash_and_a_return(tmp_path: Path) -> None:
    with closing(Group("examples/gossip_members.py", tmp_path)) as group:
        first, second, third = group.ports
        group.start(first)
        group.start(second, first)
        group.start(third, second)
        wait_for_states(group, "ALIVE", "ALIVE", "ALIVE")

        group.kill(second)
        wait_for_states(group, "ALIVE", "DEAD", "ALIVE")

        group.start(second, third)
        wait_for_states(group, "ALIVE", "ALIVE", "ALIVE")


def voter(voters: str, settings: RaftSettings) -> raft.Raft:
    configuration = raft.Configuration(tuple(map(raft.NodeId, voters)))
    return raft.Raft(
        raft.NodeId("a"),
        raft.RaftLog(configuration=configuration),
        raft.HardState(),
        applied=raft.Index(0),
        settings=settings,
        random=Random(0),
        now=0.0,
    )


def test_raft_rejects_what_would_stall_the_group_later() -> None:
    with pytest.raises(ValueError, match="sorted"):
        voter("bac", RaftSettings())
    with pytest.raises(SettingsError, match="heartbeat_interval"):
        voter("abc", RaftSettings(election_timeout_max=0.2))
    with pytest.raises(LimitError, match="split it"):
        voter("abc", RaftSettings()).propose([b"", bytes(2 * 1024 * 1024 + 1)], 0.0)
    with pytest.raises(TypeError, match="encoded as bytes"):
        voter("abc", RaftSettings()).propose([b"", "text"], 0.0)  # type: ignore[list-item]
    with pytest.raises(TypeError, match="tuple of node IDs"):
        raft.ConfigurationChange(add_voters="node4")  # type: ignore[arg-type]


@pytest.mark.parametrize("wrong", [{"node_id": "a" * 33}, {"boot": 0}, {"labels": {"port": 80}}])
def test_gossip_rejects_an_identity_that_peers_would_ignore(wrong: dict[str, object]) -> None:
    address = gossip.Address("127.0.0.1", 1)
    me = gossip.LocalMember(gossip.NodeId("a"), gossip.BootId(1), "a", address, {})
    me = replace(me, **wrong)

    with pytest.raises((LimitError, TypeError), match=r"node ID of 1 to 32|must be strings"):
        gossip.Gossip(me, settings=GossipSettings(), random=Random(0), now=0.0, wall_ms=0)


@pytest.mark.parametrize(("names", "weight", "replicas"), [("aa", 1, 1), ("a", 0, 1), ("a", 1, 0)])
def test_placement_rejects_impossible_arguments(names: str, weight: int, replicas: int) -> None:
    members = [ring.RingMember(ring.NodeId(name), weight=weight) for name in names]

    with pytest.raises(ValueError, match="each member"):
        ring.placement_table(members, replicas)
