"""The dynamic configuration that Traefik's HTTP provider polls.

A service only asks to be served, and has no say in how. If it could write its own rule, as it can
with Traefik's other providers, the right to register one name would let it take anyone's requests.

Source: https://doc.traefik.io/traefik/reference/install-configuration/providers/others/http/
"""

from collections import Counter
from collections.abc import Sequence
from typing import TYPE_CHECKING
from urllib.parse import quote, urlsplit

from msgspec import Struct

from microos._admin.operations.prometheus import http_servers
from microos._admin.registry import http_operation
from microos._node.internals import features_of

if TYPE_CHECKING:
    from microos._node.node import Node
    from microos.discovery._eligibility import Eligibility
    from microos.discovery._instance import Instance

PATH = "/traefik"
RETRY = "retry"


class TraefikPart(Struct, rename="camel", omit_defaults=True):
    """Leaves out empty sections, which Traefik rejects."""


class TraefikServer(TraefikPart):
    url: str
    weight: int
    preserve_path: bool = False


class TraefikLoadBalancer(TraefikPart):
    pass_host_header: bool
    servers: list[TraefikServer] = []


class TraefikService(TraefikPart):
    load_balancer: TraefikLoadBalancer


class TraefikRouter(TraefikPart):
    rule: str
    priority: int
    service: str
    middlewares: list[str]


class TraefikMiddleware(TraefikPart):
    retry: dict[str, int] = {}
    strip_prefix: dict[str, list[str]] = {}


class TraefikHttp(TraefikPart):
    middlewares: dict[str, TraefikMiddleware]
    services: dict[str, TraefikService] = {}
    routers: dict[str, TraefikRouter] = {}


class TraefikConfiguration(TraefikPart):
    http: TraefikHttp


@http_operation(
    "traefik", f"GET {PATH}", scope="microos:service:read", resource="instances", has_envelope=False
)
async def configuration(node: Node, routers: bool = True) -> TraefikConfiguration:
    """Return the healthy instances that have the label `traefik.enable=true`, for Traefik.

    Args:
        routers: Whether to serve each service under `/SERVICE/`. Pass false to write your own
            routers, which refer to `SERVICE@http`.
    """
    by_service: dict[str, list[Instance]] = {}
    for instance in await features_of(node).registry.publication.select(http_servers(node)):
        by_service.setdefault(instance.service, []).append(instance)

    # Retrying a refused connection bridges the time until a check fails. Having this entry also
    # lets the last service disappear, because Traefik ignores an empty configuration.
    http = TraefikHttp({RETRY: TraefikMiddleware(retry={"attempts": 3})})
    for service, instances in by_service.items():
        name = quote(service, safe="")  # A backtick would end the rule's string.
        servers = _weighted_servers(instances, features_of(node).eligibility)
        http.services[name] = TraefikService(TraefikLoadBalancer(True, servers))
        if routers:
            strip = f"strip-{name}"
            http.middlewares[strip] = TraefikMiddleware(strip_prefix={"prefixes": [f"/{name}"]})
            http.routers[name] = TraefikRouter(
                rule=_rule(name, servers),
                priority=1,  # The lowest, so that the operator's own routers always win.
                service=name,
                middlewares=[strip, RETRY],
            )
    return TraefikConfiguration(http)


def _rule(name: str, servers: Sequence[TraefikServer]) -> str:
    rule = f"Path(`/{name}`) || PathPrefix(`/{name}/`)"
    if not any(each.preserve_path for each in servers):
        return rule
    # Traefik passes `..%2f` on, and a server that decodes it would leave its base path.
    return f"({rule}) && !PathRegexp(`(?i)([.]|%2e){{2}}`)"


def _weighted_servers(
    instances: Sequence[Instance], eligibility: Eligibility
) -> list[TraefikServer]:
    """Divide each share of the traffic among its healthy instances."""
    from microos.discovery._eligibility import group_weights  # It imports trio.

    # The workers of one server all announce the same URL.
    standings = {
        each.url: eligibility.standing_of(each) for each in instances if each.health != "critical"
    }
    # As with calls, an instance without a share is only used if there is no other.
    best_rank = min((each.rank for each in standings.values()), default=0)
    chosen = {url: each for url, each in sorted(standings.items()) if each.rank == best_rank}

    # A group is the instances that have one share of the traffic in common.
    weights = group_weights(chosen.values())
    sizes = Counter(each.group for each in chosen.values())
    return [
        TraefikServer(
            url,
            weight=max(1, weights[each.group] // sizes[each.group]),
            preserve_path=urlsplit(url).path not in ("", "/"),
        )
        for url, each in chosen.items()
    ]
