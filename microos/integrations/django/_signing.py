"""Signs the values of the cache and the sessions with the project's `SECRET_KEY`."""

import logging

from django import conf

from microos.integrations._signed_bucket import SignedBucket

_logger = logging.getLogger("django.security.SuspiciousOperation")


def signed_bucket(name: str, **options: bool) -> SignedBucket:
    return SignedBucket(name, secret_keys, _logger, **options)


def secret_keys() -> list[str | bytes]:
    return [conf.settings.SECRET_KEY, *conf.settings.SECRET_KEY_FALLBACKS]
