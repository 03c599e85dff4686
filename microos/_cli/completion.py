"""`microos completion`, and shell completion of names, as in `microos config get or<TAB>`.

Click completes commands and options itself. To complete resource names, Click calls the functions
in this module, which query a running node. If the node doesn't respond, the functions silently
return no suggestions.
"""

import re
from collections.abc import Callable, Iterable
from typing import Any

from microos._admin.control.client import ControlClient
from microos._base.types import DEFAULT_CLUSTER
from microos._cli.groups import Command
from microos._cli.target import (
    CommandTarget,
    click,
    completion_script,
    configured,
    global_options,
    write,
)
from microos.errors import MicroosError

TIMEOUT = 0.3
"""Seconds to wait for the node. The timeout is short because completion blocks the user's shell."""

LEADERS = "microos.leader"
"""The lock namespace for leader elections, copied from `sync/_messages.py` to import less."""

RECENT_EVENTS = 100
"""The number of recent events whose topics are suggested."""

SHELL_SAFE = re.compile(r"[\w./@][\w./@:+=,%-]*")
"""Matches names that are safe to offer as completions.

Names come from other nodes, and bash inserts them unquoted, so a name containing `$(...)` would be
executed, and a name with a leading hyphen would be parsed as an option.
"""

Complete = Callable[[click.Context, click.Parameter, str], list[str]]


def _completer(read: Callable[[ControlClient, dict[str, Any]], Iterable[str]]) -> Complete:
    """Return a function for `shell_complete`.

    Args:
        read: Returns all candidates, given the arguments that have been typed so far.
    """

    def complete(context: click.Context, _: click.Parameter, incomplete: str) -> list[str]:
        typed = context.params
        try:
            node = typed.get("node") or configured("node")
            cluster = typed.get("cluster") or configured("cluster", DEFAULT_CLUSTER)
            target = CommandTarget(node, cluster, TIMEOUT, as_json=False)
            with context.scope(cleanup=False), target.client() as client:
                names = set(read(client, typed))
        except MicroosError, OSError:
            return []
        return sorted(
            name for name in names if name.startswith(incomplete) and SHELL_SAFE.fullmatch(name)
        )

    return complete


def _names(operation: str, field: str = "") -> Complete:
    """Return a completer for an admin operation's result list, or for one field of each row."""
    return _completer(
        lambda client, _: [row[field] if field else row for row in client.call(operation)]
    )


members = _names("members", "name")
services = _names("services", "service")
namespaces = _names("config.namespaces")
buckets = _names("kv.list")
groups = _names("event.groups", "name")
databases = _names("db", "database")
accounts = _names("account.list", "name")
metrics = _names("metrics", "name")


@_completer
def documents(client: ControlClient, typed: dict[str, Any]) -> Iterable[str]:
    names: list[str] = client.call("config.list", namespace=typed.get("namespace") or "default")
    return names


@_completer
def endpoints(client: ControlClient, _: dict[str, Any]) -> Iterable[str]:
    services = client.call("services")
    return [f"{each['service']}.{name}" for each in services for name in each["endpoints"]]


@_completer
def topics(client: ControlClient, _: dict[str, Any]) -> Iterable[str]:
    with client.stream("event.search", limit=RECENT_EVENTS, reverse=True) as events:
        return [event["topic"] for event in events]


@_completer
def tables(client: ControlClient, typed: dict[str, Any]) -> Iterable[str]:
    return [each["table"] for each in client.call("db.tables", database=typed["database"])]


@_completer
def locks(client: ControlClient, _: dict[str, Any]) -> Iterable[str]:
    return [each["name"] for each in client.call("locks") if each["namespace"] != LEADERS]


@_completer
def leaders(client: ControlClient, _: dict[str, Any]) -> Iterable[str]:
    return [each["name"] for each in client.call("locks") if each["namespace"] == LEADERS]


@click.command(cls=Command, params=global_options(inert=True))
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
def completion(shell: str) -> None:
    """Print a shell completion script.

    The script completes commands and options. It also queries a running node to complete the names
    of services, config documents, buckets and other resources. In zsh, load the script after
    compinit.

    \b
    Examples:
      echo 'eval "$(microos completion bash)"' >> ~/.bashrc
      echo 'eval "$(microos completion zsh)"' >> ~/.zshrc
      microos completion fish > ~/.config/fish/completions/microos.fish
    """
    write([completion_script(shell).encode()])
