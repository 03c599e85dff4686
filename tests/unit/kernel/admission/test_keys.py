"""Config secrets survive key rotations, even once the oldest keys have been dropped."""

from __future__ import annotations

import pytest

from microos._kernel.admission import admission
from microos.config._secrets import FIELD
from microos.errors import RejectedError
from tests.support.scenarios.admission import SETTINGS, form_cluster, is_ready
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow, pytest.mark.system]


def test_secrets_stay_readable_across_key_rotations(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admission, "KEYS_MAX", 2)
    monkeypatch.setattr("microos._kernel.admission.keys.KEYS_MAX", 2)

    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster, 1, 2)
        await cluster.ready()
        config = cluster[1].config
        await config.set("db", {"password": "p", "port": 1})
        await config.set("db.password", "hidden", secret=True)
        saved, first = await cluster[0].backup(), cluster[2].auth.cluster.secret()

        def is_reencrypted() -> bool:
            keyring = cluster[0]._kernel.keyring
            assert keyring is not None
            sealed = cluster[0].config.read("db.password", secrets="encrypted").value
            return keyring.is_current(sealed[FIELD])

        # The second rotation retires the original secret.
        for _ in range(2):
            before = cluster[2].auth.cluster.secret()
            await cluster[2].auth.cluster.rotate_keys()
            await cluster.wait_until(is_reencrypted, 10.0, "the value was re-encrypted")
            assert [node.config.get("db.password") for node in cluster.nodes] == ["hidden"] * 3
            assert cluster[2].auth.cluster.secret() != before
        with pytest.raises(RejectedError, match="the backup cannot be restored"):
            await cluster[cluster.leader()].restore(saved)

        # Restoring into another cluster only requires the secret that was current at backup time.
        saved, secret = await cluster[0].backup(), cluster[0].auth.cluster.secret()
        cluster.start(3, seeds=(), bootstrap="tokens", secret=secret)
        await cluster.wait_until(lambda: is_ready(cluster, 3), 10.0, "another cluster was ready")
        await cluster[3].restore(saved)
        assert cluster[3].config.get("db") == {"password": "hidden", "port": 1}
        assert first != secret

    run_cluster(scenario, 4, first=0, settings=SETTINGS)


def test_no_secret_is_lost_in_many_concurrent_key_rotations(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(admission, "KEYS_MAX", 2)
    monkeypatch.setattr("microos._kernel.admission.keys.KEYS_MAX", 2)

    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster, 1, 2)
        await cluster.ready()
        paths = [f"db{number}.password" for number in range(10)]
        for path in paths:
            await cluster[0].config.set(path, "hidden", secret=True)

        for number in (0, 1, 2, 0):
            await cluster[number].auth.cluster.rotate_keys()

        await cluster.sleep(5.0)
        assert [cluster[1].config.get(path) for path in paths] == ["hidden"] * 10

    run_cluster(scenario, 3, first=0, settings=SETTINGS)
