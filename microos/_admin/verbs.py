"""The verbs of control connections that have a single answer.

`messages.py` lists all verbs with their arguments and results. `server.py` implements streams.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from typing import Any

import msgspec

from microos._admin.doctor import findings, look
from microos._admin.messages import (
    SCOPES,
    AccountCreate,
    AccountRecover,
    AccountUpdate,
    AuditShow,
    ChangesShow,
    ClusterRevoke,
    ClusterToken,
    ConfigAudit,
    ConfigDelete,
    ConfigGet,
    ConfigHistory,
    ConfigRollback,
    ConfigSet,
    ConfigSources,
    DbCount,
    DbDelete,
    DbForget,
    DbPut,
    DbRead,
    DbShow,
    EventForget,
    EventKeep,
    EventPublish,
    EventRetry,
    HealthShow,
    KvDelete,
    KvGet,
    KvIncr,
    KvPut,
    LocksShow,
    LogLevel,
    LogsShow,
    MembersShow,
    MetricsShow,
    Nothing,
    OfAccount,
    OfEndpoint,
    OfKey,
    OfService,
    OfToken,
    PolicyAdd,
    PolicyExplain,
    PolicyMode,
    PolicyRemove,
    Publish,
    Restore,
    RingGone,
    RingShow,
    RouteSet,
    TokenIssue,
    TraceSearch,
    TraceShow,
)
from microos._admin.view import NodeView
from microos._base import limits
from microos._base.clock import Clock
from microos._base.types import NodeId
from microos._cluster.membership.health import health_of
from microos._security.access import (
    COMMAND,
    Actor,
    Decision,
    Identity,
    actor,
    check_resource,
    command_scope,
)
from microos.auth._auth import Auth
from microos.auth._messages import Account
from microos.config._config import CHECK_TIMEOUT, ConfigItem
from microos.config._paths import DEFAULT
from microos.config._secrets import Secrets
from microos.errors import ConflictError, LimitError, MicroosError, NoQuorumError, RejectedError
from microos.gossip.members import Member, State, listed_members
from microos.kv._bucket import Item, Level
from microos.monitor._monitor import Refusal
from microos.ring.epochs import Proof
from microos.ring.ring import Owner, Ring
from microos.router._routes import NAMESPACE as OWN
from microos.trace._tree import rows_of

DOCTOR_WAIT = 1.0
"""Longest wait for the figures of a node [s]."""


class Verbs:
    """The verbs of one node.

    `all` maps the name of a verb to the type of its arguments and to its function. The function
    receives the arguments and a timeout [s].
    """

    def __init__(self, node: NodeView, clock: Clock) -> None:
        self._node = node
        self._clock = clock
        self._received = bytearray()
        """The parts of a backup that have arrived."""
        self.all: dict[str, tuple[type, Callable[[Any, float], Awaitable[Any]]]] = {
            "members": (MembersShow, self._members),
            "status": (Nothing, self._status),
            "doctor": (Nothing, self._doctor),
            "services": (Nothing, self._services),
            "instances": (OfService, self._instances),
            "changes": (ChangesShow, self._changes),
            "schema": (OfEndpoint, self._schema),
            "config.list": (Nothing, self._config_list),
            "config.get": (ConfigGet, self._config_get),
            "config.set": (ConfigSet, self._config_set),
            "config.delete": (ConfigDelete, self._config_delete),
            "config.history": (ConfigHistory, self._config_history),
            "config.rollback": (ConfigRollback, self._config_rollback),
            "config.audit": (ConfigAudit, self._config_audit),
            "config.sources": (ConfigSources, self._config_sources),
            "routes": (Nothing, self._routes),
            "route": (RouteSet, self._route),
            "explain": (OfEndpoint, self._explain),
            "publish": (Publish, self._publish),
            "event.publish": (EventPublish, self._event_publish),
            "event.groups": (Nothing, self._event_groups),
            "event.retry": (EventRetry, self._event_retry),
            "event.forget": (EventForget, self._event_forget),
            "event.keep": (EventKeep, self._event_keep),
            "kv.list": (Nothing, self._kv_list),
            "kv.get": (KvGet, self._kv_get),
            "kv.put": (KvPut, self._kv_put),
            "kv.incr": (KvIncr, self._kv_incr),
            "kv.delete": (KvDelete, self._kv_delete),
            "db": (DbShow, self._db),
            "db.read": (DbRead, self._db_read),
            "db.count": (DbCount, self._db_count),
            "db.put": (DbPut, self._db_put),
            "db.delete": (DbDelete, self._db_delete),
            "db.forget": (DbForget, self._db_forget),
            "locks": (LocksShow, self._locks),
            "ring": (RingShow, self._ring),
            "ring.gone": (RingGone, self._ring_gone),
            "health": (HealthShow, self._health),
            "logs": (LogsShow, self._logs),
            "log.level": (LogLevel, self._log_level),
            "metrics": (Nothing, self._metrics),
            "metrics.cluster": (MetricsShow, self._metrics_cluster),
            "trace": (TraceShow, self._trace),
            "traces": (TraceSearch, self._traces),
            "history": (Nothing, self._history),
            "console": (Nothing, self._console),
            "account.list": (Nothing, self._account_list),
            "account.create": (AccountCreate, self._account_create),
            "account.update": (AccountUpdate, self._account_update),
            "account.delete": (OfAccount, self._account_delete),
            "account.recover": (AccountRecover, self._account_recover),
            "token.issue": (TokenIssue, self._token_issue),
            "token.show": (OfToken, self._token_show),
            "token.revoke": (OfToken, self._token_revoke),
            "token.rotate": (Nothing, self._token_rotate),
            "cluster.list": (Nothing, self._cluster_list),
            "cluster.token": (ClusterToken, self._cluster_token),
            "cluster.revoke": (ClusterRevoke, self._cluster_revoke),
            "cluster.rotate": (Nothing, self._cluster_rotate),
            "cluster.secret": (Nothing, self._cluster_secret),
            "policy.list": (Nothing, self._policy_list),
            "policy.add": (PolicyAdd, self._policy_add),
            "policy.remove": (PolicyRemove, self._policy_remove),
            "policy.mode": (PolicyMode, self._policy_mode),
            "policy.explain": (PolicyExplain, self._policy_explain),
            "policy.refused": (Nothing, self._policy_refused),
            "audit": (AuditShow, self._audit),
            "restore": (Restore, self._restore),
        }

    async def _restore(self, ask: Restore, timeout: float) -> Any:
        if len(self._received) + len(ask.data) > 2 * limits.SNAPSHOT_MAX:
            raise LimitError("the backup is longer than any that `microos backup` writes")
        self._received += ask.data
        if ask.is_last:
            data, self._received = bytes(self._received), bytearray()
            await self._node.restore(data, timeout=timeout)
        return {}

    async def _members(self, ask: MembersShow, timeout: float) -> Any:
        now, members = self._clock.now(), self._node.members()
        shown = members if ask.all else listed_members(members)
        wall, heartbeats = self._clock.wall(), self._node.discovery.heartbeats(limit=len(members))
        heard = {each.node: round(max(0.0, wall - each.time), 3) for each in heartbeats}
        return [{**_member(member, now), "heard": heard.get(member.node)} for member in shown]

    async def _status(self, _: Nothing, timeout: float) -> Any:
        found = msgspec.to_builtins(self._node.statistics())
        found["readiness_probe"] = self._node.monitor._readiness().reason or "passing"
        endpoints = msgspec.to_builtins(self._node.router.statistics().endpoints)
        found["calls"] = {
            key: sum(endpoint[key] for endpoint in endpoints)
            for key in ("calls", "success", "error", "retries")
        }
        found["endpoints"] = endpoints
        try:
            found["store"] = msgspec.to_builtins(self._node.kv.statistics())
        except NoQuorumError:
            found["store"] = {}  # The node has not started yet.
        return found

    async def _doctor(self, _: Nothing, timeout: float) -> Any:
        seen = await look(self._node, self._clock, min(timeout / 2, DOCTOR_WAIT))
        return plain(findings(seen))

    async def _services(self, _: Nothing, timeout: float) -> Any:
        discovery = self._node.discovery
        return [
            {
                "service": found.service,
                "health": found.health,
                "instances": len(discovery.instances(found.service)),
                "endpoints": list(discovery.endpoints(found.service)),
                "stale": discovery.is_stale,
            }
            for found in self._node.monitor.services()
        ]

    async def _instances(self, ask: OfService, timeout: float) -> Any:
        discovery = self._node.discovery
        # Labels are read-only mappings. `to_builtins` needs `dict` to convert them.
        return [
            {**msgspec.to_builtins(instance, enc_hook=dict), "stale": discovery.is_stale}
            for instance in discovery.instances(ask.service)
        ]

    async def _changes(self, ask: ChangesShow, timeout: float) -> Any:
        found = self._node.discovery.history(
            ask.service, after=ask.after, limit=ask.limit, offset=ask.offset
        )
        return [msgspec.to_builtins(change, enc_hook=dict) for change in found]

    async def _schema(self, ask: OfEndpoint, timeout: float) -> Any:
        service, _, name = ask.endpoint.rpartition(".")
        return self._node.discovery.schema(service, name)

    async def _config_list(self, _: Nothing, timeout: float) -> Any:
        return list(self._node.config.paths())

    async def _config_get(self, ask: ConfigGet, timeout: float) -> Any:
        secrets: Secrets = "sealed" if ask.sealed else "masked"
        config = self._node.config
        if ask.latest:
            latest = await config.read_latest(ask.path, secrets=secrets, timeout=timeout)
            return state_of(ask.path, latest)
        return state_of(ask.path, config.read(ask.path, secrets=secrets))

    async def _config_set(self, ask: ConfigSet, timeout: float) -> Any:
        until = self._clock.now() + timeout
        version = await self._node.config.set(
            ask.path,
            ask.value,
            if_version=ask.if_version,
            reason=ask.reason,
            secret=ask.secret,
            timeout=timeout,
        )
        answer: dict[str, Any] = {"path": ask.path, "version": version}
        with suppress(MicroosError):  # The value is set, even if this account may not read it.
            for source in self._node.config.sources(ask.path):
                if source.layer in ("environment", "override") and source.value is not None:
                    answer["overridden_by"] = source.layer  # The last layer wins.
            name = ask.path.partition(".")[0]
            document = self._node.config.read(name, secrets="sealed").value
            left = min(CHECK_TIMEOUT, until - self._clock.now())
            if faults := await self._node.config.check(name, document, timeout=left):
                answer["faults"] = plain(faults)
        return answer

    async def _config_delete(self, ask: ConfigDelete, timeout: float) -> Any:
        version = await self._node.config.delete(
            ask.path, if_version=ask.if_version, reason=ask.reason, timeout=timeout
        )
        return {"path": ask.path, "version": version}

    async def _config_history(self, ask: ConfigHistory, timeout: float) -> Any:
        history = self._node.config.history(ask.path, namespace=ask.namespace)
        found = map(msgspec.structs.asdict, history)
        if ask.version is not None:
            return [row for row in found if row["version"] == ask.version]
        # All values together may be larger than a frame.
        return [{name: row[name] for name in row if name != "value"} for row in found]

    async def _config_rollback(self, ask: ConfigRollback, timeout: float) -> Any:
        version = await self._node.config.rollback(
            ask.path,
            ask.to,
            if_version=ask.if_version,
            reason=ask.reason,
            namespace=ask.namespace,
            timeout=timeout,
        )
        return {"path": ask.path, "version": version}

    async def _config_audit(self, ask: ConfigAudit, timeout: float) -> Any:
        return plain(self._node.config.audit(**msgspec.structs.asdict(ask)))

    async def _config_sources(self, ask: ConfigSources, timeout: float) -> Any:
        return plain(self._node.config.sources(ask.path))

    async def _routes(self, _: Nothing, timeout: float) -> Any:
        return [
            {"service": service, "version": version, "share": f"{100 * share:g}%"}
            for service, shares in sorted(self._node.routes.all().items())
            for version, share in sorted(shares.items())
        ]

    async def _route(self, ask: RouteSet, timeout: float) -> Any:
        try:
            await self._node.routes.split(ask.service, ask.shares, timeout=timeout)
        except ValueError as error:
            raise RejectedError(str(error)) from error
        return {}

    async def _explain(self, ask: OfEndpoint, timeout: float) -> Any:
        try:
            found = self._node.router.explain(ask.endpoint)
        except ValueError as error:
            raise RejectedError(str(error)) from error
        return plain(found)

    async def _publish(self, ask: Publish, timeout: float) -> Any:
        return {"subscribers": await self._node.publish(ask.topic, ask.message)}

    async def _event_publish(self, ask: EventPublish, timeout: float) -> Any:
        topic = self._node.event.topic(ask.topic)
        return {"id": await topic.publish(ask.value, key=ask.key, id=ask.id, timeout=timeout)}

    async def _event_groups(self, _: Nothing, timeout: float) -> Any:
        return plain(await self._node.event.groups())

    async def _event_retry(self, ask: EventRetry, timeout: float) -> Any:
        return {"count": await self._node.event.retry(ask.topic, timeout=timeout)}

    async def _event_forget(self, ask: EventForget, timeout: float) -> Any:
        await self._node.event.forget(ask.group, timeout=timeout)
        return {"group": ask.group}

    async def _event_keep(self, ask: EventKeep, timeout: float) -> Any:
        change = msgspec.structs.asdict(ask)
        return msgspec.structs.asdict(await self._node.event.keep(**change, timeout=timeout))

    async def _kv_list(self, _: Nothing, timeout: float) -> Any:
        return await self._node.kv.buckets(timeout=timeout)

    async def _kv_get(self, ask: KvGet, timeout: float) -> Any:
        bucket = self._node.kv.existing_bucket(ask.bucket)
        level: Level = "one" if ask.one else "quorum"
        return value_of(ask, await bucket.read(ask.key, consistency=level, timeout=timeout))

    async def _kv_put(self, ask: KvPut, timeout: float) -> Any:
        version = await self._node.kv.existing_bucket(ask.bucket).put(
            ask.key,
            ask.value,
            ttl=ask.ttl,
            if_version=_condition(ask),
            consistency="one" if ask.one else None,
            timeout=timeout,
        )
        return {"bucket": ask.bucket, "key": ask.key, "version": str(version)}

    async def _kv_incr(self, ask: KvIncr, timeout: float) -> Any:
        bucket = self._node.kv.existing_bucket(ask.bucket, int)
        value = await bucket.incr(ask.key, ask.amount, ttl=ask.ttl, timeout=timeout)
        return {"bucket": ask.bucket, "key": ask.key, "value": value}

    async def _kv_delete(self, ask: KvDelete, timeout: float) -> Any:
        version = await self._node.kv.existing_bucket(ask.bucket).delete(
            ask.key,
            if_version=_condition(ask),
            consistency="one" if ask.one else None,
            timeout=timeout,
        )
        return {"bucket": ask.bucket, "key": ask.key, "version": str(version)}

    async def _db(self, ask: DbShow, timeout: float) -> Any:
        if not ask.database:
            return plain(self._node.db.all())
        tables = await self._node.db.tables(ask.database, timeout=timeout)
        return [{"table": name, "fields": tables[name]} for name in sorted(tables)]

    async def _db_read(self, ask: DbRead, timeout: float) -> Any:
        table = self._node.db.table(ask.table, database=ask.database)
        return plain(await table.read(ask.id, timeout=timeout))

    async def _db_count(self, ask: DbCount, timeout: float) -> Any:
        table = self._node.db.table(ask.table, database=ask.database)
        return {"table": ask.table, "count": await table.count(timeout=timeout, **ask.where)}

    async def _db_put(self, ask: DbPut, timeout: float) -> Any:
        table = self._node.db.table(ask.table, database=ask.database)
        version = await table.put(
            ask.id, ask.value, if_version=ask.if_version, ttl=ask.ttl, timeout=timeout
        )
        return {"id": ask.id, "version": version}

    async def _db_delete(self, ask: DbDelete, timeout: float) -> Any:
        table = self._node.db.table(ask.table, database=ask.database)
        await table.delete(ask.id, if_version=ask.if_version, timeout=timeout)
        return {"id": ask.id}

    async def _db_forget(self, ask: DbForget, timeout: float) -> Any:
        await self._node.db.forget(ask.database, timeout=timeout)
        return {"database": ask.database}

    async def _locks(self, ask: LocksShow, timeout: float) -> Any:
        return [plain(each) for each in self._node.sync.owners() if ask.name in ("", each.name)]

    async def _ring(self, ask: RingShow, timeout: float) -> Any:
        names = {member.node: member.name for member in self._node.members()}
        store = self._node.kv
        lacking = store.statistics().under_replicated
        return _ring(store._ring(), names, under_replicated=lacking, with_slots=ask.slots)

    async def _health(self, ask: HealthShow, timeout: float) -> Any:
        monitor = self._node.monitor
        try:
            found = await monitor.checks(service=ask.service, timeout=timeout / 2)
        except ValueError as error:
            raise RejectedError(str(error)) from error
        services = [each for each in monitor.services() if ask.service in ("", each.service)]
        return {"services": plain(services), **plain(found)}

    async def _logs(self, ask: LogsShow, timeout: float) -> Any:
        query = msgspec.structs.asdict(ask)
        try:
            return plain(await self._node.logs.read(**query, timeout=timeout / 2))
        except ValueError as error:
            raise RejectedError(str(error)) from error

    async def _log_level(self, ask: LogLevel, timeout: float) -> Any:
        try:
            await self._node.logs.set_level(
                ask.logger, ask.level, seconds=ask.seconds, timeout=timeout
            )
        except ValueError as error:
            raise RejectedError(str(error)) from error
        return {"logger": ask.logger, "level": ask.level}

    async def _metrics(self, _: Nothing, timeout: float) -> Any:
        return [
            {"name": each.name, "kind": each.kind, "labels": each.label_names, "help": each.help}
            for each in sorted(self._node.metrics.collect(), key=lambda family: family.name)
        ]

    async def _metrics_cluster(self, ask: MetricsShow, timeout: float) -> Any:
        try:
            found = await self._node.metrics.cluster(ask.name, timeout=timeout / 2, **ask.labels)
        except (TypeError, ValueError) as error:
            raise RejectedError(str(error)) from error
        quantiles = {f"p{percent}": found.quantile(percent / 100) for percent in (50, 90, 99)}
        return {
            "name": found.name,
            "value": found.value,
            **(quantiles if found.distribution.count else {}),
            "missing": found.missing,
        }

    async def _trace(self, ask: TraceShow, timeout: float) -> Any:
        try:
            found = await self._node.trace.read(ask.id, timeout=timeout / 2)
        except ValueError as error:
            raise RejectedError(str(error)) from error
        return plain({"id": found.id, "spans": rows_of(found.spans), "missing": found.missing})

    async def _traces(self, ask: TraceSearch, timeout: float) -> Any:
        query = msgspec.structs.asdict(ask)
        return plain(await self._node.trace.search(**query, timeout=timeout / 2))

    async def _history(self, _: Nothing, timeout: float) -> Any:
        return await self._node.history.read(is_live=True, timeout=min(timeout / 2, 0.8))

    async def _console(self, _: Nothing, timeout: float) -> Any:
        return {"address": self._node._http_address, "token": self._node.http_token}

    async def _ring_gone(self, ask: RingGone, timeout: float) -> Any:
        count = await self._node.kv.declare_gone(ask.node, timeout=timeout)
        return {"node": ask.node, "owners": count}

    # Access.

    async def _account_list(self, _: Nothing, timeout: float) -> Any:
        return [_account(account) for account in self._node.auth.accounts.list()]

    async def _account_create(self, ask: AccountCreate, timeout: float) -> Any:
        secret = await self._node.auth.accounts.create(
            **msgspec.structs.asdict(ask), timeout=timeout
        )
        return {"name": ask.name, "secret": secret if ask.secret is None else None}

    async def _account_update(self, ask: AccountUpdate, timeout: float) -> Any:
        await self._node.auth.accounts.update(**msgspec.structs.asdict(ask), timeout=timeout)
        return {"name": ask.name}

    async def _account_delete(self, ask: OfAccount, timeout: float) -> Any:
        await self._node.auth.accounts.delete(ask.name, timeout=timeout)
        return {"name": ask.name}

    async def _account_recover(self, ask: AccountRecover, timeout: float) -> Any:
        actor.set(Actor(Identity("(cluster secret)", frozenset())))  # For the audit.
        secret = await self._node.auth.accounts.recover(ask.name, ask.proof, timeout=timeout)
        return {"name": ask.name, "secret": secret}

    async def _token_issue(self, ask: TokenIssue, timeout: float) -> Any:
        # The programs of this machine are one client.
        found = await self._node.auth.issue(**msgspec.structs.asdict(ask), address="")
        return {"token": found.access_token, "expires_in": found.expires_in}

    async def _token_show(self, ask: OfToken, timeout: float) -> Any:
        identity = await self._node.auth.verify(ask.token)
        return {
            "account": identity.name,
            "client": identity.client,
            "scopes": sorted(identity.scopes),
            "audience": sorted(identity.audience),
            "expires": identity.expires,
            "metadata": dict(identity.metadata),
        }

    async def _token_revoke(self, ask: OfToken, timeout: float) -> Any:
        await self._node.auth.revoke(ask.token, timeout=timeout)
        return {}

    async def _token_rotate(self, _: Nothing, timeout: float) -> Any:
        await self._node.auth.rotate(timeout=timeout)
        return {}

    async def _cluster_list(self, _: Nothing, timeout: float) -> Any:
        return [msgspec.structs.asdict(machine) for machine in self._node.auth.cluster.machines()]

    async def _cluster_token(self, ask: ClusterToken, timeout: float) -> Any:
        given = msgspec.structs.asdict(ask)
        return {"token": await self._node.auth.cluster.create_join_token(**given, timeout=timeout)}

    async def _cluster_revoke(self, ask: ClusterRevoke, timeout: float) -> Any:
        await self._node.auth.cluster.revoke_member(ask.node, timeout=timeout)
        return {"node": ask.node}

    async def _cluster_secret(self, _: Nothing, timeout: float) -> Any:
        return {"secret": self._node.auth.cluster.secret()}

    async def _cluster_rotate(self, _: Nothing, timeout: float) -> Any:
        await self._node.auth.cluster.rotate_keys(timeout=timeout)
        return {}

    async def _policy_list(self, _: Nothing, timeout: float) -> Any:
        auth = self._node.auth
        return {
            "mode": auth.policy.mode,
            "rules": [msgspec.structs.asdict(r) for r in auth.policy.rules()],
        }

    async def _policy_add(self, ask: PolicyAdd, timeout: float) -> Any:
        auth, given = self._node.auth, msgspec.structs.asdict(ask)
        add = auth.policy.allow if given.pop("allow") else auth.policy.deny
        rule = await add(**given, timeout=timeout)
        return {**msgspec.structs.asdict(rule), "text": str(rule)}

    async def _policy_remove(self, ask: PolicyRemove, timeout: float) -> Any:
        await self._node.auth.policy.remove_rule(ask.number, timeout=timeout)
        return {"number": ask.number}

    async def _policy_mode(self, ask: PolicyMode, timeout: float) -> Any:
        await self._node.auth.policy.set_mode(ask.mode, timeout=timeout)
        return {"mode": ask.mode}

    async def _policy_explain(self, ask: PolicyExplain, timeout: float) -> Any:
        check_resource(ask.resource)
        decision = decide(self._node.auth, ask.resource, ask.account, ask.source, ask.scope)
        return {"allowed": decision.allowed, "why": decision.why}

    async def _policy_refused(self, _: Nothing, timeout: float) -> Any:
        found = await self._node.monitor.refusals(timeout=timeout / 2)
        shown = [each for each in found.refusals if each.enforced or self._is_refused(each)]
        return {"refusals": plain(shown), "missing": found.missing}

    def _is_refused(self, found: Refusal) -> bool:
        """Return whether the present rules would still refuse something."""
        try:
            auth = self._node.auth
            return not decide(auth, found.resource, found.account, found.source).allowed
        except ConflictError:
            return False  # The account was deleted.

    async def _audit(self, ask: AuditShow, timeout: float) -> Any:
        """Return the changes of accounts, rules and config in one list, newest first."""
        records = [r for r in self._node.auth.audit(limit=ask.limit) if r.time >= ask.since]
        for namespace in (DEFAULT, OWN):
            records += self._node.config.audit(
                since=ask.since, limit=ask.limit, namespace=namespace
            )
        records.sort(key=lambda record: record.revision, reverse=True)
        return plain(records[: ask.limit])


def decide(
    auth: Auth, resource: str, account: str, source: str, scope: str | None = None
) -> Decision:
    """Return what the rules decide. A command needs its scope, too."""
    verb = resource.removeprefix(COMMAND)
    if verb != resource and SCOPES.get(verb):
        scopes = auth.accounts.get(account).scopes if account else ()
        scope = command_scope(SCOPES[verb], scopes)
    return auth.policy.explain(resource, account=account, source=source, scope=scope)


def _account(account: Account) -> dict[str, Any]:
    """Return what anyone may see of an account."""
    return {
        "name": account.name,
        "kind": "user" if account.is_user else "service",
        "scopes": account.scopes,
        "disabled": account.is_disabled,
        "redirects": account.redirects,
        "metadata": account.metadata,
    }


def plain(value: Any) -> Any:
    """Return a value as JSON can represent it: keys, bytes (base64) and times become text."""
    try:
        return msgspec.to_builtins(value, str_keys=True)
    except TypeError:  # A key is None, a boolean or a tuple, or there is a MessagePack extension.
        return _plain_parts(value)


def _plain_parts(value: Any) -> Any:
    if isinstance(value, msgspec.Struct):
        value = msgspec.structs.asdict(value)
    if isinstance(value, msgspec.msgpack.Ext):
        value = [value.code, value.data]
    if isinstance(value, Mapping):
        return {_plain_key(key): plain(part) for key, part in value.items()}
    return [plain(part) for part in value]


def _plain_key(key: Any) -> str:
    found = plain(key)
    return found if isinstance(found, str) else msgspec.json.encode(found).decode()


def value_of(ask: OfKey, item: Item[Any] | None) -> dict[str, Any]:
    """Return the value of a key as it is sent."""
    return {
        "bucket": ask.bucket,
        "key": ask.key,
        "value": None if item is None else plain(item.value),
        "version": "0" if item is None else str(item.version),
        "expires": None if item is None else item.expires,
    }


def _condition(ask: KvPut | KvDelete) -> int | None:
    """Return the required version, if any.

    Raises:
        RejectedError: The request also sets `one`, or the number has more than 128 bits.
    """
    if ask.if_version is None:
        return None
    if ask.one:
        raise RejectedError("if_version needs a majority and excludes one; give one of them")
    version = int(ask.if_version)
    if version >= 1 << 128:
        raise RejectedError(
            f"if_version: a version has at most 128 bits, found {version}; use one from kv.get"
        )
    return version


def _ring(
    ring: Ring, names: Mapping[NodeId, str], *, under_replicated: int, with_slots: bool
) -> dict[str, Any]:
    """Return a description of the ring with node names. Cost: O(slots)."""
    boots = {member.owner: member for member in ring.members}
    first = Counter(row[0] for chain in ring.chains for row in chain[:1])

    def name(owner: Owner) -> str:
        return names.get(owner.node, owner.node)

    found: dict[str, Any] = {
        "epoch": ring.number,
        "revision": ring.revision,
        "paused": ring.paused,
        "under_replicated": under_replicated,
        "joint": sum(len(chain) == 2 for chain in ring.chains),
        "members": [
            {
                "name": name(owner),
                "weight": member.weight,
                "zone": member.zone,
                "first": first[owner],
                "copies": len(ring.slots_of(owner)),
                "node": owner.node,
            }
            for owner, member in boots.items()
        ],
        # Nodes that still own slots but are not members of the newest epoch.
        "former": [
            {
                "name": name(owner),
                "copies": len(slots),
                "gone": _proof(ring.gone.get(owner)),
                "node": owner.node,
            }
            for owner, slots in ring.holdings.items()
            if owner not in boots or owner in ring.gone
        ],
    }
    if with_slots:
        found["slots"] = [
            [[name(owner) for owner in row] for row in chain] for chain in ring.chains
        ]
    return found


def _proof(found: object) -> str:
    return found.name.lower() if isinstance(found, Proof) else ""


def _member(member: Member, now: float) -> dict[str, Any]:
    health, is_alive = health_of(member), member.state <= State.SUSPECT
    return {
        "name": member.name,
        "address": str(member.address),
        "state": member.state.name.lower(),
        # None until the node has announced its health.
        "ready": health.phase == "ready" if is_alive and health.since else None,
        "seconds": round(max(0.0, now - member.since), 3),
        "incarnation": member.incarnation,
        "score": member.score,
        "node": member.node,
        "labels": member.labels,
    }


def state_of(path: str, state: ConfigItem) -> dict[str, Any]:
    """Return the state at a path of the config as it is sent."""
    return {"path": path, **msgspec.structs.asdict(state)}
