"""Judges the health of registered instances, and removes those that have been abandoned.

Each registration has a *tracker*, chosen by rendezvous hashing among the live members that hold the
log. The tracker runs its check, counts down its TTL, and commits only what has changed. Its timers
aren't replicated, so a new tracker starts them afresh: that can delay an expiry, but not cause one.

A loopback URL means something else on every machine, so a node on its own machine checks it.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cache, partial

import trio
from msgspec.structs import replace

from microos._base.encoding.codec import Decoder, encode
from microos._base.encoding.hashing import xxh3
from microos._base.security.authentication import EXTERNAL_PREFIX
from microos._base.telemetry.log_record import log_event
from microos._base.telemetry.span import INTERNAL
from microos._base.timing.backoff import Backoff
from microos._base.timing.clock import next_second
from microos._base.types import NodeId, region_of
from microos._kernel.calls.incoming import IncomingCall
from microos._kernel.kernel import Kernel
from microos._kernel.membership.ring_membership import advert_of
from microos.discovery._registration import (
    Declarer,
    Registration,
    RegistrationKey,
    machine_at,
)
from microos.discovery._registry import RENEW, Registry, rank_nodes
from microos.discovery._state_machine import (
    DropDeclarers,
    HealthVerdict,
    RegistryStateMachine,
    RemoveOrphan,
)
from microos.errors import MicroosError, UnavailableError
from microos.gossip.members import MemberState

RECHECK = "microos.registry.recheck"
"""The endpoint at which another member repeats a check that has failed."""

CHECK_TIMEOUT_MAX = 5.0

RETRY_DELAY = 0.5
"""Seconds until a failed check is repeated. This doubles each time, up to the check's interval."""

COMMIT_TIMEOUT = 5.0

GOSSIP_GRACE = 10.0
"""Seconds for which a registration may name a process that gossip hasn't reported yet."""

REPLACEMENT_GRACE = 20.0
"""Seconds by which a checked `Service.external` outlives the last node that declared it."""

OUTAGE_MAX = 2 * 86_400.0
"""Seconds for which a critical instance is excused because its whole region is silent."""

PAUSE_MIN = 2.0
"""A sweep that is this many seconds late shows that the tracker may have missed renewals."""

_Change = HealthVerdict | RemoveOrphan | DropDeclarers

_decode_revision: Decoder[tuple[RegistrationKey, int]] = Decoder(tuple[RegistrationKey, int])
_decode_verdict: Decoder[HealthVerdict] = Decoder(HealthVerdict)


@dataclass
class _TrackedInstance:
    """The timers for one revision of a registration, on the node's clock."""

    revision: int
    renewed_at: float
    wanted_at: float
    """The last time at which the instance didn't look abandoned."""
    critical_since: float
    """Since when this tracker has watched the instance be critical."""
    is_committing: bool = False


class RegistrationTracker:
    """Does this node's share of the work. It runs no task while that share is empty."""

    def __init__(
        self, kernel: Kernel, registry: Registry, has_account: Callable[[str], bool]
    ) -> None:
        self._kernel = kernel
        self._clock = kernel.runtime.clock
        self._registry = registry
        self._has_account = has_account
        self._registrations = registry.registrations
        self._trackers: list[NodeId] = []
        self._tracked: dict[RegistrationKey, _TrackedInstance] = {}
        self._checks: dict[RegistrationKey, tuple[int, trio.CancelScope]] = {}
        """The revision and the cancel scope of each check that this node runs."""
        self._is_sweeping = False

    def register(self) -> None:
        self._registry.on_change(self._assign)
        self._kernel.members.on_change(self._members_changed)
        self._kernel.calls.serve(RENEW, self._serve_renewal)
        self._kernel.calls.serve(RECHECK, self._serve_recheck)

    # Dividing the work.

    def _members_changed(self) -> None:
        if self._registrations:
            self._assign([key for key, each in self._registrations.items() if each.machine])

    def _assign(self, keys: Sequence[RegistrationKey]) -> None:
        """Start or stop working on these registrations, or on all if the trackers have changed."""
        me = self._kernel.node_id
        trackers = self._kernel.members.adverts.with_log()
        if me not in trackers:
            trackers = []  # Who else does the work is of no interest here.
        if trackers != self._trackers:
            self._trackers = trackers
            keys = [*keys, *self._registrations]

        for key in keys:
            registration = self._registrations.get(key)
            is_tracker = me in rank_nodes(key, trackers)[:1]
            is_checker = is_tracker
            if registration is not None and registration.machine:
                is_checker = me in self._nodes_beside(registration)[:1]
            self._set_tracked(key, registration if is_tracker else None)
            self._set_checked(key, registration if is_checker else None)

    def _nodes_beside(self, registration: Registration) -> list[NodeId]:
        """Return the live nodes that can check a loopback URL, best first."""
        live = [each for each in self._kernel.members.all() if each.state <= MemberState.SUSPECT]
        if registration.declarers:
            nodes = [
                each.node_id for each in live if (each.node_id, each.boot) in registration.declarers
            ]
        else:
            local = [each for each in live if machine_at(each.address) == registration.machine]
            # Prefer members, because clients come and go, and their applications may block them.
            members = [each for each in local if not each.is_client]
            nodes = [each.node_id for each in members or local]
        return rank_nodes(registration.key, nodes)

    def _set_tracked(self, key: RegistrationKey, registration: Registration | None) -> None:
        """Start a registration's timers anew if its revision has changed. None stops them."""
        if registration is None:
            self._tracked.pop(key, None)
        elif key not in self._tracked or self._tracked[key].revision != registration.revision:
            now = self._clock.now()
            self._tracked[key] = _TrackedInstance(registration.revision, now, now, now)
            if not self._is_sweeping:
                self._is_sweeping = True
                self._kernel.tasks.on_start(self._keep_sweeping)

    def _set_checked(self, key: RegistrationKey, registration: Registration | None) -> None:
        """Start a registration's health check anew if its revision has changed. None stops it."""
        if key in self._checks:
            revision, scope = self._checks[key]
            if registration is not None and registration.revision == revision:
                return
            scope.cancel()
            del self._checks[key]
        if registration is not None and registration.health:
            scope = trio.CancelScope()
            self._checks[key] = registration.revision, scope
            self._kernel.tasks.on_start(partial(self._keep_checking, key, scope))

    # Health checks. Each has a task of its own, so that hung instances can't delay the others.

    async def _keep_checking(self, key: RegistrationKey, scope: trio.CancelScope) -> None:
        """Check an instance once per interval, and commit any change of its health or address."""
        with scope:
            await self._kernel.log.caught_up.wait()
            retries = 0
            while not scope.cancel_called:
                started_at = self._clock.now()
                registration = self._registrations[key]
                verdict = await self._check(registration)
                # Only a loopback URL has a `machine`, and another tracker may be on a different
                # one.
                if verdict.problem and not registration.machine:
                    verdict = await self._second_opinion(registration, verdict)

                state = "critical" if verdict.problem else "passing"
                if state != registration.state or verdict.verified_ip:  # Only set if it is new.
                    await self._commit(verdict)

                # Each instance has its own phase, which spreads the checks over the interval.
                interval = registration.interval
                phase = interval * xxh3(encode(key)) / 2**64
                # The extra millisecond keeps a rounding error from repeating a period.
                periods = (started_at - phase + 0.001) // interval
                due = phase + (periods + 1) * interval

                retry_delay = Backoff(RETRY_DELAY, interval).delay(retries)
                if not verdict.problem:
                    retries = 0
                elif retry_delay < interval:
                    # A hiccup would otherwise keep a working instance out for a whole interval.
                    due = min(due, self._clock.now() + retry_delay)
                    retries += 1
                await self._clock.sleep_until(due)

    async def _check(self, registration: Registration) -> HealthVerdict:
        try:
            return await self._request_health(registration)
        except Exception as error:
            # A registration is durable, so raising would stop each tracker in turn, again and
            # again.
            return self._verdict(registration, f"the check raised {type(error).__name__}")

    async def _request_health(self, registration: Registration) -> HealthVerdict:
        """Try the health URL at each allowed IP address, and pass at the first that returns 2xx."""
        from microos._kernel.net.http_client import HttpRequestError

        deadline = self._clock.now() + _check_timeout(registration)
        is_exempt = registration.is_admin
        allowed = None if is_exempt else self._kernel.settings.discovery.allowed_networks
        ips = [registration.verified_ip]
        if not is_exempt:
            try:
                ips = await self._registry.verify(registration, deadline)
            except MicroosError as error:
                return self._verdict(registration, str(error))

        problems = []
        for index, ip in enumerate(ips):
            url = replace(registration, verified_ip=ip).listed_url.rstrip("/") + registration.health
            timeout = deadline - self._clock.now()
            if registration.state != "passing":
                timeout /= len(ips) - index  # A silent address must leave time for the others.
            try:
                status = await self._registry.http.request(
                    "GET", url, allowed=allowed, timeout=round(timeout, 2), party=registration.party
                )
            except HttpRequestError as error:
                problems.append(str(error))
                continue
            if 200 <= status < 300:
                # There is no problem to report, and a verdict only names the IP if it has changed.
                return self._verdict(registration, "", "" if ip == registration.verified_ip else ip)
            problems.append(f"{url.partition('?')[0]} responded with status {status}")
        return self._verdict(registration, problems[0])

    async def _second_opinion(
        self, registration: Registration, failure: HealthVerdict
    ) -> HealthVerdict:
        """Let the next tracker overrule a failure, because our own network may be at fault."""
        body = encode((registration.key, registration.revision))
        deadline = self._clock.now() + _check_timeout(registration)
        for other in rank_nodes(registration.key, self._trackers)[1:2]:  # The runner-up, if any.
            with suppress(MicroosError):
                reply = await self._kernel.calls.attempt(other, RECHECK, body, deadline)
                return _decode_verdict(reply.body)
        return failure

    async def _serve_recheck(self, call: IncomingCall) -> bytes:
        key, revision = _decode_revision(call.body)
        registration = self._registrations.get(key)
        if registration is None or registration.revision != revision:
            raise UnavailableError("this node has another revision of the registration")
        return encode(await self._check(registration))

    def _verdict(self, registration: Registration, problem: str, new_ip: str = "") -> HealthVerdict:
        time = self._clock.wall()
        return HealthVerdict(registration.key, registration.revision, problem, new_ip, time)

    # TTLs, declarers and orphans.

    async def _serve_renewal(self, call: IncomingCall) -> bytes:
        key, revision = _decode_revision(call.body)
        tracked = self._tracked.get(key)
        # Reject a renewal while we may be committing the expiry. The caller then renews through the
        # log, and the new revision overrules that expiry.
        if tracked is None or tracked.revision != revision or tracked.is_committing:
            raise UnavailableError("this node cannot renew the registration")
        tracked.renewed_at = self._clock.now()
        return b""

    async def _keep_sweeping(self) -> None:
        log = self._kernel.log
        await log.caught_up.wait()
        while self._tracked:
            due = next_second(self._clock.now())
            await self._clock.sleep_until(due)
            now = self._clock.now()
            if log.is_stale or now > due + PAUSE_MIN:
                # Restart the timers, because we may have missed renewals while cut off or paused.
                for tracked in self._tracked.values():
                    tracked.renewed_at = now
                    tracked.wanted_at = now
                    tracked.critical_since = now
            else:
                self._sweep(now)
        self._is_sweeping = False

    def _sweep(self, now: float) -> None:
        reachable_services = {
            each.service
            for each in self._registrations.values()
            if each.health and each.state == "passing"
        }
        silent_regions = cache(self._silent_regions)  # Most sweeps don't need them.
        for key, tracked in self._tracked.items():
            registration = self._registrations[key]
            # An instance with a TTL returns with its next renewal. Nobody would bring back a
            # checked one, so we need a sign that the cause isn't an outage of the whole service.
            is_dispensable = registration.ttl or registration.service in reachable_services
            is_abandoned = registration.state == "critical" and is_dispensable
            # From here, a region that is cut off looks as if its instances had died. We wait for
            # it, but not forever, because it may have been shut down. Our own downtime doesn't
            # count, or the region that starts last after a long one would lose its instances.
            if registration.state != "critical":
                tracked.critical_since = now
            if is_abandoned and now - tracked.critical_since < OUTAGE_MAX:
                is_abandoned = _region_of(registration) not in silent_regions()
            if registration.declarers:
                stopped = self._stopped_declarers(registration, now - tracked.renewed_at)
                is_abandoned = stopped == registration.declarers
            if not is_abandoned:
                tracked.wanted_at = now
            change = None if tracked.is_committing else self._due_change(registration, tracked, now)
            if change is not None:
                tracked.is_committing = True
                self._kernel.tasks.spawn(partial(self._commit_for, tracked, change))

    def _silent_regions(self) -> set[str]:
        """Return the regions in which no node is alive and no instance passes.

        Such a region may merely be cut off, so `_sweep` waits longer before removing its instances.
        The empty string stands for the instances without a zone. It is included if the nodes of a
        silent region have died, because those instances may be in that region too.
        """
        live: set[str] = set()
        lost: set[str] = set()
        for member in self._kernel.members.all():
            if member.state <= MemberState.SUSPECT:
                live.add(region_of(advert_of(member).zone))
            elif member.state is MemberState.DEAD:
                lost.add(region_of(advert_of(member).zone))

        registered = self._registrations.values()
        for each in registered:
            # An instance with neither a check nor a TTL always passes, which proves nothing.
            if each.state == "passing" and (each.health or each.ttl):
                live.add(_region_of(each))

        silent = {_region_of(each) for each in registered} - live - {""}
        return silent | {""} if lost - live - {""} else silent

    def _due_change(
        self, registration: Registration, tracked: _TrackedInstance, now: float
    ) -> _Change | None:
        """Return the command that removes a registration or marks it critical, if one is due.

        It is removed if its account is gone, its declarers have stopped, or it has looked abandoned
        for too long (since `wanted_at`). It is critical if its TTL is over or nobody can check it.
        """
        if self._has_lost_owner(registration):
            context = self._registry.audit_context("")
            return RemoveOrphan(
                registration.key, registration.revision, context, has_lost_owner=True
            )
        age = now - tracked.renewed_at
        if stopped := self._stopped_declarers(registration, age):
            # A web server keeps its socket while it replaces all of the workers that declare it.
            is_last = stopped == registration.declarers
            is_serving = registration.health and registration.state == "passing"
            may_wait = now - tracked.wanted_at < REPLACEMENT_GRACE
            if is_last and is_serving and may_wait:
                return None
            return DropDeclarers(registration.key, stopped, self._registry.audit_context(""))
        if now - tracked.wanted_at > self._kernel.settings.discovery.deregister_after:
            context = self._registry.audit_context("")
            return RemoveOrphan(registration.key, registration.revision, context)
        if registration.state == "critical":
            return None
        if registration.ttl and age > registration.ttl:
            problem = f"not renewed within its TTL of {registration.ttl:g} s"
            return self._verdict(registration, problem)
        needs_local_node = registration.machine and registration.health
        if needs_local_node and age > GOSSIP_GRACE and not self._nodes_beside(registration):
            problem = f"no node on {registration.machine} can check its loopback URL"
            return self._verdict(registration, problem)
        return None

    def _has_lost_owner(self, registration: Registration) -> bool:
        """Return whether the account that registered an instance has been deleted.

        Deleting an account removes its registrations, but misses any that are still on their way
        to the log.
        """
        owner = registration.owner
        # Administrators and the users of an external provider may never have had an account.
        needs_account = not (registration.is_admin or owner.startswith(EXTERNAL_PREFIX))
        return needs_account and not self._has_account(owner)

    def _stopped_declarers(self, registration: Registration, age: float) -> tuple[Declarer, ...]:
        """Return the processes that declared this external service, and have died or left."""
        if not registration.declarers:
            return ()
        states = {(each.node_id, each.boot): each.state for each in self._kernel.members.all()}
        # One that gossip doesn't know may have just joined, so at first it counts as alive.
        presumed = MemberState.DEAD if age > GOSSIP_GRACE else MemberState.ALIVE
        declarers = registration.declarers
        stopped = [each for each in declarers if states.get(each, presumed) > MemberState.SUSPECT]
        return tuple(stopped)

    async def _commit_for(self, tracked: _TrackedInstance, change: _Change) -> None:
        await self._commit(change)
        tracked.is_committing = False

    async def _commit(self, change: _Change) -> None:
        """Try to commit a change. If that fails, the next check or sweep decides afresh."""
        kernel = self._kernel
        if kernel.log.is_stale:
            return  # We may be cut off from the instance as well as from the leader.
        with suppress(MicroosError), kernel.telemetry.recorder.span(INTERNAL, "registry"):
            applied = await kernel.log.execute(RegistryStateMachine, change, timeout=COMMIT_TIMEOUT)
            if applied and isinstance(change, HealthVerdict) and change.problem:
                log_event(
                    kernel.telemetry.emit,
                    "warning",
                    "discovery.instance_critical",
                    instance="/".join(change.key),
                    reason=change.problem,
                )


def _region_of(registration: Registration) -> str:
    return region_of(registration.labels.get("zone", ""))


def _check_timeout(registration: Registration) -> float:
    """Leave time for a second opinion and a commit within the same interval."""
    return min(registration.interval / 3, CHECK_TIMEOUT_MAX)
