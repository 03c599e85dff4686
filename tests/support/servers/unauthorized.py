"""Stands in for the authentication that our builds of Elasticsearch, OpenSearch and Zipkin lack."""

import ssl
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from threading import Thread


class _Unauthorized(BaseHTTPRequestHandler):
    def do_HEAD(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"] or 0))
        self.send_response(401)
        self.send_header("Content-Length", "0")
        self.end_headers()

    do_GET = do_POST = do_HEAD

    def log_message(self, format: str, *args: object) -> None:
        pass


@contextmanager
def unauthorized_server(certificate: Path | None = None) -> Iterator[str]:
    """Run an HTTP server that responds with status 401, and yield its `HOST:PORT`.

    Args:
        certificate: A file with a certificate and its key, which makes the server use TLS.
    """
    with HTTPServer(("127.0.0.1", 0), _Unauthorized) as server:
        if certificate is not None:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(certificate)
            server.socket = context.wrap_socket(server.socket, server_side=True)
        Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield f"127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
