"""A node's part in peering: it stores the peerings, and runs those that fall to it.

Rendezvous hashing gives each peering to `FORWARDERS` of the members that hold the log. They all
forward calls, and the first of them also copies the events, with the others as standbys. Members
may briefly disagree on who that is, which is harmless.

Most clusters have no peering, so the other modules are imported on first use.
"""

from collections.abc import Sequence
from contextlib import closing
from dataclasses import dataclass
from functools import cached_property, partial
from math import inf
from typing import TYPE_CHECKING, Literal

import msgspec
import trio

from microos._base import limits
from microos._base.addresses.urls import redact_url
from microos._base.encoding.codec import Decoder, encode
from microos._base.telemetry.metric_registry import MetricFamily, Sample
from microos._kernel.calls.incoming import IncomingCall
from microos._kernel.kernel import Kernel
from microos._peering.import_rules import ImportRules
from microos._peering.state_machine import AddPeering, Peering, PeeringStateMachine, RemovePeering
from microos._peering.status import PeeringAdded, PeeringStatus
from microos.auth._driver import AuthDriver
from microos.discovery._catalog import ServiceCatalog
from microos.discovery._registry import rank_nodes
from microos.errors import LimitError, MicroosError, RejectedError, UnavailableError
from microos.event._parts import EventParts
from microos.router._calls.encoded_call import FORWARD, ForwardedCall
from microos.router._routing import Routing
from microos.rpc.messages import HandlerResponse

if TYPE_CHECKING:
    from microos._peering.copier import EventCopier
    from microos._peering.exports import Exports
    from microos._peering.importer import ServiceImporter
    from microos._peering.server import PeeringServer

STATUS = "microos.peering.status"

FORWARDERS = 3

STANDBY_TIMEOUT = 1.0
"""Seconds for which a standby waits to hear how the other forwarders are doing."""

_decode_forwarded: Decoder[ForwardedCall] = Decoder(ForwardedCall)


class _MemberReport(msgspec.Struct, frozen=True, array_like=True):
    is_connected: bool
    problem: str
    latency: float
    lag: float | None
    lost_at: float
    age: float
    silence: float = inf


@dataclass
class _Duty:
    """A peering that this member runs."""

    peering: Peering
    importer: ServiceImporter
    copier: EventCopier
    scope: trio.CancelScope
    began_at: float


class Peerings:
    """The peerings of this cluster. Use it only in the node's thread."""

    def __init__(
        self,
        kernel: Kernel,
        auth: AuthDriver,
        catalog: ServiceCatalog,
        routing: Routing,
        events: EventParts,
    ) -> None:
        self._kernel = kernel
        self._auth = auth
        self._catalog = catalog
        self._routing = routing
        self._events = events
        self._duties: dict[str, _Duty] = {}
        self._is_running = False

        self.state_machine = PeeringStateMachine()
        self.import_rules = ImportRules(kernel, self.state_machine, routing)
        kernel.state_machines.register(self.state_machine, self._peerings_changed)
        kernel.state_machines.keep_last_known(self.state_machine)
        kernel.state_machines.add_audit_trail(lambda: self.state_machine.audit)
        kernel.telemetry.add_cluster_metrics("peerings", self._collect_metrics)
        if not kernel.local.never_holds_log:
            kernel.calls.serve(FORWARD, self._forward)
            kernel.calls.serve(STATUS, self._report)
            kernel.members.on_change(self._assign)
            kernel.shutdown.leases.stopping.on_reached(self._assign)
            kernel.tasks.on_start(self._start)

    @cached_property
    def exports(self) -> Exports:
        """Serves the requests of other clusters."""
        from microos._peering.exports import Exports

        return Exports(self._kernel, self._auth, self._catalog, self._routing, self._events)

    @cached_property
    def server(self) -> PeeringServer:
        """Receives the requests for `exports`."""
        from microos._peering.server import PeeringServer

        return PeeringServer(self._kernel, self.exports)

    # Administration.

    async def add(
        self, peering: Peering, timeout: float, *, allow_http: bool, keeps_ca: bool = False
    ) -> PeeringAdded:
        """Try each of a peering's URLs, and then store it."""
        from microos._peering.checks import check_peering

        clock = self._kernel.runtime.clock
        deadline = clock.now() + timeout
        await self._auth.log.catch_up()  # Another node may just have added or restored the peering.
        # A repeated `export > FILE` prints no credential, and so empties the file that held it.
        known = self.state_machine.peerings.get(peering.name)
        if not peering.credential and known is not None and known.urls == peering.urls:
            peering = msgspec.structs.replace(peering, credential=known.credential)
        if keeps_ca and known is not None:
            peering = msgspec.structs.replace(peering, ca=known.ca)
        check_peering(self._kernel.settings, peering, allow_http=allow_http)
        for url in peering.urls:
            with clock.timeout_at(deadline - timeout / 4) as scope:
                await self._try(msgspec.structs.replace(peering, urls=(url,)))
            if scope.cancelled_caught:
                raise UnavailableError(
                    f"{redact_url(url)} didn't respond in time; check it, and try again"
                )
        command = AddPeering(peering, self._auth.log.audit_context())
        await self._kernel.log.execute(PeeringStateMachine, command, timeout=deadline - clock.now())

        rules = self.import_rules.rules_with(peering)
        old = known or peering
        lost_failover = [each for each in old.failover if each not in peering.failover]
        return PeeringAdded(
            peering.name,
            only_imported=tuple(each for each in rules if rules[each].home == peering.name),
            ambiguous=tuple(each for each in rules if rules[each].home is None),
            removed_services=tuple(each for each in old.services if each not in peering.services),
            removed_failover=tuple(each for each in lost_failover if each in peering.services),
            removed_topics=tuple(each for each in old.topics if each not in peering.topics),
        )

    async def _try(self, peering: Peering) -> None:
        from microos._peering.client import CallClient

        remote = CallClient(self._kernel, peering)
        try:
            catalog, _ = await remote.catalog()
        except MicroosError as error:
            raise RejectedError(f"the peering was not added: {error}") from None
        finally:
            remote.close()
        if catalog.cluster_id == self._kernel.local.cluster_id.hex():
            raise RejectedError(f"{peering.urls[0]} leads to this cluster; use the other one's URL")
        if missing := remote.missing_exports(catalog, peering.topics):
            raise RejectedError(missing)

    async def remove(self, name: str, timeout: float) -> bool:
        """Remove a peering, and return whether it existed. The offset of its events stays."""
        command = RemovePeering(name, self._auth.log.audit_context())
        return await self._kernel.log.execute(PeeringStateMachine, command, timeout=timeout)

    async def statuses(self, timeout: float) -> list[PeeringStatus]:
        """Ask the members how each peering is doing. Without any peering, this sends nothing."""
        peerings = sorted(self.state_machine.peerings.items())
        if not peerings:
            return []
        kernel = self._kernel
        nodes = kernel.members.adverts.with_log()
        reports, _ = await kernel.broadcaster.call_all(
            STATUS, b"", dict[str, _MemberReport], timeout, nodes=nodes
        )
        by_member = [reports[member] for member in sorted(reports)]
        return [
            _summarize(peering, [each[name] for each in by_member if name in each])
            for name, peering in peerings
        ]

    async def _collect_metrics(self, timeout: float) -> list[MetricFamily]:
        statuses = await self.statuses(timeout)
        return [
            _gauge(
                "microos_peering_up",
                "1 if some member reaches the other cluster, and otherwise 0.",
                {each.name: float(each.state != "down") for each in statuses},
            ),
            _gauge(
                "microos_peering_latency_seconds",
                "The round-trip time to the other cluster. It is absent while the peering is down.",
                {each.name: each.latency for each in statuses},
            ),
            _gauge(
                "microos_peering_lag_seconds",
                "For how long events may have waited to be copied, if the peering has topics.",
                {each.name: each.lag for each in statuses},
            ),
        ]

    async def _report(self, call: IncomingCall) -> bytes:
        assert self._events.log is not None
        reports = {}
        for name, duty in self._duties.items():
            is_copying = duty.copier.is_copying and not duty.peering.is_paused
            problems = [duty.importer.problem]
            if is_copying and duty.importer.is_connected:
                problems.append(duty.copier.problem)
            reports[name] = _MemberReport(
                duty.importer.is_connected,
                "; ".join(filter(None, problems)),
                duty.importer.latency,
                lag=duty.copier.lag if is_copying else None,
                lost_at=self._events.log.state_machine.copy_offset(name).lost_at,
                age=self._kernel.runtime.clock.now() - duty.began_at,
                silence=duty.copier.silence,
            )
        return encode(reports)

    async def _ask_silence(self, name: str, members: Sequence[str]) -> float:
        """Return the seconds since any of these members made progress with a peering's events."""
        reports, _ = await self._kernel.broadcaster.call_all(
            STATUS, b"", dict[str, _MemberReport], STANDBY_TIMEOUT, nodes=members
        )
        return min([each[name].silence for each in reports.values() if name in each], default=inf)

    # Running the peerings.

    def _peerings_changed(self, event: object) -> None:
        self.import_rules.update()
        self._assign()

    async def _start(self) -> None:
        self._is_running = True
        self._assign()

    def _assign(self) -> None:
        """Start and stop this member's duties, after the peerings or the members have changed."""
        peerings = self.state_machine.peerings
        if not (self._is_running and (peerings or self._duties)):
            return
        me = self._kernel.node_id
        is_stopping = self._kernel.shutdown.leases.stopping.is_reached
        members = [] if is_stopping else self._kernel.members.adverts.with_log()

        for name in sorted({*peerings, *self._duties}):
            forwarders = rank_nodes(("peering", name), members)[:FORWARDERS]
            wanted = peerings.get(name) if me in forwarders else None
            if name in self._duties and self._duties[name].peering != wanted:
                self._duties.pop(name).scope.cancel()
            if wanted is not None and name not in self._duties:
                self._duties[name] = self._begin(wanted, rank=forwarders.index(me))
            if wanted is not None:
                self._duties[name].copier.ahead = forwarders[: forwarders.index(me)]

    def _begin(self, peering: Peering, rank: int) -> _Duty:
        from microos._peering.client import CallClient
        from microos._peering.copier import EventCopier
        from microos._peering.importer import ServiceImporter
        from microos._peering.remote import RemoteCluster

        kernel = self._kernel
        remote = CallClient(kernel, peering, first_url=rank)
        importer = ServiceImporter(kernel, self._catalog, peering, remote)
        # The copier picks its own URL, because a node without a quorum still serves calls.
        event_source = RemoteCluster(kernel.runtime, peering, first_url=rank)
        ask_silence = partial(self._ask_silence, peering.name)
        copier = EventCopier(kernel, self._events, peering, event_source, ask_silence)
        scope = trio.CancelScope()

        async def run() -> None:
            with closing(remote), closing(event_source), scope:
                if peering.is_paused:
                    importer.stay_down(peering.why_paused())
                    await copier.stay_paused()
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(importer.run)
                    if peering.topics:
                        nursery.start_soon(copier.run)
            if peering.name not in self._duties:  # A successor replaces the announcement itself.
                self._catalog.publish_imported(peering.name, ())

        kernel.tasks.spawn(run)
        return _Duty(peering, importer, copier, scope, kernel.runtime.clock.now())

    async def _forward(self, call: IncomingCall) -> HandlerResponse:
        forwarded = _decode_forwarded(call.body)
        duty = self._duties.get(forwarded.cluster)
        service, _, _ = forwarded.endpoint.rpartition(".")
        if duty is None or service not in duty.peering.services:
            raise UnavailableError(
                f"{forwarded.endpoint} was not sent, because this member no longer imports it from "
                f"{forwarded.cluster!r}; retry the call",
                reason="connection_lost",
            )
        if duty.peering.is_paused:
            raise UnavailableError(
                f"{forwarded.endpoint} was not sent, because peering {forwarded.cluster!r} is "
                f"down: {duty.peering.why_paused()}",
                reason="connection_lost",
            )
        # The other cluster doesn't learn who is calling, so it is up to us to apply our rules.
        access = self._kernel.access
        if access.mode != "off" or not access.is_known:
            await access.admit(
                forwarded.endpoint,
                call.source,
                call.token,
                scope=None,
                public=False,
                sender=call.caller,
            )
        key = forwarded.key
        if key is not None and len(key) > limits.PEERING_KEY_LENGTH:
            raise LimitError(
                f"{forwarded.endpoint} was not sent to cluster {forwarded.cluster!r}, because its "
                f"key exceeds {limits.PEERING_KEY_LENGTH} characters; use a hash of it as the key"
            )
        with duty.importer.outcomes.recording(service, call.deadline):
            return await duty.importer.forward(forwarded.endpoint, forwarded.body, call, key)


def _summarize(peering: Peering, reports: list[_MemberReport]) -> PeeringStatus:
    latencies = [each.latency for each in reports if each.is_connected]
    problem = next((each.problem for each in reports if each.problem), "")
    state: Literal["connected", "degraded", "down"] = "degraded" if problem else "connected"
    if not latencies:
        state = "down"
        problem = problem or "no member has connected yet"
    if peering.is_paused:
        state, problem = "down", peering.why_paused()
    return PeeringStatus(
        peering.name,
        peering.urls,
        peering.services,
        peering.topics,
        state,
        problem,
        latency=min(latencies, default=None),
        lag=min([each.lag for each in reports if each.lag is not None], default=None),
        lost_at=max([each.lost_at for each in reports], default=0.0) or None,
        age=max([each.age for each in reports], default=0.0),
        failover=peering.failover,
        is_paused=peering.is_paused,
    )


def _gauge(name: str, description: str, values: dict[str, float | None]) -> MetricFamily:
    samples = [Sample((peering,), value) for peering, value in values.items() if value is not None]
    return MetricFamily(name, "gauge", description, ("peering",), samples)
