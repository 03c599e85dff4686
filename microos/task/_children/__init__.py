"""The child processes in which a worker runs its `def` tasks.

    worker ── fork server ── keeper ── child
       └────────── socket pair ──────────┘

| Process | Module | Job |
|---|---|---|
| Worker | `importability.py` | Works out how a child can load the application |
| | `launcher.py` | Starts the other processes |
| | `process_pool.py` | **The parent's end** of the socket pair: `_Child` |
| Both ends | `messages.py` | What they say to each other |
| Child | `_hosting/task_process.py` | **The child's end**, `_Parent`, and the child's program |
| | `main_thread.py` | Runs tasks where a signal can interrupt them |
| Fork server | `fork_server.py` | Copies itself for each new child |
| Keeper | `keeper.py` | Sees to it that nothing outlives its child |

The child's program is in `_hosting/` because it opens a node, which no feature may import. So
`launcher.py` names it only in a command line.
"""
