"""The health rules for instances, workers and consumers that are unfit for work, or get none."""

from collections.abc import Collection, Iterator

from microos.discovery._eligibility import CRITICAL, NO_SHARE
from microos.monitor._evidence.snapshot import ClusterSnapshot
from microos.monitor._findings import Finding, format_names
from microos.sync._messages import LEADERS
from microos.task._records.record import service_of

_CAUSES = {NO_SHARE: "a traffic share of 0", CRITICAL: "a critical health check"}


def check_failing_workers(snapshot: ClusterSnapshot) -> Iterator[Finding]:
    advice = "look for the errors in `microos logs`, then repair or stop these nodes"
    for function, nodes in snapshot.tasks.failing_workers.items():
        problem = f"{function} keeps failing on {format_names(nodes)}, so other workers take over"
        yield Finding("failing_worker", "warning", "task", function, problem, advice)
    for group in snapshot.groups:
        if group.ejected:
            problem = (
                f"consumer group {group.name} keeps failing on {format_names(group.ejected)}, "
                "so other consumers take over"
            )
            yield Finding("failing_worker", "warning", "group", group.name, problem, advice)


def check_splits(snapshot: ClusterSnapshot) -> Iterator[Finding]:
    """Report running versions that a split neither names nor leaves any traffic for.

    A split that outlives its rollout would otherwise go unnoticed during the next one, until the
    last old instance has to serve all calls.
    """
    left_out: dict[str, set[str]] = {}
    for instance, standing in snapshot.standings:
        if standing.rank & NO_SHARE and not standing.group:  # No rule of the split names it.
            left_out.setdefault(instance.service, set()).add(instance.version or "(none)")

    for service, versions in sorted(left_out.items()):
        yield Finding(
            "left_out_of_split",
            "warning",
            kind="service",
            subject=service,
            problem=(
                f"the traffic split of {service} leaves no share for running instances of version "
                f"{format_names(sorted(versions))}"
            ),
            advice=(
                "if they have been replaced, stop them or give them an explicit 0%; once a rollout "
                f"is over, remove its split with `microos route {service} --clear`"
            ),
        )


def check_last_resort(snapshot: ClusterSnapshot) -> Iterator[Finding]:
    """Report work that runs on unfit instances, because no better one declares it.

    An instance is unfit if its rank is above 0. Each bit of the rank is one of the `_CAUSES`.
    """
    unfit: dict[str, dict[str, int]] = {}  # The ranks above 0, by service and node name.
    for instance, standing in snapshot.standings:
        if standing.rank and not instance.is_registered:
            unfit.setdefault(instance.service, {})[instance.name] = standing.rank
    for function, workers in snapshot.tasks.unfit_workers.items():
        if (service := service_of(function)) in unfit:  # A task runner is no instance itself.
            unfit[service] = workers | unfit[service]

    for service, ranks in sorted(unfit.items()):
        work_on_unfit = {
            work: nodes
            for work, nodes in _work_of(service, snapshot)
            if nodes and ranks.keys() >= set(nodes)
        }
        if not work_on_unfit:
            continue
        names = sorted({node for nodes in work_on_unfit.values() for node in nodes})
        causes = [text for bit, text in _CAUSES.items() if any(ranks[n] & bit for n in names)]
        yield Finding(
            "no_better_instance",
            "warning",
            kind="service",
            subject=service,
            problem=(
                f"service {service} still gets work on {format_names(names)} despite "
                f"{' or '.join(causes)}, because no better instance can take over "
                f"{format_names(work_on_unfit)}"
            ),
            advice=(
                "start a healthy instance that has a share of the traffic and declares this work, "
                "or stop these instances to stop the work; a `def` leader task only moves once it "
                "returns or calls `lease.check()`"
            ),
        )


def _work_of(service: str, snapshot: ClusterSnapshot) -> Iterator[tuple[str, Collection[str]]]:
    """Yield each piece of a service's work, with the names of the nodes that it may go to."""
    for function, workers in snapshot.tasks.workers.items():
        if service_of(function) == service:
            yield f"tasks such as {function}", workers
    for group in snapshot.groups:
        if group.service == service:
            yield f"consumer group {group.name}", group.consumers
    for lock in snapshot.locks:
        if lock.owner.namespace == LEADERS and service_of(lock.owner.name) == service:
            yield f"the leadership of {lock.owner.name}", [lock.owner.node]

    subscribers: dict[str, list[str]] = {}
    for instance, _ in snapshot.standings:
        for subscription in instance.subscriptions:
            if instance.service == service and subscription.group:
                subscribers.setdefault(subscription.group, []).append(instance.name)
    for name, nodes in subscribers.items():
        yield f"the messages of group {name}", nodes
