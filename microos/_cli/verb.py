"""Building blocks of the `microos` commands. The only importer of click.

A command is a function whose first argument is the node to ask (`Target`). It sends one
request, prints the answer as JSON or as a table, and ends with a code of `_cli/exits.py`.
Options that several commands share are declared here.
"""

from __future__ import annotations

import json
import math
import os
import shlex
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial, wraps
from pathlib import Path
from typing import Any, NamedTuple

import click as click  # Re-exported for the commands.
import msgspec

from microos._admin.client import Client
from microos._base.types import parse_address
from microos._cli.exits import INTERRUPTED, USAGE, failed, unwritten
from microos._cli.secrets import read_secret
from microos._security.keyring import Keyring, parse_keys
from microos._telemetry.log_record import shown
from microos.errors import MicroosError, UnavailableError
from microos.settings import DEFAULT_NODE

TIMEOUT = 5.0
SECRET = "microos.secret"

SHOWN_MAX = 60
"""A longer value is cut in error messages [characters]."""

Verb = Callable[..., Any]


def newer(**arguments: Any) -> dict[str, Any]:
    """Return the arguments that are set. Older nodes refuse a request that names them."""
    return {name: value for name, value in arguments.items() if value}


class Target(NamedTuple):
    """The node that a command asks, and how to print its answer."""

    node: str
    cluster: str
    timeout: float
    as_json: bool

    def client(self) -> Client:
        """Connect to the first node that answers."""
        connect = partial(
            Client,
            cluster=self.cluster,
            timeout=self.timeout,
            secret=click.get_current_context().meta[SECRET],
            token=os.environ.get("MICROOS_TOKEN", ""),
        )
        *others, last = self.node.split(",")
        for node in others:
            with suppress(UnavailableError):
                return connect(node)
        return connect(last)

    def ask(self, verb: str, **arguments: Any) -> Any:
        """Return the node's answer."""
        with self.client() as client:
            return client.call(verb, **arguments)

    def keyring(self) -> Keyring | None:
        """Return the keys of the cluster secret, if it was passed."""
        secret = click.get_current_context().meta[SECRET]
        return Keyring(parse_keys(secret), self.cluster) if secret else None

    def open_secrets(self, value: Any, path: str) -> Any:
        """Return a config value with its secrets in clear.

        Raises:
            RejectedError: The cluster secret is missing or another one.
        """
        from microos.config._secrets import opener, resolve  # Few commands need them.

        return resolve(value, [], opener("open", self.keyring(), path))

    def show(self, found: Any, text: str) -> None:
        """Print an answer as JSON if that was asked for, else this text."""
        if self.as_json:
            print_data(found)
        else:
            # Names come from other nodes. Control characters could command the terminal.
            click.echo("\n".join(shown(line) for line in text.split("\n")))

    def show_table(self, found: Sequence[dict[str, Any]], columns: Sequence[str]) -> None:
        """Print an answer as JSON if that was asked for, else these columns of it."""
        if self.as_json:
            print_data(found)
        else:
            print_table(columns, found)


# Types of arguments. They are checked before a node is asked, so that wrong usage exits with 2.


class Seconds(click.FloatRange):
    """A number of seconds within a range. The range alone would accept `nan`."""

    name = "number of seconds"

    def convert(
        self, value: Any, param: click.Parameter | None, ctx: click.Context | None
    ) -> float:
        seconds = float(super().convert(value, param, ctx))
        if math.isnan(seconds):
            self.fail(f"{value!r} is not a number of seconds.", param, ctx)
        return seconds


def address_type(text: str) -> str:
    """Accept HOST:PORT or a path, or several of them separated by commas. Empty: the default."""
    found = []
    for address in text.split(","):
        if address and "/" not in address:
            try:
                parse_address(address)
            except ValueError as error:
                if not Path(address).is_dir():
                    raise click.BadParameter(f"{error}, which is no data directory") from error
                address = f"./{address}"
        found.append(address)
    return ",".join(found)


def endpoint_type(text: str) -> str:
    """Accept SERVICE.FUNCTION."""
    service, _, function = text.rpartition(".")
    if not service or not function:
        raise click.BadParameter(f"expected SERVICE.FUNCTION, found {text!r}")
    return text


def label_type(text: str) -> tuple[str, str]:
    """Accept NAME=VALUE."""
    name, equals, value = text.partition("=")
    if not name or not equals:
        raise click.BadParameter(f"expected NAME=VALUE, found {text!r}")
    return name, value


def name_type(text: str) -> str:
    """Accept any text but the empty one."""
    if not text:
        raise click.BadParameter("expected at least one character, found an empty text")
    return text


def path_type(text: str) -> str:
    """Accept names joined by dots."""
    if not all(text.split(".")):
        raise click.BadParameter(f"expected names joined by dots, found {text!r}")
    return text


# Shared options.


def node_options(verb: Verb) -> Verb:
    """Add the options of every command that asks a node; pass them as one `Target`."""
    options = (
        click.option(
            "--node",
            metavar="HOST:PORT",
            type=address_type,
            envvar="MICROOS_NODE",
            default="",
            help="Node to ask, or the path of its data directory; any node of the cluster will do. "
            "Separate several by commas. Also MICROOS_NODE. Default: your own node on this "
            f"machine, or else {DEFAULT_NODE}.",
        ),
        click.option(
            "--cluster",
            metavar="LABEL",
            envvar="MICROOS_CLUSTER",
            default="local",
            show_default=True,
            help="Label of the cluster. Also MICROOS_CLUSTER.",
        ),
        click.option(
            "--timeout",
            metavar="SECONDS",
            type=Seconds(min=0.0, max=86_400.0, min_open=True),
            envvar="MICROOS_TIMEOUT",
            default=TIMEOUT,
            show_default=True,
            help="Longest wait for an answer. Also MICROOS_TIMEOUT.",
        ),
        click.option(
            "--secret-file",
            metavar="FILE",
            callback=_keep_secret,
            expose_value=False,
            is_eager=True,
            help="File with the cluster secret, if the cluster has one. Also MICROOS_SECRET.",
        ),
        click.option("--json", "as_json", is_flag=True, help="Print JSON, one value per line."),
    )

    @wraps(verb)
    def with_target(
        node: str, cluster: str, timeout: float, as_json: bool, **arguments: Any
    ) -> Any:
        return verb(Target(node, cluster, timeout, as_json), **arguments)

    declared: Verb = with_target
    for add in reversed(options):
        declared = add(declared)
    return declared


def _keep_secret(context: click.Context, _: click.Parameter, path: str | None) -> None:
    """Store the secret where `Target.client` reads it, so that no command has to pass it on."""
    secret = os.environ.get("MICROOS_SECRET") if path is None else read_secret(path)
    context.meta[SECRET] = secret or None


def text_option(what: str) -> Callable[[Verb], Verb]:
    """Return the option that makes `parse_json` take `what` as a text."""
    return click.option("--text", is_flag=True, help=f"Take {what} as a text, not as JSON.")


def if_version_option(what: str, *, bits: int) -> Callable[[Verb], Verb]:
    """Return the option that makes a change depend on the version of `what`."""
    return click.option(
        "--if-version",
        metavar="VERSION",
        type=click.IntRange(min=0, max=2**bits - 1),
        help=f"Only if the {what} has this version; 0 means that it does not exist.",
    )


# Values in, answers out.


def parse_json(name: str, value: str, *, text: bool | None = None) -> Any:
    """Return the value of the JSON given for the argument `name`. `-` stands for standard input.

    Args:
        text: Return the argument itself (`--text`). None: the command has no such option.

    Raises:
        UsageError: It is not JSON; the message shows how to pass a text.
    """
    if value == "-":
        value = sys.stdin.buffer.read().decode("utf-8", "surrogateescape").removesuffix("\n")
    if text:
        return value
    try:
        return msgspec.json.decode(value.encode("utf-8", "surrogateescape"))
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        if len(value) > SHOWN_MAX:
            shown, quoted = f"{value[:SHOWN_MAX]}...", "it in double quotes"
        else:
            shown, quoted = value, shlex.quote(json.dumps(value, ensure_ascii=False))
        option = "" if text is None else " or add --text"
        raise click.UsageError(
            f"{name} is not JSON: {shown} ({error}). To pass a text, write {quoted}{option}."
        ) from error


def read_hidden(what: str, *, is_new: bool = False) -> str:
    """Ask for a secret. Without a terminal, read it from the first line of standard input.

    It is never an argument, because every user of the machine can see those.

    Args:
        is_new: Ask twice.
    """
    if sys.stdin.isatty():
        text: str = click.prompt(what, hide_input=True, err=True, confirmation_prompt=is_new)
        return text
    line = sys.stdin.readline().strip()
    if not line:
        raise click.UsageError(f"{what}: expected it on standard input, found nothing")
    return line


def print_data(value: Any) -> None:
    """Print one line of JSON and flush it."""
    click.echo(msgspec.json.encode(value))


def local_time(seconds: float) -> str:
    """Return a time since 1970 as people read it."""
    return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(seconds))


def print_table(columns: Sequence[str], rows: Sequence[dict[str, Any]]) -> None:
    """Print the given columns of rows as a table. Older nodes may not know all of them."""
    # Imported here because importing rich takes longer than the rest of a command.
    from microos._cli.tables import show

    show([column.upper() for column in columns], [[row.get(c) for c in columns] for row in rows])


def completion_script(shell: str) -> str:
    """Return the script that lets a shell complete this program."""
    from click.shell_completion import get_completion_class  # Only one command needs it.

    script = get_completion_class(shell)
    assert script is not None
    root = click.get_current_context().find_root().command
    return script(root, {}, "microos", "_MICROOS_COMPLETE").source()


def run_command(cli: click.Group, arguments: Sequence[str]) -> int:
    """Run one command; return the exit code (`_cli/exits.py`)."""
    try:
        code = cli.main(list(arguments), prog_name="microos", standalone_mode=False)
    except click.ClickException as error:
        error.show()
        return USAGE
    except (click.Abort, KeyboardInterrupt):
        return INTERRUPTED
    except MicroosError as error:
        return failed("microos", error)
    except OSError as error:
        return unwritten("microos", error)
    return code if isinstance(code, int) else 0
