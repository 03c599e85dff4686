"""Runs npm's `oidc-provider`, a certified OpenID provider, on loopback."""

import json
import subprocess
from pathlib import Path
from typing import Any, Self

import httpx
from joserfc.jwk import ECKey, RSAKey

from tests.support.processes import TIMEOUT, free_port
from tests.support.servers.programs import npm_package, program

AUDIENCE = "https://shop.example"

ROLES = {"ann": ["Platform Team"], "bob": []}
"""The users, who are also clients of the client credentials grant, and their roles."""


class OpenIdProvider:
    """A provider that first signs with an RSA key, and with a new EC key after each rotation.

    Args:
        redirect: The redirect URI of the public client `console`.
    """

    def __init__(self, redirect: str = "http://127.0.0.1/") -> None:
        self._port, self._redirect = free_port(), redirect
        self._process: subprocess.Popen[str] | None = None
        self.issuer = f"http://127.0.0.1:{self._port}"
        key = RSAKey.generate_key(2048, {"alg": "RS256"}, auto_kid=True)
        self._keys = [key.as_dict(private=True)]

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def settings(self, **changes: Any) -> dict[str, Any]:
        """Return the `oidc` settings that trust this provider."""
        grants = ["microos:admin if realm_access.roles=Platform Team"]
        return {"issuer": self.issuer, "audience": AUDIENCE, "grants": grants, **changes}

    def start(self) -> None:
        options = {
            "library": str(npm_package("oidc-provider") / "lib/index.js"),
            "port": self._port,
            "keys": self._keys,
            "redirect": self._redirect,
            "roles": ROLES,
        }
        command = (program("node"), Path(__file__).with_suffix(".js"), json.dumps(options))
        self._process = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
        assert self._process.stdout is not None
        assert "listening\n" in iter(self._process.stdout.readline, "")

    def stop(self) -> None:
        if self._process is not None:
            with self._process as process:
                process.kill()
            self._process = None

    def rotate(self) -> None:
        """Restart with a new signing key, and withdraw the previous one."""
        self.stop()
        new = ECKey.generate_key("P-256", {"alg": "ES256"}, auto_kid=True)
        # ID tokens are signed with RS256 by default, so the provider always needs an RSA key.
        spare = RSAKey.generate_key(2048, {"alg": "RS256"}, auto_kid=True)
        self._keys = [new.as_dict(private=True), spare.as_dict(private=True)]
        self.start()

    def token(self, name: str, scope: str = "orders:read", audience: str = AUDIENCE) -> str:
        """Return an access token from the client credentials grant."""
        response = httpx.post(
            f"{self.issuer}/token",
            auth=(name, "secret"),
            data={"grant_type": "client_credentials", "scope": scope, "resource": audience},
            timeout=TIMEOUT,
            trust_env=False,
        )
        assert response.is_success, response.text
        return str(response.json()["access_token"])
