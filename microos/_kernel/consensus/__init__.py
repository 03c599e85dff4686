"""Drives the Raft core, and lets every node submit commands and read replicated state.

Features register their state machines with `state_machines.py`, and submit commands through
`log.py`. Both work in every role. `roles/` starts a node in its role, and changes it.

| Folder | What it holds |
|---|---|
| `member/` | The role of a voter or learner, which runs the Raft core. |
| `disk/` | What such a node stores: its log and its snapshots. |
| `client/` | The role of a client or observer, which has the state but no log. |
| `feed/` | The stream through which a member gives its state to those nodes. |
| `sessions/` | Leases and exactly-once commands, in every role. |
| `ask_member/` | Requests that any member can serve, with failover. |
"""
