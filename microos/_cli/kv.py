"""`microos kv`: read and change keys of the store."""

from __future__ import annotations

import msgspec

from microos._cli import completion
from microos._cli.verb import (
    Seconds,
    Target,
    Verb,
    click,
    if_version_option,
    name_type,
    node_options,
    parse_json,
    print_data,
    text_option,
)


@click.group()
def kv() -> None:
    """Read and change keys of the replicated store."""


def _one_option(verb: Verb) -> Verb:
    return click.option(
        "--one",
        is_flag=True,
        help="Wait for one replica instead of a majority: faster, but less consistent.",
    )(verb)


@kv.command("list")
@node_options
def kv_list(target: Target) -> None:
    """List the names of all buckets that have values."""
    found = target.ask("kv.list")
    target.show(found, "\n".join(found) or "there are no buckets")


@kv.command("scan")
@click.argument("bucket", type=name_type, shell_complete=completion.buckets)
@click.argument("prefix", default="")
@node_options
def kv_scan(target: Target, bucket: str, prefix: str) -> None:
    """Print the keys of BUCKET that begin with PREFIX, and their values, sorted by key.

    \b
    Examples:
      microos kv scan carts
      microos kv scan sessions ann: --json
    """
    with target.client() as client, client.stream("kv.scan", bucket=bucket, prefix=prefix) as items:
        for found in items:
            target.show(found, f"{found['key']} {msgspec.json.encode(found['value']).decode()}")


@kv.command("get")
@click.argument("bucket", type=name_type, shell_complete=completion.buckets)
@click.argument("key", type=name_type)
@_one_option
@node_options
def kv_get(target: Target, bucket: str, key: str, one: bool) -> None:
    """Print the value of KEY as JSON, or nothing if there is none. The exit code is 0 either way.

    With --json the version and the remaining lifetime in seconds are printed as well. The version
    is a text because it has 128 bits. It is "0" if there is no value.

    \b
    Example:
      microos kv get carts ann
    """
    found = target.ask("kv.get", bucket=bucket, key=key, one=one)
    if target.as_json:
        print_data(found)
    elif found["version"] != "0":
        print_data(found["value"])


@kv.command("watch")
@click.argument("bucket", type=name_type, shell_complete=completion.buckets)
@click.argument("key", type=name_type)
@node_options
def kv_watch(target: Target, bucket: str, key: str) -> None:
    """Print the value of KEY now and after each change, until Ctrl-C; `null` if there is none.

    Values that change quickly may be skipped. The newest value is always printed.
    """
    with target.client() as client, client.stream("kv.watch", bucket=bucket, key=key) as states:
        for found in states:
            print_data(found if target.as_json else found["value"])


@kv.command("put")
@click.argument("bucket", type=name_type, shell_complete=completion.buckets)
@click.argument("key", type=name_type)
@click.argument("value")
@text_option("VALUE")
@click.option(
    "--ttl",
    metavar="SECONDS",
    type=Seconds(min=0.0, max=1e9, min_open=True),
    help="Lifetime of the value. Default: until it is deleted.",
)
@click.option("--if-absent", is_flag=True, help="Only if the key has no value.")
@if_version_option("key", bits=128)
@_one_option
@node_options
def kv_put(
    target: Target,
    bucket: str,
    key: str,
    value: str,
    text: bool,
    ttl: float | None,
    if_absent: bool,
    if_version: int | None,
    one: bool,
) -> None:
    """Write VALUE to KEY. VALUE is JSON, so a text needs double quotes.

    \b
    Examples:
      microos kv put carts ann '["book"]' --ttl 3600
      microos kv put carts ann '["pen"]' --if-absent
      microos kv put names ann '"Ann"'
      microos kv put names ann Ann --text
    """
    if if_absent and if_version:
        raise click.UsageError("--if-absent and --if-version exclude each other; give one of them")
    condition = 0 if if_absent else if_version
    found = target.ask(
        "kv.put",
        bucket=bucket,
        key=key,
        value=parse_json("VALUE", value, text=text),
        ttl=ttl,
        if_version=_condition(condition, one),
        one=one,
    )
    target.show(found, f"{bucket} {key} is at version {found['version']}")


@kv.command("incr")
@click.argument("bucket", type=name_type, shell_complete=completion.buckets)
@click.argument("key", type=name_type)
@click.argument("amount", type=int, default=1)
@click.option(
    "--ttl",
    metavar="SECONDS",
    type=Seconds(min=0.0, max=1e9, min_open=True),
    help="Lifetime of the number from now on. Default: it keeps its own.",
)
@node_options
def kv_incr(target: Target, bucket: str, key: str, amount: int, ttl: float | None) -> None:
    """Add AMOUNT, by default 1, to the number of KEY, and print the new number.

    Concurrent commands count correctly. Without a value the number is 0. Put -- before a negative
    AMOUNT.

    \b
    Example:
      microos kv incr visits home
    """
    found = target.ask("kv.incr", bucket=bucket, key=key, amount=amount, ttl=ttl)
    target.show(found, str(found["value"]))


@kv.command("delete")
@click.argument("bucket", type=name_type, shell_complete=completion.buckets)
@click.argument("key", type=name_type)
@if_version_option("key", bits=128)
@_one_option
@node_options
def kv_delete(target: Target, bucket: str, key: str, if_version: int | None, one: bool) -> None:
    """Delete KEY, whether or not it exists."""
    condition = _condition(if_version, one)
    found = target.ask("kv.delete", bucket=bucket, key=key, if_version=condition, one=one)
    target.show(found, f"{bucket} {key} is at version {found['version']}")


def _condition(version: int | None, one: bool) -> str | None:
    """Return the required version in the form of `_admin/messages.py`."""
    if version is None:
        return None
    if one:
        raise click.UsageError(
            "--one cannot be used with --if-absent or --if-version, which need a majority; "
            "remove --one"
        )
    return str(version)
