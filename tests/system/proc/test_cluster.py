"""Config, locks, discovery and recovery in a cluster of five real nodes.

These tests repeat some of the simulated acceptance tests with real sockets and files.
"""

import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from threading import Lock

import pytest

from microos._base.limits import KEY_SIZE
from microos._base.security.keyring import format_key
from microos.errors import NoQuorumError, RejectedError, UnavailableError
from tests.support.processes import Process, Processes, eventually, held, persistently, set_version

pytestmark = [pytest.mark.proc, pytest.mark.slow, pytest.mark.system]

TTL = 2.0
"""The TTL, in seconds, of locks whose owner gets killed. Must be at least `TWO_ELECTIONS`."""

TWO_ELECTIONS = 0.6
"""Twice the local preset's maximum election timeout, in seconds."""


class Resource:
    """A lock-protected resource that records fencing tokens and overlapping access."""

    def __init__(self) -> None:
        self._lock = Lock()
        self._inside = 0
        self.tokens: list[int] = []
        self.overlaps = 0
        """The number of times that mutual exclusion was violated."""

    @contextmanager
    def use(self, token: int) -> Iterator[None]:
        with self._lock:
            self.overlaps += self._inside
            self._inside += 1
            self.tokens.append(token)
        yield
        with self._lock:
            self._inside -= 1


def test_all_nodes_find_the_service_of_each_node(cluster: Processes) -> None:
    expected = {f"from-{node.name}" for node in cluster.all}

    for node in cluster.all:
        eventually(partial(knows, node, expected), f"{node} has discovered {expected}")


def knows(node: Process, services: set[str]) -> bool:
    return services <= set(node.services())


def test_a_killed_node_loses_its_lock_and_its_instance_and_rejoins(cluster: Processes) -> None:
    victim = cluster.followers()[0]  # At least two of the followers are seeds, so this is one.
    others = [node for node in cluster.all if node is not victim]
    service = f"from-{victim.name}"
    before = {node.name: removals(node, service) for node in others}
    with victim._client() as client:
        first = next(client.stream("lock", name="inherited", ttl=TTL, wait=30.0))["token"]
        started = time.monotonic()

        victim.kill()

        with held(others[0], "inherited", ttl=TTL, wait=10 * (TTL + TWO_ELECTIONS)) as second:
            assert second > first
            assert time.monotonic() - started > TTL / 3  # It was held until its lease expired.
    for node in others:
        assert eventually(partial(departure_state, node, victim), f"{node} sees it dead") == "dead"
        eventually(partial(lacks, node, service), f"{node} removes the instance")

    victim.start("--service", "late=2.0")

    cluster.wait_until_formed()
    assert {node.name: removals(node, service) - 1 for node in others} == before
    for node in cluster.all:
        found = eventually(partial(node.ask, "instances", service="late"), f"{node} finds late")
        assert [(each["name"], each["version"]) for each in found] == [(victim.name, "2.0")]


def lacks(node: Process, service: str) -> bool:
    return not node.ask("instances", service=service)


def removals(node: Process, service: str) -> int:
    changes = node.ask("changes", service=service, limit=1000)
    return sum(change["kind"] == "removed" for change in changes)


def test_node_bound_to_all_addresses_is_reached_at_the_advertised_one(
    nodes: Processes, tmp_path: Path
) -> None:
    secret = tmp_path / "secret"
    secret.write_text(format_key(bytes(range(KEY_SIZE))))
    secret.chmod(0o600)
    first, second = nodes.make(2, "--secret-file", str(secret), "--preset", "local")
    port = first.address.rpartition(":")[2]

    first.start("--bind", f"0.0.0.0:{port}", "--advertise", "127.0.0.1:0")
    second.start()

    nodes.wait_until_formed()
    assert {m["address"] for m in second.ask("members")} == {first.address, second.address}


def test_config_watch_on_every_node_sees_a_write(cluster: Processes) -> None:
    with ExitStack() as stack:
        watches = []
        for node in cluster.all:
            client = stack.enter_context(node._client())
            watches.append(stack.enter_context(client.stream("config.watch", path="seen")))
            next(watches[-1])

        version = cluster.all[2].set("seen", "by all")

        for watch in watches:
            state = next(state for state in watch if state["version"] >= version)
            assert state["value"] == "by all"


def test_lock_never_has_two_owners(cluster: Processes) -> None:
    resource = Resource()

    def work(node: Process) -> None:
        for _ in range(10):
            with held(node, "resource", wait=120.0) as token, resource.use(token):
                pass

    with ThreadPoolExecutor(20) as clients:
        for done in [clients.submit(work, cluster.all[n % 5]) for n in range(20)]:
            done.result()

    assert resource.overlaps == 0
    assert len(resource.tokens) == 200
    assert resource.tokens == sorted(set(resource.tokens))


def test_a_candidate_succeeds_a_killed_leader_when_its_lease_expires(cluster: Processes) -> None:
    owner, successor, *_ = cluster.followers()
    with owner._client() as client:
        first = next(client.stream("lock", name="elected", ttl=TTL, wait=30.0, elect=True))["token"]
        started = time.monotonic()

        owner.kill()

        wait = 10 * (TTL + TWO_ELECTIONS)
        with held(successor, "elected", ttl=TTL, wait=wait, elect=True) as second:
            assert second > first
            assert time.monotonic() - started > TTL / 3


def test_waiter_gets_the_lock_that_its_owner_releases(cluster: Processes) -> None:
    owner, successor, *_ = cluster.all
    with ThreadPoolExecutor(1) as other, ExitStack() as stack:
        with held(owner, "passed", ttl=60.0) as first:
            waiting = other.submit(
                stack.enter_context, held(successor, "passed", ttl=60.0, wait=30.0)
            )
            with pytest.raises(UnavailableError) as rejected, held(successor, "passed", wait=0.0):
                pass

        second = waiting.result()

    assert rejected.value.reason == "taken"
    assert second > first


def test_config_writes_take_effect_once_when_the_leader_is_killed(cluster: Processes) -> None:
    before = cluster.all[0].read("versions")["version"]
    expected = 40

    for number in range(1, expected + 1):
        if number == expected // 2:
            cluster.leader().kill()
        nodes = cluster.running
        node = nodes[number % len(nodes)]
        attempt = partial(set_version, node, "versions", number, before + number, timeout=2.0)
        eventually(attempt, f"{node} acknowledges write {number}")

    for node in cluster.running:
        state = persistently(partial(node.read, "versions"), f"{node} reads")
        assert (state["value"], state["version"]) == (expected, before + expected)


def test_three_of_five_nodes_accept_writes_and_two_reject_them(cluster: Processes) -> None:
    first, second, third, *survivors = [cluster.leader(), *cluster.followers()]

    first.kill()
    second.kill()
    witness = survivors[0]
    eventually(lambda: witness.set("outlives", "two"), "three of five set a value")
    persistently(lambda: acquire_and_release(witness), "three of five grant a lock")

    third.kill()
    for node in survivors:
        eventually(partial(is_leaderless, node), f"{node} has no leader")
        for operation in (
            partial(node.set, "outlives", "nobody", timeout=1.0),
            partial(node.read, "outlives", timeout=1.0),
            partial(acquire_and_release, node, wait=1.0),
        ):
            started = time.monotonic()
            with pytest.raises(NoQuorumError):
                operation()
            assert time.monotonic() - started < 10.0
        assert node.read("outlives", latest=False)["value"] == "two"

    for node in (first, second, third):
        node.start()
    cluster.wait_until_formed()
    assert [node.read("outlives")["value"] for node in cluster.all] == ["two"] * 5


def is_leaderless(node: Process) -> bool:
    return not node.status()["leader"]


def acquire_and_release(node: Process, *, wait: float = 5.0) -> None:
    with held(node, "brief", wait=wait):
        pass


def test_terminated_leader_leaves_gracefully(cluster: Processes) -> None:
    leader, witness, *_ = [cluster.leader(), *cluster.followers()]
    witness.set("kept", 1)

    status = leader.terminate()

    assert status == 0
    for node in cluster.running:
        assert eventually(partial(departure_state, node, leader), f"{node} sees it leave") == "left"
    assert persistently(partial(witness.read, "kept"), "a read succeeds")["value"] == 1


def departure_state(node: Process, other: Process) -> str:
    """Return "dead" or "left" if `node` sees `other` in that state, and "" otherwise."""
    state = node.states()[other.name]
    return state if state in ("dead", "left") else ""


def test_suspended_nodes_agree_with_the_others_when_they_resume(cluster: Processes) -> None:
    """Two of five nodes miss changes, as they would on the minority side of a partition."""
    one, other, witness, *_ = cluster.followers()

    with one.suspended(), other.suspended():
        eventually(lambda: witness.states()[one.name] != "alive", "a node is suspected")
        assert persistently(lambda: witness.set("meanwhile", True), "a write succeeds")
        rule = witness.ask("policy.allow", resource="kv.read/carts")
        witness.ask("event.publish", topic="order.placed", value=1, key="o-1", id="o-1")

    cluster.wait_until_formed()

    def has_all(node: Process) -> bool:
        with node._client() as client, client.stream("event.search", key="o-1") as events:
            values = [event["value"] for event in events]
        numbers = [each["number"] for each in node.ask("policy.list")["rules"]]
        meanwhile = node.read("meanwhile", latest=False)["value"]
        return (values, numbers, meanwhile) == ([1], [rule["number"]], True)

    for node in cluster.all:
        eventually(partial(has_all, node), f"{node} has all changes")
    witness.ask("policy.remove", number=rule["number"])


def test_committed_config_and_locks_survive_a_crash_of_all_nodes(cluster: Processes) -> None:
    version = cluster.all[0].set("durable", {"yes": True})
    with cluster.all[0]._client() as client:
        before = next(client.stream("lock", name="durable", ttl=TTL, wait=30.0))["token"]
        for node in cluster.all:
            node.kill()

    alone = cluster.all[1]
    alone.start()
    state = persistently(lambda: alone.read("durable", latest=False), "a local read succeeds")
    status = alone.status()

    assert not status["ready"]
    assert state["value"] in ({"yes": True}, None)
    for node in cluster.all:
        if node is not alone:
            node.start()
    cluster.wait_until_formed()
    for node in cluster.all:
        found = node.read("durable")
        assert (found["value"], found["version"]) == ({"yes": True}, version)
    with held(cluster.all[1], "durable") as after:  # The killed owner's lease expires.
        assert after > before


def test_lock_is_released_when_its_client_disconnects(cluster: Processes) -> None:
    owner, successor, *_ = cluster.all
    client = owner._client()
    first = next(client.stream("lock", name="dropped", ttl=60.0, wait=30.0))["token"]

    client.close()

    with held(successor, "dropped", wait=30.0) as second:
        assert second > first


def test_leave_command_stops_the_node_and_removes_its_vote(cluster: Processes) -> None:
    """Keep this test last, because the cluster takes 10 s to get back to five voters."""
    leaver, witness, *_ = cluster.followers()

    def leave() -> bool:
        """Ask the node to leave. This is rejected while the store is under-replicated."""
        with leaver._client() as client:
            try:
                return bool(next(client.stream("leave")) == {"node": leaver.name})
            except RejectedError:
                return False

    eventually(leave, "the node has left")

    assert leaver.wait() == 0
    eventually(lambda: leaver.name not in witness.status()["voters"], "it is no longer a voter")
