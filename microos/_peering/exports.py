"""Serves another cluster's requests, within the scopes of its account.

The requests arrive through `server.py`.
"""

from base64 import b64decode
from collections import Counter
from collections.abc import Iterable
from contextlib import suppress
from http import HTTPStatus

from msgspec.structs import replace

from microos._base import limits
from microos._base.encoding.codec import Decoder, encode
from microos._base.security.actors import acting_as
from microos._base.security.authentication import Identity
from microos._base.security.scopes import EXPORT_SERVICE, EXPORT_TOPIC
from microos._base.telemetry.log_record import log_event
from microos._kernel.kernel import Kernel
from microos._kernel.membership.health import HEALTH, Health
from microos._peering.checks import IN_KAFKA, check_exportable
from microos._peering.failures import call_failure, public_failure
from microos._peering.messages import (
    EVENTS_WAIT,
    PROTOCOL,
    SOCKET,
    CallRequest,
    CallResult,
    Catalog,
    CatalogRequest,
    EventBatch,
    EventsRequest,
    ExportedService,
)
from microos.auth._driver import AuthDriver
from microos.discovery._catalog import ServiceCatalog
from microos.discovery._record import DEFAULT_OPTIONS, EndpointOptions
from microos.errors import (
    MicroosError,
    NoMemberError,
    NoQuorumError,
    OverloadedError,
    RejectedError,
    UnauthorizedError,
    UnavailableError,
)
from microos.event._log.chunk import EventFilter
from microos.event._log.commands import CopyOffset
from microos.event._parts import EventParts
from microos.event._record import (
    SPAN_HEADERS_AT,
    EventRecord,
    decode_record,
    is_redelivery,
    without_secret_marker,
)
from microos.event._topic import matches_any
from microos.router._calls.middleware import EncodedContract
from microos.router._routing import Routing
from microos.router._services.endpoint import not_offered
from microos.rpc.messages import APPLICATION, COMMAND, FOR_PEERING, JSON

_decode_catalog: Decoder[CatalogRequest] = Decoder(CatalogRequest)
_decode_call: Decoder[CallRequest] = Decoder(CallRequest)
_decode_events: Decoder[EventsRequest] = Decoder(EventsRequest)


class Exports:
    """Responds to the requests in `messages.py`, in the node's thread."""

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
        self._in_flight: Counter[str] = Counter()
        """The number of requests that each account has in progress."""

    def identify(self, authorization: str) -> Identity | None:
        """Return the identity for an `Authorization` header, if it is valid. Thread-safe."""
        scheme, _, encoded = authorization.partition(" ")
        with suppress(ValueError):
            name, _, secret = b64decode(encoded, validate=True).decode().partition(":")
            if scheme.lower() == "basic":
                return self._auth.peers.authenticate(name, secret)
        return None

    async def respond(self, action: str, authorization: str, body: bytes) -> tuple[int, bytes]:
        """Return the status and the body of the response. Cancelling this cancels a call."""
        try:
            peer = await self._authenticate(authorization)
            if self._in_flight[peer.name] >= limits.PEERING_REQUESTS_MAX:
                raise OverloadedError("this credential has too many requests in progress")
            self._in_flight[peer.name] += 1
            try:
                return HTTPStatus.OK, await self._serve(peer, action, body)
            finally:
                self._in_flight[peer.name] -= 1
                if not self._in_flight[peer.name]:
                    del self._in_flight[peer.name]
        except MicroosError as error:
            return rejection(error)

    async def _authenticate(self, authorization: str) -> Identity:
        log = self._auth.log
        peer = self.identify(authorization)
        if peer is None or log.staleness():
            await log.catch_up()  # The account may just have been created on another node.
            # A credential never expires, so a node that has missed its deletion would accept it
            # forever. It counts for as long as an account's secret would get a token here.
            if staleness := log.staleness():
                raise NoQuorumError(f"cannot check the credential: {staleness}")
            peer = self.identify(authorization)
        if peer is None:
            log_event(self._kernel.telemetry.emit, "warning", "peering.wrong_credential")
            raise UnauthorizedError(
                "the credential is wrong, or its account was deleted or disabled; get one with "
                "`microos peering export`",
                reason="unauthenticated",
            )
        return peer

    async def _serve(self, peer: Identity, action: str, body: bytes) -> bytes:
        if action == "call":
            return await self._serve_call(peer, _decode_call(body))
        if action == SOCKET:
            return peer.name.encode()  # This only asks whose credential it is.
        if action == "catalog":
            return encode(self._describe(peer, _decode_catalog(body)))
        if action == "events":
            return encode(await self._read_events(peer, _decode_events(body)))
        raise RejectedError("there is no such action", reason="unknown_endpoint")

    # Services.

    def _describe(self, peer: Identity, request: CatalogRequest) -> Catalog:
        names = [each for each in request.services if self._is_service_exported(peer, each)]
        services = {name: self._describe_service(name) for name in names}
        topics = [each for each in request.topics if self._is_topic_exported(peer, each)]
        cluster_id = self._kernel.local.cluster_id.hex()
        has_leader = self._kernel.log.has_leader
        has_kafka = bool(self._kernel.settings.event.backend)
        return Catalog(cluster_id, services, tuple(topics), has_leader, has_kafka, PROTOCOL)

    def _is_service_exported(self, peer: Identity, service: str) -> bool:
        return EXPORT_SERVICE + service in peer.scopes and self._may_export(services=[service])

    def _may_export(self, services: Iterable[str] = (), topics: Iterable[str] = ()) -> bool:
        # `microos peering export` has checked this, but `microos account update` can add any scope.
        try:
            check_exportable(self._kernel.settings, services, topics)
        except ValueError:
            return False
        return True

    def _describe_service(self, name: str) -> ExportedService:
        """Summarize our own instances. Imported ones don't count, so no call crosses twice."""
        instances = [each for each in self._catalog.own_instances(name) if each.endpoints]
        functions = dict.fromkeys(function for each in instances for function in each.endpoints)
        endpoints = {
            function: options
            for function in functions
            if (options := self._options_of(name, function)) and options.is_exportable
        }
        found = {each.health for each in instances}
        health: Health = next((each for each in HEALTH if each in found), "critical")
        return ExportedService(health, endpoints)

    def _options_of(self, service: str, function: str) -> EndpointOptions | None:
        """Return what holds for all of our own instances that list an endpoint, if any does."""
        announced = self._catalog.options(service)
        declared = [
            announced.get(each.node, {}).get(function, DEFAULT_OPTIONS)
            for each in self._catalog.own_instances(service)
            if function in each.endpoints
        ]
        if not declared:
            return None
        return EndpointOptions(
            idempotent=all(each.idempotent for each in declared),
            timeout=max(each.timeout or 0.0 for each in declared) or None,
            is_exportable=all(each.is_exportable for each in declared),
        )

    async def _serve_call(self, peer: Identity, request: CallRequest) -> bytes:
        """Call an exported endpoint, and return its encoded result or error."""
        service, _, _ = request.endpoint.rpartition(".")
        if not self._is_service_exported(peer, service):
            raise UnauthorizedError(f"service {service!r} is not exported to this credential")
        try:
            self._require_endpoint(request)
        except MicroosError as error:
            return encode(public_failure(error))
        try:
            return encode(await self._call(peer, request))
        except MicroosError as error:
            return encode(call_failure(request.endpoint, error))

    def _require_endpoint(self, request: CallRequest) -> None:
        """Reject an endpoint that we don't offer, before the router keeps any state for it."""
        service, _, function = request.endpoint.rpartition(".")
        if not self._catalog.own_instances(service):
            message = f"service {service!r} has no live instances in the other cluster"
            raise NoMemberError(message, reason="none_usable")
        options = self._options_of(service, function)
        if options is None or not options.is_exportable:
            message = not_offered(request.endpoint, "the other cluster")
            raise RejectedError(message, reason="unknown_endpoint")
        # The caller may run this call elsewhere too, which is only safe if it is idempotent.
        if request.is_repeatable and not options.idempotent:
            message = f"{request.endpoint} is not idempotent in the other cluster"
            raise UnavailableError(message, reason="not_idempotent")

    async def _call(self, peer: Identity, request: CallRequest) -> CallResult:
        # `COMMAND` keeps the call from getting the rights of this process's own service.
        flags = APPLICATION | COMMAND | FOR_PEERING | (JSON if request.is_json else 0)
        contract = EncodedContract(request.endpoint, request.is_repeatable, None, flags, raises=())
        recorder = self._kernel.telemetry.recorder
        span = recorder.handler("microos.peering", request.span, request.metadata, None)
        with span, acting_as(peer):
            body, metadata = await self._routing.call_for_peering(
                contract, request.body, request.timeout, request.metadata, request.key, peer.name
            )
        return CallResult(body, dict(metadata))

    # Events.

    def _is_topic_exported(self, peer: Identity, pattern: str) -> bool:
        scopes = [each for each in peer.scopes if each.startswith(EXPORT_TOPIC)]
        exported = [each.removeprefix(EXPORT_TOPIC) for each in scopes]
        return matches_any(exported, pattern) and self._may_export(topics=[pattern])

    async def _read_events(self, peer: Identity, request: EventsRequest) -> EventBatch:
        """Return the next events to export, and the reasons for the topics that have to wait."""
        # Deny the whole request. If we skipped the topic, the offset would pass its events. The
        # importer then asks which topics are refused (`waiting`), and goes on without those.
        for pattern in request.topics:
            if not self._is_topic_exported(peer, pattern):
                raise UnauthorizedError(f"topic {pattern!r} is refused: {self._why_not_exported()}")
        cluster_id = self._kernel.local.cluster_id.hex()
        if self._kernel.log.group is None or not cluster_id:
            raise NoQuorumError("this node hasn't joined its cluster")
        after = request.after.position if request.after.cluster_id in ("", cluster_id) else 0

        store = self._events.store
        # A restore changes what positions mean, so one batch mustn't have events from both logs.
        before = await store.search(EventFilter(), limit=0)
        events, position, gaps = await self._scan(request, after)
        # A node that is cut off from its cluster would claim forever that nothing has happened.
        # If it lacked the reader's latest period, it would also look as if it had been rolled back.
        is_unsure = position == after or request.period not in (None, *before.periods)
        if request.topics and is_unsure and not await self._auth.log.catch_up():
            raise NoQuorumError("this node can't reach its cluster's leader, so it may lack events")
        log = await store.search(EventFilter(), limit=0)
        if log.provenance != before.provenance:
            raise UnavailableError("a backup was restored while we were reading the events")
        # The export may have ended while the request was waiting for events.
        if not self._auth.peers.is_current(peer):
            raise UnauthorizedError("the export has changed")

        names = sorted({*request.waiting, *(record.topic for _, record in events)})
        refused = {name: reason for name in names if (reason := self._refusal(peer, name))}
        for index, (at, record) in enumerate(events):
            if record.topic in refused:
                events, position = events[:index], at - 1
                break

        # A gap counts when the reader passes it, or one that lags would hear of it in every batch.
        # A new reader, which names no cluster, hasn't missed what was gone before it came.
        has_gap = any(after < each <= position for each in (*gaps, log.forgotten))
        has_gap &= bool(request.after.cluster_id)
        if not request.takes_markers:
            events = [(at, without_secret_marker(record)) for at, record in events]
        offset = CopyOffset(cluster_id, position)
        periods = log.periods if request.topics and log.periods[-1:] != (request.period,) else ()
        return EventBatch(
            tuple(events),
            offset,
            log.position,
            has_gap,
            log.provenance,
            refused,
            log.expired,
            periods,
        )

    async def _scan(
        self, request: EventsRequest, position: int
    ) -> tuple[list[tuple[int, EventRecord]], int, list[int]]:
        """Return the events after a position, where they end, and the positions of known gaps."""
        clock = self._kernel.runtime.clock
        deadline = clock.now() + EVENTS_WAIT
        events: list[tuple[int, EventRecord]] = []
        room = request.size_max
        gaps: list[int] = []
        # Read on past pages with nothing to export, because an empty batch makes the reader pause.
        while request.topics and not events and clock.now() < deadline:
            page = await self._events.store.read(
                position, EventFilter(request.topics), until=deadline
            )
            gaps.append(page.missed)
            if page.evicted:
                gaps.append(position + 1)
            position = page.position
            for stored in page.events:
                if request.until is not None and stored.position > request.until:
                    break
                record = decode_record(stored.record)
                if record.cluster or is_redelivery(record) or request.leaves_out(record.topic):
                    continue
                room -= len(stored.record)
                if events and room < 0:
                    return events, stored.position - 1, gaps
                # Don't reveal the trace's baggage to the other cluster.
                without_baggage = replace(record, span=record.span[:SPAN_HEADERS_AT])
                events.append((stored.position, without_baggage))
            if request.until is not None and position >= request.until:
                return events, request.until, gaps
        return events, position, gaps

    def _refusal(self, peer: Identity, name: str) -> str:
        """Return why a topic or pattern can't be read, or an empty string if it can."""
        if not self._is_topic_exported(peer, name):
            return self._why_not_exported()
        try:
            if "*" not in name:  # The export allows this, unless a rule denies it.
                self._kernel.access.check(f"event.read/{name}", "", peer, public=True)
        except UnauthorizedError:
            return "the policy denies it to this credential; change the rule for `event.read`"
        return ""

    def _why_not_exported(self) -> str:
        if self._kernel.settings.event.backend:
            return f"its topics {IN_KAFKA}"
        return "it is not exported to this credential; add it to `microos peering export`"


def rejection(error: MicroosError) -> tuple[int, bytes]:
    """Return the response to a request that has had no effect."""
    status = HTTPStatus.SERVICE_UNAVAILABLE
    if isinstance(error, UnauthorizedError):
        is_unknown = error.reason == "unauthenticated"
        status = HTTPStatus.UNAUTHORIZED if is_unknown else HTTPStatus.FORBIDDEN
    elif not isinstance(error, UnavailableError):
        status = HTTPStatus.BAD_REQUEST
    return status, encode(public_failure(error))
