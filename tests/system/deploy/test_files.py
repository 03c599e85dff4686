"""Checks the files in `deploy/` with their own tools. `test_clusters.py` runs them."""

import json
import re
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path
from typing import Any

import pytest
import yaml

import microos
from microos._base import limits
from microos._base.types import parse_port_range
from microos._cli import daemon
from microos.settings import Settings
from microos.settings._shutdown import grace_period_of
from tests.system.deploy import files
from tests.system.deploy.files import DEPLOY, PAGE, ROOT, run


def selects(selector: dict[str, Any], workload: dict[str, Any]) -> bool:
    labels = workload["spec"]["template"]["metadata"]["labels"]
    return bool(selector["matchLabels"].items() <= labels.items())


def test_the_chart_and_the_guide_name_the_version_of_the_package() -> None:
    metadata = files.load("helm/microos/Chart.yaml")

    assert metadata["version"] == metadata["appVersion"] == microos.__version__
    assert set(re.findall(r"/microos:(\S+)", PAGE)) == {microos.__version__}


def test_the_chart_requests_enough_memory_for_full_quotas() -> None:
    """If this fails after a quota has changed, run `benchmarks/full_quotas.py --save` again."""
    result = (ROOT / "benchmarks/results/full_quotas.txt").read_text(encoding="utf-8")
    quotas = [int(size) * limits.MIB for size in re.findall(r"(?m)^\D+ (\d+)$", result)]
    peak = max(map(int, re.findall(r"(?m)^\D+ \d+ +(\d+)$", result)))
    resources = files.load("helm/microos/values.yaml")["resources"]
    requested = int(resources["requests"]["memory"].removesuffix("Mi"))
    defaults = Settings.lan()

    assert quotas == [
        defaults.kv.memory,
        defaults.kv.durable_quota,
        defaults.task.quota,
        limits.DOCUMENTS_BYTES_MAX,
        limits.EVENTS_IN_MEMORY,
    ]
    assert requested >= 1.1 * peak
    assert int(resources["limits"]["memory"].removesuffix("Mi")) >= requested
    assert f"{requested:,} MiB" in PAGE


def test_the_guide_links_to_each_file_that_it_includes() -> None:
    included = re.findall(r'--8<-- "(.+)"', PAGE)

    assert included
    assert [path for path in included if f"](../../{path})" not in PAGE] == []


@pytest.mark.system
def test_the_files_that_the_image_copies_build_a_wheel(tmp_path: Path) -> None:
    copies = [arguments.split() for name, arguments in files.dockerfile() if name == "COPY"]
    sources = {source for *names, _ in copies for source in names}
    for source in sources:
        if (ROOT / source).is_dir():
            shutil.copytree(ROOT / source, tmp_path / source)
        else:
            shutil.copy(ROOT / source, tmp_path)

    build = [sys.executable, "-m", "hatchling", "build", "--target", "wheel"]
    subprocess.run(build, cwd=tmp_path, check=True)

    assert sources == set(re.findall(r"(?m)^!(.+)", (ROOT / ".dockerignore").read_text()))
    with zipfile.ZipFile(next(tmp_path.glob("dist/*.whl"))) as wheel:
        metadata = wheel.read(f"microos-{microos.__version__}.dist-info/METADATA").decode()
    extras = files.variables(dict(files.dockerfile())["ARG"])["EXTRAS"].split(",")
    assert set(extras) <= set(re.findall(r"Provides-Extra: (\w+)", metadata))


@pytest.mark.srv
def test_systemd_accepts_the_unit_and_rates_it_as_hardened(tmp_path: Path) -> None:
    unit = tmp_path / "etc/systemd/system/microos.service"
    run("install", "-D", "-m", "644", DEPLOY / "systemd/microos.service", unit)
    executable = files.unit()["ExecStart"].split()[0]
    run("install", "-D", Path(sys.executable).with_name("microos-node"), f"{tmp_path}{executable}")

    # With this option, warnings about the unit are errors, and its dependencies aren't loaded.
    run("systemd-analyze", "verify", "--recursive-errors=no", f"--root={tmp_path}", unit.name)
    run("systemd-analyze", "security", "--offline=yes", "--threshold=20", unit)


@pytest.mark.srv
def test_supervisors_wait_for_the_handover() -> None:
    pod = files.chart()["StatefulSet"]["spec"]["template"]["spec"]

    assert files.compose("secret")["microos-1"]["stop_grace_period"] == "10m0s"
    assert int(files.unit()["TimeoutStopSec"]) == pod["terminationGracePeriodSeconds"] == 600
    application = files.load("helm/application.yaml")["spec"]["template"]["spec"]
    assert application["terminationGracePeriodSeconds"] > grace_period_of(Settings().shutdown)


@pytest.mark.srv
def test_compose_requires_a_secret() -> None:
    with pytest.raises(RuntimeError, match="microos keygen"):
        files.compose("")


@pytest.mark.srv
def test_compose_publishes_ports_on_loopback_only() -> None:
    services = files.compose("secret").values()

    assert {port["host_ip"] for each in services for port in each.get("ports", ())} == {"127.0.0.1"}


@pytest.mark.srv
def test_grafana_is_provisioned_with_prometheus_and_the_dashboard() -> None:
    arguments = ("--file", "deploy/monitoring.yaml", "config", "--format", "json")
    services = json.loads(run("docker-compose", *arguments, GRAFANA_PASSWORD="x"))["services"]
    mounts = {str(Path(m["target"]).parent): m["source"] for m in services["grafana"]["volumes"]}

    [source] = files.load(mounts["/etc/grafana/provisioning/datasources"])["datasources"]
    [provider] = files.load(mounts["/etc/grafana/provisioning/dashboards"])["providers"]

    assert source["url"] == f"http://prometheus:{services['prometheus']['ports'][0]['target']}"
    assert files.load(mounts[provider["options"]["path"]])["uid"] == "microos"


@pytest.mark.srv
@pytest.mark.parametrize("value", ["replicas=2", "replica=5", "secret.value=abc"])
def test_the_chart_rejects_invalid_values(value: str) -> None:
    with pytest.raises(RuntimeError, match="schema"):
        files.chart("--set", value)


@pytest.mark.srv
def test_scaling_the_chart_restarts_no_pod_but_changes_how_many_a_bootstrap_needs() -> None:
    scaled = ("--set", "replicas=7")
    before = files.chart()["StatefulSet"]["spec"]["template"]

    assert files.chart(*scaled)["StatefulSet"]["spec"]["template"] == before
    assert files.config_maps(*scaled)["microos-bootstrap"] == {"expect": "7"}


@pytest.mark.srv
def test_the_chart_listens_on_ipv6_if_asked() -> None:
    pod = files.chart("--set", "ipv6=true")["StatefulSet"]["spec"]["template"]["spec"]
    [container] = pod["containers"]
    [bind] = [each["value"] for each in container["env"] if each["name"] == "MICROOS_BIND"]

    assert parse_port_range(bind.replace("$(POD_IP)", "fd00::7")).host == "fd00::7"
    assert daemon.parser().parse_args(container["args"]).http.host == "::"


@pytest.mark.srv
def test_the_network_policy_admits_nodes_and_applications_to_the_cluster_port() -> None:
    manifests = files.chart()
    nodes, policy = manifests["StatefulSet"], manifests["NetworkPolicy"]["spec"]
    ports = nodes["spec"]["template"]["spec"]["containers"][0]["ports"]

    cluster, http = policy["ingress"]

    assert selects(policy["podSelector"], nodes)
    assert selects(manifests["PodDisruptionBudget"]["spec"]["selector"], nodes)
    for workload in (nodes, files.load("helm/application.yaml")):
        assert any(selects(peer["podSelector"], workload) for peer in cluster["from"])
    assert [(each["port"], each["protocol"]) for each in cluster["ports"] + http["ports"]] == [
        (each["containerPort"], each["protocol"]) for each in ports
    ]


@pytest.mark.srv
def test_the_chart_lets_only_prometheus_reach_the_metrics() -> None:
    manifests = files.chart()

    _, http = manifests["NetworkPolicy"]["spec"]["ingress"]

    assert manifests["Service"]["spec"]["clusterIP"] == "None"
    assert http["from"] == [
        {"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "monitoring"}}}
    ]


@pytest.mark.srv
def test_the_chart_passes_on_the_rules_and_the_dashboard(tmp_path: Path) -> None:
    manifests = files.chart()
    (tmp_path / "rules.yml").write_text(yaml.safe_dump(manifests["PrometheusRule"]["spec"]))

    run("promtool", "check", "rules", "--lint-fatal", tmp_path / "rules.yml")

    assert manifests["PrometheusRule"]["spec"] == files.load("prometheus/alerts.yml")
    [dashboard] = manifests["ConfigMap"]["data"].values()
    assert dashboard == (DEPLOY / "grafana/dashboard.json").read_text(encoding="utf-8")
