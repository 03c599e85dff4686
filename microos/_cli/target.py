"""Shared CLI plumbing: global options, connecting to a node, and printing results.

This is the only module that imports click.
"""

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, NamedTuple

import click as click  # Re-exported for the commands.
import msgspec

from microos._admin.control.client import ControlClient
from microos._admin.operations import operations
from microos._admin.output import (
    Output,
    StderrNotice,
    TextTable,
    missing_notice,
    render_by_shape,
)
from microos._admin.parameters import parse_duration
from microos._admin.registry import REQUIRED
from microos._base import limits
from microos._base.encoding.text import bare_secret, check_location, read_bytes
from microos._base.python.fields import FieldValidationError, convert_field, setting_types
from microos._base.security.keyring import Keyring, parse_keys
from microos._base.telemetry.log_record import escape_line
from microos._base.types import DEFAULT_CLUSTER, DEFAULT_NODE, parse_address
from microos._cli.secrets import read_secret
from microos._kernel.net.local import nearby_sockets
from microos.errors import MicroosError, SettingsError, UnavailableError
from microos.settings import Settings
from microos.settings._sources import read_environment, read_file

TIMEOUT = 5.0
SECRET = "microos.secret"

_SETTING_TYPES = setting_types(Settings)


class CommandTarget(NamedTuple):
    """The node that a command connects to, and the output format for its results."""

    node: str
    cluster: str
    timeout: float
    as_json: bool

    def client(self) -> ControlClient:
        """Connect to the first reachable node."""
        connect = partial(
            ControlClient,
            cluster=self.cluster,
            timeout=self.timeout,
            secret=click.get_current_context().meta[SECRET],
            token=os.environ.get("MICROOS_TOKEN", "").removeprefix("\ufeff").strip(),
        )
        *others, last = self._nodes()
        for node in others:
            with suppress(UnavailableError):
                return connect(node)
        return connect(last)

    def only_node(self) -> str:
        """Return the node for a command that changes it, and so must not settle for another."""
        return self.node or _data_directory() or DEFAULT_NODE

    def _nodes(self) -> list[str]:
        """Return the nodes to try, by the rule in `_hosting/destination.py`."""
        if self.node:
            return [each or DEFAULT_NODE for each in self.node.split(",")]
        # A member's data directory and its seeds name the same cluster, and the socket in the
        # directory needs no secret.
        named = [_data_directory(), *configured("seeds", ())]
        if any(named):
            return [each for each in named if each]
        return [*map(str, nearby_sockets(self.cluster)), DEFAULT_NODE]

    def call(self, name: str, /, **arguments: Any) -> Any:
        """Return the result of an admin operation."""
        with self.client() as client:
            return client.call(name, **arguments)

    def run(self, name: str, /, **arguments: Any) -> Any:
        """Print and return the result of an admin operation, or print the items of a stream."""
        if not operations()[name].is_stream:
            result = self.call(name, **arguments)
            self.render(name, result, **arguments)
            return result
        with self.client() as client, client.stream(name, **arguments) as items:
            for item in items:
                self.render(name, item, **arguments)

    def render(self, name: str, result: Any, /, **arguments: Any) -> None:
        """Print a result in the format that its operation declares.

        Raises:
            MicroosError: If the result shows that the requested item doesn't exist.
        """
        operation = operations()[name]
        arguments = defaults(name) | arguments

        if operation.not_found is not None:
            message = operation.not_found(result, arguments)
            if message:
                self._print_not_found(result)
                raise MicroosError(message)

        # An operation that declares no format is rendered according to its result's shape.
        renderer = operation.show or render_by_shape
        if isinstance(renderer, str):
            # This is a text template. With `--json`, `self.show` prints the result instead.
            text = renderer.format_map(arguments | result)
            self.show(result, text)
            return

        if self.as_json:
            print_json(result)
            # Notices go to standard error, so they can't get mixed up with the JSON.
            write(part for part in renderer(result, arguments) if isinstance(part, StderrNotice))
        else:
            write(renderer(result, arguments))

    def _print_not_found(self, result: Any) -> None:
        """Print what is still useful in a result that lacks the requested item."""
        if self.as_json:
            print_json(result)
        if isinstance(result, dict):
            # Name the nodes that didn't respond, because one of them may have the item.
            write(missing_notice(result.get("missing", ())))

    def keyring(self) -> Keyring | None:
        """Return the keyring for the cluster secret, or None if no secret was given."""
        secret = click.get_current_context().meta[SECRET]
        return Keyring(parse_keys(secret), self.cluster) if secret else None

    def show(self, result: Any, *lines: str) -> None:
        """Print `result` as JSON with `--json`, and `lines` otherwise."""
        write([msgspec.json.encode(result)] if self.as_json else lines)


def configured(name: str, default: Any = "") -> Any:
    """Return a setting from the environment or `microos.toml`.

    The other settings aren't validated, because they describe a node rather than this command.
    """
    errors: list[str] = []
    values = read_file(None, errors) | read_environment(os.environ, _SETTING_TYPES)
    if not errors and name in values:
        try:
            return convert_field(name, _SETTING_TYPES[name], values[name])
        except FieldValidationError as error:
            errors.append(str(error))
    if errors:  # The file may name a cluster, so don't carry on without it.
        raise SettingsError(errors)
    return default


def _data_directory() -> str:
    directory = configured("data_dir", None)
    return "" if directory is None else str(directory.absolute())


def defaults(name: str) -> dict[str, Any]:
    """Return the default arguments of an admin operation."""
    parameters = operations()[name].parameters.values()
    return {each.name: each.default for each in parameters if each.default is not REQUIRED}


def write(output: Output) -> None:
    """Print a command's output.

    Keys, names and errors may have been chosen by an application's visitors. Commands print only
    through this function, so that such text can neither forge a line nor control the terminal.
    """
    previous: object = None
    for part in output:
        match part:
            case TextTable():
                from microos._cli.tables import print_table  # rich is slow to import.

                if isinstance(previous, TextTable):
                    click.echo()
                print_table([column.upper() for column in part.columns], part.rows)
            case StderrNotice(text):
                click.echo(escape_line(text), err=True)
            case str():
                click.echo(escape_line(part))
            case bytes() if sys.stdout is not None and sys.stdout.isatty():
                click.echo("\n".join(map(escape_line, part.decode().split("\n"))).encode())
            case bytes():
                click.echo(part)
        previous = part


class Duration(click.FloatRange):
    """A duration such as `500ms`, `5m`, `1h` or a number of seconds, within a range."""

    name = "duration"

    def convert(
        self, value: Any, param: click.Parameter | None, ctx: click.Context | None
    ) -> float:
        try:
            seconds = parse_duration(str(value))
        except ValueError as error:
            self.fail(str(error), param, ctx)
        if self.min is not None:
            minimum = format_duration(self.min)
            if self.min_open and seconds <= self.min:
                self.fail(f"expected more than {minimum}, got {value!r}", param, ctx)
            if seconds < self.min:
                self.fail(f"expected at least {minimum}, got {value!r}", param, ctx)
        if self.max is not None and seconds > self.max:
            self.fail(f"expected at most {format_duration(self.max)}, got {value!r}", param, ctx)
        return seconds

    def _describe_range(self) -> str:
        return ""  # Hide the range, because click's help would show it without units.


def format_duration(seconds: float) -> str:
    """Return a duration in the largest unit that represents it exactly."""
    for unit, size in (("d", 86_400), ("h", 3600), ("m", 60)):
        if seconds and seconds % size == 0:
            return f"{seconds // size:.0f}{unit}"
    return f"{seconds:.15g}s"


@contextmanager
def usage_errors() -> Iterator[None]:
    """Report a `ValueError` as invalid usage."""
    try:
        yield
    except ValueError as error:
        raise click.UsageError(str(error)) from None


def location_type(text: str) -> str:
    """Accept a path or an address, unless it has stray quotes or control characters."""
    try:
        check_location(text, "it")
    except ValueError as error:
        raise click.BadParameter(str(error)) from None
    return text


def address_type(text: str) -> str:
    """Parse comma-separated addresses and paths. An empty string means the default node."""
    if "://" in text:  # Taken for a path, it would be quoted in errors, along with its password.
        raise click.BadParameter("expected HOST:PORT or a data directory, got a URL")
    addresses = []
    for entry in text.split(","):
        address = location_type(entry.strip(" "))
        if address and "/" not in address:
            try:
                parse_address(address)
            except ValueError as error:
                if not os.path.isdir(address):
                    raise click.BadParameter(
                        f"{error}; the value is not an existing data directory either"
                    ) from error
                address = f"./{address}"
        addresses.append(address)
    return ",".join(addresses)


def global_options(*, inert: bool = False) -> list[click.Option]:
    """Return the global options, whose values are used to build a `CommandTarget`.

    Args:
        inert: Accept the options but ignore them, for commands that don't connect to a node.
    """
    options = [
        click.Option(
            ["--node"],
            metavar="HOST:PORT",
            type=address_type,
            default=partial(configured, "node"),
            help="Address or data directory of the node to connect to, or a comma-separated list "
            "to try in order. Default: $MICROOS_NODE, $MICROOS_DATA_DIR or $MICROOS_SEEDS, also "
            f"from microos.toml; otherwise the current project's node, or {DEFAULT_NODE}.",
        ),
        click.Option(
            ["--cluster"],
            metavar="LABEL",
            default=lambda: configured("cluster") or DEFAULT_CLUSTER,
            help="Cluster label. Default: $MICROOS_CLUSTER, the one in microos.toml, or local.",
        ),
        click.Option(
            ["--timeout"],
            metavar="DURATION",
            type=Duration(min=0.0, max=86_400.0, min_open=True),
            envvar="MICROOS_TIMEOUT",
            default=TIMEOUT,
            help=f"How long to wait for a response. Default: $MICROOS_TIMEOUT, or {TIMEOUT:g}s.",
        ),
        click.Option(
            ["--secret-file"],
            metavar="FILE",
            callback=_store_secret,
            expose_value=False,
            is_eager=True,
            help="Read the cluster secret from FILE instead of $MICROOS_SECRET.",
        ),
        click.Option(["--json", "as_json"], is_flag=True, help="Print JSON, one value per line."),
    ]
    if inert:
        return [_inert_copy(option) for option in options]
    return options


def _inert_copy(option: click.Option) -> click.Option:
    """Copy an option without its type, default and callback, so that nothing is read or checked."""
    assert option.name is not None
    names = [*option.opts, option.name]
    if option.is_flag:
        return click.Option(names, is_flag=True, help=option.help, expose_value=False)
    return click.Option(names, metavar=option.metavar, help=option.help, expose_value=False)


def confirm(warning: str) -> None:
    """Ask the user to confirm a destructive action, and raise an error if they decline."""
    if sys.stdin is None or not sys.stdin.isatty():
        raise click.UsageError(f"{escape_line(warning)}; pass --yes to confirm")
    if not click.confirm(f"Warning: {escape_line(warning)}. Continue?", err=True):
        raise MicroosError("aborted; nothing was changed")


def _store_secret(context: click.Context, _: click.Parameter, path: str | None) -> None:
    """Store the secret in the click context, so that commands don't have to pass it around."""
    secret = configured("secret", None) if path is None else read_secret(path)
    if secret is not None:
        with usage_errors():
            bare_secret(secret, "the cluster secret")  # An empty one must not pass for none.
    context.meta[SECRET] = secret


def read_standard_input(size_max: int) -> bytes:
    """Return all of standard input, or raise `UsageError` if it is unreadable or too large."""
    if sys.stdin is None:
        raise click.UsageError("cannot read standard input: it is closed")
    try:
        with usage_errors():
            return read_bytes(sys.stdin.buffer, size_max, "standard input")
    except OSError as error:
        raise click.UsageError(f"cannot read standard input: {error.strerror}") from None


def secret_input(what: str, *, is_new: bool = False) -> bytes:
    """Return what was typed or piped for `prompt_secret`, unchanged."""
    if sys.stdin is None or not sys.stdin.isatty():
        return read_standard_input(limits.SECRET_INPUT_MAX)
    text: str = click.prompt(what, hide_input=True, err=True, confirmation_prompt=is_new)
    return text.encode("utf-8", "surrogateescape")


def prompt_secret(what: str, *, is_new: bool = False) -> str:
    """Prompt for a secret or, without a terminal, read it from standard input.

    Secrets are never passed on the command line, because arguments are visible to every user on the
    machine.

    Args:
        is_new: Prompt twice, to catch typing errors.
    """
    with usage_errors():
        secret = bare_secret(secret_input(what, is_new=is_new), f"{what}: standard input")
    # Nobody could type such a password, and no token has a line break.
    if "\n" in secret or "\r" in secret:
        raise click.UsageError(f"{what}: standard input has several lines; pass only one")
    return secret


def print_json(value: Any) -> None:
    """Print one line of JSON and flush it."""
    write([msgspec.json.encode(value)])


def completion_script(shell: str) -> str:
    """Return the completion script for a shell."""
    from click.shell_completion import get_completion_class  # Only one command needs it.

    script = get_completion_class(shell)
    assert script is not None
    root = click.get_current_context().find_root().command
    return script(root, {}, "microos", "_MICROOS_COMPLETE").source()
