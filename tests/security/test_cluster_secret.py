"""The cluster secret has no default, can't be bypassed, and can be replaced."""

from __future__ import annotations

import ast
import re
from pathlib import Path

import pytest

from microos._base import limits
from microos._node.admin.client import ControlClient
from microos.errors import UnauthorizedError
from microos.settings import Settings
from microos.settings._settings import _FIELD_TYPES
from tests.support.processes import CLUSTER, Processes, eventually, free_port
from tests.support.scenarios.keys import A, B, encrypted
from tests.support.simulator.scenario import Cluster, run_cluster

ROOT = Path(__file__).parents[2] / "microos"


@pytest.mark.slow
def test_no_key_is_built_in() -> None:
    constants = {
        constant.value
        for path in sorted(ROOT.rglob("*.py"))
        for constant in ast.walk(ast.parse(path.read_text(encoding="utf-8")))
        if isinstance(constant, ast.Constant)
    }

    assert Settings().secret is None
    assert all(getattr(Settings, preset)().secret is None for preset in ("local", "lan", "wan"))
    for constant in constants:
        assert not (isinstance(constant, bytes) and len(constant) == limits.KEY_SIZE)
        assert not (isinstance(constant, str) and re.fullmatch(r"[\w+/-]{43}=", constant))


def test_no_setting_disables_tls_verification() -> None:
    words = ("insecure", "verify", "plain", "skip", "trust", "tls")
    source = (ROOT / "_kernel/net/tls.py").read_text(encoding="utf-8")

    suspicious = [name for name in _FIELD_TYPES if any(word in name for word in words)]
    assert suspicious == ["http.trusted_proxies"]  # This one only affects forwarding headers.
    assert "settings" not in source
    assert source.count("verify_mode") == source.count("verify_mode = ssl.CERT_REQUIRED") == 1


@pytest.mark.sim
@pytest.mark.slow
def test_keys_can_be_rotated_in_a_running_cluster() -> None:
    a, b = b"a" * 32, b"b" * 32

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        for step, keys in enumerate(((a, b), (b, a), (b,))):
            for node in cluster.nodes:
                keyring = node._kernel.keyring
                assert keyring is not None
                keyring.replace(keys)
                await node.config.set("step", step)
                await cluster.sleep(1.0)
        cluster.start(3, secret=B)
        await cluster.ready()
        cluster.start(4, secret=A)
        await cluster.sleep(10.0)

        state = await cluster[3].config.read_latest("step")
        assert (state.value, state.version) == (2, 9)
        assert all(node.statistics().members_alive == 4 for node in cluster.nodes[:4])
        assert cluster[4].statistics().members_alive == 1
        assert [type(n.what).__name__ for n in cluster.notes if n.source == "gossip"].count(
            "MemberSuspected"
        ) == 0

    run_cluster(scenario, 5, first=3, settings=encrypted(A))


@pytest.mark.proc
@pytest.mark.slow
@pytest.mark.system
def test_node_without_key_is_rejected_and_rolling_restarts_rotate_keys(tmp_path: Path) -> None:
    secret = tmp_path / "secret"
    secret.write_text(A)
    secret.chmod(0o600)

    with Processes(tmp_path) as nodes:
        nodes.form(3, "--secret-file", str(secret))
        [a, *_] = nodes.all
        a.set("limits", 1)

        rejected = a.status()["counters"].get("links.plain", 0)
        plain = nodes.add("p", free_port(), a.address)
        plain.start()
        eventually(
            lambda: a.status()["counters"].get("links.plain", 0) > rejected, "a has rejected p"
        )
        assert plain.states() == {"p": "alive"}
        assert sorted(a.states()) == ["a", "b", "c"]
        plain.kill()

        for step, keys in enumerate((f"{A},{B}", f"{B},{A}", B), 2):
            secret.write_text(keys)
            for node in nodes.all[:3]:
                node.kill()
                node.start()
                nodes.wait_until_formed()
            a.set("limits", step)
            assert a.read("limits")["version"] == step

        with ControlClient(a.address, cluster=CLUSTER, timeout=5.0, secret=B) as client:
            assert client.call("config.get", path="limits", latest=True)["value"] == 4
        with pytest.raises(UnauthorizedError):
            ControlClient(a.address, cluster=CLUSTER, timeout=5.0, secret=A)
