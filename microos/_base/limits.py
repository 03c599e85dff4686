"""All size and count limits, with reasons. The assertions at the end check how they relate."""

from __future__ import annotations

KIB = 1024
MIB = 1024 * KIB

# The wire.
DATAGRAM_HEADER = 25
DATAGRAM_TRAILER = 4
DATAGRAM_TAG = 16
"""Size of the authentication tag, which replaces the tail in sealed datagrams. Packets are built
to leave room for the longer of the two."""

DATAGRAM_MAX = 64 * KIB
"""Largest datagram that is read, and the largest that UDP allows."""

DATAGRAM_MESSAGES = 256
"""Messages in one datagram. A datagram with more is malformed."""

FRAME_HEADER = 12
FRAME_MAX = 4 * MIB
"""Largest body of a frame on a link. It fits an append of 1 MiB, or one larger entry."""

FRAME_SMALL = 64 * KIB
"""Longer data is split, so that a Raft frame never waits behind more than this."""

# Sealing.
KEY_SIZE = 32
KEYS_MAX = 8
"""Keys in one keyring. Key rotation needs two."""

REPLAY_WINDOW = 1024
"""Size of the replay window. A sender's counter covers all its destinations, so the counter of a
delayed packet may be hundreds behind."""

REGISTERED_MAX = 256
"""Members of a cluster with join tokens, including excluded ones."""

REGISTERED_SIZE = 60 * KIB
"""All of them together. A new member gets them in one frame."""

MEMBER_CHANGES = 1000
"""Changes of members and keys that a cluster with join tokens remembers."""

JOIN_TOKENS_MAX = 256
"""Join tokens that a cluster remembers. The oldest is forgotten first."""

SENDERS_MAX = 4096
"""Processes whose subkeys and counters are kept. Only holders of a cluster key count."""

# Queues. Each is listed in `statistics()` with its bound, policy and drops.
LINK_OUTBOX_FRAMES = 4096
LINK_OUTBOX_BYTES = 8 * MIB
"""Per link. Frames beyond this are dropped and reported: Raft resends, gossip repairs."""

LINK_BULK_BYTES = 4 * MIB
"""The same for RPC frames. Flow control (`RPC_WINDOW`) keeps them well below it."""

LINKS_MAX = 1024
"""Open connections, inbound and outbound. Further ones are refused."""

HANDSHAKES_MAX = 256
"""Accepted connections whose handshake is not done. For a further one, the oldest one of the source
that has the most is closed."""

DESCRIPTORS_RESERVED = 64
"""File descriptors that accepted connections never use, so that the node can open files."""

UDP_QUEUE = 4096
INBOX = 16384
"""Messages and requests that wait for a driver. Beyond this, datagrams are dropped."""

LOG_REQUESTS_MAX = INBOX // 2
"""Commands, and separately reads, that wait for the Raft log on one member. Further callers wait.
The other half of the inbox is left to keep-alives."""

WATCH_QUEUE = 1
"""A watch keeps only the newest state."""

INSTANCE_CHANGES_MAX = 4096
"""Changes of instances that a node remembers, for at most an hour. Beyond this, the oldest are
dropped."""

# Text and data from users.
LABEL_LENGTH = 255
NAME_LENGTH = 128
SERVICE_NAME_LENGTH = 128
BRIEF_MAX = 400
"""A node's service list up to this size travels inside Alive messages. A larger one is pulled by
its hash."""

RECORD_MAX = 1 * MIB
RECORDS_TOTAL = 128 * MIB
"""Bytes of the records of all members that a node keeps. Further records wait."""

USER_STATE_MAX = 200
SERVICES_PER_NODE = 256

COMMAND_MAX = 2 * MIB
"""One Raft entry."""

DOCUMENT_MAX = 1 * MIB
DOCUMENTS_MAX = 100_000
DOCUMENTS_BYTES_MAX = 64 * MIB
"""Total size of all documents. Every node keeps them in memory and in each snapshot."""

DOCUMENT_DEPTH_MAX = 64
"""Nesting depth of maps and lists. Python's own recursion limit depends on the caller, so it
cannot serve as the limit."""

AUDIT_RECORDS_MAX = 10_000
HISTORY_VERSIONS = 20
"""Versions of a document that are kept, the current one included."""

HISTORY_BYTES_MAX = 2 * MIB
"""Total size of all earlier versions. The oldest are removed first."""

CONFIG_REASON_LENGTH = 1000
CONFIG_OVERRIDES = 1024
CONFIG_VALUES = 1024
"""Typed values of which a node remembers the last valid one. Beyond this, the least recently used
are forgotten."""

CONFIG_SOURCE_MAX = 4 * MIB
"""Largest file or answer that config documents are read from."""

CONFIG_PATH_LENGTH = 256
LOCK_NAME_LENGTH = 256
LOCKS_MAX = 1_000_000
LOCK_WAITERS_MAX = 10_000
LOCK_OWNERS_MAX = 10_000
SESSIONS_MAX = 65_536
SESSION_TTL_MAX = 86_400.0
"""Longest time that a session outlives its process [s]. A table full of them becomes free again."""

SESSION_WINDOW = 1024
"""Commands in flight per session, and results kept for it."""

CACHED_RESULT_MAX = 64 * KIB

# Storage.
SEGMENT_BYTES = 8 * MIB
WAL_BATCH_MAX = 4 * MIB
SNAPSHOT_CHUNK = 64 * KIB
SNAPSHOT_MAX = 256 * MIB
"""State of all state machines. A receiver holds the whole snapshot before it validates it."""

# Calls.
RPC_CHUNK = 64 * KIB
"""Longer bodies are split into pieces, so that heartbeats never wait behind a long body."""

RPC_FRAME_MAX = RPC_CHUNK + 16 * KIB
"""One piece and its envelope: endpoint, metadata, details of a failure."""

RPC_BODY_MAX = 16 * MIB + 64 * KIB
"""Encoded arguments or result of one call: 16 MiB of user data and its encoding overhead."""

RPC_CALLS_MAX = 1024
"""Calls in flight per link, direction and lane (`rpc/lanes.py`). Further callers wait."""

RPC_DEPTHS = 16
"""Nesting depths of calls that have a lane of their own. Deeper calls share the last one."""

RPC_WINDOW = 256 * KIB
"""RPC frames that are handed to a link before waiting for it to drain."""

RPC_BACKLOG = 16 * MIB
"""Unsent responses per link and lane, in bytes. Above this, no further handler starts."""

RPC_TOKENS = 64
"""Tokens of calls that each end of a link remembers per direction, so that they travel once."""

RPC_REASSEMBLY_MAX = 64 * MIB
"""Bytes of incomplete bodies per link and direction. The pieces of one body arrive in order."""

RPC_REASSEMBLY_TOTAL = 256 * MIB
"""Bytes of incomplete arguments on all links of a node."""

RPC_REASSEMBLY_TIMEOUT = 60.0
"""Incomplete arguments are dropped if nothing more has arrived for this time, or half of it."""

STREAMS_MAX = 4096
"""Open streams or long polls per link, direction and lane. Further callers wait."""

STREAM_ITEM_MAX = 16 * MIB + 32 * KIB
"""One encoded item of a stream: 16 MiB of user data and its encoding overhead."""

STREAM_BATCH_BYTES = 64 * KIB
STREAM_BATCH_ITEMS = 1024
"""Items that are sent together. A longer single item travels alone."""

STREAM_WINDOW_BYTES = 256 * KIB
STREAM_WINDOW_ITEMS = 4096
"""Items that wait at their producer. It pauses when there are more."""

RPC_METADATA_MAX = 8 * KIB
RPC_METADATA_PAIRS = 64
ENDPOINT_LENGTH = 128
ENDPOINTS_PER_SERVICE = 1024
SCHEMA_MAX = 64 * KIB
"""JSON schema of one endpoint, as published to other nodes."""

HANDLER_ERROR_LENGTH = 1 * KIB
TRACEBACK_LENGTH = 8 * KIB
"""Characters of a handler's traceback. A failure must fit in one frame, at 4 bytes per
character."""

# Messages.
TOPIC_LENGTH = 256
TOPIC_PATTERNS = 64
"""Patterns of one subscription."""

MESSAGE_MAX = 1 * MIB
"""One encoded value. Messages are not flow-controlled, so they must be small."""

MESSAGES_RUNNING = 1024
"""Messages that one subscriber handles at once. Further ones are refused."""

MESSAGES_WAITING = 1024
MESSAGES_WAITING_BYTES = 16 * MIB
"""Messages that wait for the reader of one `subscribe` block. Further ones are refused."""

TOPIC_CACHE_SIZE = 4096
"""Topics whose subscribers a publisher remembers."""

# Durable events.
EVENT_MAX = 1 * MIB
"""The value of one event. It must fit in an entry of the Raft log."""

EVENT_STRING_LENGTH = 512
"""Longest topic, key, id, origin, and name or value of metadata [characters]."""

EVENT_METADATA_PAIRS = 32
EVENT_BATCH_SIZE = 1024
"""Events in one entry of the Raft log, and in one answer to a reader."""

EVENT_BATCH_BYTES = 512 * KIB
"""Bytes of events in one entry of the Raft log. A larger single event travels alone."""

EVENTS_PER_CHUNK = 32_768
EVENT_CHUNKS_MAX = 4096
EVENT_IDS_MAX = 1_000_000
"""Events with ids of their own in ten minutes. Further ones are refused."""

EVENTS_IN_MEMORY = 64 * MIB
"""The newest events, which readers get without reading a file."""

EVENT_RETENTION_SECONDS = 24 * 3600
EVENT_RETENTION_BYTES = 1024 * MIB
"""Defaults for the time and size of all events. `microos event retention` changes them."""

EVENT_GROUPS_MAX = 1000
EVENT_CONSUMERS_MAX = 1000
"""Members of one group."""

EVENT_ATTEMPTS_MAX = 65_536
"""Attempts of one group to handle an event."""

EVENTS_PENDING = 256
"""Events of one partition that a member handles or will repeat. It reads no further ones."""

EVENTS_PENDING_PER_KEY = 64
"""The same for one key. The member reads the others later, and goes on with other keys."""

EVENTS_PENDING_BYTES = 64 * MIB
"""The same for all partitions of a member."""

EVENTS_RUNNING = 64
"""Events that one subscriber of a node handles at once."""


# Accounts.
ACCOUNTS_MAX = 10_000

ACCOUNT_STRING_LENGTH = 1024
"""Longest text of an account: a scope, a redirect URL, a hash [characters]."""

ACCOUNT_ITEMS = 64
"""Most scopes, redirect URLs or metadata of an account."""

RULES_MAX = 10_000

DECISIONS_MAX = 10_000
"""Decisions, and verified tokens, that a node remembers."""

SIGNING_KEYS_MAX = 16

LOGINS_MAX = 50_000
"""Of all users. The oldest ones end first."""

CODES_MAX = 10_000

REVOKED_MAX = 100_000
"""Access tokens that are revoked and have not expired. Beyond that, the end of one ends all of
its account."""

ACCOUNT_CHANGES = 10_000
"""Audit records retained for changes to accounts and rules, and separately for logins."""

DENIAL_KINDS_MAX = 1000
"""Kinds of refusals that a node counts."""

TOKEN_BYTES = 8 * KIB
"""Longest token in a call."""

# The ring.
RING_SLOTS = 1024
"""Fixed for the lifetime of a cluster. A power of two, so that a slot is the low bits of a hash."""

RING_REPLICAS = 3
"""Owners per slot. A bucket may use fewer of them."""

RING_MEMBERS_MAX = 512
RING_WEIGHT_MAX = 16
"""Placement computes this many hashes per slot for a node of the largest weight."""

# The store.
KV_BUCKET_LENGTH = 128
KV_KEY_MAX = 1 * KIB
KV_NAME_MAX = KV_KEY_MAX + 4 * KV_BUCKET_LENGTH + 1
KV_VALUE_MAX = 1 * MIB
"""One encoded value. It must fit in the body of one call."""

KV_PAGE_NAMES = 256
KV_PAGE_BYTES = 64 * KIB
"""Names or entries in one message between replicas. A larger single entry travels alone."""

KV_BATCH_MAX = 128
"""Requests sent in one call and answered without a checkpoint between them."""

KV_OPERATIONS_MAX = 8192
"""Operations in flight per node. Further callers wait."""

KV_OPERATION_BYTES = 4 * KIB
"""A write counts as one more operation for each so many bytes of its value."""

KV_RELAYED_MAX = 65_536
"""Conditional writes that a node coordinates for other nodes. It takes 64 links to reach this."""

KV_OUTCOMES_MAX = 16_384
"""Outcomes of other nodes' conditional writes that a coordinator keeps in order to respond to
duplicates. At full load, this covers a few seconds."""

KV_BACKLOG_BYTES = 128 * MIB
"""Unacknowledged requests to one owner. Writes that completed without a slow replica pile up until
their deadlines; beyond this, that replica is skipped and anti-entropy repairs it later."""

KV_BULK_KEYS = 1024
KV_BULK_BYTES = 8 * MIB
"""Keys and values of one `get_many` or `put_many` in flight. Further ones follow after these."""

KV_WATCHERS_MAX = 500_000
"""Keys that are watched at one owner, counted once per watching node. Further ones are polled."""

KV_WATCH_BATCH = 512
"""Keys in one message of a change stream."""

KV_PROMISES_MAX = 65_536
"""Unresolved ballot promises per node. When there are more, the oldest one becomes a lower bound
that applies to all keys."""

KV_DURABLE_QUOTA = 64 * MIB
KV_DURABLE_QUOTA_MAX = 128 * MIB
"""The default and the largest quota of all durable buckets. They are part of every snapshot."""

KV_DURABLE_BUCKETS_MAX = 10_000
"""Names of durable buckets, which every node holds."""

KV_DURABLE_BATCH_BYTES = 512 * KIB
"""A command of `put_many` or a response to `get_many` ends with the key that reaches this size."""

KV_DURABLE_CHANGES = 8192
"""Recent changes that a member remembers for watches. A node that lags more rereads its keys."""

# Updates: replacing a value by the result of a function of it.
UPDATES_MAX = 8192
"""Store updates in progress per node, and the same number for config. Further callers wait."""

# Clients.
STATE_STREAMS_MAX = 256
"""Clients that follow one member. Further ones choose another."""

# The log of a program.
LOG_LINES_MAX = 10_000
"""Lines that wait to be written. Further lines are dropped and counted."""

LOG_LINE_MAX = 64 * KIB
"""Longer lines lose parts of their fields."""

LOG_RECENT_MAX = 1000
"""Lines that a process keeps for questions of other nodes."""

LOG_TEXT_MAX = 2000
"""Such a line has a text, fields and a traceback of this length at most [characters]."""

LOG_RESPONSE_MAX = 512 * KIB
"""Length of the lines in one answer [characters]."""

# Traces.
SPANS_MAX = 20_000
"""Most spans that a node keeps. It drops the oldest ones, some at a time."""

SPAN_NAME_LENGTH = 200
"""Longer names of spans are cut [characters]."""

SPAN_EVENTS_MAX = 64
SPAN_TEXT_MAX = 1000
"""Longer texts of errors, events and fields are cut [characters]."""

TRACE_HEADERS_MAX = 4 * KIB
"""Headers of other programs that are longer together are not passed on."""

TRACE_SPANS_MAX = 2000
"""A longer trace is stored without its least important spans."""

TRACES_WAITING = 1000
"""Traces that a node may have to store."""

TRACE_RESULTS_MAX = 200
"""Most traces that one search returns."""

TRACE_INDEX_BACKFILL = 1000
"""Stored traces of each node that a new one learns."""

TRACE_INDEX_SIZE = 5000
"""Stored traces that a node can find."""

# Metrics.
SERIES_MAX = 1000
"""Series of one metric. All others are counted together."""

SERIES_RETIRED_MAX = 10 * SERIES_MAX
"""Series of one counter that nodes remember of processes that have ended. The oldest processes are
forgotten first."""

# Databases.
DB_STRING_LENGTH = 255
"""Characters of an id, and of the part of a text by which a record is found. MySQL and PostgreSQL
have indexes for keys of about 3000 bytes: two texts with four bytes per character."""

DB_NAME_LENGTH = 60
"""Characters of the name of a table or field. PostgreSQL allows 63."""

DB_FIELDS = 60
"""Fields of a table by which records are found. MySQL allows 64 indexes."""

DB_DATA_MAX = MIB
"""Longest record, as JSON [bytes]."""

DB_PAGE_MAX = 100
"""Most records that one search returns."""

DB_PAGE_BYTES = 4 * MIB
"""A search returns fewer records if they are longer together."""

# Programs in other threads than their node.
PORTAL_BATCH = 256
"""Requests from other threads that start in one turn of the node's loop. The rest wait, so that a
burst can't delay heartbeats."""

# Routing.
ROUTER_POLICIES = 1024
"""Patterns with their own policy."""

ROUTER_ENDPOINTS = 4096
"""Endpoints with statistics on one node. Beyond this, the oldest idle one is removed."""

ROUTER_SERVICES = 65_536
"""Service names seen so far. They distinguish an unknown service from one that has gone."""

# Control connections of the command line.
CONTROL_CLIENTS = 64
CONTROL_BODY_MAX = 2 * MIB

assert DATAGRAM_TRAILER < DATAGRAM_TAG
assert DATAGRAM_HEADER + DATAGRAM_TAG < 576 < DATAGRAM_MAX
assert BRIEF_MAX + USER_STATE_MAX < 1200
assert COMMAND_MAX < FRAME_MAX
assert DOCUMENT_MAX < COMMAND_MAX
assert DOCUMENTS_BYTES_MAX + HISTORY_BYTES_MAX < SNAPSHOT_MAX
assert DOCUMENTS_BYTES_MAX + HISTORY_BYTES_MAX + KV_DURABLE_QUOTA_MAX < SNAPSHOT_MAX
assert KV_DURABLE_BATCH_BYTES + KV_VALUE_MAX + 32 * KIB < COMMAND_MAX
assert COMMAND_MAX < WAL_BATCH_MAX <= SEGMENT_BYTES // 2
assert SNAPSHOT_CHUNK <= FRAME_SMALL
assert FRAME_MAX <= LINK_OUTBOX_BYTES
assert 4 * (RPC_WINDOW + 2 * RPC_FRAME_MAX) < LINK_BULK_BYTES
assert STREAM_ITEM_MAX + KIB < RPC_BODY_MAX
assert MESSAGE_MAX < MESSAGES_WAITING_BYTES
assert EVENT_MAX + 4 * EVENT_STRING_LENGTH * (2 * EVENT_METADATA_PAIRS + 5) + 2 * KIB < COMMAND_MAX
assert TOPIC_LENGTH <= EVENT_STRING_LENGTH // 2
assert DB_PAGE_BYTES + 2 * DB_DATA_MAX < RPC_BODY_MAX
assert RPC_METADATA_MAX < RPC_FRAME_MAX - RPC_CHUNK
assert 4 * KV_OPERATIONS_MAX * KV_OPERATION_BYTES <= KV_BACKLOG_BYTES
assert RING_SLOTS & RING_SLOTS - 1 == 0
assert RING_SLOTS * RING_REPLICAS * 2 < 1 << 16
assert KV_VALUE_MAX + KV_NAME_MAX + KIB < RPC_BODY_MAX
assert KV_PAGE_BYTES + KV_PAGE_NAMES * (KV_NAME_MAX + 64) < RPC_BODY_MAX
assert 3 * RPC_BODY_MAX < RPC_REASSEMBLY_MAX < RPC_REASSEMBLY_TOTAL
assert 4 * (HANDLER_ERROR_LENGTH + TRACEBACK_LENGTH) < RPC_FRAME_MAX
