"""A whole node: the `Node` class, and the features that it builds on a kernel.

It knows neither its operators (`_admin/`) nor the process that it lives in (`_hosting/`).

| Module | What it holds |
|---|---|
| `startup/` | Building and running a node in any runtime, and recovering a cluster. |
| `node.py` | `Node`, through which an application uses the cluster. |
| `features.py` | Builds the features, in dependency order. |
| `internals.py` | The way from a `Node` to those features, for the layers above. |
| `calls.py` | Starts the calls that an application makes. |
| `node_service.py` | The built-in `microos` service. |
| `backup.py`, `restore.py` | Backing up and restoring a cluster's data. |
| `backup_file.py` | The format of a backup. |
| `mailboxes.py` | The queues and groups behind the Channels layer. |
"""
