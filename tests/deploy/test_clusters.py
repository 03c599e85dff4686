"""Starts what the files in `deploy/` and the deployment guide describe, as real processes.

These tests stand in for Docker, the kubelet and systemd (see `containers.py`), but every command,
variable, user, volume and health command comes from the files.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from string import Template
from typing import Any
from urllib.parse import quote

import pytest
import yaml

from microos._security.keyring import format_key
from microos.errors import UnavailableError
from tests.chaos.isolation import reason_to_skip
from tests.deploy import files
from tests.deploy.containers import APP, Container, Spec, installation, request, volume
from tests.deploy.files import DEPLOY, PAGE
from tests.network.deployment import TIMEOUT, App
from tests.network.hosts import DNS, KERNEL_TRIAL, Host, Lan, open_lan
from tests.proc import processes
from tests.servers.programs import program

pytestmark = pytest.mark.system

SECRET = format_key(os.urandom(32))

IMAGE = dict(files.dockerfile())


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


def until(attempt: Callable[[], object], what: str) -> None:
    """Retry until `attempt` stops failing, slowly because each attempt starts processes."""

    def paced() -> None:
        time.sleep(0.25)
        attempt()

    # On a busy machine, `doctor` reports a stalled node for a minute.
    processes.persistently(paced, what, timeout=2 * TIMEOUT)


def add_machines(lan: Lan) -> tuple[list[Host], Host, Host]:
    """Return three hosts with the guide's addresses, one for Prometheus and one for a client."""
    prometheus, client, _, _, *machines = (lan.add_host(f"host{n}") for n in range(1, 8))
    return machines, prometheus, client


def from_image(arguments: Sequence[str] | None, environment: dict[str, str]) -> Spec:
    """Return what the Dockerfile's image runs."""
    return Spec(
        json.loads(IMAGE["ENTRYPOINT"]) + (arguments or json.loads(IMAGE["CMD"])),
        files.variables(IMAGE["ENV"]) | environment,
        IMAGE["USER"],
        health_commands=[json.loads(IMAGE["HEALTHCHECK"].partition(" CMD ")[2])],
    )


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


def documented_job(topology: str) -> dict[str, Any]:
    [(targets, path)] = re.findall(rf"(?m)^\| {topology} \| `(\[.*\])` \| `(.*)` \|", PAGE)
    return {"static_configs": [{"targets": json.loads(targets)}], "metrics_path": path}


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
    """Check that the health commands pass and that doctor succeeds, which takes three voters."""
    for node in nodes:
        until(node.check_health, f"the health commands of {node.host.name} pass")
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
        until(nodes[index].check_health, f"the health commands of {nodes[index].host.name} pass")

    assert [client.insist("get", key) for key in keys] == keys  # The bucket is in memory.
    assert identities() == before
    check_formed(nodes, "microos", "doctor", "--level", "critical")


def test_the_compose_services_survive_a_rolling_restart(lan: Lan) -> None:
    services = files.compose(SECRET)
    hosts = {name: lan.add_host(name) for name in services}
    lan.register(*hosts.values())
    prometheus = start_prometheus(lan, hosts["prometheus"], {})
    nodes = []
    for name, service in services.items():
        if "build" in service:
            assert Path(service["build"]["context"], service["build"]["dockerfile"]).is_file()
            spec = from_image(service.get("command"), service["environment"])
            # A new volume takes the owner of the image's directory.
            [owner] = re.findall(rf"install -d -o (\d+) -g (\d+) {IMAGE['VOLUME']}", IMAGE["RUN"])
            spec.volumes = {service["volumes"][0]["target"]: volume(hosts[name], ":".join(owner))}
            nodes.append(Container(hosts[name], spec))
    client = start_client(lan, hosts["shop"], services["shop"]["environment"])

    check_dedicated(nodes, client, prometheus)


def test_the_systemd_units_survive_a_rolling_restart(lan: Lan) -> None:
    machines, monitor, web = add_machines(lan)
    unit = files.unit()
    state = f"/var/lib/{unit['StateDirectory']}"
    template = (DEPLOY / "systemd/microos.env").read_text(encoding="utf-8")
    environment = files.variables(template.replace("replace-me", SECRET))
    prometheus = start_prometheus(lan, monitor, documented_job("systemd"))
    nodes = []
    for host in machines:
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


def pod_environment(container: dict[str, Any], name: str, ip: str) -> dict[str, str]:
    """Resolve a container's variables as the kubelet does."""
    [secret] = re.findall(r"kubectl create secret generic (\S+) --from-file=(\w+)=", PAGE)
    found: dict[str, str] = {}
    for variable in container["env"]:
        match variable:
            case {"valueFrom": {"fieldRef": {"fieldPath": path}}}:
                value = {"metadata.name": name, "status.podIP": ip}[path]
            case {"valueFrom": {"secretKeyRef": reference}}:
                value = {secret: SECRET}[reference["name"], reference["key"]]
            case _:
                value = re.sub(r"\$\((\w+)\)", lambda match: found[match[1]], variable["value"])
        found[variable["name"]] = value
    return found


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


def test_the_pods_of_the_chart_survive_a_rolling_restart(lan: Lan) -> None:
    # The image knows nothing of these IDs.
    ids = {"runAsUser": 54321, "runAsGroup": 54322, "fsGroup": 54322}
    manifests = files.chart("--set-json", f"podSecurityContext={json.dumps(ids)}")
    name, workload = manifests["StatefulSet"]["metadata"]["name"], manifests["StatefulSet"]["spec"]
    service = manifests["Service"]
    assert workload["serviceName"] == service["metadata"]["name"]
    assert workload["podManagementPolicy"] == "Parallel"
    assert service["spec"]["publishNotReadyAddresses"]
    context = workload["template"]["spec"]["securityContext"]
    [container] = workload["template"]["spec"]["containers"]
    ports = {port["name"]: port["containerPort"] for port in container["ports"]}
    probes = [container[f"{kind}Probe"]["httpGet"] for kind in ("startup", "liveness", "readiness")]

    def start_pod(pod: str, claim: str = "") -> Container:
        """Start a pod at a new address, and replace its DNS records."""
        host = lan.add_host(f"pod{len(lan.hosts)}")
        domain = f"{workload['serviceName']}.test"
        lan.bridge.run(f"cat > /run/records/{pod}", f"{host.ip} {pod}.{domain} {domain}\n")
        claim = claim or volume(host, f"0:{context['fsGroup']}", "2775")
        spec = replace(
            from_image(container["args"], pod_environment(container, pod, host.ip)),
            user=f"{context['runAsUser']}:{context['runAsGroup']}",
            volumes={container["volumeMounts"][0]["mountPath"]: claim},
            health_commands=[
                request(f"{host.ip}:{ports[each['port']]}", each["path"]) for each in probes
            ],
        )
        return Container(host, spec)

    pods = [start_pod(f"{name}-{ordinal}") for ordinal in range(workload["replicas"])]
    prometheus = start_prometheus(lan, lan.add_host("prometheus"), operator_job(manifests, pods))
    [application] = files.load("helm/application.yaml")["spec"]["template"]["spec"]["containers"]
    host = lan.add_host("shop")
    client = start_client(lan, host, pod_environment(application, host.name, host.ip))

    def restart(old: Container) -> Container:
        old.host.run("ip link set eth0 down")
        return start_pod(old.spec.environment["MICROOS_NAME"], *old.spec.volumes.values())

    check_dedicated(pods, client, prometheus, restart)


def test_the_embedded_application_survives_a_rolling_restart(lan: Lan) -> None:
    machines, monitor, _ = add_machines(lan)
    prometheus = start_prometheus(lan, monitor, documented_job("Embedded"))
    nodes = []
    for host in machines:
        directory = volume(host, Spec.user)
        host.run(f"cat > {directory}/shop.py", files.snippet("shop.py"))
        host.run(f"cat > {directory}/secret", SECRET)
        spec = Spec(
            ["sh", "-ec", files.snippet("embedded")],
            volumes={"/srv": directory},
            directory="/srv",
            health_commands=[request(f"{host.ip}:8000", "/microos/health/ready")],
        )
        nodes.append(Container(host, spec))
    doctor = ("sh", "-ec", files.snippet("check"))
    gate = ("sh", "-ec", files.snippet("check").strip() + " --level critical")

    def visit(node: Container) -> int:
        return int(node.run(*request(f"{node.host.ip}:8000", "/visits", "POST")))

    check_formed(nodes, *doctor)
    check_scraped(prometheus, instances=6)
    counts = [visit(node) for node in nodes]
    for index, node in enumerate(nodes):
        node.stop()
        nodes[index] = Container(node.host, node.spec)
        check_formed([nodes[index]], *gate)
        counts.append(visit(nodes[index]))

    assert counts == [1, 2, 3, 4, 5, 6]
