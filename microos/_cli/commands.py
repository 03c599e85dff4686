"""The `microos` command, which can administer a cluster through any of its nodes.

It uses a blocking socket (`_admin/control/client.py`) and never imports trio, so a command's run
time is dominated by interpreter startup and a single round trip. Most commands are derived from the
admin operations in `_admin/operations/`. This package implements only the commands that need custom
client-side logic.
"""

import os
from collections.abc import Sequence
from functools import partial
from itertools import islice
from typing import Any

from microos._admin.output import StderrNotice, missing_notice
from microos._admin.parameters import parse_label
from microos._base.limits import EVENT_BATCH_SIZE, KEY_SIZE
from microos._base.security.keyring import format_key, key_id
from microos._base.version import microos_version
from microos._cli import (  # noqa: F401
    access,
    backup,
    breaking,
    completion,
    console,
    contracts,
    lock,
    logs,
    overview,
    route,
)
from microos._cli.derived import LOCAL_COMMANDS, CommandTable, custom, nonempty, word_type
from microos._cli.exits import INTERRUPTED, USAGE, report_error, report_write_error
from microos._cli.groups import Command, CommandGroup
from microos._cli.runners import RUNNERS, run_runner
from microos._cli.target import CommandTarget, click, global_options, print_json, write
from microos.config._paths import DEFAULT, document_name
from microos.errors import MicroosError, UnavailableError, UncertainError
from microos.rpc.failure import shown_fields

EXIT_CODES = """\b
Exit codes:
  0  success
  1  not found, or any other error
  2  invalid usage or settings
  3  unavailable: nothing was changed, so it is safe to retry
  4  uncertain: the change may have been applied
  5  rejected: retrying won't help
"""


def run(arguments: Sequence[str]) -> int:
    """Run one command and return its exit code (see `_cli/exits.py`)."""
    try:
        code = cli.main(list(arguments), "microos", standalone_mode=False)
    except click.ClickException as error:
        error.show()
        if isinstance(error, click.NoSuchOption) and error.option_name[1:].isdigit():
            write([StderrNotice("To pass a negative number, put -- before it, after all options.")])
        return USAGE
    except click.Abort, KeyboardInterrupt:
        return INTERRUPTED
    except MicroosError as error:
        fields = shown_fields(error)
        if fields is not None and "--json" in arguments:
            failure = {"type": error.error_name, "reason": error.reason, "message": str(error)}
            print_json({"error": {**failure, "fields": fields}})
        return report_error("microos", error)
    except OSError as error:
        return report_write_error("microos", error)
    return code if isinstance(code, int) else 0


@click.group(
    cls=CommandGroup,
    commands=CommandTable(),
    default="overview",
    epilog=EXIT_CODES,
    context_settings={"help_option_names": ["-h", "--help"]},
)
@click.version_option(microos_version(), prog_name="microos")
def cli() -> None:
    """Inspect and administer a microos cluster through any of its nodes.

    Without a command, this runs `overview`. Global options can come before or after the command.
    Durations accept a unit suffix, as in 500ms, 5m or 1h. The default unit is seconds.

    \b
    Examples:
      microos dev
      microos members
      microos status --node 127.0.0.1:7947 --json
      microos config set orders.limits.per_minute 100
      microos call stock.left '"book"'
      microos kv put carts ann '["book"]'
      microos lock nightly -- ./report.sh
    """


@click.command(
    cls=Command, params=[each for each in global_options(inert=True) if each.name != "as_json"]
)
@click.option("--json", "as_json", is_flag=True, help="Print JSON, one value per line.")
def keygen(as_json: bool) -> None:
    """Generate a cluster secret.

    The secret is 32 random bytes, encoded as base64. This command doesn't need a running node.

    \b
    Examples:
      (umask 077; microos keygen > secret)
      microos-node --secret-file secret --cluster shop --bind 10.0.0.5:7946
    """
    key = os.urandom(KEY_SIZE)
    if as_json:
        print_json({"secret": format_key(key), "id": key_id(key)})
    else:
        write([format_key(key)])


LOCAL_COMMANDS.update(keygen=keygen, completion=completion.completion)

for _name, _summary in RUNNERS.items():
    LOCAL_COMMANDS[_name] = click.Command(
        _name,
        context_settings={"ignore_unknown_options": True},
        callback=partial(run_runner, _name),
        params=[click.Argument(["arguments"], nargs=-1, type=click.UNPROCESSED)],
        help=_summary,
        add_help_option=False,
    )


@custom("leave")
def leave(target: CommandTarget) -> None:
    with target._replace(node=target.only_node()).client() as client:
        try:
            left = next(client.stream("leave"))
        except UnavailableError as error:
            raise UncertainError(
                f"{error}; the node may have left, so run `microos members` against another node "
                "to confirm",
                reason=error.reason,
            ) from error
    target.render("leave", left)


@custom("doctor")
def doctor(target: CommandTarget, level: str) -> int:
    findings = target.run("doctor", level=level)
    return 1 if any(each["level"] != "info" for each in findings) else 0


@custom("services")
@click.argument(
    "service", required=False, type=word_type(nonempty), shell_complete=completion.services
)
@click.option(
    "--history",
    is_flag=True,
    help="List the changes to instances in the last hour, newest first.",
)
def services(target: CommandTarget, service: str | None, history: bool) -> None:
    """List the services, or the instances of one service.

    If SERVICE is given and has no instances, the exit code is 1.

    Examples:
        microos services
        microos services orders --json
        microos services orders --history
    """
    if history or service:
        target.run("changes" if history else "instances", service=service or "")
    else:
        target.run("services")


@custom("db list")
@click.argument("database", default="", shell_complete=completion.databases)
def db_list(target: CommandTarget, database: str) -> None:
    """List the databases, or the tables of one database."""
    if database:
        target.run("db.tables", database=database)
    else:
        target.run("db")


@custom("metrics")
@click.argument("name", required=False, shell_complete=completion.metrics)
@click.argument("labels", metavar="[LABEL=VALUE]...", type=word_type(parse_label), nargs=-1)
def metrics(target: CommandTarget, name: str | None, labels: Sequence[tuple[str, str]]) -> None:
    """List the metrics, or print one summed over all nodes.

    For a histogram, the command prints the number of observations, followed by the 50th, 90th and
    99th percentiles.

    Examples:
        microos metrics
        microos metrics shop_orders_total
        microos metrics microos_rpc_duration_seconds endpoint=orders.place
    """
    if name is None:
        target.run("metrics")
    else:
        target.run("metrics.cluster", name=name, labels=dict(labels))


@custom("config get")
@click.option("--reveal", is_flag=True, help="Decrypt secrets, which requires the cluster secret.")
def config_get(target: CommandTarget, path: str, reveal: bool, **options: Any) -> None:
    namespace = options["namespace"]
    if reveal:
        # These are only needed for --reveal.
        from microos.config._lookup import find_keys, resolve
        from microos.config._secrets import secret_reader

        # Fetch the whole document, because decrypting a secret requires its location.
        state = target.call("config.get", path=document_name(path), sealed=True, **options)
        reader = secret_reader("decrypted", target.keyring(), [namespace])
        keys = find_keys(path, [state["value"]])
        state |= {"path": path, "value": resolve(state["value"], keys, reader)}
    else:
        state = target.call("config.get", path=path, **options)
    if state["value"] is None and not _config_exists(target, path, namespace):
        if target.as_json:
            print_json(state)
        if namespace == DEFAULT:
            raise MicroosError(f"config {path!r} not found")
        raise MicroosError(
            f"config {path!r} not found in the namespace {namespace}; `microos config sources "
            f"--namespace {namespace} {path}` shows what it inherits"
        )
    target.render("config.get", state)


def _config_exists(target: CommandTarget, path: str, namespace: str) -> bool:
    """Distinguish a stored null from a missing value, since `config.get` returns None for both."""
    segments = path.split(".")
    if len(segments) == 1:
        return path in target.call("config.list", namespace=namespace)
    # The last key may contain dots, so its map is the nearest value above it.
    for depth in reversed(range(1, len(segments))):
        fields = target.call("config.get", path=".".join(segments[:depth]), namespace=namespace)
        if fields["value"] is not None:
            parent = fields["value"]
            return isinstance(parent, dict) and ".".join(segments[depth:]) in parent
    return False


@custom("event search")
@click.option(
    "--limit",
    metavar="N",
    type=click.IntRange(1, EVENT_BATCH_SIZE),
    default=10,
    help="The maximum number of events to print. Default: 10.",
)
def event_search(target: CommandTarget, limit: int, **query: Any) -> None:
    with (
        target.client() as client,
        client.stream("event.search", limit=limit + 1, **query) as events,
    ):
        for event in islice(events, limit):
            target.render("event.search", event)
        if next(events, None) is not None:
            write([StderrNotice("more events match; increase --limit or narrow the search")])


@custom("event retry")
@click.argument("group", required=False, shell_complete=completion.groups)
@click.argument("id", required=False)
@click.option(
    "--topic",
    metavar="TOPIC",
    shell_complete=completion.topics,
    help="Retry all of this topic's dead letters instead of one event.",
)
def event_retry(
    target: CommandTarget, group: str | None, id: str | None, topic: str | None
) -> None:
    if group and id and not topic:
        target.run("event.retry", group=group, id=id)
    elif topic and not group:
        target.run("event.retry_topic", topic=topic)
    else:
        raise click.UsageError(
            "specify either GROUP and ID to retry one event, or --topic TOPIC to retry all of a "
            "topic's dead letters"
        )


@custom("traces")
def traces(target: CommandTarget, **query: Any) -> None:
    if target.as_json:
        matches = target.call("traces", **query)
        print_json(matches["traces"])
        write(missing_notice(matches["missing"]))
    else:
        target.run("traces", **query)


@custom("top")
@click.option("--once", is_flag=True, help="Print the tables once and exit.")
def top_command(target: CommandTarget, once: bool) -> None:
    """Show live statistics for services, endpoints and nodes.

    Call statistics cover the last 10 to 20 seconds and are measured by the callers. Press 1 to 6 to
    sort by a column, and q to quit. With --json, or if the output isn't a terminal, the statistics
    are printed once.

    Examples:
        microos top
        microos top --once
    """
    # Imported here because only this command needs a terminal.
    from microos._cli.top import top

    top(target, once=once)
