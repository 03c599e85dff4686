"""The kernel of a node, which drives the protocol cores on behalf of the features.

The kernel has floors. A folder imports only from the floors below its own, even for type checking,
and `make lint` enforces that. So nothing in here imports `Kernel`: a part is given the other parts
that it uses, and its constructor shows all that it can reach.

    kernel.py        builds the parts, and starts them
    ──────────────────────────────────────────────────────────────────────────────────────────
    roles/           runs the node as a voter, learner, observer or client
    ──────────────────────────────────────────────────────────────────────────────────────────
    formation/       founding, joining and recovering a cluster; readiness
    shutdown/        draining, and handing over votes, leases and data
    ownership/       which members own which slots of the ring
    ──────────────────────────────────────────────────────────────────────────────────────────
    writes/          admitting, batching and combining writes
    ──────────────────────────────────────────────────────────────────────────────────────────
    consensus/       the driver of `raft/`, sessions, and how nodes without a log follow it
    ──────────────────────────────────────────────────────────────────────────────────────────
    transport/       connects the links to gossip, calls and Raft; NAT traversal
    ──────────────────────────────────────────────────────────────────────────────────────────
    calls/           the driver of `rpc/`; who may call an internal endpoint
    ──────────────────────────────────────────────────────────────────────────────────────────
    membership/      the driver of `gossip/`; seeds, health and CPU starvation
    ──────────────────────────────────────────────────────────────────────────────────────────
    observability/   diagnostic events, statistics, denials, and pings of external engines
    ──────────────────────────────────────────────────────────────────────────────────────────
    local/           this node's runtime, background tasks, identity, files and ports
    ──────────────────────────────────────────────────────────────────────────────────────────
    formats/         converts the data directories and backups of earlier releases
    ──────────────────────────────────────────────────────────────────────────────────────────
    net/             sockets, TLS, the wire format, and the links between nodes
    ──────────────────────────────────────────────────────────────────────────────────────────
    storage/         the write-ahead log, snapshots and small metadata files
    execution/       in which thread code runs: the node's, an event loop's, or the caller's
    workers/         what the processes that share a data directory tell each other
"""
