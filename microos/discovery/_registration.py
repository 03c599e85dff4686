"""A registration: an instance of an HTTP service that has no node of its own."""

import re
from base64 import b64decode
from collections.abc import Iterable
from contextlib import suppress
from hashlib import sha256
from typing import Annotated, Literal
from urllib.parse import urlsplit

import msgspec
from msgspec.structs import replace

from microos._base import limits
from microos._base.addresses.urls import redact_url
from microos._base.encoding.codec import encode
from microos._base.security.policy import RESERVED_PREFIXES
from microos._base.types import Address, BootId, NodeId, is_loopback_host
from microos.errors import ConflictError, LimitError

NODE_PREFIX = "http:"
"""The start of a registered instance's `Instance.node`. No node's ID has a colon."""

PORTS = {"http": 80, "https": 443}

DEFAULT_INTERVAL = 10.0

_PATH = re.compile(r"/[\w!$-/:;=?@~]*", re.ASCII)
"""The characters that RFC 3986 allows in a path and its query."""

RegistrationKey = tuple[str, str]
"""A service's name and an instance's ID."""

Declarer = tuple[NodeId, BootId]
"""A process that is open with a `Service.external`."""


class HttpSubscription(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Asks for durable events to be delivered to a path of a registered service."""

    topics: tuple[str, ...]
    group: str
    path: str
    attempts: Annotated[int, msgspec.Meta(ge=1, le=limits.EVENT_ATTEMPTS_MAX)] | None = None
    ordered: bool = True
    start: Literal["earliest", "latest"] | None = None
    timeout: Annotated[float, msgspec.Meta(gt=0, le=limits.WEBHOOK_TIMEOUT_MAX)] = 30.0


class Registration(msgspec.Struct, frozen=True, omit_defaults=True):
    """What was registered, by whom, and the latest verdict on its health."""

    service: str
    id: str
    url: str
    version: str = ""
    labels: dict[str, str] = {}
    health: str = ""
    """The path under `url` to check, if any."""
    interval: float = DEFAULT_INTERVAL
    ttl: float = 0.0
    subscriptions: tuple[HttpSubscription, ...] = ()
    secret: str = ""
    """Signs the deliveries. It must never leave the cluster's nodes."""

    # The node that takes the request fills these in.
    owner: str = ""
    owner_scopes: tuple[str, ...] | None = None
    """The scopes of the token with which the owner subscribed, or None if it had none."""
    is_admin: bool = False
    """Whether an administrator made it, so that `discovery.allowed_networks` doesn't apply."""
    verified_ip: str = ""
    """The host's latest address in the allowed networks. An administrator's has none."""
    machine: str = ""
    """For a loopback URL, the host of the node at which it was registered."""
    declarers: tuple[Declarer, ...] = ()
    """The processes that keep it registered, oldest first, if it is a `Service.external`."""

    # The state machine maintains these.
    revision: int = 0
    """The log position of the last `Register`. A verdict on another revision is ignored."""
    state: Literal["unknown", "passing", "critical"] = "unknown"
    note: str = ""
    """Why the instance became critical."""
    since: float = 0.0
    """When `state` last changed, as Unix time."""

    def __repr__(self) -> str:
        return f"<Registration {self.service}/{self.id} at {self.url}: {self.state}>"

    @property
    def key(self) -> RegistrationKey:
        return self.service, self.id

    @property
    def node(self) -> str:
        """The `Instance.node` of this instance."""
        return NODE_PREFIX + sha256(encode(self.key)).hexdigest()[:27]

    @property
    def party(self) -> str:
        """Whose share of the DNS lookups this instance uses (see `Network.resolve`)."""
        return f"{self.service}/{self.owner}" if self.is_admin else f"/{self.owner}"

    @property
    def address(self) -> Address:
        return parse_address(self.service, self.url)

    @property
    def listed_url(self) -> str:
        """The URL for callers, with the verified IP address, as the name could later lead anywhere.

        HTTPS needs the name, but there the certificate keeps requests from reaching another server.
        """
        parts = urlsplit(self.url)
        if parts.scheme == "https" or self.verified_ip in ("", parts.hostname):
            return self.url
        return f"http://{Address(self.verified_ip, self.address.port)}{parts.path}"

    def as_requested(self) -> Registration:
        """Return only the fields that the registrant has chosen."""
        return replace(
            self,
            owner="",
            is_admin=False,
            verified_ip="",
            machine="",
            declarers=(),
            owner_scopes=None,
            revision=0,
            state="unknown",
            note="",
            since=0.0,
        )


def declared_id(request: Registration) -> str:
    """Return the ID that all declarations of a server share. `check_name` rejects its tilde."""
    digest = sha256(encode((request.url.rstrip("/"), request.machine))).hexdigest()
    return f"{request.address.host[:64]}:{request.address.port}~{digest[:12]}"


def machine_at(node_address: Address) -> str:
    """Return the value of `Registration.machine` for a node."""
    return "localhost" if is_loopback_host(node_address.host) else node_address.host


def parse_address(service: str, url: str) -> Address:
    """Return the host and port of a URL.

    Raises:
        ValueError: If `url` isn't an HTTP or HTTPS URL, or may contain credentials.
    """
    try:
        parts = urlsplit(url)
        default_port = PORTS[parts.scheme]
        port = default_port if parts.port is None else parts.port
        host = parts.hostname
    except ValueError, KeyError:  # The URL is malformed, or has another scheme.
        host = None
    if host and ("@" in parts.netloc or parts.query):
        raise ValueError(
            f"the URL of service {service!r} is published to every node, so it must not contain "
            "credentials or a query; send them with each request instead"
        )
    # Parsers disagree about unusual URLs, so a caller might reach a host that we haven't checked.
    plain = r"(?i)https?://(([\w-]{1,63}\.)*[\w-]{1,63}\.?|\[[\da-f:.]+\])(:\d+)?(/[\w!$-/:;=@~]*)?"
    if not host or not port or not re.fullmatch(plain, url, re.ASCII):
        raise ValueError(
            f"service {service!r} requires an HTTP URL such as http://10.0.0.9:8080, got "
            f"{redact_url(url)!r}"
        )
    return Address(host, port)


def check_name(what: str, name: str) -> None:
    """Raise `ValueError` unless a name is safe in URLs, tables and a proxy's configuration."""
    if len(name) > limits.SERVICE_NAME_LENGTH or not re.fullmatch(r"\w[\w.:-]*", name, re.ASCII):
        raise ValueError(
            f"expected {what} of 1 to {limits.SERVICE_NAME_LENGTH} letters, digits, dots, colons, "
            f"hyphens or underscores, got {name[:200]!r}"
        )


def validate(request: Registration) -> None:
    """Raise `ValueError` or `LimitError` unless a request, apart from its ID, is well formed."""
    from microos.discovery._record import is_internal  # The CLI must not load trio with it.

    service = request.service
    check_name("a service name", service)
    if is_internal(service) or service.startswith(("microos:", "db.")):
        raise ValueError(
            f"the service name {service!r} is reserved for internal use; choose another name"
        )
    size = len(encode(request))
    if size > limits.REGISTRATION_MAX:
        raise LimitError(
            f"the registration of {service!r} ({size} bytes) exceeds the limit of "
            f"{limits.REGISTRATION_MAX} bytes; use fewer labels or subscriptions"
        )
    parse_address(service, request.url)

    if "url" in request.labels:
        raise ValueError("the label 'url' is reserved for the registered URL; choose another name")
    for text in (request.version, *request.labels, *request.labels.values()):
        if len(text) > limits.SERVICE_NAME_LENGTH or not text.isprintable():
            raise ValueError(
                f"expected a version and labels of at most {limits.SERVICE_NAME_LENGTH} printable "
                f"characters, got {text[:200]!r}"
            )

    if request.health and not _PATH.fullmatch(request.health):
        raise ValueError("health: expected a percent-encoded path such as /healthz")
    _check_period("interval", request.interval)
    if request.ttl:
        _check_period("ttl", request.ttl)
    _check_subscriptions(request)


def _check_subscriptions(request: Registration) -> None:
    if request.subscriptions:
        signing_key(request.secret)  # This raises if the secret is malformed.
    for each in request.subscriptions:
        check_name("a group name", each.group)
        if each.group.startswith(RESERVED_PREFIXES):
            raise ValueError(
                f"the group name {each.group!r} is reserved for internal use; choose another name"
            )
        if not _PATH.fullmatch(each.path):
            raise ValueError("subscriptions: expected a percent-encoded path such as /events")
    if len({each.group for each in request.subscriptions}) < len(request.subscriptions):
        raise ValueError("subscriptions: each one needs a group of its own")


def signing_key(secret: str) -> bytes:
    """Decode a secret in the format of Standard Webhooks, or raise `ValueError`."""
    with suppress(ValueError):
        key = b64decode(secret.removeprefix("whsec_"), validate=True)
        if secret.startswith("whsec_") and 24 <= len(key) <= 64:
            return key
    raise ValueError(
        "subscriptions need a secret, which is whsec_ followed by 24 to 64 bytes in base64; "
        "generate one with `echo whsec_$(openssl rand -base64 32)`"
    )


def require_same_topics(new: Registration, registered: Iterable[Registration]) -> None:
    """Raise `ConflictError` if another instance uses one of the groups for something else."""
    claims = {each.group: (new.service, set(each.topics)) for each in new.subscriptions}
    for other in registered:
        for theirs in other.subscriptions:
            ours = claims.get(theirs.group)
            if ours and ours != (other.service, set(theirs.topics)) and other.key != new.key:
                raise ConflictError(
                    f"other instances use consumer group {theirs.group!r} for different topics or "
                    "another service; choose a new group, or deregister them first",
                    reason="exists",
                )


def _check_period(name: str, seconds: float) -> None:
    if not limits.CHECK_PERIOD_MIN <= seconds <= limits.CHECK_PERIOD_MAX:
        raise ValueError(
            f"{name}: expected {limits.CHECK_PERIOD_MIN:g} to {limits.CHECK_PERIOD_MAX:g} seconds, "
            f"got {seconds:g}"
        )
