"""`microos breaking`, which compares two contracts of a service."""

from collections import Counter
from collections.abc import Iterator
from typing import TYPE_CHECKING

from msgspec.structs import replace

from microos._admin.output import StderrNotice
from microos._cli import completion
from microos._cli.contracts import is_service_name, load_contract, running_contracts
from microos._cli.derived import custom, nonempty, word_type
from microos._cli.target import CommandTarget, click, write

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
@click.option(
    "--accept",
    metavar="CHANGE",
    multiple=True,
    help="Let an intended change pass. Quote its line, without the verdict. Can be repeated.",
)
def breaking(
    target: CommandTarget,
    new: str,
    against: str | None,
    version: str | None,
    accept: tuple[str, ...],
) -> int:
    """Find the breaking changes in a service's contract.

    The command lists each change and whom it breaks: old callers, old instances or waiting tasks.
    The exit code is 1 if a change is breaking or can't be judged, unless you accept it.

    NEW and OLD are each a `.json` file that `microos schema` wrote, MODULE:ATTRIBUTE for a service
    in your code, or the name of a running service.

    Examples:
        microos breaking payment:service --against contract.json
        microos breaking payment:service
        microos breaking contract.json --version 1.0 --json
        microos breaking payment:service --accept "payment.refund was removed"
    """
    from microos._contracts.changes import find_changes

    contract = load_contract(target, new)
    # Collect a label and a contract for each old version. Several may be running at once.
    if against is None or is_service_name(against):
        running = running_contracts(target, against or contract.service, version)
        earlier = [(f"the running {old.service} {each}".rstrip(), old) for each, old in running]
        if version is None:
            _warn_of_lost_versions(target, against or contract.service, set(dict(running)))
    else:
        earlier = [(against, load_contract(target, against, version))]

    results = [(name, _accepting(accept, find_changes(old, contract))) for name, old in earlier]
    changes = [each for _, found in results for each in found]
    # This is no error, or CI would start to fail as soon as the accepted change has been released.
    for unused in sorted(set(accept) - set(map(_headline, changes))):
        write([StderrNotice(f"warning: --accept {unused!r} matches no change; fix or remove it")])

    is_compatible = all(each.verdict in ("compatible", "accepted") for each in changes)
    comparisons = [{"against": name, "changes": found} for name, found in results]
    lines = [line for name, found in results for line in ("", *_report(name, found))]
    target.show({"compatible": is_compatible, "comparisons": comparisons}, *lines[1:])
    return 0 if is_compatible else 1


def _accepting(headlines: tuple[str, ...], changes: list[ContractChange]) -> list[ContractChange]:
    return [
        replace(each, verdict="accepted") if _headline(each) in headlines else each
        for each in changes
    ]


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


def _report(against: str, changes: list[ContractChange]) -> list[str]:
    counts = Counter(each.verdict for each in changes)
    summary = ", ".join(f"{count} {verdict}" for verdict, count in counts.items())
    lines = [f"Changes from {against}: {summary or 'none'}"]
    for change in changes:
        lines += _lines(change)
    return lines


def _headline(change: ContractChange) -> str:
    place = f"{change.subject}: {change.location}" if change.location else change.subject
    return f"{place} {change.change}"


def _lines(change: ContractChange) -> Iterator[str]:
    """Yield a change's verdict and headline and, below those, whom it affects and why."""
    yield f"{change.verdict:<12}{_headline(change)}"

    details = [change.note] if change.note else []
    if change.verdict in _EFFECTS:
        details.insert(0, f"{_EFFECTS[change.verdict]} {' and '.join(change.affects)}")
    if details:
        yield f"{'':<12}{': '.join(details)}"
