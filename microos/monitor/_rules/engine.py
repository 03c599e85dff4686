"""The health rules for external engines, and for the data that the cluster expects in them."""

from collections.abc import Iterator
from typing import NamedTuple

from microos._base.addresses.urls import engine_kind
from microos.monitor._evidence.snapshot import ClusterSnapshot, NodeSnapshot
from microos.monitor._findings import Finding, format_names


class _EngineFailure(NamedTuple):
    """One node's report that it can't use an engine. Reports are ordered by their age."""

    age: float
    node: str
    problem: str


def _check_engines(snapshot: ClusterSnapshot) -> Iterator[Finding]:
    """Report each failing engine once, with the problem of the node that noticed it first."""
    failures_by_engine: dict[tuple[str, str], list[_EngineFailure]] = {}
    for node in snapshot.nodes:
        for setting, url, problem, age in node.symptoms.engines:
            if problem:
                failure = _EngineFailure(age, node.name, problem)
                failures_by_engine.setdefault((setting, url), []).append(failure)

    for (setting, url), failures in failures_by_engine.items():
        oldest = max(failures)
        names = format_names(sorted({failure.node for failure in failures}))
        yield Finding(
            "engine_down",
            "critical",
            kind="cluster",
            subject=setting,
            problem=f"{names} cannot use {url} (`{setting}`): {oldest.problem}",
            advice=(
                "check that server, the network path to it and the credentials; nodes reconnect "
                "automatically"
            ),
            since=snapshot.time - oldest.age,
        )


def _check_backends(snapshot: ClusterSnapshot) -> Iterator[Finding]:
    """Report nodes that store data in different kinds of engine, and so miss each other's writes.

    Addresses and TLS aren't compared, because one server can have many listeners.
    """
    users: dict[str, list[str]] = {}
    for node in snapshot.nodes:
        if node.usage is not None:
            users.setdefault(_describe_backends(node), []).append(node.name)
    if len(users) > 1:
        choices = [f"{choice} on {format_names(names)}" for choice, names in users.items()]
        yield Finding(
            "backend_mismatch",
            "critical",
            kind="cluster",
            subject="",
            problem="nodes may not see each other's data, because " + ", but ".join(choices),
            advice="give every member and client the same backend settings",
        )


def _describe_backends(node: NodeSnapshot) -> str:
    """Return a description that is the same for all nodes with equivalent backend settings."""
    choices = {
        f"`{setting}` is {engine_kind(url)}"
        for setting, url, *_ in node.symptoms.engines
        if setting.startswith(("event.", "kv."))
    }
    # Exempting buckets only makes a difference if the others are stored in an engine.
    if any(choice.startswith("`kv.") for choice in sorted(choices)):
        for pattern in node.symptoms.embedded_buckets:
            choices.add(f"`kv.backends[{pattern!r}]` is cluster")
    return " and ".join(sorted(choices)) or "no backend is set"


def _check_outboxes(snapshot: ClusterSnapshot) -> Iterator[Finding]:
    """Report each table once, although every node that has opened it says the same."""
    problems = {
        each[0]: each for node in snapshot.nodes for each in node.symptoms.unrelayed_outboxes
    }
    for table, reason, advice in problems.values():
        yield Finding(
            "outbox_not_relayed",
            "critical",
            kind="cluster",
            subject=table,
            problem=f"this cluster doesn't relay the outbox {table}: {reason}",
            advice=advice,
        )


def _check_unmoved_buckets(snapshot: ClusterSnapshot) -> Iterator[Finding]:
    for name in snapshot.unmoved_buckets:
        yield Finding(
            "unmoved_bucket",
            "critical",
            kind="cluster",
            subject=name,
            problem=(
                f"the bucket {name} has keys in the cluster that applications can't see, "
                "because the settings assign it to an external engine"
            ),
            advice=(
                f"run `microos kv move {name} engine`, with `--discard` if those keys are older "
                "than the engine's; if the bucket belongs in the cluster, change `kv.backend` or "
                "`kv.backends` instead"
            ),
        )


def _check_lost_buckets(snapshot: ClusterSnapshot) -> Iterator[Finding]:
    for name in snapshot.lost_buckets:
        yield Finding(
            "lost_bucket",
            "critical",
            kind="cluster",
            subject=name,
            problem=(
                f"every operation on the durable bucket {name} fails, because its engine doesn't "
                "have the data that the cluster has recorded"
            ),
            advice=(
                "correct `kv.backend` or `kv.backends`, or restore the server's data; to go on "
                f"with only the keys that it has, run `microos kv move {name} engine --discard`"
            ),
        )


def _check_lost_tables(snapshot: ClusterSnapshot) -> Iterator[Finding]:
    lost = {each for node in snapshot.nodes for each in node.symptoms.lost_tables}
    for database, table in sorted(lost):
        yield Finding(
            "lost_table",
            "critical",
            kind="cluster",
            subject=f"{database}.{table}",
            problem=(
                f"every operation on the table {table} of the database {database} fails, because "
                "it has been dropped, or created again without its records"
            ),
            advice=(
                "restore it from a dump; to go on without those records, run "
                f"`microos db deregister {database} --table {table}`"
            ),
        )


ENGINE_RULES = (
    _check_engines,
    _check_backends,
    _check_unmoved_buckets,
    _check_lost_buckets,
    _check_lost_tables,
    _check_outboxes,
)
