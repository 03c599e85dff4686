"""Starts a node whose settings, clock, network and disk have been chosen (`_hosting/open.py`).

| Module | What it holds |
|---|---|
| `build.py` | Builds a node, runs it and shuts it down, on a machine or in the simulator. |
| `interrupts.py` | Keeps Ctrl-C out of a node that shares the main thread with its application. |
| `recover.py` | Recovers a cluster from one node's data directory. |
| `upgrade.py` | Converts a data directory of an earlier format. |
"""
