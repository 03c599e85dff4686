"""The `microos` command. Any node of the cluster can answer it.

It uses a blocking socket (`_admin/client.py`) and never imports trio, so a command costs one
process start and one round trip. Commands without a group are defined here. Each group has a
module. `verb.py` contains what all commands share.
"""

from __future__ import annotations

import math
import os
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

import msgspec

from microos._admin.client import Client
from microos._base.limits import KEY_SIZE, LOG_RECENT_MAX
from microos._base.types import Address, parse_address
from microos._cli import completion
from microos._cli.account import account, token
from microos._cli.backup import backup, restore
from microos._cli.cluster import cluster
from microos._cli.config import config
from microos._cli.db import db
from microos._cli.event import event
from microos._cli.kv import kv
from microos._cli.lock import hold
from microos._cli.metrics import metrics
from microos._cli.overview import overview
from microos._cli.policy import audit, policy
from microos._cli.ring import ring
from microos._cli.route import route
from microos._cli.traces import trace, traces
from microos._cli.verb import (
    Seconds,
    Target,
    click,
    endpoint_type,
    label_type,
    local_time,
    name_type,
    newer,
    node_options,
    parse_json,
    print_data,
    print_table,
    run_command,
    text_option,
)
from microos._security.keyring import key_id, key_text
from microos._telemetry.log_record import quoted, shown
from microos.errors import MicroosError, RejectedError, UnavailableError, UncertainError
from microos.settings import DEFAULT_NODE, is_loopback

LEVELS = ["debug", "info", "warning", "error", "critical"]


def run(arguments: Sequence[str]) -> int:
    """Run one command, by default `overview`; return the exit code (`_cli/exits.py`)."""
    return run_command(cli, arguments or ["overview"])


@click.group(context_settings={"help_option_names": ["-h", "--help"]})
@click.version_option(package_name="microos", prog_name="microos")
def cli() -> None:
    """Query and control a microos cluster through one of its nodes.

    Without a command it shows the state of the cluster, and what to do next.

    \b
    Examples:
      microos members
      microos status --node 127.0.0.1:7947 --json
      microos config set orders.limits.per_minute 100
      microos call stock.left '"book"'
      microos kv put carts ann '["book"]'
      microos lock nightly -- ./report.sh

    \b
    Exit codes:
      0  done
      2  wrong usage or settings
      3  unavailable: nothing happened, it is safe to try again
      4  uncertain: the change may have happened
      5  rejected: trying again will not help
      1  any other error
    """


cli.add_command(account)
cli.add_command(audit)
cli.add_command(backup)
cli.add_command(restore)
cli.add_command(cluster)
cli.add_command(completion.completion)
cli.add_command(config)
cli.add_command(db)
cli.add_command(event)
cli.add_command(kv)
cli.add_command(metrics)
cli.add_command(overview)
cli.add_command(policy)
cli.add_command(ring)
cli.add_command(route)
cli.add_command(token)
cli.add_command(traces)
cli.add_command(trace)


@cli.command()
@click.option(
    "--all",
    "everyone",
    is_flag=True,
    help="Include nodes that were replaced by a newer node of the same name.",
)
@node_options
def members(target: Target, everyone: bool) -> None:
    """List the members of the cluster and their state, as the node sees them.

    A node that restarted without its data directory is listed once. SECONDS tells how long ago the
    state changed, HEARD how long ago the node last heard from the member.

    \b
    Example:
      microos members --json
    """
    found = target.ask("members", all=True) if everyone else target.ask("members")
    columns = ("name", "address", "state", "ready", "seconds", "heard", "node", "labels")
    target.show_table(found, columns)


@cli.command()
@node_options
def leave(target: Target) -> None:
    """Remove the node from the cluster for good. Its `microos-node` process then exits.

    The node first hands over its data and gives up its vote. Use this to make a cluster smaller,
    one node at a time. To restart a node, send SIGTERM instead: it then keeps its vote until
    `raft.dead_after`. The command waits for as long as the handover takes, and fails if it was
    incomplete.

    The command is refused while the cluster needs the node for a majority of the voters, or
    because keys of the store lack a copy.

    \b
    Example:
      microos leave --node 10.0.0.7:7946
    """
    # Without --node, do not remove just any node of this user.
    with target._replace(node=target.node or DEFAULT_NODE).client() as client:
        try:
            found = next(client.stream("leave"))
        except UnavailableError as error:
            raise UncertainError(
                f"{error}; the node may have left, so run `microos members` on another node",
                reason=error.reason,
            ) from error
    target.show(found, f"{found['node']} has left the cluster")


@cli.command()
@node_options
def status(target: Target) -> None:
    """Show the state of the node: readiness, leader, log, calls, store and queues.

    `ready` means that the node has joined and caught up with the log. `readiness_probe` is
    "passing", or the reason why `/health/ready` fails, such as data that is still on its way.

    `voters_may_fail` is the number of voters that can still fail before config and locks stop
    working. `calls` and the table of endpoints count the calls that this node has made.

    \b
    Example:
      microos status --node 127.0.0.1:7947
    """
    found = target.ask("status")
    if target.as_json:
        print_data(found)
        return
    plain = [(key, value) for key, value in found.items() if key not in ("queues", "endpoints")]
    print_table(("name", "value"), [{"name": key, "value": value} for key, value in plain])
    if found["endpoints"]:
        click.echo()
        print_table(("endpoint", "calls", "success", "error", "retries"), found["endpoints"])
    click.echo()
    print_table(("name", "size", "bound", "policy", "drops"), found["queues"])


@cli.command()
@click.option(
    "--level",
    type=click.Choice(["warning", "critical"]),
    default="warning",
    show_default=True,
    help="The lowest level.",
)
@node_options
def doctor(target: Target, level: str) -> int:
    """Print what is wrong or at risk in the whole cluster, most urgent first, and what helps.

    The node asks all others. `critical` means that something does not work, or that one more
    failure can stop changes or lose data. The exit code is 0 if nothing is wrong, else 1.

    \b
    Examples:
      microos doctor
      microos doctor --level critical --json
    """
    found = [each for each in target.ask("doctor") if level in ("warning", each["level"])]
    lines = [f"{each['level']}: {each['problem']}\n  {each['advice']}" for each in found]
    target.show(found, "\n".join(lines) or "nothing is wrong")
    return 1 if found else 0


@cli.command()
@click.argument("service", required=False, type=name_type, shell_complete=completion.services)
@click.option(
    "--history",
    "shows_history",
    is_flag=True,
    help="List how the instances have changed in the last hour, the newest change first.",
)
@node_options
def services(target: Target, service: str | None, shows_history: bool) -> None:
    """List all services and their endpoints, or the instances of SERVICE.

    \b
    Examples:
      microos services
      microos services orders --json
      microos services orders --history
    """
    if shows_history:
        _show_changes(target, target.ask("changes", service=service or ""))
        return
    if service is None:
        found = target.ask("services")
        target.show_table(found, ("service", "health", "instances", "endpoints"))
    else:
        found = target.ask("instances", service=service)
        columns = ("service", "version", "address", "state", "health", "name", "endpoints")
        target.show_table(found, (*columns, "labels"))
    if any(each.get("stale") for each in found):
        click.echo("the node has lost contact with most members; this may be outdated", err=True)


endpoint_argument = click.argument(
    "endpoint",
    metavar="SERVICE.FUNCTION",
    type=endpoint_type,
    shell_complete=completion.endpoints,
)


@cli.command()
@endpoint_argument
@node_options
def schema(target: Target, endpoint: str) -> None:
    """Print the arguments and the result of a function, as JSON schemas.

    \b
    Example:
      microos schema orders.place
    """
    found = target.ask("schema", endpoint=endpoint)
    if found is None:
        raise RejectedError(
            f"no instance describes {endpoint}; `microos services` lists all functions"
        )
    target.show(found, msgspec.json.format(msgspec.json.encode(found)).decode())


def _show_changes(target: Target, changes: list[dict[str, Any]]) -> None:
    """Print changes of instances. A removed instance appears as it was before."""
    rows = [
        {
            **(change["after"] or change["before"]),
            "time": time.strftime("%H:%M:%S", time.localtime(change["time"])),
            "change": change["kind"],
        }
        for change in changes
    ]
    columns = ("time", "change", "service", "name", "version", "address", "state", "health")
    target.show_table(changes if target.as_json else rows, columns)


@cli.command()
@click.argument("service", default="", shell_complete=completion.services)
@node_options
def health(target: Target, service: str) -> None:
    """Show the health of all services, or of SERVICE, and the checks that do not pass.

    The numbers count the instances of a service by their health. --json lists all checks.

    \b
    Examples:
      microos health
      microos health orders --json
    """
    found = target.ask("health", service=service)
    if target.as_json:
        print_data(found)
        return
    print_table(("service", "health", "passing", "warning", "critical"), found["services"])
    failed = [check for check in found["checks"] if check["state"] != "passing"]
    if failed:
        click.echo()
        rows = [{**check, "check": check["name"], "note": shown(check["note"])} for check in failed]
        print_table(("service", "check", "node", "state", "note"), rows)
    if found["missing"]:
        click.echo(f"no answer from {shown(', '.join(found['missing']))}", err=True)


@cli.command()
@click.option("--json", "as_json", is_flag=True, help="Print JSON, one value per line.")
def keygen(as_json: bool) -> None:
    """Print a new cluster secret: 32 random bytes as base64. Needs no running node.

    \b
    Examples:
      (umask 077; microos keygen > secret)
      MICROOS_SECRET="$(cat secret)" microos-node --cluster shop --bind 10.0.0.5:7946
    """
    key = os.urandom(KEY_SIZE)
    if as_json:
        print_data({"secret": key_text(key), "id": key_id(key)})
    else:
        click.echo(key_text(key))


@cli.command()
@endpoint_argument
@click.argument("arguments", metavar="[ARGUMENT]...", nargs=-1)
@text_option("every ARGUMENT")
@click.option(
    "--idempotent",
    is_flag=True,
    help="The call may safely run twice, so retry it even if it may have run.",
)
@click.option(
    "--on",
    metavar="NAME",
    shell_complete=completion.members,
    help="Only call the instance on this node: its name or id.",
)
@click.option("--version", metavar="VERSION", help="Only call instances of this version.")
@click.option(
    "--label",
    "labels",
    metavar="NAME=VALUE",
    type=label_type,
    multiple=True,
    help="Only call instances with this label. Can be repeated.",
)
@click.option(
    "--fallback",
    type=click.Choice(("none", "any")),
    default="none",
    help="With `any`, call another instance if no selected one is usable.",
)
@node_options
def call(
    target: Target,
    endpoint: str,
    arguments: tuple[str, ...],
    text: bool,
    idempotent: bool,
    on: str | None,
    version: str | None,
    labels: tuple[tuple[str, str], ...],
    fallback: str,
) -> None:
    """Call a function of a service and print its result as one line of JSON.

    If the function yields a stream, each item is a line, until the stream ends or Ctrl-C. Then
    --timeout does not apply.

    Each ARGUMENT is JSON, so a text needs double quotes. Put -- before arguments that begin with
    a minus. The node chooses the instance. In the result, bytes are base64.

    \b
    Examples:
      microos call stock.left '"book"'
      microos call stock.left book --text
      microos call payments.charge '"o-1"' '"4711"' 995 --idempotent --timeout 2
      microos call orders.place '{"id": "o-1", "item": "book", "count": 1}'
      microos call stock.left '"book"' --on shop-2
    """
    values = [
        parse_json(f"ARGUMENT {number}", value, text=text)
        for number, value in enumerate(arguments, 1)
    ]
    with (
        target.client() as client,
        client.stream(
            "call",
            endpoint=endpoint,
            arguments=values,
            idempotent=idempotent,
            node=on,
            version=version,
            labels=dict(labels),
            fallback=fallback,
        ) as results,
    ):
        for result in results:
            print_data(result)


@cli.command()
@click.option(
    "--service",
    metavar="NAME",
    default="",
    shell_complete=completion.services,
    help="Only nodes with this service.",
)
@click.option(
    "--level",
    type=click.Choice(LEVELS),
    default="info",
    show_default=True,
    help="The lowest level.",
)
@click.option("--text", default="", help="Only lines that contain it.")
@click.option("--trace", metavar="ID", default="", help="Only lines of this request.")
@click.option(
    "--limit",
    type=click.IntRange(1, LOG_RECENT_MAX),
    default=100,
    show_default=True,
    help="How many lines, the newest.",
)
@click.option("--follow", is_flag=True, help="Print new lines every second, until Ctrl-C.")
@node_options
def logs(
    target: Target, service: str, level: str, text: str, trace: str, limit: int, follow: bool
) -> None:
    """Print the newest log lines of all nodes.

    \b
    Examples:
      microos logs --level warning
      microos logs --service orders --follow
      microos logs --trace 4bf92f3577b34da6a3ce929d0e0e4736
    """
    after: dict[str, float] = {}
    fault = ""
    while True:
        query = {"service": service, "level": level, "text": text, "limit": limit}
        try:
            found = target.ask("logs", **query, **newer(trace=trace), after=after)
        except UnavailableError as error:
            if not (follow and after):
                raise
            found = {"lines": [], "missing": [str(error)]}
        for line in found["lines"]:
            target.show(line, _log_line(line))
            after[line["node"]] = line["time"]
        before, fault = fault, ", ".join(found["missing"])
        if fault not in ("", before):
            click.echo(f"no answer from {shown(fault)}", err=True)
        if not follow:
            return
        time.sleep(1.0)


@cli.group()
def log() -> None:
    """Change what the programs of the cluster log."""


@log.command()
@click.argument("logger")
@click.argument("level", type=click.Choice([*LEVELS, "default"]))
@click.option(
    "--for",
    "seconds",
    metavar="SECONDS",
    type=Seconds(min=0.0, min_open=True),
    default=math.inf,
    help="Afterwards, the logger gets its own level back. Default: no end.",
)
@node_options
def level(target: Target, logger: str, level: str, seconds: float) -> None:
    """Set the LEVEL of a Python LOGGER, and of those below it, in all processes.

    \b
    Examples:
      microos log level shop.orders debug --for 300
      microos log level shop.orders default
    """
    chosen = "" if level == "default" else level
    found = target.ask("log.level", logger=logger, level=chosen, seconds=seconds)
    target.show(found, f"{logger} {level}")


def _log_line(line: dict[str, Any]) -> str:
    clock = time.strftime("%H:%M:%S", time.localtime(line["time"]))
    fields = "".join(f" {key}={quoted(value)}" for key, value in line["fields"].items())
    trace = f"\n{line['traceback']}" if line["traceback"] else ""
    text = shown(f"{line['node']} {line['logger']}: {line['text']}{fields}{trace}")
    return f"{clock} {line['level']:<7} {text}"


@cli.command("top")
@click.option("--once", is_flag=True, help="Print the tables once.")
@node_options
def top_command(target: Target, once: bool) -> None:
    """Watch the services, the slowest endpoints and the nodes of the cluster.

    The figures of calls are those of the last 10 to 20 seconds, as the callers see them. Press 1 to
    5 to sort them by a column, and q to quit. With --json, or without a terminal, they are printed
    once.

    \b
    Example:
      microos top
      microos top --once
    """
    # Imported here because only this command needs a terminal.
    from microos._cli.top import top

    top(target, once=once)


@cli.command()
@click.option(
    "--url",
    metavar="URL",
    help="Where a program on this machine serves `microos.http`. Default: the address of "
    "`microos-node --http`.",
)
@click.option("--api", is_flag=True, help="Print the URL of the HTTP API for programs.")
@node_options
def console(target: Target, url: str | None, api: bool) -> None:
    """Print the URL of the web console, with the token that it requires.

    The console shows the whole cluster. With this token, it answers only on the machine of the
    node, and changes nothing. The token is the same on all nodes of the cluster.

    \b
    Examples:
      microos console
      curl "$(microos console --api)overview"
      microos console --url http://127.0.0.1:8000/microos
    """
    found = target.ask("console")
    if not (url or found["address"]) and (other := _other_server(target)) is not None:
        raise RejectedError(
            f"this node serves no HTTP, but {other['name']!r} does; run `microos console --node "
            f"{other['address']}`"
        )
    base = url or url_of(found["address"])
    scheme, _, rest = base.rstrip("/").rpartition("://")
    page = f"{scheme or 'http'}://{rest}/#token={found['token']}"
    programs = f"{scheme or 'http'}://microos:{found['token']}@{rest}/api/v1/"
    shown = {"url": page, "api": programs, "token": found["token"]}
    target.show(shown, programs if api else page)


def _other_server(target: Target) -> dict[str, Any] | None:
    """Return a member that serves HTTP, or None if none is found."""
    until = time.monotonic() + target.timeout
    members: list[dict[str, Any]] = target.ask("members")
    for member in [each for each in members if each["state"] == "alive"]:
        left = until - time.monotonic()
        if left <= 0:
            break
        node = target._replace(node=member["address"], timeout=min(left, 1.0))
        with suppress(MicroosError):
            if node.ask("console")["address"]:
                return member
    return None


def url_of(address: str) -> str:
    """Return the URL by which programs on the same machine reach an HTTP server.

    Raises:
        RejectedError: There is no server, or it does not listen on loopback.
    """
    if not address:
        raise RejectedError(
            "the node serves no HTTP; start it with --http 127.0.0.1:7980, or pass the --url where "
            "your program serves microos.http"
        )
    host, port = parse_address(address).host, parse_address(address).port
    local = str(Address({"0.0.0.0": "127.0.0.1", "::": "::1"}.get(host, host), port))
    if not is_loopback(local):
        raise RejectedError(
            f"the API answers on loopback only, and the node serves HTTP on {address}; start it "
            f"with --http 127.0.0.1:{port} or --http 0.0.0.0:{port}"
        )
    return f"http://{local}"


@cli.command()
@click.argument("topic", shell_complete=completion.topics)
@click.argument("message")
@text_option("MESSAGE")
@node_options
def publish(target: Target, topic: str, message: str, text: bool) -> None:
    """Send MESSAGE, which is JSON, to all subscribers of TOPIC; print how many there are.

    \b
    Examples:
      microos publish order.placed '{"id": "o-1", "total": 995}'
      microos publish chat.lobby "good morning" --text
    """
    found = target.ask("publish", topic=topic, message=parse_json("MESSAGE", message, text=text))
    target.show(found, f"{found['subscribers']} subscribers")


@cli.command()
@click.argument("patterns", metavar="PATTERN...", nargs=-1, required=True)
@click.option(
    "--group",
    metavar="NAME",
    default="",
    help="Share the messages with the other subscribers of this group.",
)
@node_options
def subscribe(target: Target, patterns: tuple[str, ...], group: str) -> None:
    """Print each message to the topics that match PATTERN, until Ctrl-C.

    In a PATTERN, `*` replaces one word and `**` any number of words.

    \b
    Examples:
      microos subscribe order.placed
      microos subscribe 'order.*' 'payment.**' --json
    """
    with (
        target.client() as client,
        client.stream("subscribe", patterns=patterns, group=group) as messages,
    ):
        for found in messages:
            message = msgspec.json.encode(found["message"]).decode()
            target.show(found, f"{found['topic']} {message}")


ttl_option = click.option(
    "--ttl",
    metavar="SECONDS",
    type=Seconds(min=0.0, max=1e9, min_open=True),
    help="How long the lock stays taken if its owner stops responding. Default: the node's "
    "setting sync.ttl.",
)


@cli.command()
@click.argument("name", type=name_type, shell_complete=completion.locks)
@click.argument("command", nargs=-1, required=True, type=click.UNPROCESSED)
@ttl_option
@click.option(
    "--wait",
    metavar="SECONDS",
    type=Seconds(min=0.0),
    help="Longest wait for the lock; 0 tries once, inf waits forever. Default: the node's "
    "setting sync.wait.",
)
@click.option(
    "--limit",
    type=click.IntRange(min=1),
    default=1,
    show_default=True,
    help="How many owners may hold the lock at once. If they differ, the lowest limit counts.",
)
@click.option("--shared", is_flag=True, help="Hold it together with all others that share it.")
@node_options
def lock(target: Target, name: str, command: tuple[str, ...], **options: Any) -> int:
    """Run COMMAND while holding the lock NAME; exit with the exit code of COMMAND.

    COMMAND can read its fencing token from MICROOS_FENCING_TOKEN. If the lock is lost, COMMAND is
    terminated. With --json the lock and its token are printed to standard error.

    \b
    Example:
      microos lock nightly --wait 0 -- ./report.sh --all
    """
    with target.client() as client:
        return hold(client, name, command, **options, granted=_show_grant(target))


@cli.command()
@click.argument("name", type=name_type, shell_complete=completion.leaders)
@click.argument("command", nargs=-1, required=True, type=click.UNPROCESSED)
@ttl_option
@node_options
def leader(target: Target, name: str, command: tuple[str, ...], ttl: float | None) -> int:
    """Run COMMAND while leading the election NAME; exit with the exit code of COMMAND.

    The command waits until it leads, without a time limit, and prints why. Everything else is as
    with `microos lock`. A lock of the same name is independent.

    \b
    Example:
      microos leader scheduler -- ./scheduler.sh
    """
    granted = _show_grant(target)
    with target.client() as client:
        if not target.as_json:
            _show_wait(client, name)
        return hold(client, name, command, ttl=ttl, wait=None, elect=True, granted=granted)


def _show_wait(client: Client, name: str) -> None:
    """Print why the node cannot lead an election at once, if there is a reason."""
    if reason := client.call("status")["reason"]:
        click.echo(f"waiting for the cluster: {reason}", err=True)
    for owner in client.call("locks", name=name):
        if owner["namespace"] == completion.LEADERS:
            since = local_time(owner["since"])
            others = f"; {owner['waiters']} others wait" if owner["waiters"] else ""
            click.echo(f"waiting: {shown(owner['node'])} has led since {since}{others}", err=True)


def _show_grant(target: Target) -> Callable[[Any], None]:
    def show(grant: Any) -> None:
        if target.as_json:
            click.echo(msgspec.json.encode(grant), err=True)

    return show


@cli.command()
@click.argument("name", default="", shell_complete=completion.locks)
@node_options
def locks(target: Target, name: str) -> None:
    """List the owners of all locks, or of the lock NAME, and how many others wait.

    Leaders are listed as well, in the namespace `microos.leader`.

    \b
    Examples:
      microos locks
      microos locks nightly --json
    """
    found = target.ask("locks", name=name)
    if not target.as_json:
        for owner in found:
            owner["since"] = local_time(owner["since"])
    target.show_table(found, ("namespace", "name", "node", "since", "waiters", "token"))
