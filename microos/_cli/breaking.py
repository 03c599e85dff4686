"""`microos breaking`, which compares two contracts of a service."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import TYPE_CHECKING

from microos._cli import completion
from microos._cli.contracts import is_service_name, load_contract, running_contracts
from microos._cli.derived import custom, nonempty, word_type
from microos._cli.target import CommandTarget, click, write
from microos._node.admin.output import StderrNotice

if TYPE_CHECKING:
    from microos._contracts.changes import ContractChange

_EFFECTS = {"breaking": "breaks", "unknown": "may break"}


@custom("breaking")
@click.argument("new", type=word_type(nonempty), shell_complete=completion.services)
@click.option(
    "--against",
    metavar="OLD",
    type=word_type(nonempty),
    help="The earlier contract. Default: every running version of the service.",
)
@click.option("--version", metavar="VERSION", help="Compare with only this running version.")
def breaking(target: CommandTarget, new: str, against: str | None, version: str | None) -> int:
    """Find the breaking changes in a service's contract.

    The command lists each change and whom it breaks: old callers, old instances or waiting tasks.
    The exit code is 1 if a change is breaking or can't be judged, and 0 if all are compatible.

    NEW and OLD are each a `.json` file that `microos schema` wrote, MODULE:ATTRIBUTE for a service
    in your code, or the name of a running service.

    Examples:
        microos breaking payment:service --against contract.json
        microos breaking payment:service
        microos breaking contract.json --version 1.0 --json
    """
    from microos._contracts.changes import find_changes

    contract = load_contract(target, new)
    if against is None or is_service_name(against):
        running = running_contracts(target, against or contract.service, version)
        earlier = [(f"the running {old.service} {each}".rstrip(), old) for each, old in running]
        if version is None:
            _warn_of_lost_versions(target, against or contract.service, set(dict(running)))
    else:
        earlier = [(against, load_contract(target, against, version))]

    results = [(name, find_changes(old, contract)) for name, old in earlier]
    is_compatible = all(each.verdict == "compatible" for _, found in results for each in found)
    comparisons = [{"against": name, "changes": found} for name, found in results]
    target.show(
        {"compatible": is_compatible, "comparisons": comparisons},
        "\n\n".join(_report(name, found) for name, found in results),
    )
    return 0 if is_compatible else 1


def _warn_of_lost_versions(target: CommandTarget, service: str, running: set[str]) -> None:
    """Name the versions that have recently crashed or hung, because they may come back."""
    changes = target.call("changes", service=service)
    lost = {each["before"]["version"] for each in changes if each.get("crashed")}
    for version in sorted(lost - running):
        write(
            [
                StderrNotice(
                    f"warning: {service} {version} has stopped responding, so it isn't checked"
                )
            ]
        )


def _report(against: str, changes: list[ContractChange]) -> str:
    counts = Counter(each.verdict for each in changes)
    summary = ", ".join(f"{count} {verdict}" for verdict, count in counts.items())
    lines = [f"Changes from {against}: {summary or 'none'}"]
    for change in changes:
        lines += _lines(change)
    # Printing escapes the other control characters that a contract may contain.
    return "\n".join(line.replace("\n", "\\n") for line in lines)


def _lines(change: ContractChange) -> Iterator[str]:
    place = f"{change.subject}: {change.location}" if change.location else change.subject
    yield f"{change.verdict:<12}{place} {change.change}"

    details = [change.note] if change.note else []
    if change.verdict in _EFFECTS:
        details.insert(0, f"{_EFFECTS[change.verdict]} {' and '.join(change.affects)}")
    if details:
        yield f"{'':<12}{': '.join(details)}"
