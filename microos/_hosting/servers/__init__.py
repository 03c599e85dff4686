"""The application server of which this process is a worker.

No server has an interface for applications, so we rely on their internals. Each server's are
confined to its own module, whose docstring tells what happens under that server. The uvicorn that
microos runs by itself is another matter: `http/_server.py` and `_cli/dev_app.py` subclass it.

| Module | What it holds |
|---|---|
| `gunicorn.py`, `uvicorn.py`, `uwsgi.py` | Everything that is specific to one server. |
| `detection.py` | Finds out which server runs this process. |
| `hooks.py` | Calls our code when a worker starts or stops. |
| `stopping.py` | Ends this worker, or the whole server. |
| `app_server.py` | `AppServer`, which describes any server. |
| `inspection.py` | Reads stacks, signal handlers and the server's other children. |
| `app_name.py` | Names a web application that has no service. |
| `app_origin.py` | Finds out how the server has created the application. |
| `reloading.py` | Reloads a dedicated worker, which is its own server, on SIGHUP. |
| `stop_requests.py` | The table of what each signal does to a command that runs a node. |
| `releases.py` | Follows a symlink to the next release. |
"""
