"""Drives the Raft core, and lets every node submit commands and read replicated state.

Features use `log.py`, whatever the node's role is, and `member/role.py` changes that role.

| Folder | What it holds |
|---|---|
| `member/` | The role of a voter or learner, which runs the Raft core. |
| `disk/` | What such a node stores, and the transfer of snapshots. |
| `client/` | The role of a client or observer, which has the state but no log. |
| `feed/` | The stream through which a member gives its state to those nodes. |
| `sessions/` | Leases and exactly-once commands, in every role. |
| `ask_member/` | Requests that any member can serve, with failover. |
"""
