"""`microos console`: the URL of the web console."""

from __future__ import annotations

import time
from contextlib import suppress
from typing import Any

from microos._base.types import Address, is_loopback, parse_address
from microos._cli.derived import custom
from microos._cli.target import CommandTarget, click
from microos.errors import MicroosError, RejectedError


@custom("console")
@click.option(
    "--url",
    metavar="URL",
    help="Where a program on this machine serves `microos.http`. Default: the address of "
    "`microos-node --http`.",
)
@click.option("--api", is_flag=True, help="Print the URL of the HTTP API for programs.")
def console(target: CommandTarget, url: str | None, api: bool) -> None:
    found = target.call("console")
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


def _other_server(target: CommandTarget) -> dict[str, Any] | None:
    """Return a member that serves HTTP, or None if none is found."""
    until = time.monotonic() + target.timeout
    members: list[dict[str, Any]] = target.call("members")
    for member in [each for each in members if each["state"] == "alive"]:
        left = until - time.monotonic()
        if left <= 0:
            break
        node = target._replace(node=member["address"], timeout=min(left, 1.0))
        with suppress(MicroosError):
            if node.call("console")["address"]:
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
