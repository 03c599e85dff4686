"""State machine 12, the inventory: the services and voters that should be running.

    gossip ─▶ what is running ─┬─▶ leader (`recorder.py`) ────────────▶ log ─▶ what should be
                               └─▶ every node: should be, but isn't ◀──────────┘

Gossip decides whether something is down, so outages are reported without a quorum. The log
supplies the names, and the time at which an outage began, which therefore outlive every process. It
has one entry per service rather than per instance, so restarting instances writes nothing.

When the inventory is full, the outage of the service that ran for the shortest time makes room, so
that throwaway names displace each other rather than real services. Accounts choose the names of
registered services, so those share a quota and can only displace each other.

The inventory also remembers that the cluster's history was replaced, because that too must be
reported until an operator says otherwise, and outlive the process that noticed it.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Annotated, Literal

import msgspec
from msgspec.structs import replace

from microos._base import limits
from microos._base.types import NodeId, SessionId
from microos._kernel.kernel import Kernel
from microos._peering.import_rules import ImportRules
from microos.discovery._catalog import ServiceCatalog
from microos.discovery._instance import Instance
from microos.discovery._record import is_internal
from microos.errors import MicroosError, RejectedError
from microos.gossip.members import GossipMember, MemberState
from microos.raft.entry import CommandStamp
from microos.raft.state_machine import TypedStateMachine

NUMBER = 12

RESTART_GRACE = 10.0
"""Seconds that an outage must last to be recorded and, unless it began with a crash, to be a
finding. The only worker of a service is usually recycled faster than that.
"""

REPORT_TIMEOUT = 2.0
"""Seconds for each attempt to commit a `ReplacedHistory`."""

FORGET_SCOPE = "microos:monitor:write"

_Name = Annotated[str, msgspec.Meta(max_length=max(limits.NAME_LENGTH, limits.SERVICE_NAME_LENGTH))]
_Time = Annotated[float, msgspec.Meta(ge=0.0, le=1e11)]


class Outage(msgspec.Struct, frozen=True):
    """A service without instances or a voter that is down, as returned by `Monitor.outages`.

    Example:
        >>> node.discovery.announce("billing", port=8080)
        >>> node.discovery.withdraw("billing")
        >>> [(each.kind, each.name, each.is_overdue) for each in node.monitor.outages()]
        [('service', 'billing', False)]
    """

    kind: Literal["service", "node"]
    """Whether a service or a voter is down."""
    name: str
    """The name of the service or the voter."""
    since: float
    """When the outage began, as Unix time."""
    is_overdue: bool
    """False while the outage could still be an ordinary restart, which is not a finding."""
    last_node: str = ""
    """The name of the node that ran the service's last instance, if it is known."""
    node_id: str = ""
    """The voter's node ID."""
    address: str = ""
    """The voter's last address, as `HOST:PORT`."""


class ExpectedService(msgspec.Struct, frozen=True, array_like=True):
    name: _Name
    quota: _Name
    """`registered` if the entry counts toward the quota of registered services, or else empty."""
    first_seen: _Time
    down_since: _Time = 0.0
    """When the service lost its last instance, or 0 if it is running."""
    last_node: _Name = ""


class ExpectedVoter(msgspec.Struct, frozen=True, array_like=True):
    node_id: NodeId
    name: _Name
    address: Annotated[str, msgspec.Meta(max_length=512)]
    is_durable: bool
    """Whether it can return: it has a data directory, and hasn't been force-removed."""
    down_since: _Time = 0.0


class UpdateInventory(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """The leader's observations."""

    running: tuple[ExpectedService, ...] = ()
    """Services to add, or to mark as running."""
    voters: tuple[ExpectedVoter, ...] = ()
    """Voters to add, or to mark as running."""
    down: tuple[tuple[_Name, _Time, _Name], ...] = ()
    """The name, the time and the last node of services to mark as down, unless forgotten since."""
    voters_down: tuple[tuple[NodeId, _Time], ...] = ()
    retired: tuple[NodeId, ...] = ()


class ForgetOutage(msgspec.Struct, frozen=True, array_like=True, tag=2):
    kind: Literal["service", "node"]
    key: _Name
    """The service's name or the voter's ID."""


class ReplacedHistory(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """Records that the cluster has continued without some of what it had committed."""

    forked_at: int
    """The new timeline's first position, which identifies the incident if several report it."""
    time: _Time
    reason: Annotated[str, msgspec.Meta(max_length=1024)]
    is_acknowledged: bool = False


class ForgetHistory(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """Acknowledges the latest `ReplacedHistory`."""


class InventoryChanged(msgspec.Struct, frozen=True):
    """A command has changed the inventory."""


class _InventoryState(msgspec.Struct, frozen=True, array_like=True):
    services: tuple[ExpectedService, ...] = ()
    voters: tuple[ExpectedVoter, ...] = ()
    replaced: ReplacedHistory | None = None


Command = UpdateInventory | ForgetOutage | ReplacedHistory | ForgetHistory


class InventoryStateMachine(TypedStateMachine[Command, None, _InventoryState]):
    """The expected services and voters. Other threads read them, so they are copied on write."""

    number = NUMBER
    name = "inventory"

    def __init__(self) -> None:
        self.load(_InventoryState())

    def load(self, state: _InventoryState) -> None:
        self.services = {each.name: each for each in state.services}
        self.voters: dict[str, ExpectedVoter] = {each.node_id: each for each in state.voters}
        self.replaced = state.replaced

    def dump(self) -> _InventoryState:
        return _InventoryState(
            tuple(self.services.values()), tuple(self.voters.values()), self.replaced
        )

    def execute(
        self, command: Command, session: SessionId, stamp: CommandStamp, events: list[object]
    ) -> None:
        # Work on copies, because another thread may be iterating over the originals.
        services = dict(self.services)
        voters = dict(self.voters)
        if isinstance(command, UpdateInventory):
            _update_services(services, command)
            _update_voters(voters, command)
        elif isinstance(command, ReplacedHistory):
            if self.replaced is None or self.replaced.forked_at != command.forked_at:
                self.replaced = command
        elif isinstance(command, ForgetHistory):
            if self.replaced is not None:
                self.replaced = replace(self.replaced, is_acknowledged=True)
        elif command.kind == "service":
            services.pop(command.key, None)
        else:
            voters.pop(command.key, None)
        self.services = services
        self.voters = voters
        events.append(InventoryChanged())

    def check(self) -> None:
        assert len(self.services) <= limits.INVENTORY_SERVICES_MAX
        assert len(self.voters) <= limits.INVENTORY_VOTERS_MAX


def _update_services(services: dict[str, ExpectedService], update: UpdateInventory) -> None:
    for service in update.running:
        admit_service(services, service)
    for name, since, last_node in update.down:
        if name in services:
            services[name] = replace(services[name], down_since=since, last_node=last_node)


def _update_voters(voters: dict[str, ExpectedVoter], update: UpdateInventory) -> None:
    voters.update({voter.node_id: voter for voter in update.voters})
    for node_id, since in update.voters_down:
        if node_id in voters:
            voters[node_id] = replace(voters[node_id], down_since=since)
    for node_id in update.retired:
        voters.pop(node_id, None)
    # Beyond the limit, the oldest outages are evicted first, and running voters last.
    eviction_order = sorted(voters.values(), key=lambda v: (not v.down_since, v.down_since))
    for voter in eviction_order[: -limits.INVENTORY_VOTERS_MAX]:
        del voters[voter.node_id]


def admit_service(services: dict[str, ExpectedService], new: ExpectedService) -> bool:
    """Add or replace an entry if there is room, and return whether there was. Cost: O(services)."""
    if new.name not in services:
        # Registered services may only displace each other, whereas others may displace any entry.
        displaceable = [each for each in services.values() if new.quota in ("", each.quota)]
        is_over_quota = new.quota and len(displaceable) >= limits.INVENTORY_REGISTERED_MAX
        if is_over_quota or len(services) >= limits.INVENTORY_SERVICES_MAX:
            down = [each for each in displaceable if each.down_since]
            if not down:
                return False
            shortest_lived = min(
                down, key=lambda each: (each.down_since - each.first_seen, each.name)
            )
            del services[shortest_lived.name]
    services[new.name] = new
    return True


def quota_of(instances: Sequence[Instance]) -> str:
    """Return the `ExpectedService.quota` of a service with these instances."""
    is_registered = instances and all(each.is_registered for each in instances)
    return "registered" if is_registered else ""


class ObservedLoss(msgspec.Struct, frozen=True):
    """This node's own observation that a service has no instances."""

    at: float
    """The time on the node's monotonic clock."""
    last_node: str = ""
    quota: str = ""
    is_crash: bool = False


class Inventory:
    """Compares the inventory with what gossip reports as running."""

    def __init__(self, kernel: Kernel, catalog: ServiceCatalog, imports: ImportRules) -> None:
        self._kernel = kernel
        self._clock = kernel.runtime.clock
        self._catalog = catalog
        self._opened_at = self._clock.now()
        self._known: Mapping[str, ExpectedService] = {}
        self.state_machine = InventoryStateMachine()
        self.losses: dict[str, ObservedLoss] = {}
        """The outages that the log doesn't have yet, by service name."""
        self._callbacks: list[Callable[[], None]] = []
        kernel.state_machines.register(self.state_machine, self._inventory_changed)
        catalog.on_change(self._instances_changed)
        kernel.state_machines.on_timeline_replaced(self._timeline_replaced)

        self._imports = imports
        imports.is_known_here = self._is_hosted
        self.on_change(imports.update)

    def _is_hosted(self, service: str) -> bool:
        """Return whether this cluster's nodes host a service, or have and it isn't forgotten.

        Registered servers don't count. They take no calls, so they mustn't keep any from crossing.
        """
        entry = self._known.get(service)
        if entry is not None and not entry.quota:
            return True
        return any(not each.is_registered for each in self._catalog.own_instances(service))

    def on_change(self, callback: Callable[[], None]) -> None:
        """Call `callback` whenever the inventory or the running instances change."""
        self._callbacks.append(callback)

    def _notify(self) -> None:
        for callback in self._callbacks:
            callback()

    def _instances_changed(self, service: str, before: Sequence[Instance]) -> None:
        if is_internal(service):
            return
        log = self._kernel.log
        # Imported instances don't count. They would hide an outage, and outlive their peering.
        before = [each for each in before if not each.cluster]
        if self._catalog.own_instances(service):
            self.losses.pop(service, None)
        elif not before:
            return
        # A follower leaves an unknown name to the leader, because it may just have been forgotten.
        elif service in self._known or log.leads() or log.is_stale:
            members = self._kernel.members.all()
            last = before[0]
            is_crash = any(m.node_id == last.node and m.state is MemberState.DEAD for m in members)
            loss = ObservedLoss(self._clock.now(), last.name, quota_of(before), is_crash)
            if service in self._known or len(self.losses) < limits.INVENTORY_LOSSES_MAX:
                self.losses[service] = loss
        self._notify()

    def _inventory_changed(self, event: object) -> None:
        before = self._known
        self._known = self.state_machine.services
        for forgotten in before.keys() - self._known.keys():
            self.losses.pop(forgotten, None)
        for name, entry in self._known.items():
            if entry.down_since and entry != before.get(name):
                self.losses.pop(name, None)  # The log has this outage now.
            elif not entry.down_since and not self._catalog.own_instances(name):
                # If we never saw an instance, `_instances_changed` won't notice that it is gone.
                self.losses.setdefault(name, ObservedLoss(self._clock.now()))
        self._notify()

    def _timeline_replaced(self) -> None:
        self._kernel.tasks.spawn(self._report_replaced_history)

    async def _report_replaced_history(self) -> None:
        """Record in the log that the voters have lost changes, which they can't know themselves."""
        kernel = self._kernel
        reason = f"{kernel.name} had applied changes that the voters no longer have"
        report = ReplacedHistory(kernel.state_machines.forked_at, self._clock.wall(), reason)
        # Keep trying, unless the timeline is replaced once more, which makes this report obsolete.
        with kernel.state_machines.until_timeline_replaced():
            while True:
                retry_at = self._clock.now() + REPORT_TIMEOUT
                with suppress(MicroosError):
                    await kernel.log.execute(InventoryStateMachine, report, timeout=REPORT_TIMEOUT)
                    return
                await self._clock.sleep_until(retry_at)

    async def forget_history(self, timeout: float) -> None:
        """Acknowledge that the cluster's history was replaced, if it was."""
        await self._forget(ForgetHistory(), timeout)

    def to_wall(self, at: float) -> float:
        """Convert a time on the node's monotonic clock to Unix time."""
        return self._clock.wall() - (self._clock.now() - at)

    def outages(self) -> tuple[Outage, ...]:
        """Return the services that have no instances, and the voters that are down."""
        return (*self.service_outages(), *self.voter_outages())

    def service_outages(self) -> Iterator[Outage]:
        """Yield the expected services that have no instances, sorted by name. Thread-safe."""
        expected = self.state_machine.services
        losses = dict(self.losses)  # The node's thread may change the original while we iterate.
        now = self._clock.now()
        is_stale = self._kernel.log.is_stale
        for name in sorted({*expected, *losses}):
            # Each module of Celery tasks is a service, which the application has never declared and
            # wouldn't know to forget after a rename. Nothing calls it, either. If its workers are
            # missing, so is the service `celery`, and tasks that wait are a finding of their own.
            if self._catalog.own_instances(name) or name.startswith("celery."):
                continue
            outage = self._service_outage(
                name, expected.get(name), losses.get(name), now, is_stale=is_stale
            )
            if outage is not None:
                yield outage

    def _service_outage(
        self,
        name: str,
        entry: ExpectedService | None,
        loss: ObservedLoss | None,
        now: float,
        *,
        is_stale: bool,
    ) -> Outage | None:
        """Return the outage of a service without instances, or None if there is none to report.

        Args:
            entry: What the log says about the service.
            loss: This node's own observation that the service has no instances.
            is_stale: Whether our replica of the log may be out of date.
        """
        # The log wins, unless our replica is stale and may still show an earlier outage.
        prefers_observation = is_stale and loss is not None
        if entry is not None and entry.down_since and not prefers_observation:
            # The leader only records an outage once it has outlasted `RESTART_GRACE`.
            return Outage(
                "service", name, entry.down_since, is_overdue=True, last_node=entry.last_node
            )
        if loss is None:
            return None

        has_lasted = now >= loss.at + RESTART_GRACE
        if has_lasted and entry is None and not is_stale:
            return None  # If it were expected to run, the leader would have listed it by now.
        is_overdue = loss.is_crash or has_lasted
        return Outage("service", name, self.to_wall(loss.at), is_overdue, last_node=loss.last_node)

    def voter_states(self) -> Iterator[tuple[ExpectedVoter, Literal["up", "retired"] | Outage]]:
        """Yield each expected voter with its state. Cost: O(voters × members).

        A voter is retired once it has been demoted or decommissioned, or once a new node has taken
        its place. Automatic replacement only retires a voter without a data directory, because one
        with a directory was meant to come back.
        """
        voters = self._kernel.log.configuration.voters
        live = [each for each in self._kernel.members.all() if each.state <= MemberState.SUSPECT]
        live_ids = {member.node_id for member in live}
        views = self._kernel.members.adverts.group()
        for voter in self.state_machine.voters.values():
            if voter.node_id in live_ids:
                yield voter, "up" if voter.node_id in voters else "retired"
                continue
            view = views.get(voter.node_id)
            state = "unknown" if view is None else view.state
            if state == "left" or self._is_replaced(voter, live):
                yield voter, "retired"
            else:
                # A voter that gossip doesn't know has been missing since this node opened.
                noticed_at = self._opened_at if view is None else view.since
                yield voter, self._voter_outage(voter, noticed_at, is_dead=state == "dead")

    def _is_replaced(self, voter: ExpectedVoter, live: Sequence[GossipMember]) -> bool:
        """Return whether a voter that isn't running has been replaced."""
        voters = self._kernel.log.configuration.voters
        for member in live:
            has_its_name = member.name == voter.name and not member.is_client
            votes_at_its_address = member.node_id in voters and str(member.address) == voter.address
            if has_its_name or votes_at_its_address:
                return True
        return not voter.is_durable and voter.node_id not in voters

    def _voter_outage(self, voter: ExpectedVoter, noticed_at: float, *, is_dead: bool) -> Outage:
        since = voter.down_since or self.to_wall(noticed_at)
        age = max(self._clock.now() - noticed_at, self._clock.wall() - since)
        patience = max(RESTART_GRACE, self._kernel.settings.raft.dead_after)
        is_overdue = is_dead or age >= patience
        return Outage(
            "node", voter.name, since, is_overdue, node_id=voter.node_id, address=voter.address
        )

    def voter_outages(self) -> list[Outage]:
        """Return the expected voters that are down, sorted by name."""
        outages = (state for _, state in self.voter_states() if isinstance(state, Outage))
        return sorted(outages, key=lambda outage: outage.name)

    async def forget_service(self, service: str, timeout: float) -> None:
        """See `Monitor.forget_service`."""
        self._kernel.access.require_scope("forget.service", FORGET_SCOPE)
        await self._kernel.log.barrier(timeout=timeout / 2)
        if instances := self._catalog.own_instances(service):
            raise RejectedError(
                f"service {service!r} is still running on {instances[0].name}; stop all of its "
                f"instances first (`microos services {service}` lists them)",
                reason="needed",
            )
        is_down = service in {*self._known, *(outage.name for outage in self.service_outages())}
        # After a restore, only the peerings may remember that the service used to run here.
        if not is_down and service not in self._imports.provided:
            raise RejectedError(
                f"there is no service named {service!r}; `microos services` lists the services",
                reason="unknown_endpoint",
            )
        self.losses.pop(service, None)
        # In the other order, nodes would find the service in the inventory and record it again.
        await self._forget(ForgetOutage("service", service), timeout / 2)
        await self._imports.forget(service, timeout / 2)

    async def forget_node(self, node: str, timeout: float) -> None:
        """Remove a dead node from the inventory and from gossip. See `Monitor.forget_node`."""
        kernel = self._kernel
        kernel.access.require_scope("forget.node", FORGET_SCOPE)
        await kernel.log.barrier(timeout=timeout / 2)

        # `node` is a name or an ID, and several nodes may have had the same name. Gossip and the
        # inventory may each know some that the other doesn't.
        members = [m for m in kernel.members.all() if node in (m.name, m.node_id)]
        dead_ids = [member.node_id for member in members if member.state is MemberState.DEAD]
        voter_ids = [
            voter.node_id
            for voter in self.state_machine.voters.values()
            if node in (voter.name, voter.node_id)
        ]
        self._require_forgettable(node, members, {*dead_ids, *voter_ids})

        for node_id in voter_ids:
            await self._forget(ForgetOutage("node", node_id), timeout / 2)
        self._forget_in_gossip(dead_ids)

    def _forget_in_gossip(self, dead_ids: Sequence[NodeId]) -> None:
        """Announce that dead nodes have left."""
        kernel = self._kernel
        # Gossip may have dropped a node while the caller waited for its commits.
        listed_ids = {member.node_id for member in kernel.members.all()}
        for node_id in dead_ids:
            if node_id in listed_ids:
                kernel.members.forget(node_id)

    def _require_forgettable(
        self, node: str, members: Sequence[GossipMember], down_ids: set[NodeId]
    ) -> None:
        """Raise `RejectedError` unless the node is down and the cluster no longer depends on it."""
        ring, _ = self._kernel.ring.current()
        owners = (each.node_id for each in ring.holdings if each not in ring.decommissioned)
        if any(member.state <= MemberState.SUSPECT for member in members):
            problem = "is still running; run `microos leave` on it to remove it from the cluster"
        elif not down_ids:
            raise RejectedError(
                f"no node named {node!r} is down; `microos members` lists the nodes",
                reason="unknown_endpoint",
            )
        elif not down_ids.isdisjoint(self._kernel.log.configuration.voters):
            problem = "is still a voter; restart it, or start another node to take over its vote"
        elif owning := down_ids.intersection(owners):
            problem = f"still owns replicas; wait, or run `microos ring force-remove {min(owning)}`"
        else:
            return
        raise RejectedError(f"node {node!r} {problem}", reason="needed")

    async def _forget(self, command: ForgetOutage | ForgetHistory, timeout: float) -> None:
        await self._kernel.log.execute(InventoryStateMachine, command, timeout=timeout)
