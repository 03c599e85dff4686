"""The instances of a service, and the changes between two lists of them.

Threads: any.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Literal

import msgspec

from microos._base.types import NodeId
from microos._kernel.membership.health import Health
from microos.discovery._record import Subscription
from microos.discovery._registration import NODE_PREFIX


class Instance(msgspec.Struct, frozen=True):
    """One running instance of a service, as returned by `Discovery.instances`.

    Example:
        >>> stock = microos.Service("stock", version="1.2", labels={"tier": "gold"})
        >>> (instance,) = node.discovery.instances("stock")
        >>> instance.version, instance.labels["tier"], instance.state
        ('1.2', 'gold', 'alive')
    """

    service: str
    """The service name."""
    version: str
    """The version that the instance announces."""
    node: str
    """The ID of the node that runs the instance. A registered instance has an ID of its own."""
    name: str
    """The name of the node that runs the instance, or the ID under which it was registered."""
    address: str
    """The address that the instance listens on, as `HOST:PORT`."""
    labels: Mapping[str, str]
    """The instance's labels, as a read-only mapping."""
    endpoints: tuple[str, ...]
    """The function names of the instance's RPC endpoints, excluding internal endpoints."""
    state: str
    """The instance's state: `alive`, `suspect` or `unreachable`. Suspect and unreachable instances
    are called only as a last resort. `unreachable` means that this node has lost contact with both
    the instance and most other members (see `Discovery.is_stale`).
    """
    subscriptions: tuple[Subscription, ...] = ()
    """The instance's subscriptions to transient (non-durable) messages."""
    health: Health = "passing"
    """The worst status among the instance's health checks, or `critical` if it is unreachable."""
    zone: str = ""
    """The `ring.zone` setting of the instance's node, or a registered instance's `zone` label."""
    cluster: str = ""
    """The name of the peering that imports the instance, or an empty string for our own cluster.

    An imported instance stands for all of that cluster's instances. Its `address` is that of the
    member that forwards the calls, and its `node` is an ID of its own.
    """
    latency: float = 0.0
    """The round-trip time in seconds from that member to the other cluster."""

    @property
    def url(self) -> str:
        """The base URL of an HTTP service: its `url` label if set, or else `http://HOST:PORT`."""
        return self.labels.get("url") or f"http://{self.address}"

    @property
    def is_registered(self) -> bool:
        """Whether this is a registered HTTP server, which has no node behind it."""
        return self.node.startswith(NODE_PREFIX)

    @property
    def reachable(self) -> bool:
        """Whether the instance's state is `alive` or `suspect`, as opposed to `unreachable`."""
        return self.state != "unreachable"


def forwarder_of(instance: Instance) -> NodeId:
    """Return the ID of the member that forwards an imported instance's calls."""
    return NodeId(instance.node.partition("/")[0])


class InstanceChange(msgspec.Struct, frozen=True):
    """A record that a service instance was created, changed or removed.

    Example:
        >>> node.discovery.announce("billing", version="1.0", port=8080)
        >>> node.discovery.announce("billing", version="1.1", port=8080)
        >>> change = node.discovery.history("billing")[0]
        >>> change.kind, change.before.version, change.after.version
        ('changed', '1.0', '1.1')
    """

    kind: Literal["created", "changed", "removed"]
    """Whether the instance was created, changed or removed."""
    service: str
    """The service name."""
    name: str
    """The name of the instance's node."""
    time: float
    """The Unix time at which this node learned of the change."""
    before: Instance | None
    """The instance before the change, or None if it was created."""
    after: Instance | None
    """The instance after the change, or None if it was removed."""
    initial: bool = False
    """Whether the instance already existed when the subscription started."""
    crashed: bool = False
    """Whether the instance was removed because its process died, its node failed, or an exception
    escaped from its `open` block. Only `history` reports this.
    """


def changes_between(
    before: Sequence[Instance], after: Sequence[Instance], time: float, *, initial: bool = False
) -> Iterator[InstanceChange]:
    """Yield the changes that turn `before` into `after`, starting with the removals.

    Both list the instances of one service, so a node ID identifies an instance. `initial` marks
    the created instances as ones that existed before a subscription started.
    """
    old = {instance.node: instance for instance in before}
    new = {instance.node: instance for instance in after}

    for node_id, instance in old.items():
        if node_id not in new:
            yield InstanceChange(
                "removed", instance.service, instance.name, time, before=instance, after=None
            )

    for node_id, instance in new.items():
        service = instance.service
        previous = old.get(node_id)
        if previous is None:
            yield InstanceChange(
                "created",
                service,
                instance.name,
                time,
                before=None,
                after=instance,
                initial=initial,
            )
        elif previous != instance:
            yield InstanceChange(
                "changed", service, instance.name, time, before=previous, after=instance
            )
