"""How operators inspect and control a cluster, from the command line, over HTTP or in a browser.

Each line imports only from those below it.

| Module | What it holds |
|---|---|
| `attach.py` | Connects the control socket and the console to a node that is opening. |
| `console/` | The web console: its files, and the server that any node can start for it. |
| `web/` | The operations as HTTP routes, without a web framework. |
| `control/` | The control socket, through which the command line runs operations. |
| `operations/` | The operations, one module per topic. Start here to add or change a command. |
| `cluster_view.py` | A snapshot of the members, services and traffic, for several operations. |
| `console_logins.py` | Lets a node's owner into its console without an account. |
| `json_edits.py` | Applies the edits that an operator has made to a config value. |
| `parameters.py` | The parameter types that several operations share. |
| `registry.py` | How an operation is declared, authorized, validated and run. |
| `output.py` | Converts results to JSON, and renders them for the command line. |
| `short_ids.py` | Expands abbreviated IDs. |
| `traffic_keys.py` | The keys by which call statistics are grouped. |
"""
