"""External tokens: claim mapping, settings, discovery, and the key cache in a simulated cluster."""

import json
import socket
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from typing import Any

import pytest
import trio
from joserfc import jws
from joserfc.jwk import ECKey, OctKey, RSAKey

import microos
from microos import blocking
from microos._base import limits
from microos._base.security.actors import acting_as
from microos._base.security.authentication import Identity
from microos.auth import _oidc as oidc
from microos.auth import _oidc_discovery as discovery
from microos.auth._oidc_claims import ClaimMapper
from microos.auth._tokens import base64url
from microos.errors import SettingsError, UnauthorizedError, UnavailableError
from microos.settings import OidcSettings, Settings
from tests.support.log_events import is_logged
from tests.support.processes import TIMEOUT
from tests.support.scenarios.joining import form_cluster, join_client
from tests.support.scenarios.policies import SETTINGS
from tests.support.simulator.scenario import Cluster, run_cluster

ISSUER = "https://login.example"
TRUST: dict[str, Any] = {"issuer": ISSUER, "audience": "shop"}
NOW = 1_700_000_000
CLAIMS = {"iss": ISSUER, "aud": "shop", "sub": "ann", "exp": NOW + 60}


def identity_of(claims: dict[str, Any], typ: str = "JWT", **settings: Any) -> Identity:
    mapper = ClaimMapper(OidcSettings(**TRUST, **settings))
    return mapper.identity({"typ": typ}, CLAIMS | claims, "token", NOW)


@pytest.mark.parametrize(
    ("claims", "settings", "scopes"),
    [
        pytest.param(
            {
                "aud": ["account", "shop"],
                "typ": "Bearer",
                "nonce": "x",
                "scope": "read",
                "realm_access": {"roles": ["ops"]},
                "resource_access": {"shop.api": {"roles": ["write"]}},
            },
            {
                "scope_claims": ("scope", "resource_access.shop.api.roles"),
                "grants": ("microos:admin if realm_access.roles=ops",),
            },
            "read write microos:admin",
            id="Keycloak",
        ),
        pytest.param(
            {"scope": "openid", "permissions": ["read"], "https://shop.example/roles": ["ops"]},
            {
                "scope_claims": ("permissions",),
                "grants": ("write microos:admin if https://shop.example/roles=ops",),
            },
            "read write microos:admin",
            id="Auth0",
        ),
        pytest.param(
            {"scp": "read write", "roles": ["Admin"], "groups": ["CN=R and D,OU=x"], "azp": "web"},
            {
                "grants": (
                    "lab if groups=CN=R and D,OU=y",
                    "microos:admin if roles=Admin and azp=console",
                    "microos:admin:read if roles=Admin and azp=web",
                )
            },
            "read write microos:admin:read",
            id="Entra ID",
        ),
        pytest.param(
            {"scp": ["read"], "groups": "Research and Development", "email_verified": True},
            {"grants": ("lab if groups=Research and Development and email_verified=true",)},
            "read lab",
            id="Okta",
        ),
        pytest.param(
            {"scope": "microos:admin admin", "roles": ["microos:kv:write", "a microos:admin", {}]},
            {"scope_claims": ("scope", "roles")},
            "admin",
            id="platform scopes are never copied",
        ),
        pytest.param(
            {"groups": "not ops", "roles": ["ops2"]},
            {"grants": ("a if groups=ops", "b if roles=ops", "c if roles.x=ops2")},
            "",
            id="values match exactly",
        ),
    ],
)
def test_claims_are_mapped_to_scopes(
    claims: dict[str, Any], settings: dict[str, Any], scopes: str
) -> None:
    identity = identity_of(claims, **settings)

    assert identity.scopes == identity.held == {*scopes.split()}


def test_an_external_name_is_never_that_of_an_account() -> None:
    claims = {"oid": "7", "azp": "console", "email": "ann@shop.example", "meta": {"a": "b"}}

    identity = identity_of(claims, name_claim="oid", metadata_claims=("email", "absent"))

    assert (identity.name, identity.client) == ("oidc:7", "oidc:console")
    assert identity.metadata == {"email": "ann@shop.example"}


@pytest.mark.parametrize(
    ("claims", "typ", "message"),
    [
        ({"iss": f"{ISSUER}/"}, "JWT", "not trusted"),
        ({"aud": ["shop2", "other"]}, "JWT", "this cluster requires 'shop'"),
        ({"aud": None}, "JWT", "malformed"),
        ({"exp": None}, "JWT", "malformed"),
        ({"exp": NOW - 31}, "JWT", "expired"),
        ({"exp": float("nan")}, "JWT", "expired"),
        ({"nbf": NOW + 31}, "JWT", "not yet valid"),
        ({"sub": ""}, "JWT", "name_claim"),
        ({"sub": "ann\nbob"}, "JWT", "name_claim"),
        ({}, "logout+jwt", "not an access token"),
        ({"typ": "ID"}, "JWT", "not an access token"),
        ({"at_hash": "x"}, "JWT", "not an access token"),
        ({"nonce": "x", "roles": ["ops"]}, "JWT", "not an access token"),
        ({"cnf": {"jkt": "x"}}, "at+jwt", "sender-constrained"),
        ({"_claim_names": {"groups": "src1"}}, "JWT", "omitted the claim 'groups'"),
    ],
)
def test_invalid_claims_are_rejected(claims: dict[str, Any], typ: str, message: str) -> None:
    with pytest.raises(UnauthorizedError, match=message):
        identity_of(claims, typ, grants=("contractor if groups=7",))


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("issuer", ""),
        ("issuer", "http://login.example"),
        ("issuer", "http://127.0.0.1.example"),
        ("issuer", "http://localhost:1@login.example"),
        ("audience", ""),
        ("console_client_id", "shop"),
        ("grants", ["microos:admin"]),
        ("grants", ["microos:root if groups=ops"]),
        ("grants", ["microos:admin if groups="]),
        ("console_parameters", ["openid"]),
    ],
)
def test_unsafe_settings_are_rejected(name: str, value: object) -> None:
    with pytest.raises(SettingsError, match=f"oidc.{name}: "):
        Settings.local(oidc=TRUST | {name: value}).validate()


def test_the_environment_configures_a_provider() -> None:
    variables = {"ISSUER": "http://[::1]:8080/a", "AUDIENCE": "shop", "GRANTS": "a if b=c,d if e=f"}

    settings = Settings.load(environment={f"MICROOS_OIDC__{k}": v for k, v in variables.items()})

    assert settings.oidc.grants == ("a if b=c", "d if e=f")


# Discovery, from a server that misbehaves.

METADATA = "/.well-known/openid-configuration"
Responses = dict[str, tuple[int, Any]]


@pytest.fixture(scope="module")
def server() -> Iterator[tuple[str, Responses]]:
    """The URL of an HTTP server, and the status and JSON body with which it serves each path."""
    responses: Responses = {}

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            status, body = responses[self.path]
            self.send_response(status)
            self.send_header("Location", "/keys")
            self.end_headers()
            self.wfile.write(json.dumps(body).encode())

        def log_message(self, *_: Any) -> None:
            pass

    with HTTPServer(("127.0.0.1", 0), Handler) as http:
        threading.Thread(target=http.serve_forever, args=(0.01,)).start()
        yield f"http://127.0.0.1:{http.server_port}", responses
        http.shutdown()


async def test_discovery_accepts_only_sound_responses(
    server: tuple[str, Responses], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(discovery, "TIMEOUT", TIMEOUT)
    monkeypatch.setenv("http_proxy", "http://127.0.0.1:1")
    url, responses = server
    metadata, good = {"issuer": url, "jwks_uri": f"{url}/keys"}, new_key("good").as_dict()
    ignored = [
        {"kty": "oct", "k": "c2VjcmV0"},
        {"kty": "RSA", "e": "AQAB", "n": base64url(b"\xff" * 128)},
        {"kty": "EC", "crv": "P-1", "x": "", "y": ""},
        {"kty": ["EC"]},
        good | {"use": "enc"},
    ]
    sound: Responses = {METADATA: (200, metadata), "/keys": (200, {"keys": [*ignored, good]})}
    faults: dict[str, Responses] = {
        "must match it exactly": {METADATA: (200, metadata | {"issuer": ISSUER})},
        "not an HTTPS URL": {METADATA: (200, metadata | {"jwks_uri": "file:///etc/passwd"})},
        "javascript": {METADATA: (200, metadata | {"authorization_endpoint": "javascript:1"})},
        "script-src": {METADATA: (200, metadata | {"token_endpoint": "https://a;script-src"})},
        "99999999999999999999": {METADATA: (200, metadata | {"jwks_uri": f"{url}{'9' * 20}"})},
        "status 302": {METADATA: (302, metadata)},
        "Expected `object`": {"/keys": (200, [])},
        "exceeds": {"/keys": (200, " " * limits.OIDC_DOCUMENT_BYTES)},
        "more than": {"/keys": (200, {"keys": [{}] * (limits.OIDC_KEYS_MAX + 1)})},
    }

    for message, fault in faults.items():
        responses.update(sound | fault)
        with pytest.raises(discovery.DiscoveryError, match=message):
            await discovery.discover(url, trio.CapacityLimiter(1))
    responses.update(sound)
    found = await discovery.discover(url, trio.CapacityLimiter(1))

    assert [key.as_dict() for key in found.keys] == [good]


async def test_an_https_issuer_cannot_refer_to_plain_http_even_on_loopback(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    metadata = discovery.ProviderMetadata(ISSUER, "http://127.0.0.1/keys")
    responses = iter([metadata, discovery._KeySetDocument([])])
    monkeypatch.setattr(discovery, "TIMEOUT", TIMEOUT)
    monkeypatch.setattr(discovery, "_get_json", lambda *_: next(responses))

    with pytest.raises(discovery.DiscoveryError, match="not an HTTPS URL"):
        await discovery.discover(ISSUER, trio.CapacityLimiter(1))


@pytest.mark.proc
@pytest.mark.slow
def test_a_provider_that_hangs_delays_neither_startup_nor_other_work(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(discovery, "TIMEOUT", 3600.0)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        issuer = f"http://127.0.0.1:{listener.getsockname()[1]}"
        with blocking.open(settings=Settings.local(oidc=TRUST | {"issuer": issuer})) as node:
            with listener.accept()[0]:
                node.config.set("orders.limit", 1, timeout=TIMEOUT)
            claims = base64url(json.dumps({"iss": issuer}).encode())
            with pytest.raises(UnavailableError, match=issuer):
                node.auth.verify(f"{base64url(json.dumps({'alg': 'ES256'}).encode())}.{claims}.AA")


# The key cache, in virtual time.


def new_key(key_id: str) -> ECKey:
    return ECKey.generate_key("P-256", {"kid": key_id})


class SimulatedProvider:
    """Replaces the download, and signs tokens."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.keys: list[ECKey | RSAKey] = [new_key("first")]
        self.is_up = True
        self.downloads = 0
        self.wall: Callable[[], float] = float
        monkeypatch.setattr(discovery, "discover", self._discover)

    async def _discover(self, issuer: str, _: object) -> discovery.ProviderKeys:
        self.downloads += 1
        await trio.lowlevel.checkpoint()
        if not self.is_up:
            raise discovery.DiscoveryError("connection refused")
        return discovery.ProviderKeys(discovery.ProviderMetadata(issuer, ""), tuple(self.keys))

    def token(self, key: Any = None, header: dict[str, Any] | None = None, **claims: Any) -> str:
        key = key or self.keys[0]
        claims = CLAIMS | {"exp": self.wall() + 3600, "scope": "read"} | claims
        header = {"alg": "ES256", "kid": key.kid, **(header or {})}
        registry = jws.JWSRegistry(algorithms=[header["alg"]], strict_check_header=False)
        return jws.serialize_compact(header, json.dumps(claims), key, registry=registry)


def services(machine: int) -> list[microos.Service]:
    service = microos.Service(f"s{machine}")

    @service.rpc(scope="read")
    async def follow(hops: int) -> list[str]:
        identity = microos.current_call().identity
        assert identity is not None
        rest = await microos.current_node().call(FOLLOW[1 - machine], hops - 1) if hops else []
        return [identity.name, *rest]

    @service.rpc(scope="read")
    async def ticks() -> AsyncIterator[int]:
        clock = microos.current_node().auth._log._clock
        while True:
            yield 1
            await clock.sleep_until(clock.now() + 1.0)

    return [service]


FOLLOW = [microos.remote(f"s{n}.follow", returns=list[str]) for n in range(2)]


@pytest.mark.sim
@pytest.mark.slow
def test_keys_are_cached_rotated_and_kept_during_an_outage(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(oidc, "REFRESH_INTERVAL", 15.0)
    monkeypatch.setattr(oidc, "STALE_KEYS_TTL", 40.0)
    provider = SimulatedProvider(monkeypatch)
    provider.is_up = False

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        node = cluster[0]
        provider.wall = node._kernel.runtime.clock.wall

        # A node starts while the provider is down, and recovers on its own.
        with pytest.raises(UnavailableError, match="identity provider"):
            await node.auth.verify(provider.token())
        provider.is_up = True
        await cluster.sleep(oidc.COOLDOWN + 1)
        assert ("fetch provider keys", ISSUER) in {(r.action, r.target) for r in node.auth.audit()}
        first = await node.auth.verify(provider.token())
        with acting_as(first):
            assert await node.call(FOLLOW[1], 2) == ["oidc:ann"] * 3

        # A new key is fetched on first use, but a flood of unknown keys causes no more downloads.
        before = provider.downloads
        provider.keys.insert(0, new_key("second"))
        await node.auth.verify(provider.token())
        for number in range(20):
            with pytest.raises(UnauthorizedError, match="doesn't publish"):
                await node.auth.verify(provider.token(new_key(str(number))))
        assert provider.downloads <= before + 2  # The other node may make its routine download.

        # Withdrawing a key invalidates cached tokens, and ends their streams.
        started = cluster.now
        with acting_as(first), pytest.raises(UnauthorizedError):
            async with node.call(TICKS) as items:
                async for _ in items:
                    del provider.keys[1:]
                    assert cluster.now < started + oidc.REFRESH_INTERVAL + 2
        await cluster.sleep(oidc.REFRESH_INTERVAL)
        with pytest.raises(UnauthorizedError):
            await node.auth.verify(first.token)

        # Cached keys verify new tokens during an outage, but not indefinitely.
        provider.is_up = False
        await cluster.sleep(oidc.REFRESH_INTERVAL + 1)
        last = await node.auth.verify(provider.token(sub="bob"))
        await cluster.sleep(oidc.STALE_KEYS_TTL)
        with acting_as(last), pytest.raises(UnavailableError, match="identity provider"):
            await node.call(FOLLOW[1], 0)

    cluster = run_cluster(scenario, 2, settings=Settings.local(oidc=TRUST), services=services)

    events = [note.what for note in cluster.notes if note.node == 0]
    outages = [
        each.fields["cached_keys"]
        for each in events
        if is_logged(each, "auth.provider_unreachable")
    ]
    assert outages == [0, 1, 0]


TICKS = microos.remote("s1.ticks", yields=int)


@pytest.mark.sim
@pytest.mark.slow
def test_forged_expired_and_foreign_tokens_are_rejected_and_audited(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    provider = SimulatedProvider(monkeypatch)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        auth = cluster[0].auth
        provider.wall = cluster[0]._kernel.runtime.clock.wall
        valid, attacker = provider.token(header={"nonce": "ignored"}), new_key("first")
        head, body, signature = valid.split(".")
        public = OctKey.import_key(json.dumps(provider.keys[0].as_dict()), {"kid": "first"})
        unsigned = base64url(b'{"alg": "none"}')
        attempts = [
            (provider.token(attacker), "tampered"),
            (provider.token(attacker, {"jwk": attacker.as_dict()}), "tampered"),
            (f"{head}.{provider.token(sub='bob').split('.')[1]}.{signature}", "tampered"),
            (provider.token(public, {"alg": "HS256"}), "algorithm is not allowed"),
            (f"{unsigned}.{body}.", "invalid token"),
            (provider.token(exp=provider.wall() - 60), "expired"),
            (provider.token(aud="other"), "audience is 'other'"),
            (provider.token(iss="https://other.example"), "issued by 'https://other.example'"),
            (provider.token(groups=["g" * limits.TOKEN_BYTES]), "fewer groups"),
            *(
                (f"{base64url(header)}.{body}.{signature}", "invalid token")
                for header in (b'["alg"]', b'{"alg": []}', b'{"alg": "ES256", "crit": 1}', b"1")
            ),
        ]

        for token, message in attempts:
            with pytest.raises(UnauthorizedError, match=message):
                await auth.verify(token)
        await cluster.sleep(1.0)
        audited = {record.target for record in auth.audit() if record.action == "reject token"}
        assert audited == {"forged", "expired", "misdirected", "foreign"}
        assert (await auth.verify(valid)).name == "oidc:ann"
        with pytest.raises(microos.RejectedError, match="at the provider"):
            await auth.revoke(valid)
        with pytest.raises(ValueError, match="name"):
            await auth.accounts.create("oidc:ann")

    run_cluster(scenario, 1, settings=Settings.local(oidc=TRUST))


@pytest.mark.sim
@pytest.mark.slow
def test_clients_verify_and_propagate_tokens_but_cannot_add_scopes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    provider = SimulatedProvider(monkeypatch)

    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster)
        generous = OidcSettings(**TRUST, grants=("read microos:admin if sub=ann",))
        await join_client(cluster, 1, oidc=generous)
        member, client = cluster[0], cluster[1]
        provider.wall = member._kernel.runtime.clock.wall
        await cluster.wait_until(lambda: bool(member.discovery.instances("s1")), 5.0)

        with acting_as(await client.auth.verify(provider.token())):
            assert await client.call(FOLLOW[0], 2) == ["oidc:ann"] * 3
        inflated = await client.auth.verify(provider.token(scope=""))
        assert "read" in inflated.scopes
        with acting_as(inflated), pytest.raises(UnauthorizedError, match="scope 'read'"):
            await client.call(FOLLOW[0], 0)
        with pytest.raises(UnauthorizedError, match="tampered"):
            await client.auth.verify(provider.token(new_key("first")))
        await cluster.wait_until(lambda: bool(member.auth.audit()), 5.0)
        assert member.auth.audit()[0].target == "forged"

    run_cluster(scenario, 2, settings=SETTINGS.replace(oidc=TRUST), services=services, first=0)
