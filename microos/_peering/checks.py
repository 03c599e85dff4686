"""Validates what an operator exports or imports."""

import re
from collections.abc import Iterable

from microos._base.addresses.urls import redact_url
from microos._base.failures.excerpts import quoted
from microos._base.security.policy import RESERVED_PREFIXES
from microos._base.types import is_loopback_host
from microos._kernel.net.http_client import check_ca, parse_url
from microos._peering.state_machine import Peering
from microos.discovery._registration import check_name
from microos.event._topic import check_patterns, is_broker_topic
from microos.settings import Settings

IN_KAFKA = (
    "are in Kafka (event.backend), so copy them with Kafka's own tools, such as MirrorMaker, and "
    "leave --topic out of `microos peering export` and `microos peering add`"
)


def check_exportable(settings: Settings, services: Iterable[str], topics: Iterable[str]) -> None:
    """Raise `ValueError` unless these services and topic patterns may cross between clusters."""
    for service in services:
        check_name("a service name", service)
        if f"{service}.".startswith((*RESERVED_PREFIXES, "db.")):
            raise ValueError(f"service {service!r} belongs to microos, and can't be shared")
    for pattern in topics:
        check_patterns([pattern])
        if not is_broker_topic(pattern) or pattern.startswith(RESERVED_PREFIXES):
            raise ValueError(
                f"platform topics and dead letters can't be shared, got {quoted(pattern)}"
            )
        if settings.event.backend:
            raise ValueError(f"this cluster's topics {IN_KAFKA}")


def check_peering(settings: Settings, peering: Peering, *, allow_http: bool) -> None:
    """Raise `ValueError` unless a peering is well formed, and safe to connect."""
    if not re.fullmatch(r"[a-z0-9][a-z0-9_-]{0,62}", peering.name):
        raise ValueError(
            f"expected a short lowercase name such as 'us', got {quoted(peering.name)}"
        )
    if peering.name == settings.cluster:
        raise ValueError(f"{peering.name!r} is this cluster's own label; choose another name")
    if not peering.credential:
        raise ValueError(
            "the credential is missing or its file is empty; `microos peering export` prints it "
            "only the first time, so export under a new name if it is lost"
        )
    if not re.fullmatch(r"[\w.@-]+:[\w-]+", peering.credential, re.ASCII):
        raise ValueError("the credential is malformed; use what `microos peering export` printed")
    check_exportable(settings, peering.services, peering.topics)
    if peering.ca:
        check_ca(peering.ca)
    for url in peering.urls:
        target = parse_url(url)
        if "?" in url:
            raise ValueError(f"expected a URL without a query, got {redact_url(url)!r}")
        if not (target.is_tls or allow_http or is_loopback_host(target.host)):
            raise ValueError(
                f"{redact_url(url)} would send the credential and all data unencrypted; use "
                "https, or pass "
                "--allow-http if the network is private"
            )
