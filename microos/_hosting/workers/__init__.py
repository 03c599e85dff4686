"""Lets the processes that share a data directory act as one member.

The features only see the interface in `_kernel/workers/registry.py`. The simulator implements it in
memory, and runs everything here but `siblings.py`.

| Module | What it holds |
|---|---|
| `sharing.py` | Connects the nodes, replaces a missing agent, and cleans up after dead processes. |
| `lifetime.py` | How long a companion runs, and how a stopping server waits for it. |
| `pacing.py` | When to read the process records again. |
| `siblings.py` | The records as locked files, and the directory of workers that have none. |
"""
