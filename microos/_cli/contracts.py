"""`microos schema` and `microos generate`, and how a command finds a contract."""

import sys
from contextlib import redirect_stdout
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from microos._admin.output import StderrNotice
from microos._base import limits
from microos._base.encoding.text import read_bytes
from microos._cli import completion
from microos._cli.derived import custom, nonempty, word_type
from microos._cli.target import CommandTarget, click, location_type, print_json, write
from microos.errors import MicroosError, RejectedError, SettingsError

if TYPE_CHECKING:
    from microos._contracts.document import ServiceContract

source_argument = click.argument(
    "source",
    type=lambda word: location_type(word_type(nonempty)(word)),
    shell_complete=completion.services,
)
version_option = click.option(
    "--version", metavar="VERSION", help="The version to use, if SOURCE is a running service."
)
output_option = click.option(
    "--output",
    "-o",
    type=location_type,
    metavar="FILE",
    help="Write to this file, which stays as it is if the command fails. Default: standard output.",
)


@custom("schema")
@source_argument
@version_option
@output_option
@click.option(
    "--allow-missing",
    metavar="MODULE",
    multiple=True,
    help="A generated client that is still missing or incomplete. Declarations that need what it "
    "lacks are left out, with a warning. Can be repeated.",
)
def schema(
    target: CommandTarget,
    source: str,
    version: str | None,
    output: str | None,
    allow_missing: tuple[str, ...],
) -> None:
    """Print a service's contract, or the JSON schemas of one endpoint.

    A contract describes the endpoints, streams, tasks, events and errors of a service. It only
    changes when they do, so you can commit it.

    SOURCE is MODULE:ATTRIBUTE for a service in your code, which needs no cluster, the name of a
    running service, or SERVICE.FUNCTION for a running endpoint.

    Examples:
        microos schema payment:service --output contract.json
        microos schema payment --version 1.1
        microos schema orders.place
    """
    from microos._contracts.document import format_contract

    if allow_missing and (_is_file(source) or is_service_name(source)):
        raise click.UsageError("--allow-missing applies to MODULE:ATTRIBUTE")
    # A service's name may contain dots too.
    if is_service_name(source) and "." in source and not target.call("instances", service=source):
        if version or output:
            raise click.UsageError("--version and --output apply to a service, not to an endpoint")
        target.run("schema", endpoint=source)
        return
    contract = load_contract(target, source, version, allow_missing)
    _write(target, output, format_contract(contract) + "\n", contract)


@custom("generate")
@source_argument
@version_option
@output_option
def generate(target: CommandTarget, source: str, version: str | None, output: str | None) -> None:
    """Generate a typed Python client from a service's contract.

    The client is one module with the service's models, errors, endpoints, tasks and events. It
    needs microos and pydantic, but none of the service's code. Generating it requires the `codegen`
    extra.

    SOURCE is a `.json` file that `microos schema` wrote, MODULE:ATTRIBUTE for a service in your
    code, or the name of a running service.

    Examples:
        microos generate contract.json --output payment_client.py
        microos generate payment --version 1.1 --output payment_client.py
    """
    try:
        from microos._contracts.generator import generate_client
    except ImportError as error:
        raise SettingsError([str(error)]) from None
    client = generate_client(load_contract(target, source, version))
    _write(target, output, client, {"source": client})


def load_contract(
    target: CommandTarget, source: str, version: str | None = None, missing: tuple[str, ...] = ()
) -> ServiceContract:
    """Return the contract in a file, that of a service in the code, or that of a running one.

    `missing` names the client modules that the code may import although they don't exist yet.
    """
    if is_service_name(source):
        return _only_running_contract(target, source, version)
    if version is not None:
        raise click.UsageError(f"--version applies to a running service, which {source} is not")
    return _read(source) if _is_file(source) else _describe_code(source, missing)


def running_contracts(
    target: CommandTarget, service: str, version: str | None = None
) -> list[tuple[str, ServiceContract]]:
    """Return each distinct version and contract among a service's instances, and at least one."""
    from microos._contracts.validation import parse_contract

    contracts = []
    for each in target.call("contracts", service=service, version=version):
        data = msgspec.json.encode(each["contract"])
        contracts.append((each["version"], parse_contract(data, f"the answer of {each['node']}")))
    return contracts


def _is_file(source: str) -> bool:
    return source.lower().endswith(".json") or ("/" in source and ":" not in source)


def is_service_name(source: str) -> bool:
    return not _is_file(source) and ":" not in source


def _read(path: str) -> ServiceContract:
    from microos._contracts.validation import parse_contract

    try:
        data = read_bytes(path, limits.CONTRACT_MAX, "it")
    except OSError as error:
        raise SettingsError([f"cannot read the contract {path}: {error.strerror}"]) from None
    except ValueError as error:
        raise SettingsError([f"{path} is not a valid contract: {error}"]) from None
    return parse_contract(data, path)


def _describe_code(source: str, missing: tuple[str, ...]) -> ServiceContract:
    """Import MODULE:ATTRIBUTE and return its contract, less what needs the `missing` clients."""
    from microos._cli.importing import TargetImportError, import_target
    from microos.service import Service
    from microos.service._contract import describe
    from microos.service._missing_clients import placeholders_for, remove_incomplete

    try:
        # What the module prints must not end up in the contract.
        with redirect_stdout(sys.stderr), placeholders_for(missing):
            service = import_target(source, "a Service", lambda each: isinstance(each, Service))
        if missing:
            notices = [
                f"left out {name}, which needs a client" for name in remove_incomplete(service)
            ]
            notices.append("this contract is a draft until you write it without --allow-missing")
            write([StderrNotice(f"warning: {each}") for each in notices])
        return describe(service)
    except (TargetImportError, RejectedError) as error:
        problems = str(error).splitlines()
        if isinstance(error.__context__, ImportError):
            problems.append(
                "if that is a client that you can't generate yet, start with "
                f"`microos schema {source} --allow-missing MODULE`"
            )
        elif missing:
            problems.append("if that code needs the real client, move it into a function")
        raise SettingsError(problems) from None


def _only_running_contract(
    target: CommandTarget, service: str, version: str | None
) -> ServiceContract:
    running = running_contracts(target, service, version)
    _, first = running[0]
    if all(contract == first for _, contract in running):
        return first
    versions = sorted({version for version, _ in running})
    if len(versions) > 1:
        remedy = f"choose one of {', '.join(versions)} with --version"
    else:
        remedy = "wait for the deployment to finish, or give each release a version of its own"
    raise SettingsError([f"the instances of {service} have different contracts; {remedy}"])


def _write(target: CommandTarget, output: str | None, text: str, as_json: object) -> None:
    if output is not None:
        try:
            Path(output).write_text(text, encoding="utf-8")
        except OSError as error:
            raise MicroosError(f"cannot write {output}: {error.strerror}") from None
    elif target.as_json:
        print_json(as_json)
    else:
        write([text.removesuffix("\n").encode()])
