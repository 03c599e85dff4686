"""The control socket, through which the command line runs admin operations on a node.

| Module | What it holds |
|---|---|
| `client.py` | The blocking client, which doesn't import trio. |
| `tls_socket.py` | That client's TLS socket. |
| `connections.py` | Accepts a node's control connections, up to a limit. |
| `server.py` | Serves one of them. |
| `frames.py` | What the two ends send each other. |
"""
