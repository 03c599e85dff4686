"""Every size and count limit, with its rationale. The assertions at the end keep them consistent.

Sizes are in bytes unless stated otherwise.
"""

KIB = 1024
MIB = 1024 * KIB

# The wire format.
DATAGRAM_HEADER = 25
DATAGRAM_TRAILER = 4
DATAGRAM_TAG = 16
"""The size of the authentication tag, which replaces the trailer in encrypted datagrams.

Space is always reserved for the tag or the trailer, whichever is larger.
"""

DATAGRAM_MAX = 64 * KIB
"""The size of the receive buffer, which fits the largest datagram that UDP allows."""

DATAGRAM_MESSAGES = 256
"""A datagram with more messages than this is rejected as malformed."""

FRAME_HEADER = 14
FRAME_MAX = 4 * MIB
"""The maximum size of a frame body.

This is enough for a 1 MiB batch of Raft entries, or for a single larger entry.
"""

FRAME_SMALL = 64 * KIB
"""Larger payloads are split into frames of this size, to limit head-of-line blocking for Raft."""

# Encryption.
KEY_SIZE = 32
KEYS_MAX = 8
"""The capacity of a keyring. Key rotation needs two keys."""

REPLAY_WINDOW = 1024
"""The size of the replay protection window, in packets.

A sender uses one counter for all destinations, so a delayed packet's counter may be several hundred
lower than the highest counter received.
"""


SENDERS_MAX = 4096
"""The maximum number of authenticated senders whose subkeys and packet counters are tracked."""

# Queues. `statistics()` reports the bound, overflow policy and drop count of each.
LINK_QUEUE_FRAMES = 4096
LINK_QUEUE_BYTES = 8 * MIB
"""Frames that overflow a link's send queue are dropped and reported; Raft and gossip recover."""

REPLAY_BYTES = 32 * MIB
"""The unacknowledged output that a connection keeps, so that it can be resumed if it is dropped.

This is well above what socket buffers hold. A connection that has discarded output is closed
instead of resumed.
"""


REPLACED_STREAMS_MAX = 4
"""How many replaced sockets of one connection stay open while its peer hasn't switched yet."""

LINK_BULK_BYTES = 4 * MIB
"""The send queue's limit for RPC frames. Flow control (`RPC_WINDOW`) keeps usage far below this."""

LINKS_MAX = 1024
"""The maximum number of open connections, inbound and outbound combined.

Connections beyond this limit are rejected.
"""

HANDSHAKES_MAX = 256
"""The maximum number of accepted connections with a pending handshake.

At the limit, the oldest connection from the source with the most pending handshakes is closed.
"""

DATA_CONNECTIONS_MAX = 384
"""The maximum number of data connections, in addition to `LINKS_MAX`. Further calls use links."""

THREAD_PATHS_MAX = 8
"""How many threads can run calls and store operations themselves. Others use the portal."""

DATA_CONNECTIONS_PER_PEER = 4 * (THREAD_PATHS_MAX + 1)
"""The share of one peer: two connections per data path, in each direction."""

DESCRIPTORS_RESERVED = 64
"""File descriptors that inbound connections can't use, so that the node can still open files."""

UDP_QUEUE = 4096
INBOX = 16384
"""The capacity of the Raft driver's inbox. Messages from peers are dropped while it is full."""

LOG_REQUESTS_MAX = INBOX // 2
"""The number of commands that a member queues for the Raft log before applying backpressure.

Reads have a separate limit of the same size. The other half of the inbox is reserved for
keep-alives.
"""

SMALL_WRITE_MAX = 4 * KIB
"""A larger event, task or value waits in the large lane of a `WriteQueue`."""

LOG_WRITE_WINDOW = 2 * MIB
"""The most that a node has in flight of large events, tasks and durable values.

That fills several Raft log entries, and a leader can take it from many nodes at once.
"""

WAITING_WRITES_MAX = 65_536
"""The capacity of each lane of a `WriteQueue`. Further writes are rejected."""

WAITING_WRITE_BYTES_MAX = 256 * MIB
"""The large writes that wait in a process. Beyond it, only threads, tasks and handlers may wait."""

HANDLER_WRITE_BYTES_MAX = 1024 * MIB
"""Beyond this many bytes of waiting writes, a task or a handler may only have one of them."""

WATCH_QUEUE = 1
"""A watch holds only the latest state."""

INSTANCE_CHANGES_MAX = 4096
"""The number of service instance changes that a node retains.

Changes are retained for up to an hour. When the limit is reached, the oldest are dropped first.
"""

# User-supplied strings and data.
LABEL_LENGTH = 255
NAME_LENGTH = 128
SERVICE_NAME_LENGTH = 128
BRIEF_MAX = 400
"""The maximum size of a service list that is piggybacked on an `AliveUpdate`.

For larger lists, only the hash is piggybacked, and peers fetch the list separately.
"""

RECORD_MAX = 1 * MIB
RECORDS_TOTAL = 128 * MIB
"""The maximum total size of the member records that a node stores.

When the limit is reached, additional records aren't fetched until space becomes available.
"""

USER_STATE_MAX = 200
SERVICES_PER_NODE = 256

REGISTRATION_MAX = 4 * KIB
"""The maximum size of one registered instance, with its URL, labels and subscriptions."""

REGISTRATIONS_MAX = 5000
REGISTRATIONS_PER_OWNER = 1000
REGISTRATION_AUDIT_RECORDS = 2000

CHECK_PERIOD_MIN = 1.0
"""The shortest check interval or TTL of a registered instance, in seconds."""

CHECK_PERIOD_MAX = 86_400.0

INVENTORY_SERVICES_MAX = 1024
"""The number of services, running or down, that the cluster remembers."""

INVENTORY_REGISTERED_MAX = 64
"""How many of those services may have had only registered instances."""

INVENTORY_LOSSES_MAX = 64
"""The number of unrecorded outages beyond which a node ignores those of unknown services."""

INVENTORY_VOTERS_MAX = 64
"""The number of voters that the cluster remembers. The oldest outage is dropped first."""

COMMAND_MAX = 2 * MIB
"""The maximum size of a Raft log entry."""

COMMAND_BATCH_SIZE = 32
COMMAND_BATCH_BYTES = 256 * KIB
"""The limits for the commands that share one request to a member. A larger one is sent alone."""

DOCUMENT_MAX = 1 * MIB
DOCUMENTS_MAX = 100_000
DOCUMENTS_BYTES_MAX = 64 * MIB
"""The maximum total size of all config documents, which every node keeps in memory."""

DOCUMENT_VALUES_MAX = 65_536
"""The number of values in a document, including maps and lists. Each patch decodes them all."""

DOCUMENT_DEPTH_MAX = 64
"""The maximum nesting depth of maps and lists in a config document.

We can't rely on Python's recursion limit, because the available stack depth varies from caller to
caller.
"""

AUDIT_RECORDS_MAX = 10_000

HISTORY_VERSIONS = 20
"""The number of versions retained per document, including the current one."""

HISTORY_BYTES_MAX = 2 * MIB
"""The maximum total size of the config document history. The oldest versions are evicted first."""

CONFIG_REASON_LENGTH = 1000
CONFIG_OVERRIDES = 1024
CONFIG_VALUES = 1024
"""The size of the LRU cache in which a node stores the last valid state of each typed value."""

CONFIG_SOURCE_MAX = 4 * MIB
"""The maximum size of a file or HTTP response that config documents are loaded from."""

CONFIG_PATH_LENGTH = 256
LOCK_NAME_LENGTH = 256
LOCKS_MAX = 1_000_000
LOCK_WAITERS_MAX = 10_000
LOCK_OWNERS_MAX = 10_000
LOCK_REASON_LENGTH = 1000
FORCED_RELEASES = 1000
"""The number of forced lock releases that the cluster remembers, for the audit log."""

SESSIONS_MAX = 65_536
SESSION_TTL_MAX = 86_400.0
"""The maximum number of seconds that a session can outlive its process.

This guarantees that space eventually becomes available in a full session table.
"""

SESSION_WINDOW = 1024
"""The maximum number of in-flight commands per session, and the number of results cached for it."""

SESSION_STRAGGLERS_MAX = 640
"""The part of a session's window that is kept for commands which later ones have left behind.

It exceeds the number of commands that the senders of all data paths can have in flight together.
"""

CACHED_RESULT_MAX = 64 * KIB

# Storage.
SEGMENT_BYTES = 8 * MIB
WAL_BATCH_MAX = 4 * MIB
SNAPSHOT_CHUNK = 64 * KIB
SNAPSHOT_MAX = 448 * MIB
"""The maximum size of a backup and of the state in a Raft snapshot, which is buffered in full.

During a restore, a snapshot also contains the backup (`raft/restore.py`).
"""

BACKUP_FILE_MAX = 2 * SNAPSHOT_MAX
"""A larger file can't be a backup, whatever its framing takes, so a restore doesn't read it."""

# RPC.
RPC_CHUNK = 64 * KIB
"""Larger bodies are split into chunks of this size, so that they don't delay heartbeats."""

RPC_FRAME_MAX = RPC_CHUNK + 16 * KIB
"""The maximum size of an RPC frame: one chunk plus the endpoint, metadata and any error details."""

RPC_BODY_MAX = 16 * MIB + 64 * KIB
"""The maximum size of a call's encoded arguments or result: 16 MiB plus encoding overhead."""

RPC_CALLS_MAX = 1024
"""The maximum number of in-flight calls per link, direction and lane (`rpc/lanes.py`).

Further calls wait for capacity.
"""

RPC_DEPTHS = 16
"""The number of call nesting depths with a dedicated lane. Deeper calls share the last lane."""

RPC_WINDOW = 256 * KIB
"""How many bytes of RPC frames are written to a link before waiting for it to drain."""

RPC_BACKLOG = 16 * MIB
"""While a link's unsent responses in a lane exceed this size, no new handlers start."""

RPC_TOKENS = 64
"""The number of access tokens cached per link and direction, to avoid resending them."""

RPC_REASSEMBLY_MAX = 64 * MIB
"""The maximum size of partially received bodies per link and direction.

The chunks of a body arrive in order.
"""

RPC_REASSEMBLY_TOTAL = 256 * MIB
"""The maximum size of partially received call arguments across all of a node's links."""

RPC_REASSEMBLY_TIMEOUT = 60.0
"""The idle timeout for partially received call arguments, in seconds.

Expiry is approximate, so the arguments may be dropped after as little as half this time.
"""

STREAMS_MAX = 4096
"""The maximum number of open streams or long polls per link, direction and lane.

Further requests wait for capacity.
"""

STREAM_ITEM_MAX = 16 * MIB + 32 * KIB
"""The maximum size of an encoded stream item: 16 MiB of user data plus encoding overhead."""

STREAM_BATCH_BYTES = 64 * KIB
STREAM_BATCH_ITEMS = 1024
"""The size and item count limits for a stream batch. An oversized item is sent on its own."""

STREAM_WINDOW_BYTES = 256 * KIB
STREAM_WINDOW_ITEMS = 4096
"""How much a stream's producer can buffer before backpressure pauses it."""

RPC_METADATA_MAX = 8 * KIB
RPC_METADATA_PAIRS = 64
ENDPOINT_LENGTH = 128
ENDPOINTS_PER_SERVICE = 1024
RATE_LIMIT_KEYS = 100_000
"""The number of keys that one instance tracks for an endpoint's keyed rate limit."""

SCHEMA_DEPTH_MAX = 100
"""The nesting of the JSON in an endpoint's schema or a contract, whose readers are recursive."""

CONTRACT_MAX = 4 * MIB
"""The size of a contract's JSON."""

CONTRACT_TYPES_MAX = 20_000
"""The parameters, fields, enum members and other types in a contract."""

SCHEMA_MAX = 256 * KIB
"""The maximum size of the JSON Schema that an endpoint publishes to other nodes."""

DESCRIPTION_LENGTH = 1000
"""An endpoint's docstring is truncated to this many characters, because every node stores it."""

HANDLER_ERROR_LENGTH = 1 * KIB
TRACEBACK_LENGTH = 8 * KIB
"""The maximum length of a handler's traceback in characters.

An error response must fit in one frame, even at 4 bytes per character.
"""

# Transient messages (pub/sub).
TOPIC_LENGTH = 256
TOPIC_PATTERNS = 64
"""The maximum number of topic patterns per subscription."""

MESSAGE_MAX = 1 * MIB
"""The maximum size of an encoded message.

The limit is kept low because messages aren't subject to flow control.
"""

MESSAGES_RUNNING = 1024
"""The maximum number of messages that a subscriber handles concurrently.

Messages beyond this limit are rejected.
"""

MESSAGES_WAITING = 1024
MESSAGES_WAITING_BYTES = 16 * MIB
"""The buffer limits of a `MessageReader`. New messages are rejected while the buffer is full."""

SUBSCRIPTION_SEGMENTS_MAX = 250_000
"""The maximum number of segments in the patterns of all of a node's subscriptions.

`user.42.inbox` has three. The limit exists because every publisher stores them.
"""

TOPIC_CACHE_SIZE = 4096
"""The number of topics whose subscribers a publisher caches."""

# Durable events.
EVENT_MAX = 1 * MIB
"""The maximum size of an event's encoded value, which must fit in a Raft log entry."""

EVENT_STRING_LENGTH = 512
"""The maximum length in characters of a topic, key, ID, origin, or metadata name or value."""

EVENT_METADATA_PAIRS = 32
EVENT_BATCH_SIZE = 1024
"""The maximum number of events per Raft log entry, and per response to a reader."""

EVENT_BATCH_BYTES = 512 * KIB
"""The maximum total size of the events in one Raft log entry.

An event that exceeds this limit is committed in an entry of its own.
"""

EVENTS_PER_CHUNK = 32_768
EVENT_CHUNKS_MAX = 4096
"""The number of chunks in the event log. Each has about 1 MiB, which limits the retention size."""

EVENT_IDS_MAX = 1_000_000
"""The maximum number of explicit event IDs in the ten-minute deduplication window.

At the limit, events with new IDs are rejected.
"""

EVENTS_IN_MEMORY = 64 * MIB
"""The size of the cache of recent events, which are served without reading from disk."""

EVENT_RETENTION_SECONDS = 24 * 3600
EVENT_RETENTION_BYTES = 1024 * MIB
"""The default retention limits, which can be changed with `microos event retention`."""

EVENT_GROUPS_MAX = 1000
WEBHOOK_GROUPS_MAX = 200
"""How many of those groups the subscriptions of one registered service may create."""

WEBHOOK_WILDCARD_SEGMENTS_MAX = 512
"""The number of segments, from each pattern's first wildcard on, in a registered service's groups.

Members match these segments against the topic of every new event. `user.*.inbox` has two.
"""

EVENT_CONSUMERS_MAX = 1000
"""The maximum number of consumers per group."""

EVENT_ATTEMPTS_MAX = 65_536
"""The maximum number of delivery attempts that a handler can be configured with."""

EVENTS_PENDING = 256
"""The maximum number of unacknowledged events that a consumer buffers per partition.

At the limit, the consumer stops reading from that partition.
"""

EVENTS_PENDING_PER_KEY = 64
"""The maximum number of unacknowledged events that a consumer buffers per key.

At the limit, the consumer defers subsequent events for that key and continues processing other
keys.
"""

EVENTS_PENDING_BYTES = 64 * MIB
"""The maximum total size of a consumer's unacknowledged events across all of its partitions."""

EVENT_ERRORS_PER_PARTITION = 16
"""The number of failing events per partition whose last error is recorded in the Raft log."""

DEAD_LETTERS_LISTED = 2048
"""The number of recent dead letters per group whose state is remembered even once resolved.

Of the older ones, a group only keeps the positions of those that are unresolved. This also limits
how many one request lists.
"""

EVENT_AUDIT_RECORDS = 1000
"""The number of audit records retained for retried and skipped events."""

WEBHOOKS_PER_NODE = 256
"""The number of events that a node posts concurrently, to all registered services together."""

WEBHOOK_TIMEOUT_MAX = 120.0

EVENTS_RUNNING = 64
"""The maximum number of events that one consumer handles concurrently."""


# Background tasks.
TASK_QUOTA = 64 * MIB
TASK_QUOTA_MAX = 128 * MIB
"""The default and maximum quota for tasks and delayed events, which are part of every snapshot."""

TASK_RESULT_TTL = 24 * 3600.0
TASK_IDS = 500_000
TASK_IDS_MAX = 1_000_000
"""The default and maximum number of finished tasks that are remembered by their ID alone."""

TASK_VALUE_MAX = 1 * MIB
TASK_ENCODED_MAX = TASK_VALUE_MAX + 4 * KIB
"""The maximum size of a task's arguments and of its result, and the same once they are encoded."""

TASK_ID_LENGTH = 256
TASK_PRIORITY_MAX = 100
TASK_DEPENDENCIES_MAX = 10_000
TASK_ID_SEARCH_MAX = 65_536
"""The maximum of a task's bare IDs from other services, multiplied by the services to search."""
TASK_STEPS_MAX = 1000
TASK_COMPENSATIONS_MAX = 100
"""What one task may store. Together, their results and arguments may take `TASK_VALUE_MAX`."""
TASK_STEP_NAME_LENGTH = 128

TASK_PROGRESS_LENGTH = 200
TASK_PROGRESS_DATA_MAX = 1024
TASK_RATE_MIN = 1e-7
TASK_RATE_MAX = 1e6
"""The range of a function's rate limit, in tasks per second."""

TASK_REVOKED_MAX = 100_000
"""The number of IDs that Celery has revoked. Each takes 40 bytes of a snapshot."""

TASK_AUDIT_RECORDS = 1000
TASK_CONCURRENCY_MAX = 4096
TASKS_LISTED_MAX = 500

TASK_FUNCTIONS_MAX = 10_000
"""The number of task functions of one worker, which registers them all in one Raft log entry."""

SCHEDULES_MAX = 1000
SERVICE_SCHEDULES_MAX = 200
"""How many of those schedules may belong to one service."""

REPORTED_ENTRIES_MAX = 5000
SCHEDULER_ENTRIES_MAX = 1000
"""How many entries of Celery's schedulers the cluster stores, in all and for one of them."""

CRON_EXPRESSION_LENGTH = 256
CRON_MISSED_MAX = 1000
"""The number of missed ticks that are counted after one outage."""


# Peering.
PEERINGS_MAX = 16
PEERING_URLS_MAX = 8
PEERING_AUDIT_RECORDS = 100

PEERING_TOPICS_MAX = 256
"""The offsets of one peering: for its patterns, the topics that wait, and removed patterns."""

IMPORTED_SERVICES_MAX = 128
"""The services of all peerings together. They count toward a member's `SERVICES_PER_NODE`."""

PROVIDED_SERVICES_MAX = 1024
"""The services that a cluster remembers having both run and imported."""

PEERING_CALLS_MAX = 256
"""The calls that one member has in flight to another cluster."""

PEERING_REQUESTS_MAX = 1024
"""The requests that one node serves at a time for another cluster."""

PEERING_BYTES_MAX = 128 * MIB
"""Their combined size, including those that are still arriving; also that of unsent responses."""

PEERING_KEY_LENGTH = 1024
"""The characters in the affinity key of a call to another cluster."""

PEERING_WAITING_MAX = 256
"""The calls of other clusters that wait for room in one process."""


# Authentication and authorization.
ACCOUNTS_MAX = 10_000

SIGN_UP_ACCOUNTS_MAX = ACCOUNTS_MAX - 100
"""The number of accounts at which sign-ups stop, so that administrators can still create some."""

ACCOUNT_STRING_LENGTH = 1024
"""The maximum length in characters of an account field, such as a scope, redirect URL or hash."""

ACCOUNT_ITEMS = 64
"""The maximum number of items in an account's scopes, redirect URLs or metadata."""

RULES_MAX = 10_000

DECISIONS_MAX = 10_000
"""The capacity of each node's authorization decision cache, and of its verified token cache."""

SIGNING_KEYS_MAX = 16

LOGINS_MAX = 50_000
"""The maximum number of active logins across all users.

When the limit is reached, the oldest logins are terminated.
"""

CODES_MAX = 10_000

REVOKED_MAX = 100_000
"""The maximum number of revoked access tokens that haven't expired yet.

Once the limit is reached, revoking a token also revokes all other tokens for the same account.
"""

ACCOUNT_CHANGES = 10_000
"""The number of audit records retained for account and rule changes, and separately for logins."""

REJECTION_RECORDS = 1000
"""The number of audit records retained for each kind of bad input, such as invalid tokens."""

REJECTION_TEXT_LENGTH = 300

REJECTION_COUNT_MAX = 1_000_000_000

DENIAL_KINDS_MAX = 1000
"""The maximum number of distinct kinds of denied request that a node keeps counters for."""

TOKEN_BYTES = 8 * KIB
"""The maximum size of an access token attached to a call."""

OIDC_DOCUMENT_BYTES = 512 * KIB
"""The maximum size of an external provider's discovery document, and of its JWK set."""

OIDC_KEYS_MAX = 100

OIDC_NAME_LENGTH = 255
"""The maximum length of an external subject's name, as in OpenID Connect Core, §2."""

# The ring.
RING_SLOTS = 1024
"""The number of slots in the ring, which is fixed for the life of a cluster.

It is a power of two, so that a key's slot is simply the low bits of its hash.
"""

RING_REPLICAS = 3
"""The number of replicas per slot, unless the ring has fewer members."""

RING_MEMBERS_MAX = 512
RING_WEIGHT_MAX = 16
"""The maximum weight of a node.

This bounds the cost of replica placement, which computes one hash per slot per unit of weight.
"""

# The key-value store.
KV_BUCKET_LENGTH = 128
KV_KEY_MAX = 1 * KIB
KV_NAME_MAX = KV_KEY_MAX + 4 * KV_BUCKET_LENGTH + 1
KV_VALUE_MAX = 1 * MIB
"""The maximum size of an encoded value, which must fit in the body of a single call."""

KV_PAGE_NAMES = 256
KV_PAGE_BYTES = 64 * KIB
"""The limits for a page of names or entries sent between replicas.

An oversized entry is sent in a page of its own.
"""

KV_BATCH_MAX = 128
"""The maximum number of messages in a store frame, and of keys in one request."""

KV_OPERATIONS_MAX = 8192
"""The maximum number of in-flight operations per node. Further operations wait."""

KV_OPERATION_BYTES = 4 * KIB
"""Large writes are weighted by size: each block of this many bytes counts as an extra operation."""

KV_WRITE_WINDOW_MIN = 512 * KIB
KV_WRITE_WINDOW_MAX = 8 * MIB
"""The range of what a node has in flight of large values for the ring or an external engine.

The minimum keeps a few writes to unavailable keys from holding up those to other keys.
"""

KV_COORDINATED_MAX = 65_536
"""The maximum number of conditional writes that a node coordinates on behalf of its peers."""

KV_OUTCOMES_MAX = 16_384
"""The number of conditional write results that a coordinator caches to deduplicate retries.

At full load, this covers the last few seconds of forwarded writes.
"""

KV_BACKLOG_BYTES = 128 * MIB
"""The maximum total size of the unacknowledged requests to one replica.

A write can complete without waiting for a slow replica, so requests to that replica accumulate
until their deadlines expire. Above this limit, new writes skip the replica, which is later repaired
by anti-entropy.
"""

KV_BULK_KEYS = 1024
KV_BULK_BYTES = 8 * MIB
"""The limits on the keys and bytes that one multi-key operation keeps in flight."""

KV_ENGINE_QUEUE_MAX = 65_536
"""The number of a node's requests that may wait for one external engine."""

KV_ENGINE_PAGE = 250_000
"""The number of keys that a scan collects in one pass over an engine."""

KV_ENGINE_INDEX_PAGE = 2000
"""The number of keys that a scan fetches at a time from an engine that keeps them in order."""

KV_ENGINE_BUCKETS_MAX = 8192
"""The number of bucket names after which a listing of an engine's buckets collects no more."""

KV_WATCHERS_MAX = 500_000
"""The maximum number of key watches that a replica owner tracks.

A key counts once for each node that watches it. Watches beyond this limit fall back to polling.
"""

KV_NEAR_CACHE_WATCHERS_MAX = 400_000
"""An owner with this many key watches declines further keys from nodes that use a near cache."""

KV_NEAR_CACHE_KEYS = 100_000
"""The maximum number of keys in one node's near cache, regardless of `kv.near_cache_memory`."""

KV_IDLE_WATCHES_MAX = 8192
"""The maximum number of keys that a node keeps watching in case they are needed again soon."""

KV_WATCH_BATCH = 512
"""The maximum number of keys per change notification."""

KV_PROMISES_MAX = 65_536
"""The maximum number of open ballot promises per node, of which each slot has an equal share.

At the limit, the oldest promise is merged into a minimum ballot for all keys of its slot.
"""

KV_DURABLE_QUOTA = 64 * MIB
KV_DURABLE_QUOTA_MAX = 128 * MIB
"""The default and maximum quota for all durable buckets, which are part of every snapshot."""

KV_INTERNAL_QUOTAS = {
    "microos.celery.chords": 64 * MIB,
}
"""The platform's own durable buckets. Each has its own quota, so that none can stop another."""

KV_DURABLE_BUCKETS_MAX = 10_000
"""The maximum number of durable buckets, whose names are stored on every node."""

KV_DURABLE_BATCH_BYTES = 512 * KIB
"""A `put_many` command or `get_many` response is cut off once it reaches this size."""

KV_DURABLE_CHANGES = 8192
"""The number of recent changes retained for watches.

A node that falls further behind than this must reread its watched keys.
"""

# Read-modify-write updates.
UPDATES_MAX = 8192
"""The maximum number of concurrent KV updates per node and event loop. Further updates wait.

Config updates have a separate limit of the same size.
"""

# Client nodes.
STATE_STREAMS_MAX = 256
"""The maximum number of clients that one member streams its state to.

Further clients connect to a different member.
"""

# Application logging.
LOG_LINES_MAX = 10_000
"""The maximum number of log lines queued for writing. Further lines are dropped and counted."""

LOG_LINE_MAX = 64 * KIB
"""The size above which a log line's fields are truncated."""

SHOWN_VALUE_MAX = 1 * MIB
"""The size above which a log line, a span or an error shows only the class of a collection."""

LOG_RECENT_MAX = 1000
"""The number of recent lines that a process retains for queries from other nodes."""

LOG_TEXT_MAX = 2000
"""The maximum length in characters of a retained log line's message, fields and traceback."""

LOG_RESPONSE_MAX = 512 * KIB
"""The maximum total length in characters of the log lines in one query response."""

# Tracing.
SPANS_MAX = 20_000
"""The number of spans that a node buffers. The oldest are dropped in batches."""

SPAN_NAME_LENGTH = 200
"""Span names are truncated to this many characters."""

SPAN_EVENTS_MAX = 64
SPAN_TEXT_MAX = 1000
"""A span's error messages, events and fields are truncated to this many characters."""

TRACE_HEADER_LENGTH = 32 * KIB
"""A longer trace header is ignored without being parsed. No valid `tracestate` is this long."""

TRACE_HEADERS_MAX = 4 * KIB
"""The maximum combined size of the `tracestate` and `baggage` headers that a call propagates."""

EVENT_TRACE_CONTEXT_MAX = 1 * KIB
"""The maximum size of the trace context of an event or a message, including those headers."""

TRACE_SPANS_MAX = 2000
"""The maximum number of spans stored per trace. The least important spans are dropped first."""

TRACES_WAITING = 1000
"""The maximum number of traces that a node queues for storage."""

TRACE_RESULTS_MAX = 200
"""The maximum number of traces that a search returns."""

TRACE_CANDIDATES_MAX = 1000
"""The maximum number of traces for which a search combines the spans of several nodes."""

TRACE_TERMS_LENGTH = 64 * KIB
"""The number of characters of a trace's distinct names, errors and fields that are searchable."""

TRACE_INDEX_BYTES = 16 * MIB
"""The maximum encoded size of a node's search index."""

TRACE_INDEX_BACKFILL = 1000
"""The number of search index entries that a new node fetches from each of its peers."""

TRACE_INDEX_SIZE = 5000
"""The maximum number of stored traces in a node's search index."""

# Metrics.
SERIES_MAX = 1000
"""The cardinality limit per metric. Any further label sets are aggregated into one series."""

# Databases.
DB_STRING_LENGTH = 255
"""The maximum length of a record ID or of a string's indexed prefix, in characters.

MySQL and PostgreSQL limit index keys to about 3,000 bytes, which is enough for two such strings at
4 bytes per character.
"""

DB_NAME_LENGTH = 60
"""The maximum length in characters of a table or field name. PostgreSQL allows 63."""

DB_FIELDS = 60
"""The maximum number of indexed fields per table. MySQL allows 64 indexes."""

DB_DATA_MAX = MIB
"""The maximum size of a record when encoded as JSON."""

DB_PAGE_MAX = 100
"""The maximum number of records per page of search results."""

DB_PAGE_BYTES = 4 * MIB
"""A page is cut short when its records reach this size."""

# Cross-thread communication between the application and its node.
PORTAL_BATCH = 256
"""The maximum number of cross-thread requests started per event loop iteration.

The remaining requests are deferred, so that a burst can't delay heartbeats.
"""

# Routing.
ROUTER_POLICIES = 1024
"""The maximum number of endpoint patterns with a custom routing policy."""

ROUTER_ENDPOINTS = 4096
"""The maximum number of endpoints for which a node keeps call statistics.

At the limit, the oldest idle endpoint is evicted.
"""

ROUTER_SERVICES = 65_536
"""The number of service names remembered, to distinguish unknown services from departed ones."""

# What users save in files, or pipe into commands.
TEXT_FILE_MAX = 1 * MIB
"""The size of a file of settings, variables or certificates."""

SECRET_INPUT_MAX = 16 * KIB
"""The size of a file or a pipe that holds a key, a password or a token."""

STANDARD_INPUT_MAX = 8 * MIB
"""The size of a value that is piped into a command. Indented JSON is larger than what is sent."""

# The control socket.
CONTROL_CLIENTS = 64
CONTROL_BODY_MAX = 2 * MIB

assert DATAGRAM_TRAILER < DATAGRAM_TAG
assert DATAGRAM_HEADER + DATAGRAM_TAG < 576 < DATAGRAM_MAX
assert BRIEF_MAX + USER_STATE_MAX < 1200
assert COMMAND_MAX < FRAME_MAX
assert DOCUMENT_MAX < COMMAND_MAX
assert (
    DOCUMENTS_BYTES_MAX
    + DOCUMENT_MAX  # The list of secret fields may exceed that.
    + HISTORY_BYTES_MAX
    + KV_DURABLE_QUOTA_MAX
    + sum(KV_INTERNAL_QUOTAS.values())
    + TASK_REVOKED_MAX * 40
    + TASK_QUOTA_MAX
    + TASK_QUOTA // 2  # Failed tasks have this much room beyond the quota.
    < SNAPSHOT_MAX
)
assert KV_DURABLE_BATCH_BYTES + KV_VALUE_MAX + 32 * KIB < COMMAND_MAX
assert COMMAND_MAX < WAL_BATCH_MAX <= SEGMENT_BYTES // 2
assert SNAPSHOT_CHUNK <= FRAME_SMALL
assert FRAME_MAX <= LINK_QUEUE_BYTES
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
assert KV_PAGE_BYTES + KV_PAGE_NAMES * (KV_NAME_MAX + 64) < RPC_BODY_MAX
assert 3 * RPC_BODY_MAX < RPC_REASSEMBLY_MAX < RPC_REASSEMBLY_TOTAL
assert 4 * (HANDLER_ERROR_LENGTH + TRACEBACK_LENGTH) < RPC_FRAME_MAX
