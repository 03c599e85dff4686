"""A proxy that makes several Redis servers look like one."""

import socket
import threading
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from socketserver import StreamRequestHandler, ThreadingTCPServer
from typing import Any
from urllib.parse import urlsplit

from redis.crc import key_slot


def _read(stream: Any) -> tuple[bytes, Any]:
    """Return the bytes of a RESP message, and its strings."""
    line = stream.readline()
    if not line:
        raise ConnectionError
    if line.startswith(b"*"):
        parts = [_read(stream) for _ in range(int(line[1:]))]
        return line + b"".join(raw for raw, _ in parts), [value for _, value in parts]
    if line.startswith(b"$") and int(line[1:]) >= 0:
        data = stream.read(int(line[1:]) + 2)
        return line + data, data[:-2]
    return line, None


@contextmanager
def running_sharding_proxy(urls: Sequence[str], *, checks_slots: bool) -> Iterator[str]:
    """Send each command to the server of its first key, and yield the proxy's URL.

    Args:
        checks_slots: Whether to refuse a script whose keys are in different hash slots.
    """
    servers = [urlsplit(url) for url in urls]

    def exchange(shard: Any, request: bytes) -> bytes:
        shard.write(request)
        shard.flush()
        return _read(shard)[0]

    def respond(shards: list[Any], request: bytes, words: list[bytes]) -> bytes:
        verb = words[0].upper()
        if verb in (b"CLUSTER", b"HELLO", b"INFO", b"CONFIG"):
            return b"-ERR unknown command\r\n"
        if verb == b"AUTH":
            return [exchange(shard, request) for shard in shards][0]  # noqa: RUF015
        keys = words[3 : 3 + int(words[2])] if verb.startswith(b"EVAL") else words[1:2]
        if checks_slots and len(set(map(key_slot, keys))) > 1:
            return b"-CROSSSLOT Keys in request don't hash to the same slot\r\n"
        return exchange(shards[key_slot(keys[0]) % len(shards) if keys else 0], request)

    class Handler(StreamRequestHandler):
        disable_nagle_algorithm = True

        def handle(self) -> None:
            with suppress(OSError), ExitStack() as stack:
                shards = []
                for server in servers:
                    address = (server.hostname, server.port or 0)
                    connection = stack.enter_context(socket.create_connection(address))
                    shards.append(stack.enter_context(connection.makefile("rwb")))
                while True:
                    self.wfile.write(respond(shards, *_read(self.rfile)))

    with ThreadingTCPServer(("127.0.0.1", 0), Handler) as proxy:
        proxy.daemon_threads = True
        threading.Thread(target=proxy.serve_forever, args=(0.05,)).start()
        try:
            yield urls[0].replace(f":{servers[0].port}", f":{proxy.server_address[1]}")
        finally:
            proxy.shutdown()
