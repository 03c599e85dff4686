"""`microos console`, which prints the URL of the web console."""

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
    help="The URL at which a local application serves `microos.http`. Default: the node's own "
    "HTTP server.",
)
@click.option("--api", is_flag=True, help="Print the URL of the HTTP API instead.")
def console(target: CommandTarget, url: str | None, api: bool) -> None:
    access = target.call("console", url=url, api=api)
    if not (url or access["address"]):
        other = _find_http_server(target)
        if other is not None:
            raise RejectedError(
                f"this node doesn't serve HTTP, but {other['name']!r} does; run `microos console "
                f"--node {other['address']}`"
            )
    base = url or loopback_url(access["address"])
    scheme, _, rest = base.rstrip("/").rpartition("://")
    # Browsers don't send the fragment to any server, so it appears in no access log.
    fragment = f"code={access['code']}" if access.get("code") else f"token={access['token']}"
    page = f"{scheme or 'http'}://{rest}/#{fragment}"
    api_url = f"{scheme or 'http'}://microos:{access['token']}@{rest}/api/v1/"
    urls = {"url": page, "api": api_url, "token": access["token"]}
    target.show(urls, api_url if api else page)


def _find_http_server(target: CommandTarget) -> dict[str, Any] | None:
    """Return a member that serves HTTP, or None if none is found."""
    until = time.monotonic() + target.timeout
    members: list[dict[str, Any]] = target.call("members")
    for member in [each for each in members if each["state"] == "alive"]:
        remaining = until - time.monotonic()
        if remaining <= 0:
            break
        node = target._replace(node=member["address"], timeout=min(remaining, 1.0))
        with suppress(MicroosError):
            if node.call("console", api=True)["address"]:
                return member
    return None


def loopback_url(address: str) -> str:
    """Return the loopback URL of the HTTP server that listens on `address`.

    Raises:
        RejectedError: If there is no server, or it doesn't listen on loopback.
    """
    if not address:
        raise RejectedError(
            "the node doesn't serve HTTP; start it with --http 127.0.0.1:7980, or run this command "
            "on its machine, as its user, with its data directory as --node"
        )
    bound = parse_address(address)
    port = bound.port
    loopback_of_wildcard = {"0.0.0.0": "127.0.0.1", "::": "::1"}
    local = str(Address(loopback_of_wildcard.get(bound.host, bound.host), port))
    if not is_loopback(local):
        raise RejectedError(
            "the console's token is accepted only over loopback, but the node serves HTTP on "
            f"{address}; start it with --http 127.0.0.1:{port} or --http 0.0.0.0:{port}"
        )
    return f"http://{local}"
