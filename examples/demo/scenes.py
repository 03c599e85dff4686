"""The steps of the demo. Each one checks its result and adds a row to the table."""

import itertools
import sys
import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from demo.packages import PACKAGES, place_order
from demo.processes import CLUSTER, TIMEOUT, CheckFailedError, Cluster, Node
from demo.sale import CAPACITY
from demo.screen import Screen
from demo.traffic import INITIAL_STOCK, ITEMS, Traffic, cart, check_order
from microos.errors import MicroosError, RemoteError

PROGRESS = 10
"""How many operations of each kind must succeed before and after each failure."""

VOTERS = 5
"""A cluster of five or more nodes has five voters, and the demo has at least six with the shop."""

CALLS_AFTER_ROLLBACK = 30

ORDER_INTERVAL = 0.2
"""Seconds between orders once all steps are done."""


def form(cluster: Cluster, screen: Screen) -> None:
    """Start all daemons and shop processes simultaneously."""
    expected = {"orders": 2, "mail": 2, "stock": 2}
    with screen.step("the cluster forms") as row:
        for node in (*cluster.nodes, *cluster.shops):
            node.start()

        def formed(node: Node) -> bool:
            status = node.status()
            return bool(status["leader"]) and len(status["voters"]) == VOTERS

        cluster.wait(formed, f"it sees a leader and {VOTERS} voters", cluster.nodes)
        leader = _agreed_leader(cluster)
        row.detail = f"{len(cluster.running)} nodes, {VOTERS} voters, leader {leader.name}"
    if cluster.has_http:
        with screen.step("the first node serves the console") as row:
            first = cluster.nodes[0]
            row.detail = cluster.wait_until(lambda: _console(first), "it serves HTTP", first)
    with screen.step("all nodes discover the shop's services") as row:

        def found(node: Node) -> bool:
            known = {each["service"]: each["instances"] for each in node.ask("services")}
            return known.items() >= expected.items()

        cluster.wait(found, f"it sees {len(expected)} services with two instances each")
        row.detail = f"{len(expected)} services with two instances each"
    with screen.step("the store is fully replicated") as row:
        count = len(cluster.running)
        cluster.wait(lambda node: len(node.ring()["members"]) == count, "all nodes own keys")
        cluster.wait_until_complete()
        replicas = [member["replicas"] for member in cluster.nodes[0].ring()["members"]]
        row.detail = f"1024 slots × 3 replicas, {min(replicas)} to {max(replicas)} per node"


def _console(node: Node) -> str:
    """Return the URL of the web console, or "" if the `http` extra isn't installed."""
    found = node.ask("console")
    return f"http://{found['address']}/#token={found['token']}" if found["address"] else ""


def _agreed_leader(cluster: Cluster) -> Node:
    """Wait until all nodes agree on a leader, and return it."""
    return cluster.wait_until(cluster.leader, "all nodes agree on a leader")


def use_packages(cluster: Cluster, screen: Screen) -> None:
    """Demonstrate each package as a separate step."""
    for use in PACKAGES:
        with screen.step(use.__name__) as row:
            row.detail = _demonstrate(use, cluster.nodes[1], cluster.nodes[0])


def _demonstrate(use: Callable[[Node, Node], str], a: Node, b: Node) -> str:
    try:
        return use(a, b)
    except AssertionError as error:
        raise CheckFailedError(f"{use.__name__}: {error}", b) from error


def survive_failures(cluster: Cluster, screen: Screen) -> None:
    """Kill a shop node and the leader, add a node, and check that all operations continue."""
    traffic = Traffic(cluster)
    with screen.step("calls and writes start") as row:
        traffic.start()
        traffic.wait_for_progress(PROGRESS)
        row.detail = "orders, store writes and config writes, sent to all nodes in turn"
    _kill_a_shop(cluster, screen, traffic)
    _kill_the_leader(cluster, screen, traffic)
    traffic.stop()
    _check_calls(cluster, screen, traffic)
    _check_writes(cluster, screen, traffic)
    _check_mails(cluster, screen, traffic.orders.count)


def _kill_a_shop(cluster: Cluster, screen: Screen, traffic: Traffic) -> None:
    victim, late_shop = cluster.shops[1], cluster.late_shop
    with screen.step("a node is killed, calls and writes continue") as row:
        killed = time.monotonic()
        victim.kill()
        cluster.wait(
            lambda node: node.states()[victim.name] == "dead", f"it sees {victim.name} as dead"
        )
        detected = time.monotonic() - killed
        traffic.wait_for_progress(PROGRESS)
        row.detail = f"SIGKILL to {victim.name}, which served mail and stock"
    screen.add("  all other nodes declare it dead", detected, "detected by gossip")
    _add_gaps(screen, traffic, killed)
    with screen.step("all packages work while a node is dead") as row:
        for use in PACKAGES:
            _demonstrate(use, cluster.nodes[0], cluster.shops[0])
        row.detail = f"the same {len(PACKAGES)} steps, on other nodes"
    with screen.step("a node joins and the killed one restarts") as row:
        late_shop.start()
        victim.start()
        traffic.wait_for_progress(PROGRESS)
        cluster.wait_until_complete()
        row.detail = f"{late_shop.name} is new; {len(cluster.running)} nodes, fully replicated"


def _add_gaps(screen: Screen, traffic: Traffic, since: float) -> None:
    for worker in traffic.workers:
        gap = worker.longest_gap(since)
        screen.add(f"  longest gap: {worker.what}", gap, "between two acknowledgments")


def _kill_the_leader(cluster: Cluster, screen: Screen, traffic: Traffic) -> None:
    victim = _agreed_leader(cluster)
    waiting = cluster.wait_until(partial(_waiting_mails, victim), "a delayed mail is waiting")
    with screen.step("the leader is killed, calls and writes continue") as row:
        killed = time.monotonic()
        victim.kill()
        detected, elected, leader = _wait_for_new_leader(cluster, victim, killed)
        traffic.wait_for_progress(PROGRESS)
        row.detail = f"SIGKILL to {victim.name}, while {waiting} delayed mails were waiting"
    screen.add("  all other nodes declare it dead", detected, "detected by gossip")
    screen.add("  all nodes agree on a new leader", elected, leader.name)
    _add_gaps(screen, traffic, killed)
    with screen.step("the killed leader restarts") as row:
        victim.start()
        goal = leader.status()["raft_commit_index"]

        def caught_up(node: Node) -> bool:
            status = node.status()
            return bool(status["ready"] and status["raft_applied_index"] >= goal)

        cluster.wait(caught_up, f"it has applied the log up to {goal}", [victim])
        row.detail = f"{victim.name} has applied the log up to {goal}"


def _waiting_mails(node: Node) -> int:
    return len(node.ask("task.list", name="mail.send", state="scheduled", limit=500))


def _wait_for_new_leader(
    cluster: Cluster, victim: Node, killed: float
) -> tuple[float, float, Node]:
    """Wait until all nodes have declared `victim` dead and agree on a new leader.

    Returns:
        The seconds until the failure was detected, the seconds until the election completed, and
        the new leader.
    """
    times: dict[str, float] = {}

    def both() -> Node | None:
        leader = cluster.leader()
        if leader is not None:
            times.setdefault("elected", time.monotonic() - killed)
        if all(node.states()[victim.name] == "dead" for node in cluster.running):
            times.setdefault("detected", time.monotonic() - killed)
        return leader if len(times) == 2 else None

    leader = cluster.wait_until(
        both, f"all nodes see {victim.name} as dead and agree on a new leader"
    )
    return times["detected"], times["elected"], leader


def _check_calls(cluster: Cluster, screen: Screen, traffic: Traffic) -> None:
    with screen.step("no call failed") as row:
        orders = traffic.orders
        missed = {node.name for node in cluster.running} - orders.per_node.keys()
        if missed:
            raise CheckFailedError(
                f"these nodes acknowledged no orders: {', '.join(sorted(missed))}"
            )
        endpoints = [each for node in cluster.running for each in node.status()["endpoints"]]
        retries = sum(endpoint["retries"] for endpoint in endpoints)
        row.detail = (
            f"{orders.count} orders on {len(orders.per_node)} nodes, no failures on a running "
            f"node, {retries} internal retries"
        )


def _check_writes(cluster: Cluster, screen: Screen, traffic: Traffic) -> None:
    with screen.step("no acknowledged write was lost") as row:
        written, kept, placed = (worker.count for worker in traffic.workers)
        for node in cluster.running:
            _check_config(node, written)
            _check_store(node, kept)
        row.detail = (
            f"{written} config writes and {kept} store writes found on {len(cluster.running)} nodes"
        )
    with screen.step("no order was lost, no item was sold twice") as row:
        _check_orders(cluster, placed)
        row.detail = f"{placed} orders found, the remaining stock is correct"


def _check_mails(cluster: Cluster, screen: Screen, count: int) -> None:
    def is_done(task_id: str, node: Node) -> bool:
        task = node.ask("task.show", id=task_id)
        return task is not None and task["state"] == "succeeded"

    with screen.step("no event or delayed task was lost") as row:
        for number in range(1, count + 1):
            for task_id in (f"confirm-o-{number}", f"review-o-{number}"):
                cluster.wait(partial(is_done, task_id), f"{task_id} has run", cluster.nodes[:1])
        row.detail = f"{count} confirmations and {count} delayed mails were sent"


def _check_config(node: Node, count: int) -> None:
    """Check with a linearizable read that every config write took effect exactly once."""
    state = node.ask("config.get", path="ledger", latest=True)
    expected = {f"w{number:05}": number for number in range(1, count + 1)}
    if state["version"] != count or state["value"] != expected:
        lost = len(expected.keys() - (state["value"] or {}).keys())
        raise CheckFailedError(f"config: {lost} of {count} lost, version {state['version']}", node)


def _check_store(node: Node, count: int) -> None:
    """Check that every acknowledged KV write is readable from this node."""
    with node.stream("kv.scan", bucket="ledger") as items:
        found = {item["key"]: item["value"] for item in items}
    if found != {f"w{number:05}": number for number in range(1, count + 1)}:
        raise CheckFailedError(f"store: found {len(found)} of {count} writes", node)


def _check_orders(cluster: Cluster, count: int) -> None:
    """Check that every order exists and that the stock dropped by exactly the quantity sold."""
    nodes = cluster.running
    for number in range(1, count + 1):
        node = nodes[number % len(nodes)]
        check_order(node, number, node.call("orders.find", cart(number)["id"]))
    sold = dict.fromkeys(ITEMS, 0)
    for number in range(1, count + 1):
        sold[cart(number)["item"]] += cart(number)["count"]
    for item in ITEMS:
        node = nodes[0]
        left = node.call("stock.left", item)
        if left != INITIAL_STOCK - sold[item]:
            raise CheckFailedError(
                f"{item}: {left} left after selling {sold[item]} of {INITIAL_STOCK}", node
            )


def roll_back_canary(cluster: Cluster, screen: Screen) -> None:
    """Give a broken version a share of the calls, and wait until the cluster takes it away."""
    node = cluster.nodes[0]
    with screen.step("a broken version is deployed as a canary") as row:
        node.ask("route", service="stock", shares={"2.0": 0.2})
        cluster.canary.start()
        cluster.wait(_sees_canary, "it has discovered stock 2.0", [node])
        row.detail = "stock 2.0 gets 20% of the calls, and has the wrong database password"
    with screen.step("the canary is rolled back automatically") as row:
        failed: list[bool] = []

        def is_rolled_back() -> bool:
            failed.append(_stock_fails(node))
            return [each["share"] for each in node.ask("routes", service="stock")] == ["0%"]

        cluster.wait_until(is_rolled_back, "the share of stock 2.0 is 0%", node)
        if any(_stock_fails(node) for _ in range(CALLS_AFTER_ROLLBACK)):
            raise CheckFailedError("stock 2.0 still gets calls after its rollback", node)
        row.detail = (
            f"its share fell to 0% after {sum(failed)} of {len(failed)} calls had failed; "
            f"the next {CALLS_AFTER_ROLLBACK} succeeded"
        )


def _sees_canary(node: Node) -> bool:
    return any(each["version"] == "2.0" for each in node.ask("explain", endpoint="stock.left"))


def _stock_fails(node: Node) -> bool:
    try:
        node.call("stock.left", ITEMS[0])
    except RemoteError:
        return True
    return False


def shed_spike(cluster: Cluster, screen: Screen) -> None:
    """Send a service three times what it can serve, and then a normal load again."""
    node = cluster.sale
    outcomes: Counter[str] = Counter()

    def send(rate: int, seconds: int) -> Counter[str]:
        arguments = (rate, seconds)
        return Counter(
            node.ask("call", endpoint="crowd.arrive", arguments=arguments, timeout=TIMEOUT)
        )

    def serves_all() -> bool:
        return send(CAPACITY // 2, seconds=1).keys() == {"served"}

    def sheds() -> bool:
        outcomes.update(send(3 * CAPACITY, seconds=4))
        return outcomes["shed"] > outcomes["late"] and outcomes["served"] > 0

    def diagnosis() -> str:
        problems = (each["problem"] for each in cluster.nodes[0].ask("doctor"))
        return next((each for each in problems if "tickets.buy sheds" in each), "")

    with screen.step("a spike is shed") as row:
        node.start()
        cluster.wait_until(serves_all, "it sells tickets", node)
        cluster.wait_until(sheds, "it sheds what it can't serve", node)
        row.detail = (
            f"{3 * CAPACITY} calls/s to a service that can handle {CAPACITY}: "
            f"{outcomes['served']} served, {outcomes['shed']} refused at once, "
            f"{outcomes['late']} timed out"
        )
    with screen.step("doctor names the bottleneck") as row:
        # The finding soon clears, so a slow machine may need another spike to see it.
        row.detail = cluster.wait_until(
            lambda: diagnosis() or (diagnosis() if sheds() else ""), "doctor reports the overload"
        )
    with screen.step("the service recovers") as row:
        cluster.wait_until(serves_all, "it serves every call again", node)
        row.detail = f"back at {CAPACITY // 2} calls/s, every call succeeds"


def keep_running(cluster: Cluster) -> None:
    """Keep the cluster running with a trickle of orders until Ctrl-C."""
    console = _console(cluster.nodes[0])
    show = f"the console is at {console}, and " if console else ""
    print(
        f"\nThe cluster keeps running until Ctrl-C: {show}`microos --help` lists commands to try "
        f"in another shell, after `export MICROOS_CLUSTER={CLUSTER}`.",
        file=sys.stderr,
    )
    for node in itertools.cycle(cluster.running):
        with suppress(MicroosError):
            place_order(node)
        time.sleep(ORDER_INTERVAL)


SCENES = (form, use_packages, survive_failures, roll_back_canary, shed_spike)
