"""Finds the changes between two contracts of a service, and whom they break.

While both versions are in use, every value can travel in two directions:

    arguments    old caller   ─▶ new instance       new caller   ─▶ old instance
    results      new instance ─▶ old caller         old instance ─▶ new caller

Deploying the provider is enough to cause the left column, so a mismatch there is breaking. The
right column also takes a caller that uses the change, so a mismatch there normally gets a note
about the order of deployment. `docs/reference/contracts.md` lists the rules.
"""

import math
from collections.abc import Iterable, Iterator
from typing import Any, Literal, NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from microos._base.values.schemas import Schema
from microos._contracts.alternatives import ComparisonBudget, SchemaDefinitions
from microos._contracts.document import (
    SCHEMA_KEYS,
    DescribedEndpoint,
    DescribedFunction,
    DescribedParameter,
    DescribedSubscription,
    DescribedTask,
    ServiceContract,
)
from microos._contracts.subschema import MismatchKind, SchemaComparison, SchemaMismatch
from microos.event._topic import matches_any
from microos.settings import RpcSettings

Verdict = Literal["breaking", "unknown", "compatible", "accepted"]
VERDICTS: tuple[Verdict, ...] = ("breaking", "unknown", "compatible")

Parties = tuple[str, ...]
CALLERS: Parties = ("old callers",)
INSTANCES: Parties = ("old instances",)
WAITING: Parties = ("waiting tasks",)


class ContractChange(Struct, frozen=True):
    """One difference between two contracts."""

    subject: str
    """An endpoint or a task, such as `payment.charge`, or an event, subscription or error."""
    location: str
    """A parameter, a field or an option, such as `order.lines[].price`. It may be empty."""
    change: str
    verdict: Verdict
    affects: Parties = ()
    """Whom the change breaks or, if it is compatible, who lacks it."""
    note: str = ""


class _Flow(NamedTuple):
    """One direction in which values travel between the two versions."""

    writer: Literal["old", "new"]
    is_output: bool
    affects: Parties
    harmless: frozenset[MismatchKind]
    """The mismatches that aren't worth reporting."""
    note: str = ""
    is_opt_in: bool = False
    """Whether a mismatch only arises once a caller uses the change."""


def _without_http(flow: _Flow) -> _Flow:
    return flow._replace(harmless=flow.harmless | {"masked", "encoding"})


# Endpoints.
_OLD_ARGUMENTS = _Flow(
    writer="old", is_output=False, affects=CALLERS, harmless=frozenset({"defaulted", "masked"})
)
_NEW_ARGUMENTS = _Flow(
    writer="new",
    is_output=False,
    affects=INSTANCES,
    harmless=frozenset({"defaulted", "default", "masked"}),
    note="old instances reject it, so deploy the provider before callers use it",
    is_opt_in=True,
)
_NEW_RESULTS = _Flow(writer="new", is_output=True, affects=CALLERS, harmless=frozenset({"ignored"}))
_OLD_RESULTS = _Flow(
    writer="old",
    is_output=True,
    affects=INSTANCES,
    harmless=frozenset({"ignored", "default", "masked"}),
    note="old instances still send the old form, so deploy the provider before updating callers",
    is_opt_in=True,
)
_RENDERED_RESULTS = _NEW_RESULTS._replace(note="this applies to HTTP callers")

# Tasks and events.
_NEW_OUTPUTS = _without_http(_NEW_RESULTS)
_OLD_OUTPUTS = _without_http(_OLD_RESULTS)
_OLD_INPUTS = _without_http(_OLD_ARGUMENTS)
_NEW_INPUTS = _without_http(_NEW_ARGUMENTS)
_WAITING_ARGUMENTS = _OLD_INPUTS._replace(affects=CALLERS + WAITING)
_NEW_TASKS = _NEW_INPUTS._replace(
    note="old instances leave a task that uses it to new ones, so it fails after a rollback"
)
_STORED_RESULTS = _Flow(
    writer="old",
    is_output=True,
    affects=INSTANCES + WAITING,
    harmless=_OLD_OUTPUTS.harmless | {"defaulted"},
    note="new code cannot read the results that old instances have stored",
)
_STORED_EVENTS = _STORED_RESULTS._replace(
    note="an updated subscriber cannot read the events that old instances have published"
)

_CONSEQUENCES: dict[MismatchKind, str] = {
    "ambiguous": "the existing values would arrive as strings",
    "missing": "the receiver requires it",
    "forbidden": "the receiver forbids unknown fields, and Python sends even a field's default",
    "ignored": "its value would be dropped silently",
    "defaulted": "the receiver would silently use its default",
    "masked": "HTTP callers get asterisks",
    "encoding": "only HTTP callers notice, because msgspec and pydantic write bytes differently",
}
_IGNORED_NOTE = "old instances ignore it, so deploy the provider before callers rely on it"
_DECLINED_NOTE = "old instances leave a task that has it to new ones, or else ignore it"
_LACKING_NOTE = "old instances lack it, so deploy the provider before callers use it"

# The keywords that `call` and `enqueue` take for themselves.
_CALL_OPTIONS = ("timeout", "key", "node", "version", "labels", "cluster", "fallback")
_ENQUEUE_OPTIONS = ("id", "delay", "at", "priority", "expires", "after", "replace", "timeout")

_Changes = Iterator[ContractChange]


def find_changes(old: ServiceContract, new: ServiceContract) -> list[ContractChange]:
    """Return the changes from one valid contract to another, with the breaking ones first.

    Raises:
        SettingsError: If the contracts are too complex to compare.
    """
    pair = _ContractPair(old, new, ComparisonBudget(old.service))
    changes = [*pair.functions(), *pair.errors(), *pair.events(), *pair.subscriptions()]
    if old.service != new.service:
        renamed = f"was renamed to {new.service}"
        affects = CALLERS + WAITING if old.tasks else CALLERS
        changes.append(ContractChange(old.service, "", renamed, "breaking", affects))
    return _merge(changes)


def _merge(changes: Iterable[ContractChange]) -> list[ContractChange]:
    """Combine what several flows say about the same change. The worst verdict counts."""
    merged: dict[tuple[str, str, str], ContractChange] = {}
    for change in sorted(changes, key=lambda each: (VERDICTS.index(each.verdict), each.subject)):
        key = change.subject, change.location, change.change
        worst = merged.setdefault(key, change)
        if change.note not in (_IGNORED_NOTE, _DECLINED_NOTE):  # Those instances keep working.
            merged[key] = replace(worst, affects=tuple(sorted({*worst.affects, *change.affects})))
    return list(merged.values())


class _ContractPair:
    """Yields the changes between two contracts. `budget` limits the work that they can cause."""

    def __init__(
        self, old: ServiceContract, new: ServiceContract, budget: ComparisonBudget
    ) -> None:
        self._budget = budget
        self._old = old
        self._new = new
        self._old_definitions = SchemaDefinitions(old.definitions, budget)
        self._new_definitions = SchemaDefinitions(new.definitions, budget)

    def _comparison(self, flow: _Flow) -> SchemaComparison:
        """Return a comparison of schemas for one direction in which values travel."""
        writer, reader = self._old_definitions, self._new_definitions
        if flow.writer == "new":
            writer, reader = reader, writer
        tolerated = flow.harmless
        if flow.is_opt_in:  # These are still reported, but mustn't rule out a union's member.
            tolerated |= {"ignored", "defaulted"}
        return SchemaComparison(writer, reader, tolerated, sends_defaults=flow.is_output)

    def _values(self, subject: str, root: str, old: Schema, new: Schema, *flows: _Flow) -> _Changes:
        for flow in flows:
            sent, accepted = (old, new) if flow.writer == "old" else (new, old)
            for mismatch in self._comparison(flow).mismatches(sent, accepted):
                if mismatch.kind not in flow.harmless:
                    yield _judge(subject, root, mismatch, flow)

    # Endpoints and tasks.

    def functions(self) -> _Changes:
        old_functions = dict(self._old.functions())
        new_functions = dict(self._new.functions())
        for name in old_functions | new_functions:
            subject = f"{self._old.service}.{name}"
            old, new = old_functions.get(name), new_functions.get(name)
            senders = CALLERS + WAITING if name in self._old.tasks else CALLERS
            if old is None:
                yield ContractChange(
                    subject, "", "was added", "compatible", INSTANCES, _LACKING_NOTE
                )
            elif new is None:
                yield ContractChange(subject, "", "was removed", "breaking", senders)
            elif _kind(old) != _kind(new):
                change = f"changed from {_kind(old)} to {_kind(new)}"
                yield ContractChange(subject, "", change, "breaking", senders + INSTANCES)
            else:
                yield from self._parameters(subject, old, new)
                yield from self._results(subject, old, new)
                yield from self._raises(subject, old, new)
                yield from _options(subject, old, new, senders)

    def _parameters(self, subject: str, old: DescribedFunction, new: DescribedFunction) -> _Changes:
        is_task = isinstance(old, DescribedTask)
        from_old = _WAITING_ARGUMENTS if is_task else _OLD_ARGUMENTS
        from_new = _NEW_TASKS if is_task else _NEW_ARGUMENTS
        before = {each.name: each for each in old.parameters()}
        after = {each.name: each for each in new.parameters()}
        options = _ENQUEUE_OPTIONS if is_task else _CALL_OPTIONS
        yield from _signature(subject, before, after, from_old, from_new, options)

        for name in filter(after.__contains__, before):
            schemas = before[name].schema, after[name].schema
            yield from self._values(subject, name, *schemas, from_old, from_new)
            if not before[name].is_required and not after[name].is_required:
                for mismatch in self._comparison(from_old).compare_defaults("", *schemas):
                    yield _judge(subject, name, mismatch, from_old)
        if old.takes is not None and new.takes is not None:
            root = f"{new.takes.get('title', 'stream')}[]"
            yield from self._values(subject, root, old.takes, new.takes, from_old, from_new)

    def _results(self, subject: str, old: DescribedFunction, new: DescribedFunction) -> _Changes:
        """Compare two versions of a result. HTTP callers get it rendered, and a task stores it."""
        root = "result" if old.yields is None else "result[]"
        results = old.result, new.result
        if isinstance(old, DescribedEndpoint) and isinstance(new, DescribedEndpoint):
            yield from self._values(subject, root, *results, _NEW_RESULTS, _OLD_RESULTS)
            if old.rendered is not None or new.rendered is not None:
                rendered = _rendered(old), _rendered(new)
                yield from self._values(subject, root, *rendered, _RENDERED_RESULTS)
        else:
            # A task's result goes to old callers, and an old one to new code, stored or directly.
            flows = _NEW_OUTPUTS, _STORED_RESULTS, _OLD_OUTPUTS
            yield from self._values(subject, root, *results, *flows)

    # Errors.

    def _raises(self, subject: str, old: DescribedFunction, new: DescribedFunction) -> _Changes:
        # An `except` clause also matches the subclasses that have replaced an error.
        for name in sorted(set(old.raises) - _lineage(self._new, new.raises, self._budget)):
            note = "an `except` clause for it would silently stop matching"
            yield ContractChange(subject, "", f"no longer raises {name}", "breaking", CALLERS, note)
        for name in sorted(set(new.raises) - set(old.raises)):
            note = "old callers get it as one of its base classes"
            yield ContractChange(subject, "", f"now raises {name}", "compatible", (), note)

    def errors(self) -> _Changes:
        """Compare the errors that both contracts have. Others show up in `raises` or as bases."""
        for name in filter(self._new.errors.__contains__, self._old.errors):
            subject = f"error {name}"
            old, new = self._old.errors[name], self._new.errors[name]
            before = _lineage(self._old, [name], self._budget)
            after = _lineage(self._new, [name], self._budget)
            for base in sorted(before - after):
                change = f"no longer derives from {base}"
                yield ContractChange(subject, "", change, "breaking", CALLERS)
            for base in sorted(after - before):
                change = f"now derives from {base}"
                if base in self._new.errors:
                    yield ContractChange(subject, "", change, "compatible")  # It isn't built in.
                else:
                    note = "the built-in class determines retries and the HTTP status"
                    yield ContractChange(subject, "", change, "breaking", CALLERS, note)
            if old.reason != new.reason:
                change = f"changed from {old.reason!r} to {new.reason!r}"
                yield ContractChange(subject, "reason", change, "breaking", CALLERS)
            if old.http_status != new.http_status:  # Each web application uses its own copy.
                change = f"changed from {old.http_status} to {new.http_status}"
                yield ContractChange(subject, "http_status", change, "compatible")
            yield from self._values(subject, "", old.fields, new.fields, _NEW_RESULTS, _OLD_RESULTS)

    # Events.

    def events(self) -> _Changes:
        for topic in self._old.events | self._new.events:
            subject = f"event {topic}"
            old, new = self._old.events.get(topic), self._new.events.get(topic)
            if new is None:
                yield ContractChange(subject, "", "was removed", "breaking", CALLERS)
                continue
            if old is None:
                yield ContractChange(subject, "", "was added", "compatible")
            else:
                values = old.value, new.value
                flows = _NEW_OUTPUTS, _STORED_EVENTS, _OLD_OUTPUTS
                yield from self._values(subject, "value", *values, *flows)
            yield from self._own_subscribers(subject, topic)

    def _own_subscribers(self, subject: str, topic: str) -> _Changes:
        """Check that the old instances can read what the new ones publish."""
        # A subscriber declares its own type, which may have other defaults and optional fields.
        harmless: frozenset[MismatchKind] = _NEW_OUTPUTS.harmless | {"defaulted", "default"}
        flow = _NEW_OUTPUTS._replace(affects=INSTANCES, harmless=harmless)
        old_with_old = _ContractPair(self._old, self._old, self._budget)
        for subscription in self._old.subscriptions.values():
            self._budget.spend(1 + len(subscription.topics))
            if not matches_any(subscription.topics, topic):
                continue
            reader = subject, "value", subscription.value
            existing: set[ContractChange] = set()  # What didn't fit before is not a change.
            if topic in self._old.events:
                existing.update(old_with_old._values(*reader, self._old.events[topic].value, flow))
            for change in self._values(*reader, self._new.events[topic].value, flow):
                if change not in existing:
                    yield change

    def subscriptions(self) -> _Changes:
        added = {
            name: each
            for name, each in self._new.subscriptions.items()
            if name not in self._old.subscriptions
        }
        for name, old in self._old.subscriptions.items():
            subject = f"subscription {self._old.service}.{name}"
            flow = _WAITING_ARGUMENTS if old.durable else _OLD_INPUTS
            self._budget.spend(len(added))
            new = self._new.subscriptions.get(name) or _take_renamed(old, added)
            if new is None:
                yield ContractChange(subject, "", "was removed", "breaking", flow.affects)
                continue
            self._budget.spend(len(old.topics) * len(new.topics))
            yield from _delivery(subject, old, new, flow.affects)
            yield from self._values(subject, "value", old.value, new.value, flow, _NEW_INPUTS)
        for name in added:
            subject = f"subscription {self._old.service}.{name}"
            yield ContractChange(subject, "", "was added", "compatible")


def _judge(subject: str, root: str, mismatch: SchemaMismatch, flow: _Flow) -> ContractChange:
    """Decide whether a mismatch is breaking for the values that travel in one direction."""
    verdict: Verdict
    # A mismatch is compatible if it only arises once a caller opts in by using the change. But a
    # model always sends its declared fields, unlike extra ones (`*`), so a forbidden one breaks.
    is_unavoidable = mismatch.kind == "forbidden" and not mismatch.path.endswith("*")
    if flow.is_opt_in and not is_unavoidable:
        verdict = "compatible"
        note = flow.note
        if mismatch.kind == "ignored":
            note = _DECLINED_NOTE if flow is _NEW_TASKS else _IGNORED_NOTE
    elif mismatch.kind == "unknown":
        verdict = "unknown"
        note = "this cannot be judged automatically, so check it yourself"
    else:
        verdict = "breaking"
        note = _CONSEQUENCES.get(mismatch.kind, "")
        if flow.note and not flow.is_opt_in:
            note = flow.note
    location = (root + mismatch.path).removeprefix(".")
    change = _in_words(mismatch, is_writer_old=flow.writer == "old")
    return ContractChange(subject, location, change, verdict, flow.affects, note)


def _in_words(mismatch: SchemaMismatch, *, is_writer_old: bool) -> str:
    """Say what happened from the old version to the new, in the same words for both directions."""
    match mismatch.kind:
        case "missing" | "defaulted":
            return "was added" if is_writer_old else "was removed"
        case "forbidden" | "ignored":
            return "was removed" if is_writer_old else "was added"
        case "omitted":
            return "is now required" if is_writer_old else "is now optional"
        case "masked":
            return "is now a secret"

    # Each of these describes what only that side has, so it may be empty.
    before, after = mismatch.sent, mismatch.accepted
    if not is_writer_old:
        before, after = after, before
    if before == after:
        return "has changed"
    if before and after:
        return f"changed from {before} to {after}"
    return f"can no longer be {before}" if before else f"can now be {after}"


def _kind(function: DescribedFunction) -> str:
    if isinstance(function, DescribedTask):
        return "a task"
    streams = {"takes": function.takes, "returns": function.yields}
    verbs = " and ".join(verb for verb, items in streams.items() if items is not None)
    return f"an endpoint that {verbs} a stream" if verbs else "a plain endpoint"


def _rendered(endpoint: DescribedEndpoint) -> Schema:
    return endpoint.result if endpoint.rendered is None else endpoint.rendered


def _signature(
    subject: str,
    old: dict[str, DescribedParameter],
    new: dict[str, DescribedParameter],
    from_old: _Flow,
    from_new: _Flow,
    options: tuple[str, ...],
) -> _Changes:
    """Compare the names and the order of parameters, since a caller may go by either one."""

    def breaking(name: str, change: str, note: str = "", also: Parties = ()) -> ContractChange:
        return ContractChange(subject, name, change, "breaking", from_old.affects + also, note)

    def additive(name: str, change: str) -> ContractChange:
        return ContractChange(subject, name, change, "compatible", INSTANCES, from_new.note)

    old_positions, new_positions = _positions(old), _positions(new)
    renamed = {
        before: after
        for before, after in zip(old_positions, new_positions, strict=False)
        if before not in new and after not in old
    }
    by_position = "stubs without a signature and JSON arrays pass it by position"
    for name, parameter in old.items():
        if name in renamed:
            by_name = "keyword arguments and HTTP callers pass it by name"
            yield breaking(name, f"was renamed to {renamed[name]}", by_name, INSTANCES)
            continue
        if name not in new:
            yield breaking(name, "was removed", also=INSTANCES if parameter.is_required else ())
            continue

        before, after = old_positions.get(name), new_positions.get(name)
        if before and not after:
            yield breaking(name, "is now keyword-only", by_position)
        elif after and not before:
            yield additive(name, "can now be passed by position")
        elif before != after:
            yield breaking(name, f"moved from position {before} to {after}", by_position, INSTANCES)

        if new[name].is_required and not parameter.is_required:
            yield breaking(name, "is now required")
        elif parameter.is_required and not new[name].is_required:
            yield additive(name, "is now optional")

    for name in sorted(new.keys() - {*old, *renamed.values()}):
        if new[name].is_required:
            yield breaking(name, "was added without a default", also=INSTANCES)
        elif name in options:
            note = "callers that pass that option without `with_options` would be rejected"
            yield breaking(name, "was added with the name of an option", note)
        else:
            yield additive(name, "was added")


def _positions(parameters: dict[str, DescribedParameter]) -> dict[str, int]:
    positional = [name for name, each in parameters.items() if not each.is_keyword_only]
    return {name: position for position, name in enumerate(positional, 1)}


_OPTIONS = [
    name
    for name in dict.fromkeys(DescribedEndpoint.__struct_fields__ + DescribedTask.__struct_fields__)
    if name not in (*SCHEMA_KEYS, "description", "raises")
]


def _options(
    subject: str, old: DescribedFunction, new: DescribedFunction, senders: Parties
) -> _Changes:
    """Yield a change for each option that differs. A harmful one breaks the `senders`."""
    for option in _OPTIONS:
        before, after = getattr(old, option, None), getattr(new, option, None)
        if before == after:
            continue
        location = f"option {option}"
        change = f"changed from {before!r} to {after!r}"
        if harm := _harm_of_option(option, old, new):
            yield ContractChange(subject, location, change, "breaking", senders, harm)
        else:
            yield ContractChange(subject, location, change, "compatible")


def _harm_of_option(option: str, old: Any, new: Any) -> str:
    """Return why the change of an option is breaking, or an empty string if it isn't."""
    match option:
        case "timeout" if _timeout(new) < _timeout(old):
            return "work that used to finish in time may now be cancelled"
        case "idempotent" if old.idempotent:
            return "callers may still repeat the call, or count on its being retried"
        case "scope" if new.scope is not None:
            return "callers without that scope are denied"
        case "public" if old.public:
            return "unauthenticated callers are denied"
        case "at_most_once":
            return "a task may now run twice" if old.at_most_once else "a task is no longer retried"
    # A task's rate only delays it.
    if isinstance(new, DescribedEndpoint) and _tightens_limit(option, old, new):
        return "calls that used to be admitted may now be rejected"
    return ""


def _tightens_limit(option: str, old: DescribedEndpoint, new: DescribedEndpoint) -> bool:
    """Return whether a rate limit may reject more calls, given that `option` has changed."""
    if new.rate is None:
        return False
    if old.rate is None:
        return option == "rate"
    is_tighter = {
        "rate": new.rate < old.rate,
        "burst": (new.burst or 1) < (old.burst or 1),
        "shared": new.shared,  # The rate now covers all instances together.
        "wait": old.wait,  # Excess calls used to be delayed.
        "rate_key": old.rate_key is not None,  # Calls with separate limits may now share one.
    }
    return is_tighter.get(option, False)


def _timeout(function: DescribedFunction) -> float:
    if function.timeout is not None:
        return float(function.timeout)
    has_stream = function.takes is not None or function.yields is not None
    return math.inf if has_stream else RpcSettings().timeout


def _lineage(
    contract: ServiceContract, errors: Iterable[str], budget: ComparisonBudget
) -> set[str]:
    """Return the names of some errors and of their bases, up to the first built-in ones."""
    names: set[str] = set()
    pending = list(errors)
    while pending:
        budget.spend(1)
        name = pending.pop()
        if name not in names and name in contract.errors:
            pending += contract.errors[name].bases
        names.add(name)
    return names


def _take_renamed(
    old: DescribedSubscription, added: dict[str, DescribedSubscription]
) -> DescribedSubscription | None:
    """Remove and return the handler that takes the place of `old`. Publishers don't see names."""
    for name, new in added.items():
        if new.group == old.group and not set(new.topics).isdisjoint(old.topics):
            return added.pop(name)
    return None


def _delivery(
    subject: str, old: DescribedSubscription, new: DescribedSubscription, senders: Parties
) -> _Changes:
    """Compare what decides which messages a subscription gets: topics, durability and group."""
    for topic in sorted(set(old.topics) - set(new.topics)):
        # A removed `**` always counts, because `matches_any` would think that `*` covers it.
        if "**" in topic or not matches_any(new.topics, topic):
            yield ContractChange(subject, "", f"no longer lists {topic}", "breaking", senders)
    for topic in sorted(set(new.topics) - set(old.topics)):
        yield ContractChange(subject, "", f"now lists {topic}", "compatible")
    if old.durable != new.durable:
        change = f"changed from {old.durable} to {new.durable}"
        note = (
            "events may be missed" if old.durable else "it no longer gets `node.publish` messages"
        )
        yield ContractChange(subject, "option durable", change, "breaking", senders, note)
    if old.group != new.group:
        change = f"changed from {old.group!r} to {new.group!r}"
        affects = INSTANCES + WAITING if old.durable else INSTANCES
        note = "the groups don't know what the other one has handled"
        yield ContractChange(subject, "option group", change, "breaking", affects, note)
