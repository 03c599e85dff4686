"""Starts what the files in `deploy/` and the deployment guide describe, as real processes.

These tests stand in for Docker, the kubelet and systemd (see `containers.py` and `supervisors.py`),
but every command, variable, user, volume and health command comes from the files.
"""

import json
import os
import re
import shlex
import signal
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from string import Template
from typing import Any
from urllib.parse import quote

import pytest
import yaml

from microos._base.security.keyring import format_key
from microos.errors import UnavailableError
from tests.support.servers.programs import program
from tests.system.chaos.isolation import reason_to_skip
from tests.system.deploy import files
from tests.system.deploy.containers import (
    APP,
    Container,
    Spec,
    installation,
    request,
    until,
    volume,
)
from tests.system.deploy.files import DEPLOY, PAGE
from tests.system.deploy.supervisors import Compose, Kubernetes, Supervisor, from_image
from tests.system.network.deployment import TIMEOUT, App
from tests.system.network.hosts import DNS, KERNEL_TRIAL, Host, Lan, open_lan

pytestmark = pytest.mark.system

SECRET = format_key(os.urandom(32))

PLACE_ORDER = """
import http.client, json
server = http.client.HTTPConnection("127.0.0.1:8000")
server.request("POST", "/orders", '{"item": "book"}', {"Content-Type": "application/json"})
print(json.load(server.getresponse())["left"])
"""


@pytest.fixture
def lan(tmp_path: Path) -> Iterator[Lan]:
    for name in ("nft", "dnsmasq", "prometheus"):
        program(name)
    # Only root can become another user, because a user namespace maps a single one.
    if reason := reason_to_skip(f"{KERNEL_TRIAL.strip()} && setpriv --reuid=20000 true"):
        pytest.skip(reason)
    with open_lan(tmp_path) as lan:
        lan.bridge.run("cat > /run/etc/resolv.conf", f"nameserver {DNS}\nsearch test\n")
        lan.start_dns()
        yield lan


def add_machines(lan: Lan) -> tuple[list[Host], Host, Host]:
    """Return three hosts with the guide's addresses, one for Prometheus and one for a client."""
    prometheus, client, _, _, *machines = (lan.add_host(f"host{n}") for n in range(1, 8))
    return machines, prometheus, client


def start_client(lan: Lan, host: Host, environment: dict[str, str]) -> App:
    container = Container(host, Spec(["python", str(APP), "serve"], environment), capture=True)
    return App(host, container.process, lan.logs / f"{host.name}.log")


def start_prometheus(lan: Lan, host: Host, job: dict[str, Any]) -> Container:
    """Start the Compose service, with these changes to the scrape job in `prometheus.yml`."""
    service = files.compose(SECRET)["prometheus"]
    configuration, data = service["volumes"]
    source = configuration["source"]
    if job:
        edited = files.load("prometheus/prometheus.yml")
        edited["scrape_configs"][0] |= job
        copy = f"cp -r {source} {host.disk}/etc && cat > {host.disk}/etc/prometheus.yml"
        lan.bridge.run(copy, yaml.safe_dump(edited))
        source = f"{host.disk}/etc"
    spec = Spec(
        [str(program("prometheus")), *service["command"]],
        user=service["user"],
        volumes={data["target"]: volume(host, service["user"])},
        files={configuration["target"]: source},
    )
    return Container(host, spec)


def documented_job() -> dict[str, Any]:
    [targets] = re.findall(r'`(\[".*"\])`', PAGE)
    return {"static_configs": [{"targets": json.loads(targets)}]}


def with_own_address(text: str, host: Host) -> str:
    """Replace the first machine's HTTP address with that of `host`, as the guide asks."""
    return text.replace("10.0.0.5:7980", f"{host.ip}:7980")


def check_scraped(prometheus: Container, instances: int) -> None:
    """Check that all nodes are scraped, each process is counted once, and the rules are loaded."""
    expression = f"""
        count(up{{job="microos"}} == 1) == 3
        and count(microos_instance_up{{job="microos"}} == 1) == {instances}
        and count(microos_collector_up{{job="microos", collector="health"}} == 1) == 1
    """

    def get(path: str) -> str:
        return prometheus.run(*request("127.0.0.1:9090", f"/api/v1/{path}"))

    def check() -> None:
        if not json.loads(get(f"query?query={quote(expression)}"))["data"]["result"]:
            raise UnavailableError(get("query?query=" + quote('{__name__=~"(microos_.*_)?up"}')))

    until(check, "Prometheus sees every process")
    assert "MicroosQuorumLost" in get("rules")


def check_formed(nodes: Sequence[Container], *doctor: str) -> None:
    """Check that the health commands pass and that doctor succeeds."""
    for node in nodes:
        node.wait_healthy()
    until(partial(nodes[0].run, *doctor), "doctor finds nothing")


def check_dedicated(
    nodes: list[Container],
    client: App,
    prometheus: Container,
    restart: Callable[[Container], Container] = lambda old: Container(old.host, old.spec),
) -> None:
    """Check a cluster of daemons before and after a rolling restart gated only by their health."""

    def identities() -> list[str]:
        return [json.loads(each.run("microos", "status", "--json"))["node"] for each in nodes]

    check_formed(nodes, "microos", "doctor")
    client.insist("ready")
    keys = [f"key{number}" for number in range(30)]
    for key in keys:
        client.insist("put", key, key)
    check_scraped(prometheus, instances=4)
    before = identities()

    for index in reversed(range(len(nodes))):
        nodes[index].stop()
        client.insist("lock", "rollout", 5)
        nodes[index] = restart(nodes[index])
        nodes[index].wait_healthy()

    assert [client.insist("get", key) for key in keys] == keys  # The bucket is in memory.
    assert identities() == before
    check_formed(nodes, "microos", "doctor", "--level", "critical")


def force_remove(supervisor: Supervisor, line: str) -> None:
    """Run the command, and accept the two rejections that the runbook calls harmless."""
    try:
        supervisor.execute(shlex.split(line))
    except UnavailableError as error:
        if not re.search("owns no slots|is alive", str(error)):
            raise


def check_quorum_recovery(supervisor: Supervisor, client: App, heading: str) -> None:
    """Lose two of three volumes, and follow a section of the runbook."""
    survivor, *lost = supervisor.names

    def microos(name: str, *arguments: str) -> Any:
        node = supervisor.running[name]
        # Without `--node`, the command asks a seed for as long as its own node is starting.
        directory = node.spec.environment["MICROOS_DATA_DIR"]
        return json.loads(node.run("microos", *arguments, "--json", "--node", directory))

    def check_waiting() -> None:
        status = microos(lost[0], "status")
        if status["members_alive"] < 2 or "create a new, empty cluster" not in status["reason"]:
            raise UnavailableError(str(status))

    def check_voters() -> None:
        status = microos(survivor, "status")
        if status["voters_may_fail"] != 1:
            raise UnavailableError(str(status))

    microos(survivor, "config", "set", "orders", "1")
    for name in supervisor.names:
        supervisor.crash(name)
    # In the worst case, the supervisor starts the empty nodes before the survivor.
    for name in lost:
        supervisor.delete_volume(supervisor.volume_name(name))
        supervisor.start(name)
    until(check_waiting, "the empty nodes have met, and don't start a second cluster")
    supervisor.start(survivor)
    until(partial(microos, survivor, "status"), "the survivor is running")

    output = ""
    for line in files.runbook_commands("quorum-recovery.md", heading):
        if loop := re.fullmatch(r"until (.+); do sleep 1; done", line):
            until(partial(supervisor.execute, shlex.split(loop[1])), line)
        elif " ID " in line:
            for node_id in re.findall(rf"(?m)^(?:{'|'.join(lost)}) .*\b(\w{{32}})\b", output):
                force_remove(supervisor, line.replace(" ID ", f" {node_id} "))
        else:
            output = supervisor.execute(shlex.split(line))

    for name in supervisor.names:
        assert microos(name, "config", "get", "orders")["value"] == 1
    until(check_voters, "all three nodes vote")
    client.insist("lock", "recovered", 5)
    for number in range(30):
        client.insist("put", f"key{number}", "recovered")


@pytest.mark.guarantee("what-survives-what", "Lost disks")
def test_the_compose_services_survive_a_rolling_restart_and_a_lost_majority(lan: Lan) -> None:
    compose = Compose(lan, SECRET)
    prometheus = start_prometheus(lan, compose.hosts["prometheus"], {})
    nodes = [compose.start(name) for name in compose.names]
    client = start_client(lan, compose.hosts["shop"], compose.services["shop"]["environment"])

    check_dedicated(nodes, client, prometheus, compose.restart)
    check_quorum_recovery(compose, client, "With Compose")


def test_a_container_that_is_stopped_while_python_is_starting_exits(lan: Lan) -> None:
    host = lan.add_host("node")
    spec = from_image(None, {})
    spec.volumes = {"/data": volume(host, spec.user)}
    container = Container(host, spec)
    container.wait_executed("microos-node")

    container.signal("TERM")

    assert container.process.wait(TIMEOUT) in (0, 128 + signal.SIGTERM)


def test_the_systemd_units_survive_a_rolling_restart(lan: Lan) -> None:
    machines, monitor, web = add_machines(lan)
    unit = files.unit()
    state = f"/var/lib/{unit['StateDirectory']}"
    template = (DEPLOY / "systemd/microos.env").read_text(encoding="utf-8")
    template = template.replace("replace-me", SECRET)
    prometheus = start_prometheus(lan, monitor, documented_job())
    nodes = []
    for host in machines:
        environment = files.variables(with_own_address(template, host))
        command = Template(unit["ExecStart"].replace("%H", host.name)).substitute(environment)
        spec = Spec(
            shlex.split(command),
            environment | {"MICROOS_NODE": state},  # The commands need it.
            volumes={state: volume(host, Spec.user, unit["StateDirectoryMode"])},
            files={"/opt/microos/bin": str(installation().bin)},
            health_commands=[request(f"{host.ip}:7980", "/health/ready")],
        )
        nodes.append(Container(host, spec))
    settings = files.variables(files.snippet("client.env").replace("replace-me", SECRET))

    check_dedicated(nodes, start_client(lan, web, settings), prometheus)
    assert "http://127.0.0.1:" in nodes[0].run("microos", "console")


def operator_job(manifests: dict[str, Any], pods: Sequence[Container]) -> dict[str, Any]:
    """Translate the ServiceMonitor into a scrape job, with the Prometheus Operator's labels."""
    service, monitor = manifests["Service"], manifests["ServiceMonitor"]["spec"]
    assert monitor["selector"]["matchLabels"].items() <= service["metadata"]["labels"].items()
    [endpoint] = monitor["endpoints"]
    [port] = [each["port"] for each in service["spec"]["ports"] if each["name"] == endpoint["port"]]
    labels = dict.fromkeys(("container", "endpoint", "job", "namespace", "service"), "operator")
    return {
        "metrics_path": endpoint["path"],
        "honor_labels": endpoint["honorLabels"],
        "static_configs": [
            {"targets": [f"{pod.host.ip}:{port}"], "labels": labels | {"pod": pod.host.name}}
            for pod in pods
        ],
        "relabel_configs": [
            {name.replace("targetLabel", "target_label"): value for name, value in rule.items()}
            for rule in endpoint["relabelings"]
        ],
    }


@pytest.mark.guarantee("what-survives-what", "Lost disks")
def test_the_pods_of_the_chart_survive_a_rolling_restart_and_a_lost_majority(lan: Lan) -> None:
    # The image knows nothing of these IDs.
    ids = {"runAsUser": 54321, "runAsGroup": 54322, "fsGroup": 54322}
    kubernetes = Kubernetes(lan, SECRET, "--set-json", f"podSecurityContext={json.dumps(ids)}")
    pods = [kubernetes.start(name) for name in kubernetes.names]
    job = operator_job(kubernetes.manifests, pods)
    prometheus = start_prometheus(lan, lan.add_host("prometheus"), job)
    [application] = files.load("helm/application.yaml")["spec"]["template"]["spec"]["containers"]
    host = lan.add_host("shop")
    client = start_client(lan, host, kubernetes.environment(application, host.name, host.ip))

    check_dedicated(pods, client, prometheus, kubernetes.restart)
    check_quorum_recovery(kubernetes, client, "On Kubernetes")


def test_the_embedded_application_survives_a_rolling_restart(lan: Lan) -> None:
    machines, monitor, _ = add_machines(lan)
    prometheus = start_prometheus(lan, monitor, documented_job())
    nodes = []
    for host in machines:
        directory = volume(host, Spec.user)
        host.run(f"cat > {directory}/shop.py", files.snippet("shop.py"))
        host.run(f"cat > {directory}/secret", SECRET)
        spec = Spec(
            ["sh", "-ec", files.snippet("embedded")],
            volumes={"/srv": directory},
            environment={"HOME": "/srv"},
            directory="/srv",
            health_commands=[request(f"{host.ip}:8000", "/microos/health/ready")],
        )
        nodes.append(Container(host, spec))
        script = with_own_address(files.snippet("metrics"), host)
        Container(host, replace(spec, command=["sh", "-ec", script]), name="metrics")
    doctor = ("sh", "-ec", files.snippet("check"))
    gate = ("sh", "-ec", files.snippet("check").strip() + " --level critical")

    def visit(node: Container) -> int:
        return int(node.run(*request(f"{node.host.ip}:8000", "/visits", "POST")))

    check_formed(nodes, *doctor)
    check_scraped(prometheus, instances=12)  # Each has an agent, two workers and that client.
    for path in ("/microos/metrics", "/microos/metrics/cluster"):
        with pytest.raises(UnavailableError, match="Not Found"):
            nodes[0].run(*request(f"{machines[0].ip}:8000", path))
    counts = [visit(node) for node in nodes]
    for index, node in enumerate(nodes):
        node.stop()
        nodes[index] = Container(node.host, node.spec)
        check_formed([nodes[index]], *gate)
        counts.append(visit(nodes[index]))

    assert counts == [1, 2, 3, 4, 5, 6]


def test_the_readme_application_grows_from_one_machine_to_three(lan: Lan) -> None:
    (old, *new), _, _ = add_machines(lan)
    readme = (DEPLOY.parent / "README.md").read_text(encoding="utf-8")
    [application] = re.findall(r"(?s)```python\n(# shop.py.*?)```", readme)
    [command] = re.findall(r"(?m)^MICROOS_DATA_DIR=~/shop-data uvicorn [^#]+", readme)
    directories = {host: volume(host, Spec.user) for host in (old, *new)}

    def start(host: Host, script: str) -> Container:
        host.run(f"cat > {directories[host]}/shop.py", application)
        host.run(f"cat > {directories[host]}/secret", SECRET)
        spec = Spec(
            ["sh", "-ec", script],
            volumes={"/srv": directories[host]},
            environment={"HOME": "/srv"},
            directory="/srv",
            health_commands=[request("127.0.0.1:8000", "/microos/health/ready")],
        )
        return Container(host, spec)

    def order(machine: Container) -> int:
        return int(machine.run("python", "-c", PLACE_ORDER))

    def check_status(field: str, text: str) -> None:
        status = json.loads(added[0].run("microos", "status", "--json", "--node", "./shop-data"))
        if not re.search(text, str(status[field])):
            raise UnavailableError(str(status))

    alone = start(old, command.replace(" uvicorn", " exec uvicorn"))
    alone.wait_healthy()
    assert order(alone) == 99

    added = [start(host, files.snippet("embedded")) for host in new]
    waiting = f"waiting for {old.ip}:7946, which may hold"
    until(partial(check_status, "reason", waiting), "the new machines wait for only the old one")
    assert order(alone) == 98
    alone.stop()
    machines = [start(old, files.snippet("embedded")), *added]
    until(partial(check_status, "voters_may_fail", "^1$"), "all three vote")
    check_formed(machines, "sh", "-ec", files.snippet("check"))
    assert [order(each) for each in machines] == [97, 96, 95]

    old.kill_processes()
    write = ("microos", "config", "set", "probe", "1", "--node", "./shop-data")
    until(partial(added[0].run, *write), "the new machines have a leader")
    until(partial(check_status, "members_alive", "^6$"), "no call goes to the dead workers")
    assert order(added[0]) == 94
