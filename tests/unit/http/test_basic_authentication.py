"""Secrets in Basic authentication, which some clients form-encode and others don't."""

from base64 import b64encode
from urllib.parse import quote, quote_plus

import pytest
from starlette.testclient import TestClient

import microos
import microos.testing

pytestmark = pytest.mark.slow

SECRET = "Qm7%41x Lp0+vZr8:Tn2Kd"


def test_a_secret_is_accepted_whether_or_not_it_is_form_encoded():
    with microos.testing.nodes(1, accounts={}) as cluster:
        with cluster.as_operator():
            cluster[0].auth.accounts.create("web@shop", secret=SECRET)
        client = TestClient(microos.http.create_app(cluster[0]), base_url="http://127.0.0.1")

        def status(path, name, secret):
            basic = b64encode(f"{name}:{secret}".encode()).decode()
            form = {"grant_type": "client_credentials", "token": "unknown"}
            headers = {"Authorization": f"Basic {basic}"}
            return client.post(f"/oauth/{path}", data=form, headers=headers).status_code

        for encode in (str, quote, quote_plus):
            for path in ("token", "introspect", "revoke"):
                assert status(path, encode("web@shop"), encode(SECRET)) == 200, (encode, path)
        assert status("token", "web@shop", quote(quote(SECRET))) == 401

        # `requests` sends Latin-1, which makes a difference for a secret with an accent.
        latin = {"Authorization": "Basic " + b64encode("web@shop:é".encode("latin-1")).decode()}
        denial = client.post(
            "/oauth/token", data={"grant_type": "client_credentials"}, headers=latin
        )
        assert "Latin-1" in denial.json()["error_description"]

        # A form has only one reading.
        form = {"grant_type": "client_credentials", "client_id": "web@shop"}
        response = client.post("/oauth/token", data=form | {"client_secret": quote(SECRET)})
        assert response.status_code == 401
