"""The kernel of a node, which drives the protocol cores on behalf of the features.

`kernel.py` assembles it. The first three folders know nothing about the others:

| Folder | What it holds |
|---|---|
| `execution/` | In which thread code runs: the node's, an event loop's, or the caller's. |
| `net/` | Sockets, TLS, the wire format, and the links between nodes. |
| `storage/` | The write-ahead log, snapshots and small metadata files. |
| `membership/` | The driver of `gossip/`, and who owns the ring. |
| `consensus/` | The driver of `raft/`, and how nodes without a log follow it. |
| `calls/` | The driver of `rpc/`. |
| `formation/` | Founding and joining a cluster. |
| `workers/` | Processes that share a data directory. |
| `shutdown/` | Draining, and handing over votes, leases and data. |
"""
