"""How a node lives in a real process, which usually belongs to somebody else's server.

    gunicorn ─┬─ worker ─┬───── task runner ── fork server ── keepers ── children
              └─ worker ─┤
                       agent ◀──▶ other machines

Start with `open.py`, or with your server's module in `servers/`. Each line imports only from those
below it.

| Module | What it holds |
|---|---|
| `task_runner.py` | The program of the task runner, which runs the workers' `def` tasks. |
| `task_process.py` | The programs of the children that run those tasks, and of their fork server. |
| `open.py` | `microos.open`, which decides where the node lives. |
| `shared_directory.py` | Makes a process the member of its data directory, or a client of it. |
| `directory_client.py` | Finds a node on this machine through its control socket. |
| `companions/` | The agent, and how workers start it and the task runner. |
| `deployment_checks.py` | Warns of a site that has left its data, or stayed in an old release. |
| `host.py` | Runs a node on the real clock, network and disk. |
| `destination.py` | Decides which cluster a process joins, and in which role. |
| `isolation.py` | Keeps a test's nodes out of the cluster of a running application. |
| `supervision.py` | Reacts when a node inside a web server fails, leaves or stops. |
| `workers/` | How a directory's processes find each other, and how long companions live. |
| `servers/` | Detects the server, and has one module each for gunicorn, uvicorn and uWSGI. |
| `collector.py` | Spares the garbage collector the search through our modules. |
"""
