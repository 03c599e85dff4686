"""Runs a Kubernetes control plane on loopback. It has no kubelet, so its pods stay pending."""

import json
import secrets
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import httpx
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from tests.support.processes import TIMEOUT, eventually, free_port
from tests.support.servers.programs import program

CONTROLLERS = "deployment,garbagecollector,replicaset,serviceaccount,statefulset"


@contextmanager
def control_plane(folder: Path) -> Iterator[Path]:
    """Run etcd, the API server and the controllers that create pods, and yield a kubeconfig."""
    programs = program("kube-apiserver").parent  # The benchmarks have another etcd on PATH.
    store = f"http://127.0.0.1:{free_port()}"
    port = free_port()
    url = f"https://127.0.0.1:{port}"
    token = secrets.token_hex()
    key = ec.generate_private_key(ec.SECP256R1())
    pem = key.private_bytes(Encoding.PEM, PrivateFormat.TraditionalOpenSSL, NoEncryption())
    (folder / "key").write_bytes(pem)
    (folder / "tokens").write_text(f"{token},admin,admin,system:masters\n")
    cluster = {"server": url, "certificate-authority": "apiserver.crt"}
    config = {
        "clusters": [{"name": "test", "cluster": cluster}],
        "users": [{"name": "admin", "user": {"token": token}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin"}}],
        "current-context": "test",
    }
    (folder / "kubeconfig").write_text(json.dumps(config))

    def start(name: str, *options: str) -> None:
        with (folder / f"{name}.log").open("w") as log:
            process = subprocess.Popen([programs / name, *options], cwd=folder, stderr=log)
        stack.callback(process.wait)
        stack.callback(process.kill)

    def responds(address: str) -> bool:
        headers = {"Authorization": f"Bearer {token}"}
        try:
            return httpx.get(address, headers=headers, verify=False, trust_env=False).is_success
        except httpx.TransportError:
            return False

    def wait_for(address: str) -> None:
        what = f"{address} responds; the logs are in {folder}"
        eventually(lambda: responds(address), what, timeout=4 * TIMEOUT)

    with ExitStack() as stack:
        start(
            "etcd",
            f"--listen-client-urls={store}",
            f"--advertise-client-urls={store}",
            f"--listen-peer-urls=http://127.0.0.1:{free_port()}",
            "--unsafe-no-fsync",
        )
        wait_for(f"{store}/health")
        start(
            "kube-apiserver",
            f"--etcd-servers={store}",
            f"--secure-port={port}",
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
            "--endpoint-reconciler-type=none",  # The others reject a loopback address.
            "--cert-dir=.",
            "--enable-priority-and-fairness=false",
            "--token-auth-file=tokens",
            "--anonymous-auth=false",
            "--service-account-issuer=test",
            "--service-account-key-file=key",
            "--service-account-signing-key-file=key",
            "--service-cluster-ip-range=10.96.0.0/24",
        )
        wait_for(f"{url}/readyz")
        start(
            "kube-controller-manager",
            "--kubeconfig=kubeconfig",
            f"--controllers={CONTROLLERS}",
            "--leader-elect=false",
            "--secure-port=0",
        )
        yield folder / "kubeconfig"
