"""Operations that register and remove the instances of HTTP services."""

import json
from collections.abc import Mapping
from typing import TYPE_CHECKING, Annotated

from msgspec import Struct

from microos._admin.output import if_empty
from microos._admin.parameters import CliSyntax, ServiceName, Ttl, key_in_file
from microos._admin.registry import Arguments, operation
from microos._base.security.scopes import REGISTER_PREFIX
from microos._node.internals import features_of
from microos.discovery._registration import HttpSubscription, Registration, parse_address

if TYPE_CHECKING:
    from microos._node.node import Node


class RegisteredInstance(Struct):
    service: str
    id: str


def _scope_for_service(arguments: Arguments) -> str:
    return f"{REGISTER_PREFIX}{arguments.get('service', 'SERVICE')}"


@operation(
    "register",
    scope=f"{REGISTER_PREFIX}SERVICE",
    scope_for=_scope_for_service,
    mutates=True,
    http="PUT /services/{service}/instances/{id}",
    show="registered instance {id} of {service}",
)
async def register(
    node: Node,
    service: ServiceName,
    url: str,
    *,
    id: Annotated[str, CliSyntax(metavar="ID")] = "",
    version: Annotated[str, CliSyntax(metavar="VERSION")] = "0",
    labels: Annotated[Mapping[str, str], CliSyntax("--label")] = {},
    health: Annotated[str, CliSyntax(metavar="PATH")] = "",
    interval: Ttl = 10.0,
    ttl: Ttl | None = None,
    subscriptions: Annotated[
        tuple[HttpSubscription, ...], CliSyntax("--subscription", "JSON", json.loads)
    ] = (),
    secret: Annotated[str, CliSyntax("--webhook-secret-file", "FILE", key_in_file)] = "",
    timeout: float,
) -> RegisteredInstance:
    """Register an instance of an HTTP service.

    An instance needs either a health check or a TTL. Registering the same ID again replaces the
    instance and renews its TTL. Unless you are an administrator, the URL must lead to one of the
    networks in the setting `discovery.allowed_networks`.

    Args:
        id: The instance's ID within its service. Defaults to the URL's HOST:PORT.
        version: The instance's version, for traffic splits.
        labels: Give the instance this label.
        health: The path under the URL that must respond to GET with a 2xx status.
        interval: The time between health checks.
        ttl: Take the instance out of rotation unless it is registered again within this time.
        subscriptions: The events to post to the instance, such as
            `{"topics": ["order.placed"], "group": "points", "path": "/events"}`.
        secret: The key that signs those events, which is `whsec_` and 24 to 64 bytes in base64.

    Examples:
        microos register billing http://10.0.2.9:8080 --health /healthz
        microos register billing http://10.0.2.9:8080 --id billing-1 --ttl 30s
    """
    address = parse_address(service, url)
    request = Registration(
        service,
        id or f"{address.host}:{address.port}".lstrip(":"),
        url,
        version=version,
        labels=dict(labels),
        health=health,
        interval=interval,
        ttl=ttl or 0.0,
        subscriptions=subscriptions,
        secret=secret,
    )
    await features_of(node).registry.register(request, timeout)
    return RegisteredInstance(service, request.id)


@operation(
    "deregister",
    scope=f"{REGISTER_PREFIX}SERVICE",
    scope_for=_scope_for_service,
    mutates=True,
    http="DELETE /services/{service}/instances/{id}",
    not_found=if_empty("service {service!r} has no registered instance {id!r}"),
    confirm="instance {id} of {service} will get no more requests or events",
    show="deregistered instance {id} of {service}",
)
async def deregister(
    node: Node, service: ServiceName, id: str, *, timeout: float
) -> RegisteredInstance | None:
    """Remove a registered instance of an HTTP service.

    Only the identity that registered the instance, or an administrator, can remove it.
    `microos services SERVICE` lists the IDs in the column NAME.

    Examples:
        microos deregister billing billing-1
    """
    existed = await features_of(node).registry.deregister((service, id), timeout)
    return RegisteredInstance(service, id) if existed else None
