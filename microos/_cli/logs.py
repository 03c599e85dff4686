"""`microos logs`: print and follow the log lines of all nodes."""

import os
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from microos._admin.output import StderrNotice, missing_notice
from microos._base.limits import LOG_RECENT_MAX
from microos._cli import completion
from microos._cli.derived import custom
from microos._cli.target import CommandTarget, address_type, click, configured, write
from microos._kernel.net.local import NAME
from microos.errors import RejectedError, UnavailableError

if TYPE_CHECKING:
    from microos.log._recent import LogLine

POLL_INTERVAL = 1.0
"""Seconds between requests for new lines with `--follow`."""

NODE_FILTER = "microos.logs.node"
"""The key under which the click context stores the node filter."""


def _split_node_option(context: click.Context, _: click.Parameter, values: tuple[str, ...]) -> str:
    """Return the address to connect to, and store the node name or ID to filter by.

    `--node` serves both as the global option that selects the node to connect to, and as the log
    filter. A value is treated as an address if it contains a colon or a slash, or if it names a
    data directory.
    """
    address = configured("node")
    for value in values:
        is_address = not value or ":" in value or "/" in value
        if is_address or _is_data_directory(value):
            address = value
        if not is_address:
            other = context.meta.get(NODE_FILTER, value)
            if other != value:
                raise click.BadParameter(
                    f"only one node filter is allowed, got {other!r} and {value!r}; use --service "
                    "to select multiple nodes"
                )
            context.meta[NODE_FILTER] = value
    return address_type(address)


def _is_data_directory(name: str) -> bool:
    return os.path.lexists(Path(name, NAME))


@custom("logs")
@click.option("--follow", "-f", is_flag=True, help="Keep printing new lines until interrupted.")
@click.option(
    "--node",
    metavar="NODE",
    multiple=True,
    callback=_split_node_option,
    shell_complete=completion.members,
    help="Show only lines from the node with this name or ID. As in other commands, an address "
    "or data directory selects the node to connect to; repeat the option to give both.",
)
def logs(target: CommandTarget, follow: bool, **query: Any) -> None:
    context = click.get_current_context()
    is_limit_given = context.params["limit"] is not None  # In `query`, the default is filled in.
    if query["since"] is not None and not is_limit_given:
        query["limit"] = LOG_RECENT_MAX
    query["on"] = _node_filter(context, target)

    printer = _LogPrinter(target)
    backlog = printer.print_new_lines(query)
    if not follow:
        return

    # `--limit` applies only to the backlog. Later polls must return every new line, but not the
    # older lines that the limit excluded.
    is_truncated = len(backlog) == query["limit"]
    since = backlog[0].time if is_truncated else query["since"]
    printer.follow(query | {"since": since, "limit": LOG_RECENT_MAX})


class _LogPrinter:
    """Fetches and prints log lines, and remembers how far it got so that it repeats nothing."""

    def __init__(self, target: CommandTarget) -> None:
        self._target = target
        self._last_times: dict[str, float] = {}
        """When each node wrote the last line that was printed."""
        self._last_notices: list[StderrNotice] = []

    def print_new_lines(self, query: dict[str, Any]) -> list[LogLine]:
        """Print and return the lines that match `query` and haven't been printed yet."""
        # Imported here to keep the startup of other commands fast.
        from microos.log._recent import LogLine, format_line

        page = self._target.call("logs", **query, after=self._last_times)
        lines = msgspec.convert(page["lines"], list[LogLine])
        for line in lines:
            write(format_line(line, as_json=self._target.as_json).split("\n"))
            self._last_times[line.node] = line.time
        self._print_if_changed(list(missing_notice(page["missing"])))
        return lines

    def follow(self, query: dict[str, Any]) -> None:
        """Poll for new lines until interrupted, and ride out a restart of the node."""
        while True:
            time.sleep(POLL_INTERVAL)
            try:
                self.print_new_lines(query)
            except (UnavailableError, RejectedError) as error:
                if not _is_transient(error):
                    raise
                self._print_if_changed([StderrNotice(f"retrying: {error}")])

    def _print_if_changed(self, notices: list[StderrNotice]) -> None:
        if notices != self._last_notices:
            write(notices)
            self._last_notices = notices


def _node_filter(context: click.Context, target: CommandTarget) -> str:
    """Return the name or ID of the node whose lines to show, or an empty string for all nodes."""
    name: str = context.meta.get(NODE_FILTER, "")
    # A data directory is often named after its node, so --node may identify both the node to
    # connect to and the node to filter by. Only apply the filter if it matches a member's name.
    if name and _is_data_directory(name):
        member_names = {member["name"] for member in target.call("members")}
        if name not in member_names:
            return ""
    return name


def _is_transient(error: UnavailableError | RejectedError) -> bool:
    # While a node or service is restarting, requests for its logs are temporarily rejected because
    # its name is unknown. Subclasses of `RejectedError`, such as the expired-token error, indicate
    # permanent failures.
    return isinstance(error, UnavailableError) or type(error) is RejectedError
