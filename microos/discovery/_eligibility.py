"""Decides how fit this node's own instances are for work that no router assigns.

    traffic splits ─┐
    health checks ──┴─▶ standing ─▶ task queue, consumer groups, elections

State machines can't read gossip, so each worker reports its own standing. Work goes to the best
rank among the workers that declare it, which means that it continues when nobody better does.
"""

from collections.abc import Callable, Iterable, Mapping
from typing import Annotated, Protocol

import msgspec
import trio

from microos._base import limits
from microos.discovery._catalog import ServiceCatalog
from microos.discovery._instance import Instance
from microos.discovery._record import ServiceRecord

# A rank is the sum of these penalties. As with calls, a healthy instance without a share is
# preferred to a critical one.
NO_SHARE = 1
CRITICAL = 2
STARTING = 4
"""The splits or the result of a critical check aren't known yet, so anything may be wrong."""


class Standing(msgspec.Struct, frozen=True, array_like=True):
    """An instance's claim to work."""

    rank: Annotated[int, msgspec.Meta(ge=0, le=255)] = 0
    """0 for a normal instance. A higher rank gets work only if no lower one declares it."""
    group: Annotated[str, msgspec.Meta(max_length=2 * limits.SERVICE_NAME_LENGTH + 1)] = ""
    """The version or label of the split that matches the instance, or empty for the rest."""
    share: Annotated[float, msgspec.Meta(ge=0.0, le=1.0)] = 1.0
    """The fraction of the work that the instances of `group` should get together."""


def group_weights(standings: Iterable[Standing]) -> dict[str, int]:
    """Return a positive weight for each `group` among instances of one rank.

    The weights are integers, because Python versions differ in how they add up floats.
    """
    return {each.group: max(1, round(each.share * 1_000_000)) for each in standings}


class SplitRules(Protocol):
    """What we need of the router's `TrafficSplit`, which belongs to a higher layer."""

    def rule(self, instance: Instance) -> str: ...

    def share(self, rule: str) -> float: ...


class Eligibility:
    """The standing of each of this node's instances. Use it only in the node's thread.

    Args:
        declared: The node's services, whose workers may start before they are announced.
    """

    def __init__(self, catalog: ServiceCatalog, declared: Iterable[ServiceRecord]) -> None:
        self._catalog = catalog
        self._declared = {record.name: record for record in declared}
        self._splits: Mapping[str, SplitRules] | None = None
        self.knows_splits = trio.Event()
        self._check_penalties: Mapping[str, int] = {}
        self._standings: dict[str, Standing] = {}
        """The standings that somebody has asked for, by service name."""
        self._stand_ins: Mapping[str, Standing] | None = None
        self._callbacks: list[Callable[[], None]] = []
        self._split_callbacks: list[Callable[[], None]] = []
        catalog.on_change(self._on_instances_changed)

    def standing(self, service: str) -> Standing:
        """Return the standing of this node's instance of a service."""
        if service not in self._standings:
            self._standings[service] = self._evaluate(service)
        return self._standings[service]

    def standing_of(self, instance: Instance) -> Standing:
        """Return the standing of any node's instance, as far as gossip tells."""
        return self._under_split(instance, CRITICAL if instance.health == "critical" else 0)

    def standing_on(self, node_id: str, service: str, *, is_critical: bool) -> Standing:
        """Like `standing_of`, for an instance that the catalog may not list yet."""
        penalty = CRITICAL if is_critical else 0
        if service not in (self._splits or {}):
            return Standing(penalty)
        for instance in self._catalog.instances(service):
            if instance.node == node_id:
                return self._under_split(instance, penalty)
        # Until it is listed, we can't tell which share the split gives it.
        return Standing(penalty + STARTING)

    def better_nodes(self, service: str) -> list[str]:
        """Return the names of the other live nodes whose instance of a service outranks ours."""
        rank = self.standing(service).rank
        return [
            each.name
            for each in self._catalog.own_instances(service)
            if each.node != self._catalog.node_id
            and each.state == "alive"
            and self.standing_of(each).rank < rank
        ]

    def on_splits_changed(self, callback: Callable[[], None]) -> None:
        """Call `callback` whenever the splits change, even if our own standings don't."""
        self._split_callbacks.append(callback)

    def on_change(self, callback: Callable[[], None]) -> None:
        """Call `callback` whenever a result of `standing` becomes outdated."""
        self._callbacks.append(callback)

    def set_splits(self, splits: Mapping[str, SplitRules]) -> None:
        """Replace the splits, by name. Those with conditions match no service's name."""
        self._splits = splits
        self.knows_splits.set()
        self._update()
        for callback in self._split_callbacks:
            callback()

    def set_checks(self, *, critical: Iterable[str], unknown: Iterable[str]) -> None:
        """Name the services with a critical check, and those that may turn out to have one."""
        self._check_penalties = dict.fromkeys(unknown, STARTING) | dict.fromkeys(critical, CRITICAL)
        self._update()

    def stand_in(self, standings: Mapping[str, Standing]) -> None:
        """Take the standings of another node's instances, as a task runner does."""
        self._stand_ins = standings
        self._update()

    def _on_instances_changed(self, service: str, _: object) -> None:
        if service in self._standings:  # The application may have announced other labels.
            self._update()

    def _update(self) -> None:
        before = self._standings
        self._standings = {service: self._evaluate(service) for service in before}
        if self._standings != before:
            for callback in self._callbacks:
                callback()

    def _evaluate(self, service: str) -> Standing:
        worst = Standing(STARTING + CRITICAL + NO_SHARE)
        if self._stand_ins is not None:
            return self._stand_ins.get(service, worst)
        if self._splits is None:
            return worst
        penalty = self._check_penalties.get(service, 0)
        return self._under_split(self._own_instance(service), penalty)

    def _under_split(self, instance: Instance, penalty: int) -> Standing:
        """Return an instance's standing: rank `penalty`, or worse if a split gives it no share."""
        split = (self._splits or {}).get(instance.service)
        if split is None:
            return Standing(penalty)
        group = split.rule(instance)
        share = split.share(group)
        if share > 0:
            return Standing(penalty, group, min(share, 1.0))
        return Standing(penalty + NO_SHARE, group, 0.0)

    def _own_instance(self, service: str) -> Instance:
        """Describe our instance as far as splits care, even while the catalog doesn't list it."""
        declared = self._declared.get(service, ServiceRecord(service))
        record = self._catalog.own.get(service, declared)
        return Instance(
            service,
            record.version,
            node="",
            name="",
            address="",
            labels=record.labels,
            endpoints=(),
            state="alive",
        )
