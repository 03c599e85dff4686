"""Compares what the customers and the handlers were told with what the shop has stored."""

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from tests.support.pairs import shop
from tests.support.pairs.books import Books, DeclaredLoss, Loss, Request
from tests.support.pairs.journal import Entry
from tests.support.pairs.records import (
    RECORD_BY_ENDPOINT,
    RECORDS,
    RECORDS_OF_A_DELIVERY,
    Records,
)


class Problem(NamedTuple):
    site: str
    symptom: str
    """The kind of problem, such as `missing mails`, by which a known defect is recognized."""
    details: str

    def __str__(self) -> str:
        return f"{self.site}: {self.symptom}: {self.details}"


def balance(
    site: str,
    books: Books,
    journal: Sequence[Entry],
    records: Records,
    providers: Sequence[tuple[Books, Records]],
) -> Iterator[Problem]:
    """Yield what is missing from a site's records, or shouldn't be there.

    Args:
        providers: The books and the records of each site whose events this one imports.
    """
    expected: defaultdict[str, dict[str, list[DeclaredLoss]]] = defaultdict(dict)
    """The IDs that belong in each record, each with the losses that would excuse its absence."""

    acknowledged = {(each.record, each.id) for each in journal if each.step == "done"}
    for request in books.requests:
        record = RECORD_BY_ENDPOINT.get(request.endpoint)
        if record is None or request.outcome == "refused":
            continue
        # A request with an uncertain outcome happens either completely or not at all, unless its
        # handler was told which.
        is_done = request.outcome == "done" or (record, request.id) in acknowledged
        if is_done or request.id in records[record]:
            for name in _effects(request, records):
                expected[name][request.id] = _excuses(books, request, name)

    # Importing starts again from where the backup was, so this site's restores excuse no copy.
    for their_books, their_records in providers:
        for request in their_books.requests:
            if request.id in their_records["orders"] and shop.is_deliverable(request.id):
                expected["copies"][request.id] = [
                    *_excuses(their_books, request, "mails"),
                    *books.excuses(request, Loss.UNREAD_IMPORTS),
                ]

    # A restore can separate a charge from its refund, if the backup has neither.
    unrefunded = {id for id, excuses in expected["refunds"].items() if excuses}

    for name in RECORDS:
        found = Counter(records[name])
        absent = {id: excuses for id, excuses in expected[name].items() if id not in found}
        differences = {
            "missing": {id for id, excuses in absent.items() if not excuses},
            "unreported loss of": {
                id
                for id, excuses in absent.items()
                if excuses and all(map(books.is_unreported, excuses))
            },
            "stray": set(found)
            - set(expected[name])
            - (unrefunded if name == "payments" else set()),
            "repeated": {id for id, times in found.items() if times > 1},
        }
        for difference, ids in differences.items():
            if ids:
                yield Problem(site, f"{difference} {name}", examples(sorted(ids)))

    for name, errors in _refused_in_vain(journal, records).items():
        yield Problem(site, f"a refused write to {name} took effect", examples(errors))


def _effects(request: Request, records: Records) -> list[str]:
    """Return the records that hold a request's ID once all of its work is done."""
    effects = [RECORD_BY_ENDPOINT[request.endpoint]]
    if request.endpoint == "orders.place":
        effects += RECORDS_OF_A_DELIVERY if shop.is_deliverable(request.id) else ["refunds"]
    if request.id in records["insured orders"]:
        effects.append("insurances")
    return effects


def _excuses(books: Books, request: Request, record: str) -> list[DeclaredLoss]:
    """Return the declared losses that can have destroyed a request's entry in a record."""
    if record == "orders":  # No circumstance destroys the database.
        return []
    if record == "notes":
        return books.excuses(request, Loss.IN_MEMORY_KEYS, Loss.CACHED_KEYS, Loss.WHOLE_CLUSTER)
    return books.excuses(request, Loss.CHANGES_SINCE_BACKUP, record=record)


def _refused_in_vain(journal: Sequence[Entry], records: Records) -> Mapping[str, Sequence[str]]:
    """Return the IDs and errors of the writes that took effect though they were refused.

    A successful retry would hide that from the records, so the rule is checked at every entry: once
    an effect has been seen, some attempt that has begun must not have been refused.
    """
    unrefused: Counter[tuple[str, str]] = Counter()
    last_errors: dict[tuple[str, str], str] = {}
    seen: set[tuple[str, str]] = set()
    wrong: defaultdict[str, list[str]] = defaultdict(list)

    final_sightings = [Entry(name, id, "seen") for name in RECORDS for id in records[name]]
    for entry in (*journal, *final_sightings):
        write = (entry.record, entry.id)
        if entry.step == "begun":
            unrefused[write] += 1
        elif entry.step == "refused":
            unrefused[write] -= 1
            last_errors[write] = entry.error
        elif entry.step == "seen":
            seen.add(write)
        if write in seen and write in last_errors and not unrefused[write]:
            wrong[entry.record].append(f"{entry.id} after {last_errors.pop(write)}")
    return wrong


def examples(items: Sequence[str]) -> str:
    return f"{len(items)}, such as {'; '.join(items[:3])}"
