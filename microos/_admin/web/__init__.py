"""The admin operations over HTTP, independently of any web framework.

`microos.http` builds its ASGI application from these parts, and `_admin/console/server.py` its
server on loopback.

| Module | What it holds |
|---|---|
| `endpoint.py` | Serves an operation at the method and path that it declares. |
| `guard.py` | Authenticates requests. |
| `responses.py` | The response envelopes, and the status code of each error. |
| `shares.py` | Divides what the callers share among them. |
| `events.py` | Converts between durable events and CloudEvents. |
| `listener.py` | Binds the server's socket. |
"""
