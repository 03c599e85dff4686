"""Parses a Kafka URL. This module doesn't import the client library.

kafka[s]://[USER:PASSWORD@]HOST:PORT[,HOST:PORT...][?OPTION=VALUE&...]
"""

import re
from urllib.parse import unquote

import msgspec

LEGAL_TOPIC = re.compile(r"[A-Za-z0-9._-]{1,245}")
"""Kafka allows 249 characters, of which the suffix of a dead letter topic takes four."""

_DEFAULTS = {
    "allow.auto.create.topics": "false",
    "client.id": "microos",
    "log_level": "0",  # librdkafka would write to stderr; its errors reach us as callbacks.
    "reconnect.backoff.max.ms": "1000",
    "socket.keepalive.enable": "true",
    "socket.nagle.disable": "true",
}

_RESERVED = frozenset(
    """
    acks request.required.acks enable.idempotence transactional.id delivery.report.only.error
    bootstrap.servers metadata.broker.list group.id group.instance.id group.protocol
    partition.assignment.strategy enable.auto.commit auto.offset.reset enable.partition.eof
    blacklist
    """.split()  # noqa: SIM905
)
"""The options on which the delivery guarantees depend."""

_SAFE_VALUES = {
    # A topic that the brokers create has their defaults, which are usually a single replica.
    "allow.auto.create.topics": ("false",),
    "isolation.level": ("read_committed",),
    # These keep a key's events in one partition, and so in order.
    "partitioner": (
        *("murmur2_random", "murmur2", "consistent_random", "consistent"),
        *("fnv1a_random", "fnv1a"),
    ),
}


class KafkaUrl(msgspec.Struct, frozen=True):
    """The contents of a Kafka URL."""

    options: dict[str, str]
    """The librdkafka options, which may include passwords."""
    prefix: str
    """Precedes the names of all topics and consumer groups in Kafka."""
    partitions: int
    replicas: int | None
    """`partitions` and `replicas` apply to new topics. -1 selects the broker's default, and None
    leaves the choice to `KafkaCluster.create`.
    """


def parse_url(url: str) -> KafkaUrl:
    """Parse a Kafka URL.

    Raises:
        ValueError: If the URL is malformed. The message never quotes the URL.
    """
    scheme, _, rest = url.partition("://")
    authority, _, query = rest.partition("?")
    login, _, servers = authority.removesuffix("/").rpartition("@")
    _check_servers(servers)

    # The query comes last, so that it can override the defaults and the security protocol.
    options = {
        **_DEFAULTS,
        "bootstrap.servers": servers,
        **_security_options(scheme, login),
        **_parse_query(query),
    }
    # Default to PLAIN, because librdkafka's own default is Kerberos. It accepts both
    # `sasl.mechanism` and `sasl.mechanisms`, so the user may have set either.
    if "sasl.username" in options and "sasl.mechanisms" not in options:
        options.setdefault("sasl.mechanism", "PLAIN")
    _reject_token_callbacks(options)
    _check_security(scheme, options)

    # Take out the three options that are our own, because librdkafka would reject them.
    prefix = options.pop("prefix", "")
    if prefix and not LEGAL_TOPIC.fullmatch(prefix):
        raise ValueError("prefix may contain only ASCII letters, digits, `.`, `_` and `-`")
    partitions = _parse_count(options.pop("partitions", "12"))
    replicas = _parse_count(options.pop("replicas")) if "replicas" in options else None
    return KafkaUrl(options, prefix, partitions, replicas)


def _security_options(scheme: str, login: str) -> dict[str, str]:
    """Return the options that the scheme and the URL's `USER:PASSWORD`, if any, stand for."""
    transport = "SSL" if scheme == "kafkas" else "PLAINTEXT"
    if not login:
        return {"security.protocol": transport}
    user, _, password = login.partition(":")
    return {
        "security.protocol": f"SASL_{transport}",
        "sasl.username": unquote(user),
        "sasl.password": unquote(password),
    }


def _check_servers(servers: str) -> None:
    """Reject anything but a list of host names or IP addresses, each with an optional port."""
    for server in servers.split(","):
        match = re.fullmatch(r"(?:[\w.-]+|\[[0-9a-fA-F:.]+\])(?::(?P<port>[0-9]{1,5}))?", server)
        if match is None or int(match["port"] or 0) > 65535:
            raise ValueError(
                "expected a URL such as kafka://HOST:PORT,HOST:PORT, in which special characters "
                "of the password are percent-encoded"
            )


def _parse_query(query: str) -> dict[str, str]:
    options = {}
    for pair in filter(None, query.split("&")):
        name, has_value, value = pair.partition("=")
        if not has_value:
            raise ValueError("expected the URL's options in the form NAME=VALUE&NAME=VALUE")
        if name.removeprefix("topic.") in _RESERVED:
            raise ValueError(f"microos sets the option {name} itself; remove it from the URL")
        options[name] = unquote(value)
        allowed = _SAFE_VALUES.get(name.removeprefix("topic."))
        if allowed and options[name].lower() not in allowed:
            raise ValueError(f"the option {name} must be {' or '.join(allowed)}")
    return options


def _check_security(scheme: str, options: dict[str, str]) -> None:
    """Reject the options that librdkafka would ignore, leaving the connection unprotected."""
    protocol = options["security.protocol"].upper()
    if scheme == "kafkas" and not protocol.endswith("SSL"):
        raise ValueError("kafkas:// requires TLS; remove the option security.protocol")
    for name in options:
        if name.startswith("ssl.") and not protocol.endswith("SSL"):
            raise ValueError(f"the option {name} has no effect without TLS; use kafkas://")
        if name.startswith("sasl.") and not protocol.startswith("SASL"):
            raise ValueError(
                f"the option {name} has no effect without SASL; put USER:PASSWORD@ before the "
                "hosts, or set the option security.protocol"
            )


def _reject_token_callbacks(options: dict[str, str]) -> None:
    """Without its callback, a client waits for a token forever, which would look like an outage."""
    mechanism = options.get("sasl.mechanism", options.get("sasl.mechanisms", "")).upper()
    gets_own_token = (
        options.get("sasl.oauthbearer.method", "").lower() == "oidc"
        or options.get("enable.sasl.oauthbearer.unsecure.jwt", "").lower() == "true"
    )
    names_callback = not options.keys().isdisjoint(("oauth_cb", "oauthbearer_token_refresh_cb"))
    needs_callback = mechanism == "AWS_MSK_IAM" or (
        mechanism == "OAUTHBEARER" and not gets_own_token
    )
    if names_callback or needs_callback:
        raise ValueError(
            "token callbacks, such as that for Amazon MSK's IAM, aren't supported; use SCRAM, a "
            "client certificate, or OAUTHBEARER with sasl.oauthbearer.method=oidc"
        )


def _parse_count(text: str) -> int:
    if not re.fullmatch("-1|[1-9][0-9]{0,3}", text):
        raise ValueError(
            "partitions and replicas must be from 1 to 9999, or -1 for the broker's default"
        )
    return int(text)
