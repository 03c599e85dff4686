"""The web console.

| Module | What it holds |
|---|---|
| `server.py` | Serves the console and the API on loopback, from a node without an HTTP server. |
| `pages.py` | Serves the files, for that server and for `microos.http`. |
| `static/` | The JavaScript application, which is a client of the HTTP API. |
"""
