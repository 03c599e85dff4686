"""Verifies the access tokens of an external OpenID Connect provider (`oidc.issuer`).

    background task ─▶ discovery ─▶ cached keys ─┐
    token ───────────────────────────────────────┴─▶ signature ─▶ `ClaimMapper` ─▶ identity

Every node and client downloads the provider's keys itself and verifies tokens locally, so the
provider isn't involved in a request unless the token names a key that the node hasn't seen.

Invariants:
- Anyone can send a token with an unknown key ID, so such tokens cause at most one download per
  `COOLDOWN`, and they don't wait for a provider that is known to be down.
- Cached keys outlast an outage, for up to `STALE_KEYS_TTL`.
- A key that the provider has withdrawn is rejected after the next download, even for cached tokens.
"""

from collections.abc import Callable
from math import inf
from typing import Any

import trio
from msgspec.structs import replace

from microos._base import limits
from microos._base.concurrency.resettable_event import ResettableEvent
from microos._base.encoding.codec import DECODE_ERRORS
from microos._base.security.authentication import LEEWAY, Identity
from microos._base.telemetry.log_record import log_event
from microos._kernel.kernel import Kernel
from microos.auth import _oidc_discovery as discovery
from microos.auth._oidc_claims import ClaimMapper
from microos.auth._rejections import RejectionAuditor
from microos.auth._tokens import claims_of, invalid_token, jose
from microos.errors import UnauthorizedError, UnavailableError

ALGORITHMS = ("RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "ES512")
"""Only asymmetric algorithms, because an attacker could use a public key as an HMAC secret."""

REFRESH_INTERVAL = 300.0
"""Seconds between routine downloads of the keys."""

COOLDOWN = 5.0
"""Seconds until the next download, after one that failed or that a token asked for."""

STALE_KEYS_TTL = 24 * 3600.0
"""Seconds for which cached keys remain in use while the provider is unreachable."""


class UnknownProviderKeyError(UnauthorizedError):
    """None of the provider's cached keys has the token's key ID."""


class ExternalProvider:
    """One node's cache of the provider's keys, and of the tokens that it has verified with them.

    Args:
        on_keys_changed: Called after the keys have changed, to reauthorize open streams.
    """

    def __init__(
        self, kernel: Kernel, rejections: RejectionAuditor, on_keys_changed: Callable[[], None]
    ) -> None:
        self.settings = kernel.settings.oidc
        self.metadata: discovery.ProviderMetadata | None = None
        """The last discovery document. Any thread may read it."""
        self._telemetry = kernel.telemetry
        self._rejections = rejections
        self._clock = kernel.runtime.clock
        self._cluster = kernel.access.cluster
        self._on_keys_changed = on_keys_changed
        self._mapper = ClaimMapper(self.settings)

        self._keys: tuple[Any, ...] = ()
        """The provider's public signing keys, as joserfc objects."""
        self._identities: dict[str, Identity] = {}
        """The identities of the verified tokens, oldest first."""
        self._downloaded_at = -inf
        """When the last successful download finished."""
        self._failure = ""
        """Why the last download failed, or an empty string if it succeeded."""

        self._threads = trio.CapacityLimiter(4)
        """Bounds the abandoned download threads that a hung provider can tie up."""
        self._download_requested = ResettableEvent()
        """Set when a token needs a key that isn't cached."""
        self._download_finished = ResettableEvent()
        """What such a token waits for.

        It stays set during the cooldown and while the provider is down, so that the token fails
        promptly instead of causing another download.
        """
        kernel.tasks.on_start(self._run)

    def is_issuer_of(self, token: str) -> bool:
        """Return whether a token claims to come from this provider, without verifying it."""
        if token in self._identities:
            return True
        try:
            return claims_of(token)["iss"] == self.settings.issuer  # type: ignore[no-any-return]
        except (LookupError, TypeError, ValueError, *DECODE_ERRORS):
            return False

    def cached_identity(self, token: str) -> Identity | None:
        """Return a token's cached identity, if it is still valid. Any thread may call this."""
        identity = self._identities.get(token)
        if identity is not None and identity.expires + LEEWAY > self._clock.wall():
            return identity
        return None

    async def verify(self, token: str) -> Identity:
        """Verify a token, downloading the keys first if necessary.

        Raises:
            UnauthorizedError: If the token is invalid; the message says why.
            UnavailableError: If the token's key isn't cached and the provider is unreachable.
        """
        try:
            return self.verify_offline(token)
        except UnknownProviderKeyError:
            # The provider may have added a key. `_run` decides whether a download is allowed now.
            if not self._download_finished.is_set():
                self._download_requested.set()
                await self._download_finished.wait()
        if self._failure:
            self._rejections.record("fetch provider keys", self.settings.issuer, self._failure)
            # The cause may reveal internal host names, and the caller is unauthenticated.
            raise UnavailableError(
                f"cannot verify the token, because the keys of the identity provider "
                f"{self.settings.issuer} are unavailable; try again later (the node logs the cause "
                "as `auth.provider_unreachable`)",
                reason="provider",
            )
        return self.verify_offline(token)

    def verify_offline(self, token: str) -> Identity:
        """Verify a token with the cached keys, or raise `UnauthorizedError`."""
        identity = self.cached_identity(token)
        if identity is None:
            signed = self._verify_signature(token)
            identity = self._mapper.identity(
                signed.header, signed.claims, token, self._clock.wall()
            )
            identity = replace(identity, cluster=self._cluster())
            if len(self._identities) >= limits.DECISIONS_MAX:
                del self._identities[next(iter(self._identities))]
            self._identities[token] = identity
        return identity

    def _verify_signature(self, token: str) -> Any:
        """Verify a token with the cached keys, and return its header and claims."""
        if len(token) > limits.TOKEN_BYTES:
            raise invalid_token(
                "forged",
                f"it exceeds the maximum size of {limits.TOKEN_BYTES} bytes; configure the "
                "provider to include fewer groups or roles",
            )

        joserfc = jose()
        # Providers add header parameters of their own, which RFC 7515 tells verifiers to ignore.
        registry = joserfc.jws.JWSRegistry(algorithms=ALGORITHMS, strict_check_header=False)
        # A header may be as large as the whole token, whose size was checked above.
        registry.max_header_length = limits.TOKEN_BYTES

        try:
            # joserfc calls `_find_key`, and lets its `UnknownProviderKeyError` through.
            return joserfc.jwt.decode(token, self._find_key, registry=registry)
        except joserfc.errors.UnsupportedAlgorithmError as error:
            reason = "its algorithm is not allowed; the provider must sign with RSA or ECDSA"
            raise invalid_token("forged", reason) from error
        except (joserfc.errors.JoseError, TypeError, ValueError, RecursionError) as error:
            raise invalid_token(
                "forged", f"it was not signed by {self.settings.issuer}, or has been tampered with"
            ) from error

    def _find_key(self, unverified: Any) -> Any:
        """Look up the signing key by `kid`. Keys and URLs in the header are never used."""
        header = unverified.headers()
        kind = "EC" if str(header["alg"]).startswith("ES") else "RSA"
        for key in self._keys:
            # A provider that has only one key may omit its ID (OpenID Connect Core, §10.1).
            if key.key_type == kind and header.get("kid", key.kid) == key.kid:
                return key
        raise invalid_token(
            "forged",
            f"{self.settings.issuer} doesn't publish the key that signed it; request a new token",
            UnknownProviderKeyError,
        )

    async def _run(self) -> None:
        """Keep the keys up to date until the node stops."""
        clock = self._clock
        while True:
            await self._download()
            # While this event stays set, tokens neither wait for a download nor ask for one. That
            # is the case during the cooldown, and for as long as the provider is down.
            self._download_finished.set()
            if self._failure or self._download_requested.is_set():
                await clock.sleep(COOLDOWN)
            if not self._failure:
                self._download_finished.clear()
                self._download_requested.clear()
                with clock.timeout_at(self._downloaded_at + REFRESH_INTERVAL):
                    await self._download_requested.wait()

    async def _download(self) -> None:
        try:
            downloaded = await discovery.discover(self.settings.issuer, self._threads)
        except discovery.DiscoveryError as error:
            self._on_download_failed(str(error))
        else:
            self._on_downloaded(downloaded)

    def _on_downloaded(self, downloaded: discovery.ProviderKeys) -> None:
        has_recovered = bool(self._failure)
        self.metadata = downloaded.metadata
        self._failure = ""
        self._downloaded_at = self._clock.now()
        has_new_keys = self._replace_keys(downloaded.keys)
        if has_new_keys or has_recovered:
            log_event(
                self._telemetry.emit,
                "info",
                "auth.provider_keys",
                issuer=self.settings.issuer,
                key_ids=[key.kid or "" for key in downloaded.keys],
            )

    def _on_download_failed(self, failure: str) -> None:
        """Keep the cached keys unless they are too old, and report only what has changed."""
        is_new_failure = failure != self._failure
        self._failure = failure
        has_dropped_keys = False
        if self._clock.now() > self._downloaded_at + STALE_KEYS_TTL:
            has_dropped_keys = self._replace_keys(())
        if is_new_failure or has_dropped_keys:
            log_event(
                self._telemetry.emit,
                "warning",
                "auth.provider_unreachable",
                issuer=self.settings.issuer,
                reason=failure,
                cached_keys=len(self._keys),
            )
            self._rejections.record("fetch provider keys", self.settings.issuer, failure)

    def _replace_keys(self, keys: tuple[Any, ...]) -> bool:
        """Switch to a new set of keys, and return whether it differs from the previous one."""
        if [key.as_dict() for key in keys] == [key.as_dict() for key in self._keys]:
            return False
        self._keys = keys
        # A cached token may have been signed with a key that the provider has withdrawn.
        self._identities.clear()
        self._on_keys_changed()
        return True
