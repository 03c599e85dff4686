"""Accounts and tokens keep working on real nodes when the leader is killed."""

from functools import partial
from pathlib import Path

import pytest

import microos
from microos import blocking
from microos._base.security.keyring import format_key
from microos.errors import UnauthorizedError
from tests.support.processes import CLUSTER, Processes, eventually, persistently

pytestmark = [pytest.mark.proc, pytest.mark.slow]

SECRET = format_key(b"a" * 32)


def test_tokens_are_issued_and_revoked_after_the_leader_was_killed(tmp_path: Path) -> None:
    settings = microos.Settings.local(name="program", cluster=CLUSTER, secret=SECRET)
    with Processes(tmp_path, MICROOS_SECRET=SECRET) as nodes:
        nodes.form(3)
        seeds = [node.address for node in nodes.all]
        with blocking.open(settings=settings, seeds=seeds) as program:
            program.wait_ready(60.0)
            auth = program.auth
            secret = auth.accounts.create("billing", scopes=["read"])
            token = auth.issue("billing", secret).access_token

            nodes.leader().kill()

            assert auth.verify(token).name == "billing"
            persistently(partial(auth.revoke, token), "the token is revoked")
            persistently(
                partial(auth.accounts.update, "billing", scopes=["read", "write"]), "a change"
            )
            again = auth.issue("billing", secret)
            assert auth.verify(again.access_token).scopes == {"read", "write"}

            def is_rejected() -> bool:
                try:
                    auth.verify(token)
                except UnauthorizedError:
                    return True
                return False

            eventually(is_rejected, "the revoked token is rejected")
