"""Access tokens are valid only if this cluster signed them and they haven't expired."""

import hmac
import json
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from random import Random
from timeit import Timer
from types import SimpleNamespace
from typing import Any
from urllib.parse import urlencode

import pytest
from hypothesis import given
from hypothesis import strategies as st

from microos._base.security.audit import AuditContext
from microos.auth._messages import AddSigningKey, StoredAccount
from microos.auth._state_machine import REVOCATION_RETENTION
from microos.auth._tokens import _jwk, key_set, new_key
from microos.errors import UnauthorizedError
from microos.http._oauth import AuthorizationServer, OAuthRequest
from tests.support.auth_log import Log
from tests.support.token_issuer import KEYRING, NOW, Issuer, part


def text(data: bytes) -> str:
    return urlsafe_b64encode(data).decode().rstrip("=")


def joined(header: dict[str, Any], body: str, signature: bytes) -> str:
    return f"{text(json.dumps(header).encode())}.{body}.{text(signature)}"


def with_hmac(issuer: Issuer) -> str:
    """Return a token that uses the public key as its HMAC secret (algorithm confusion)."""
    _, body, _ = issuer.token().split(".")
    header = {"alg": "HS256", "typ": "at+jwt", "kid": issuer.key.id}
    start = joined(header, body, b"")[:-1]
    return f"{start}.{text(hmac.digest(issuer.key.public, start.encode(), 'sha256'))}"


def unsigned(issuer: Issuer) -> str:
    head, body, _ = issuer.token().split(".")
    return joined({**part(head), "alg": "none"}, body, b"")


def with_own_key(issuer: Issuer) -> str:
    """Return a token that embeds its own signing key in the header."""
    stranger = Issuer(key_number=7)
    return stranger.signed({"kid": issuer.key.id, "jwk": _jwk(stranger.key.public)})


INVALID: dict[str, tuple[str, Callable[[Issuer], str]]] = {
    "alg none": ("not signed by this cluster", unsigned),
    "alg HMAC with the public key": ("not signed by this cluster", with_hmac),
    "key in the header": ("not signed by this cluster", with_own_key),
    "unknown kid": ("unknown or expired key", lambda issuer: Issuer(key_number=7).token()),
    "ID token": ("not an access token", lambda issuer: issuer.signed({"typ": "JWT"})),
    "other issuer": ("this cluster is", lambda issuer: issuer.signed(iss="shop:02")),
    "other cluster": ("this cluster is", lambda issuer: issuer.signed(cluster="shop:02")),
    "other audience": ("restricted to billing", lambda issuer: issuer.token(audience=["billing"])),
    "not valid yet": ("not yet valid", lambda issuer: issuer.signed(nbf=NOW + 31)),
    "issued in the future": ("not yet valid", lambda issuer: issuer.signed(iat=NOW + 31)),
    "expired": ("expired", lambda issuer: issuer.signed(exp=NOW - 30)),
    "never ends": ("claims are malformed", lambda issuer: issuer.signed(exp=None)),
    "deleted account": ("modified or deleted", lambda issuer: issuer.signed(sub="bob", rev=-1)),
    "unknown account": ("modified or deleted", lambda issuer: issuer.signed(sub="bob", rev=9)),
    "unknown client": ("modified or deleted", lambda issuer: issuer.signed(client_id="bob")),
    "key of another cluster": (
        "this cluster is",
        lambda _: Issuer(key_number=7).signed(iss="shop:02"),
    ),
    "too long": ("maximum size of 8192 bytes", lambda issuer: issuer.token() + "A" * 8192),
}


@pytest.mark.parametrize("name", INVALID)
def test_forged_and_foreign_tokens_are_rejected(name: str) -> None:
    issuer, (reason, make) = Issuer(), INVALID[name]

    for _ in range(2):
        with pytest.raises(UnauthorizedError, match=reason) as caught:
            issuer.tokens.verify(make(issuer))
        assert caught.value.reason == "unauthenticated"


COMMON = Issuer()
ISSUED = COMMON.token()


@given(st.integers(0, 2), st.integers(0, 1 << 12))
def test_a_token_with_one_changed_bit_is_rejected(number: int, bit: int) -> None:
    parts = ISSUED.split(".")
    data = bytearray(urlsafe_b64decode(parts[number] + "=="))
    data[bit // 8 % len(data)] ^= 1 << bit % 8
    parts[number] = text(bytes(data))

    with pytest.raises(UnauthorizedError):
        COMMON.tokens.verify(".".join(parts))


@pytest.mark.slow
@given(
    st.text(max_size=80)
    | st.lists(st.binary(max_size=20).map(text), max_size=5).map(".".join)
    | st.recursive(
        st.none() | st.integers() | st.text(max_size=5),
        lambda inner: st.lists(inner) | st.dictionaries(st.sampled_from(["alg", "kid"]), inner),
        max_leaves=10,
    ).map(lambda header: f"{text(json.dumps(header).encode())}.{ISSUED.partition('.')[2]}")
)
def test_malformed_tokens_are_rejected(token: str) -> None:
    with pytest.raises(UnauthorizedError):
        COMMON.tokens.verify(token)


def test_a_token_is_valid_until_its_expiry_plus_the_leeway() -> None:
    issuer = Issuer()
    token = issuer.token(ttl=900)

    assert issuer.tokens.verify(token).scopes == {"read"}
    issuer.now += 929
    assert issuer.tokens.verify(token) == issuer.tokens.cached_identity(token)
    issuer.now += 1
    assert issuer.tokens.cached_identity(token) is None
    with pytest.raises(UnauthorizedError, match="expired"):
        issuer.tokens.verify(token)


def test_a_cached_token_is_invalidated_by_revocation_and_by_key_removal() -> None:
    issuer = Issuer()
    token, other = issuer.token(id="t1"), issuer.token(id="t2")
    for each in (token, other):
        issuer.tokens.verify(each)

    issuer.state_machine.revoked["t1"] = NOW
    issuer.tokens.changed()

    with pytest.raises(UnauthorizedError, match="revoked"):
        issuer.tokens.verify(token)
    assert issuer.tokens.verify(other).name == "ann"
    del issuer.state_machine.keys[issuer.key.id]
    issuer.tokens.changed()
    with pytest.raises(UnauthorizedError, match="unknown or expired key"):
        issuer.tokens.verify(other)


def test_signing_is_deterministic() -> None:
    assert Issuer().token() == Issuer().token()


def test_a_replaced_key_expires_without_any_further_command() -> None:
    issuer, log = Issuer(), Log()
    issuer.state_machine.keys.clear()
    log.state_machine = issuer.state_machine
    successor = new_key(Random(1).randbytes, KEYRING, NOW)
    log.do(AddSigningKey(AuditContext(NOW * 1000, "", ""), issuer.key, ""))
    log.do(AddSigningKey(AuditContext(NOW * 1000, "", ""), successor, issuer.key.id))
    stolen = issuer.signed(exp=2 * NOW)  # Whoever has the key can choose any expiry.

    issuer.now += REVOCATION_RETENTION - 1
    assert issuer.tokens.verify(stolen).name == "ann"
    assert len(key_set(issuer.state_machine, issuer.now)["keys"]) == 2
    issuer.now += 1
    with pytest.raises(UnauthorizedError, match="signing key has expired"):
        issuer.tokens.verify(stolen)
    assert [key["kid"] for key in key_set(issuer.state_machine, issuer.now)["keys"]] == [
        successor.id
    ]


def test_introspection_reports_only_valid_access_tokens_as_active() -> None:
    issuer = Issuer()
    operator = StoredAccount("operator", scopes=("microos:token:read",))

    def inspect(token: str) -> object:
        with suppress(UnauthorizedError):
            return issuer.tokens.inspect(token)
        return None

    accounts = SimpleNamespace(authenticate=lambda name, secret, **options: operator)
    node = SimpleNamespace(auth=SimpleNamespace(accounts=accounts, introspect=inspect))
    _, introspect = AuthorizationServer(lambda: node).paths["/oauth/introspect"]

    def introspection_of(token: str) -> dict[str, Any]:
        body = urlencode({"client_id": "operator", "client_secret": "s", "token": token}).encode()
        kind = {"content-type": "application/x-www-form-urlencoded"}
        found: dict[str, Any] = json.loads(
            introspect(OAuthRequest("POST", "", "", kind, "127.0.0.1", body)).body
        )
        return found

    valid, revoked, expired = issuer.token(), issuer.token(id="t2"), issuer.signed(exp=NOW - 30)
    issuer.state_machine.revoked["t2"] = NOW

    found = introspection_of(valid)
    assert (found["active"], found["sub"], found["scope"]) == (True, "ann", "read")
    refresh = f"{'a' * 24}.{'b' * 43}"
    for token in (expired, revoked, "garbage", refresh):
        assert introspection_of(token) == {"active": False}


@pytest.mark.bench
def test_a_token_is_checked_again_within_microseconds() -> None:
    known, verify = COMMON.tokens.cached_identity, COMMON.tokens.verify
    verify(ISSUED)
    cached = min(Timer(lambda: known(ISSUED)).repeat(20, 100)) / 100
    tokens = [COMMON.token(id=f"bench {number}") for number in range(50)]
    first = min(Timer(partial(verify, token)).timeit(1) for token in tokens)

    print(f"cached token {cached * 1e6:.1f} us of 20 us, new token {first * 1e6:.0f} us of 500 us")
    assert cached < 200e-6
    assert first < 5e-3


def test_a_bound_token_names_its_holder_and_is_revoked_with_the_original() -> None:
    issuer = Issuer()
    original = issuer.tokens.verify(issuer.token(id="t1"))

    bound = issuer.tokens.sign_bound(
        original, "n1", is_service=False, key=issuer.key, keyring=KEYRING
    )

    assert issuer.tokens.inspect(bound).holder == "n1"
    # A verifier that ignores `cnf` must reject the token because of its audience.
    assert part(bound.split(".")[1])["aud"] == "urn:microos:call"
    issuer.state_machine.revoked["t1"] = 1
    with pytest.raises(UnauthorizedError, match="it was revoked"):
        issuer.tokens.inspect(bound)
