"""The chart meets a real API server and its controllers, under the `restricted` pod policy.

A workload that violates the policy only gets a warning, so each test waits for its pods to exist.
"""

import json
import re
import shlex
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import microos
from tests.support import previous_release
from tests.support.processes import TIMEOUT, eventually
from tests.support.servers.kubernetes import control_plane
from tests.system.deploy import files
from tests.system.deploy.files import CHART, PAGE

pytestmark = [pytest.mark.srv, pytest.mark.xdist_group("kubernetes")]

UPGRADE = "helm upgrade microos deploy/helm/microos --reuse-values"
NODES = ["microos-0", "microos-1", "microos-2"]

CUSTOMIZED = {
    "image": {"tag": "1", "pullSecrets": [{"name": "registry"}]},
    "replicas": 5,
    "ipv6": True,
    "cluster": "123",
    "secret": {"name": "shared", "key": "microos"},
    "env": [{"name": "MICROOS_RAFT__VOTERS", "value": "5"}],
    "storage": {"className": "fast", "size": "1.5Gi"},
    "podSecurityContext": {"runAsUser": None, "runAsGroup": None, "fsGroup": None},
    "podAnnotations": {"team": "platform"},
    "nodeSelector": {"disk": "ssd"},
    "tolerations": [{"key": "dedicated", "operator": "Exists"}],
    "affinity": {"podAntiAffinity": {}},
    "networkPolicy": {"clients": [], "http": []},
}


class Namespace:
    """A new namespace that enforces the policy."""

    def __init__(self, kubeconfig: Path) -> None:
        self._kubeconfig = kubeconfig
        self._name = uuid.uuid4().hex
        labels = {"pod-security.kubernetes.io/enforce": "restricted"}
        self.create("v1", "Namespace", metadata={"name": self._name, "labels": labels})

    def run(self, command: str, given: str = "") -> str:
        """Run `helm` or `kubectl`, but without `--wait`, because no pod ever becomes ready."""
        words = [word for word in shlex.split(command) if word != "--wait"]
        return files.run(
            words[0],
            *words[1:],
            f"--namespace={self._name}",
            given=given,
            KUBECONFIG=str(self._kubeconfig),
            GOGC="off",  # These programs exit too soon to gain from collecting garbage.
            HOME=str(self._kubeconfig.parent),
        )

    def create(self, version: str, kind: str, **fields: object) -> None:
        manifest = {"apiVersion": version, "kind": kind, **fields}
        self.run("kubectl create --filename -", json.dumps(manifest))

    def get(self, kinds: str) -> dict[str, Any]:
        items = json.loads(self.run(f"kubectl get {kinds} --output json"))["items"]
        return {each["metadata"]["name"]: each for each in items}

    def wait_for_pods(self, *patterns: str) -> dict[str, Any]:
        """Return the pods once their sorted names match these."""

        def matching() -> dict[str, Any]:
            pods = self.get("pods")
            return pods if re.fullmatch(" ".join(patterns), " ".join(sorted(pods))) else {}

        try:
            return eventually(matching, f"the pods are {patterns}", timeout=4 * TIMEOUT)
        except AssertionError as error:
            error.add_note(self.run("kubectl get pods,events"))
            raise


@pytest.fixture(scope="module")
def kubeconfig(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    with control_plane(tmp_path_factory.mktemp("kubernetes")) as path:
        yield path


@pytest.fixture
def namespace(kubeconfig: Path) -> Namespace:
    return Namespace(kubeconfig)


def define_operator_resources(namespace: Namespace) -> None:
    """Define the kinds of the Prometheus Operator, without their schemas."""
    group = "monitoring.coreos.com"
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    versions = [{"name": "v1", "served": True, "storage": True, "schema": schema}]
    for kind in ("ServiceMonitor", "PrometheusRule"):
        names = {"kind": kind, "plural": f"{kind.lower()}s"}
        namespace.create(
            "apiextensions.k8s.io/v1",
            "CustomResourceDefinition",
            metadata={"name": f"{names['plural']}.{group}"},
            spec={"group": group, "scope": "Namespaced", "names": names, "versions": versions},
        )
    eventually(
        lambda: (
            len(namespace.run(f"kubectl api-resources --api-group={group} -o name").split()) == 2
        ),
        "both kinds are served",
    )


def test_the_guide_installs_the_chart_and_uninstalling_keeps_only_the_volumes(
    namespace: Namespace,
) -> None:
    define_operator_resources(namespace)
    [install] = re.findall(r"(?m)^helm upgrade --install .*", PAGE.replace("\\\n", ""))
    [apply] = re.findall(r"`(kubectl apply .*?)`", PAGE)
    application = [r"shop-\S+"] * 2

    namespace.run(f"helm lint --strict {CHART}")
    namespace.run(install)
    namespace.run(apply)
    namespace.wait_for_pods(*NODES, *application)
    with pytest.raises(RuntimeError, match="violates PodSecurity"):
        namespace.run("kubectl run unrestricted --image=shop")

    namespace.run("helm uninstall microos")
    namespace.wait_for_pods(*application)
    left = namespace.get("statefulsets,services,configmaps,networkpolicies,pdb,pvc")
    assert sorted(left) == [f"data-{name}" for name in NODES]


def test_a_customized_chart_is_scaled_and_put_into_maintenance(namespace: Namespace) -> None:
    namespace.run(f"helm install microos {CHART} --values -", json.dumps(CUSTOMIZED))
    namespace.wait_for_pods(*NODES, "microos-3", "microos-4")
    rules = namespace.get("networkpolicies")["microos"]["spec"]["ingress"]
    assert all(rule["from"] for rule in rules)

    # The server has rewritten 1.5Gi as 1536Mi, which must not count as another size.
    namespace.run(f"{UPGRADE} --set replicas=4 --set networkPolicy.enabled=false")
    namespace.wait_for_pods(*NODES, "microos-3")
    assert not namespace.get("networkpolicies")

    namespace.run(f"{UPGRADE} --set-json maintenance=[3]")
    namespace.wait_for_pods("microos-volume-3")


def test_raising_the_storage_size_leads_to_a_runbook_that_keeps_the_pods(
    namespace: Namespace,
) -> None:
    namespace.create(
        "storage.k8s.io/v1",
        "StorageClass",
        metadata={"name": "growing"},
        provisioner="example.com/disks",
        allowVolumeExpansion=True,
    )
    namespace.run(f"helm install microos {CHART} --set storage.className=growing")
    before = namespace.wait_for_pods(*NODES)
    claims = " ".join(namespace.get("pvc"))
    bound = json.dumps({"status": {"phase": "Bound"}})  # This is the provisioner's part.
    namespace.run(f"kubectl patch pvc {claims} --subresource=status --patch '{bound}'")

    with pytest.raises(RuntimeError) as rejection:
        namespace.run(f"{UPGRADE} --set storage.size=20Gi")
    [(heading, page)] = re.findall(r"follow '(.+)' in docs/runbooks/(\S+)", str(rejection.value))
    for command in files.runbook_commands(page, heading):
        namespace.run(command)

    namespace.run(f"{UPGRADE} --set replicas=4")
    after = namespace.wait_for_pods(*NODES, "microos-3")
    requests = [each["spec"]["resources"]["requests"] for each in namespace.get("pvc").values()]
    assert requests == [{"storage": "20Gi"}] * 4
    for name in NODES:
        assert after[name]["metadata"]["uid"] == before[name]["metadata"]["uid"]
        assert after[name]["metadata"]["ownerReferences"]


def test_the_upgrade_runbook_stops_all_old_pods_and_keeps_their_volumes(
    namespace: Namespace, tmp_path: Path
) -> None:
    old = previous_release.unpack("deploy/helm/microos", tmp_path)
    namespace.run(f"helm install microos {old} --set image.repository=example.com/microos")
    namespace.wait_for_pods(*NODES)
    claims = namespace.get("pvc")
    *stop, start = files.runbook_commands("upgrade.md", "On Kubernetes")

    for command in stop:
        namespace.run(command)
    assert namespace.get("pods").keys().isdisjoint(NODES)
    namespace.run(start)

    pods = namespace.wait_for_pods(*NODES).values()
    images = {pod["spec"]["containers"][0]["image"] for pod in pods}
    assert images == {f"example.com/microos:{microos.__version__}"}
    assert namespace.get("pvc") == claims
