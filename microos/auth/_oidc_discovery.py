"""Downloads an OpenID provider's metadata and public keys, in a worker thread.

    ISSUER/.well-known/openid-configuration ──▶ `jwks_uri` ──▶ keys

Whoever can alter these responses can forge tokens, so they are fetched only over HTTPS, and
redirects aren't followed. Plain HTTP is allowed if the issuer itself is on the loopback interface.

Sources: OpenID Connect Discovery 1.0, §4; RFC 7517 (JWK).
"""

import time
from contextlib import suppress
from typing import Any
from urllib.error import HTTPError
from urllib.request import HTTPRedirectHandler, ProxyHandler, Request, build_opener

import msgspec
import trio

from microos._base import limits
from microos._base.types import is_secure_url
from microos.auth._tokens import jose

TIMEOUT = 3.0
"""Seconds allowed for both downloads together, which is less than a call's default timeout."""

RSA_MODULUS_MIN = 342
"""The length in base64url characters of a 2048-bit modulus, the minimum that RFC 7518 allows."""


class ProviderMetadata(msgspec.Struct, frozen=True):
    """The fields of the discovery document that microos uses."""

    issuer: str
    jwks_uri: str
    authorization_endpoint: str = ""
    """Empty for an issuer that has no user login, such as a workload identity provider."""
    token_endpoint: str = ""


class ProviderKeys(msgspec.Struct, frozen=True):
    """The result of a successful discovery."""

    metadata: ProviderMetadata
    keys: tuple[Any, ...]
    """The public signing keys, as joserfc objects."""


class DiscoveryError(Exception):
    """The provider is unreachable, or its response is unusable. The message says why."""


class _KeySetDocument(msgspec.Struct, frozen=True):
    keys: list[dict[str, Any]]


class _NoRedirectHandler(HTTPRedirectHandler):
    def redirect_request(self, *_: Any, **__: Any) -> None:
        return None


async def discover(issuer: str, limiter: trio.CapacityLimiter) -> ProviderKeys:
    """Return a provider's metadata and keys, or raise `DiscoveryError`.

    Args:
        limiter: Bounds the number of threads that a hung provider can tie up.
    """
    with trio.move_on_after(TIMEOUT):
        return await trio.to_thread.run_sync(
            _discover, issuer, abandon_on_cancel=True, limiter=limiter
        )
    raise DiscoveryError(f"no response within {TIMEOUT:g} s")


def _discover(issuer: str) -> ProviderKeys:
    deadline = time.monotonic() + TIMEOUT
    url = f"{issuer.rstrip('/')}/.well-known/openid-configuration"
    metadata: ProviderMetadata = _get_json(url, ProviderMetadata, deadline)
    if metadata.issuer != issuer:
        raise DiscoveryError(
            f"{url} names the issuer {metadata.issuer!r:.200}; `oidc.issuer` must match it exactly"
        )
    optional = (metadata.authorization_endpoint, metadata.token_endpoint)
    # `is_secure_url` accepts HTTP on the loopback interface, but only an issuer that uses HTTP
    # itself may refer to such a URL.
    schemes = ("https:", "http:") if issuer.startswith("http:") else ("https:",)
    for endpoint in (metadata.jwks_uri, *filter(None, optional)):
        if not is_secure_url(endpoint) or not endpoint.startswith(schemes):
            raise DiscoveryError(f"{url} refers to {endpoint!r:.200}, which is not an HTTPS URL")
    key_set: _KeySetDocument = _get_json(metadata.jwks_uri, _KeySetDocument, deadline)
    return ProviderKeys(metadata, _import_keys(key_set.keys))


def _get_json(url: str, kind: type, deadline: float) -> Any:
    """Download a JSON document and decode it as `kind`, or raise `DiscoveryError`."""
    if url.startswith("https:"):
        proxies = ProxyHandler()  # This honors HTTPS_PROXY.
    else:
        proxies = ProxyHandler({})  # A proxy must never see a request that TLS doesn't protect.
    # Some CDNs reject urllib's default user agent.
    headers = {"Accept": "application/json", "User-Agent": "microos"}

    try:
        opener = build_opener(proxies, _NoRedirectHandler)
        with opener.open(Request(url, headers=headers), timeout=TIMEOUT) as response:
            data = _read_body(response, deadline)
        return msgspec.json.decode(data, type=kind)
    except HTTPError as error:
        error.close()  # It doubles as the response, and holds the connection.
        raise DiscoveryError(f"{url}: HTTP status {error.code}") from error
    except Exception as error:  # No response, however malformed, may stop the node.
        raise DiscoveryError(f"{url}: {getattr(error, 'reason', error)!s:.200}") from error


def _read_body(response: Any, deadline: float) -> bytes:
    """Read a response's body, unless it is too large or takes until after the deadline."""
    data = b""
    while chunk := response.read1(64 * limits.KIB):
        data += chunk
        if len(data) > limits.OIDC_DOCUMENT_BYTES:
            raise ValueError(f"the response exceeds {limits.OIDC_DOCUMENT_BYTES} bytes")
        # The socket's timeout applies to each read, so a response that trickles in never hits it.
        if time.monotonic() > deadline:
            raise TimeoutError("timed out")
    return data


def _import_keys(documents: list[dict[str, Any]]) -> tuple[Any, ...]:
    """Import the asymmetric signing keys, and ignore all others as RFC 7517, §5 recommends."""
    if len(documents) > limits.OIDC_KEYS_MAX:
        raise DiscoveryError(f"its JWK set has more than {limits.OIDC_KEYS_MAX} keys")
    joserfc = jose()
    keys = []
    for document in documents:
        kind = document.get("kty")
        is_weak = kind == "RSA" and len(str(document.get("n"))) < RSA_MODULUS_MIN
        if kind in ("RSA", "EC") and document.get("use", "sig") == "sig" and not is_weak:
            with suppress(Exception):  # joserfc raises many types of error for a malformed key.
                keys.append(joserfc.jwk.JWKRegistry.import_key(document))
    return tuple(keys)
