"""Widely used JWT libraries verify our tokens with nothing but the JWK set."""

import json
import subprocess
import time
import warnings
from collections.abc import Callable
from typing import Any

import jwt
import pytest

from microos.auth._tokens import key_set
from tests.support.servers.programs import npm_package, program
from tests.support.token_issuer import ISSUER, Issuer, part

NODE_SCRIPT = """
const [library, token, keys, issuer] = process.argv.slice(1);
const jwt = require(library);
const { kid } = jwt.decode(token, { complete: true }).header;
const jwk = JSON.parse(keys).keys.find((each) => each.kid === kid);
const key = require("node:crypto").createPublicKey({ key: jwk, format: "jwk" });
console.log(JSON.stringify(jwt.verify(token, key, { issuer, audience: "orders" })));
"""


def with_pyjwt(token: str, keys: dict[str, Any]) -> Any:
    key = jwt.PyJWKSet.from_dict(keys)[jwt.get_unverified_header(token)["kid"]]
    return jwt.decode(token, key, ["ES256"], issuer=ISSUER, audience="orders")


def with_authlib(token: str, keys: dict[str, Any]) -> Any:
    # Authlib's validator for resource servers also checks the profile of RFC 9068.
    from authlib.oauth2.rfc9068 import JWTBearerTokenValidator

    validator: Any = JWTBearerTokenValidator(ISSUER, "orders")
    validator.get_jwks = lambda: keys
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)
        claims = validator.authenticate_token(token)
        validator.validate_token(claims, ["read"], None)
    return dict(claims)


def with_jsonwebtoken(token: str, keys: dict[str, Any]) -> Any:
    arguments = [str(npm_package("jsonwebtoken")), token, json.dumps(keys), ISSUER]
    return json.loads(subprocess.check_output([program("node"), "-e", NODE_SCRIPT, *arguments]))


@pytest.mark.parametrize(
    "verify", [with_pyjwt, with_authlib, pytest.param(with_jsonwebtoken, marks=pytest.mark.srv)]
)
def test_a_library_verifies_a_token(verify: Callable[[str, dict[str, Any]], Any]) -> None:
    issuer = Issuer()
    issuer.add_key(1)
    issuer.now = time.time()
    token = issuer.token(audience=["orders"])

    claims = verify(token, key_set(issuer.state_machine, issuer.now))

    assert claims == part(token.split(".")[1])
