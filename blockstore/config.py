"""Limits and timeouts, each with its unit and rationale.

Relations between them are asserted at import. A test that needs another value passes it as an argument.
"""

from __future__ import annotations

import os

from blockstore.errors import InvalidRequest
from blockstore.ids import KiB, MiB, TiB


class StallSeconds(float):
    """A timeout that counts only the time without progress (`runtime/deadlines.py`).

    A plain number, such as one that an application passes, counts all time.
    """

    __slots__ = ()


# --- chunks

CHUNK_BYTES_MAX = 64 * MiB
"""User bytes of a replicated chunk, or of all data shards of an erasure-coded one."""

SHARD_UNIT_BYTES = 1 * MiB
"""Shard unit of a full stripe: a 4 MiB object under ec(4,2) is one stripe, one append for each member."""

SHARD_ALIGN_BYTES = 64
"""The alignment of a short stripe's unit.

It suits vector instructions and wastes under 1 % of a 32 KiB shard.
"""

APPEND_BYTES_MAX = 4 * MiB
"""One append's payload. Larger values become several appends in flight."""

PIECE_BYTES = 16 * KiB
"""The checksum granularity in a fragment.

A 4 KiB read costs 16 KiB, and the records take 0.2 % of the data.
"""

FRAGMENT_LOG_BYTES = 1 * MiB
"""Space for a fragment's 32-byte piece records: 32,768 appends, or eight times the pieces of 64 MiB."""

INLINE_BYTES_MAX = 128 * KiB
"""Values up to this size are stored inline in the journal (docs/design/overview.md)."""

# --- disks

DISK_RESERVE_BYTES_MIN = 64 * MiB
DISK_RESERVE_SHARE = 100
"""1/100 of each disk, and at least the minimum above, is reserved so that a full store can still delete.

It holds journal chunks of RESERVE_CHUNK_BYTES and checkpoints, and a quarter of it is for the Raft log.
"""

RESERVE_CHUNK_BYTES = 4 * MiB
"""The chunk size for values that packing moves in a full store."""

RESERVE_JOURNAL_BYTES = RESERVE_CHUNK_BYTES - 64 * KiB
RESERVE_RUN_BYTES = RESERVE_CHUNK_BYTES - 128 * KiB
"""The chunk sizes for journals and checkpoints in a full store.

The journal size fits any batch without values, or 40,000 deletes. Nodes recognize by these sizes which chunks
may use the reserve (`node/disk/reserved_slots.py`).
"""

DISK_QUEUED_BYTES_MAX = 64 * MiB
"""Queued append bytes per disk, about 0.1 s of a fast disk. Further appends wait (`node/append_queue.py`)."""

DISK_QUEUED_APPENDS_MAX = 4_096
"""Queued appends per disk. Small appends also use memory."""

DISK_QUEUED_READS_MAX = 1_024
"""Reads waiting for one disk's threads."""

# --- wire

FRAME_HEADER_BYTES_MAX = 1 * MiB
"""A page of 1,000 listed keys of 255 bytes with metadata fits; nothing needs more."""

FRAME_PAYLOAD_BYTES_MAX = 8 * MiB
"""Twice the largest append. A read_many response may carry 64 values of 128 KiB."""

HANDSHAKE_SECONDS_MAX = 10.0
"""An unauthenticated connection is closed after this much silence. See STALL_SECONDS_MAX."""

OPENING_SECONDS_MAX = 20.0
"""The limit for a handshake that keeps making progress.

It exceeds an attempt, because concurrent handshakes on a busy machine or link finish late, and would never
finish if they were restarted.
"""

CROWDED_HANDSHAKE_FRACTION = 0.25
"""The part of both limits that applies while a server has no room for another handshake."""

LOCAL_OPENING_SECONDS_MAX = 3.0
"""A client's limit for a handshake on a Unix socket, after which it tries TCP."""

CONNECT_SECONDS_MAX = 4.0
"""The TCP connect timeout, which covers a lost SYN and a queue of 1 s in each direction.

Calls expire independently of it, and their retries use the connection that is being opened.
"""

BUS_HANDSHAKE_SECONDS_MAX = 1.0
"""The limit for a handshake on the bus, and thus the delay before a node with an unknown key retries."""

RECONNECT_SECONDS_MIN = 0.1
"""After a failed connect, requests fail immediately for this long, so callers fail over sooner."""

STALL_SECONDS_MAX = 10.0
"""A connection is closed if the peer stops reading, or pauses within a frame, for this long.

On a congested link, TCP leaves single connections without a packet for several seconds.
"""

FRAME_BYTES_PER_STALL = 4 * KiB
"""The least that a partly received frame must gain in that time. A trickle would hold a buffer for months."""

BULK_BYTES_MIN = INLINE_BYTES_MAX + 1
"""Reads of this size use the connection for bulk data, so that small requests do not wait behind them."""

DEADLINE_SWEEP_SECONDS = 0.05
"""The resolution of call deadlines. One periodic sweep replaces a timer per call."""

STALL_CHECK_SECONDS = 0.25
"""The interval between the stall checks and pulses of an active connection."""

REJECTION_SECONDS_MAX = 0.5
"""The time that a rejected peer has to read the error."""

STAGING_SECONDS = 30.0
"""A member discards the slices of a chunk whose writer has been silent for this long."""

FORWARDING_MEMBERS_MAX = 8
"""The most members that exchange the slices of an append. Their messages grow with the square."""

RECEIVED_BYTES_PER_CONNECTION_MAX = 64 * MiB
"""Payload bytes of pending requests per connection. Beyond this, the server stops reading from it."""

RECEIVED_BYTES_MAX = 128 * MiB
"""Payload bytes of pending requests per server. Beyond this, it reads no large payloads from clients."""

RESPONSE_BYTES_PER_CONNECTION_MAX = 16 * MiB
"""Unsent response bytes at which the server stops reading requests. Two maximal responses fit."""

BUFFER_POOL_BYTES_MAX = 128 * MiB
"""Idle receive buffers kept for the next payload: touching fresh memory costs 2.3 us for each 4 KiB page."""

CONNECTION_BYTES = 56 * KiB
"""The memory that a server budgets for an idle TLS connection."""

UNAUTHENTICATED_CONNECTIONS_MAX = 512
"""Connections that may be in the handshake. Further ones wait in the kernel's backlog."""

QUIET_SECONDS = 2.0
"""A connection without calls or traffic for this long is idle, and the server frees its receive buffers."""

IDLE_CONNECTION_SECONDS = 60.0
"""A daemon closes a client's connection that has been idle for this long."""

IDLE_TLS_BYTES_MAX = 16 * MiB
"""The memory of idle connections that carried large transfers. Beyond this, a daemon closes the oldest."""

QUEUED_BYTES_PER_CONNECTION_MAX = 64 * MiB
"""Unsent bytes per connection. Beyond this, requests and responses with payloads fail with Busy."""

CALLS_PER_CONNECTION_MAX = 1_024
"""Requests in flight per connection. Further requests fail with Busy."""

BUS_PACK_BYTES_MAX = 1 * MiB
"""The size limit of a packet of coalesced bus messages. Raft sends less at a time, and snapshots use RPC."""

BUS_PACKS_QUEUED_MAX = 32
"""Queued packets per peer and direction.

The excess is dropped, because a lagging peer needs newer messages.
"""

HTTP_CONNECTIONS_MAX = 8
"""Connections to a node's metrics endpoint: two scrapers and a person, with some headroom."""

HTTP_HEADER_BYTES_MAX = 8 * KiB
"""A scraper's request has some 300 bytes; a browser's, with its cookies, a few thousand."""

HTTP_SECONDS_MAX = 5.0
"""The time limit for a request and its response.

Scrapers give up after 10 s, and a response takes milliseconds.
"""

METRICS_VOLUMES_MAX = 250
"""Volumes for which a node exports metrics: about 400 KB of text, encoded in 25 ms.

The count of owned volumes is always exported.
"""

# --- time, in seconds

HEARTBEAT_SECONDS = 0.12
ELECTION_SECONDS_MIN = 0.5
"""Four heartbeats, so that a pause on a busy two-core machine does not trigger an election."""
ELECTION_SECONDS_MAX = 0.9

NODE_LEASE_SECONDS = 0.8
"""The lease granted for a heartbeat. The holder counts from its request, and the leader from its response."""

CLOCK_DRIFT_MAX = 0.01
"""The maximum relative drift between monotonic clocks. Holders shorten their leases by this fraction."""

GENERATION_SECONDS = 3600.0
"""The interval at which a running node increments its generation (`control/generation.py`).

Peers detect a restored copy that predates the last increment. Each increment costs a commit and two syncs per
disk.
"""

MEMBER_LATE_SECONDS = 1.0
"""The least time that a member has to acknowledge an append (`chunk/lateness.py`).

After it, the writer seals the chunk and switches to a new one (docs/design/flow-control.md).
"""

ATTEMPT_SECONDS = 1.5
"""How long one attempt at one node may make no progress. The client then looks up the owner again."""

MIRROR_INTERVAL_SECONDS = 10.0
"""The interval between a mirror's cycles when the caller gives none."""

OPERATION_SECONDS: float = StallSeconds(30.0)
"""How long an operation may make no progress, retries included, when the caller gives no timeout."""

HEDGE_SECONDS_MIN = 0.01
"""The minimum delay before a hedged read, which otherwise follows the observed p95.

Shorter delays are noise.
"""

SESSION_IDLE_SECONDS = 120.0
"""A client session that is idle for this long loses its grants and deduplication entries."""

KEEPALIVE_SECONDS = SESSION_IDLE_SECONDS / 6
"""The keepalive interval of a session with a put in flight."""

assert RESPONSE_BYTES_PER_CONNECTION_MAX >= 2 * FRAME_PAYLOAD_BYTES_MAX
assert RESPONSE_BYTES_PER_CONNECTION_MAX < QUEUED_BYTES_PER_CONNECTION_MAX
assert NODE_LEASE_SECONDS > 4 * HEARTBEAT_SECONDS, "two lost heartbeats must not cost the lease"
assert ELECTION_SECONDS_MIN > 4 * HEARTBEAT_SECONDS
assert APPEND_BYTES_MAX <= FRAME_PAYLOAD_BYTES_MAX
assert PIECE_BYTES * 2 <= SHARD_UNIT_BYTES <= APPEND_BYTES_MAX
assert (CHUNK_BYTES_MAX // PIECE_BYTES) * 32 < FRAGMENT_LOG_BYTES

# --- volumes

JOURNAL_BATCH_BYTES_MAX = 1 * MiB
"""The size of one journal append. Larger batches add latency without raising throughput."""

JOURNAL_BATCHES_IN_FLIGHT = 4
"""Concurrent journal appends. More would only lengthen the queues of the same disks."""

OWNER_QUEUE_BYTES_MAX = 64 * MiB
"""Value bytes waiting for the journal at one owner. Further writes fail with Busy."""

RESTORE_KEYS_MAX = 1_000
"""Keys that one record restores atomically. Applying it takes about 10 ms."""

RESTORE_KEY_BYTES_MAX = 512 * KiB
"""The total size of those keys: half of a frame header."""

VALUE_EXTENTS_MAX = 24_000
"""Extents per version. At 40 bytes each they fill a frame header, and with 4 MiB appends they cover 94 GiB.

A value with more is stored in segments (`codec/segments.py`).
"""

VALUE_BYTES_MAX = 64 * TiB
"""The size limit of a value: a million chunks. It exceeds the largest S3 upload, 10,000 parts of 5 GiB."""

BATCH_KEYS_MAX = 1_000
"""Keys that one record changes atomically. Applying it takes about 10 ms."""

BATCH_BYTES_MAX = 768 * KiB
"""Bytes of values, keys and metadata in such a record. It fits one journal append and one frame header."""

CHECKPOINT_JOURNAL_BYTES = 256 * MiB
"""Journal bytes that trigger a checkpoint. Replaying them takes about a second on fast hardware."""

CHECKPOINT_JOURNAL_RECORDS = 100_000
"""Journal records that trigger a checkpoint. Small records also take time to replay."""

CHECKPOINT_JOURNAL_CHUNKS = 8
"""Journal chunks that trigger a checkpoint.

Each takeover or member failure adds one, so short-lived processes pay for a checkpoint once in this many
opens.
"""

SESSION_RESULTS_MAX = 1_024
"""Requests in flight per client session at an owner. Further requests fail with Busy."""

SESSION_CHUNKS_OPEN_MAX = 1_024
"""Unfinished chunks granted to one session. A client uses four and abandons a few more after failures."""

SESSION_UNSETTLED_MAX = 65_536
"""Unsettled results per session.

This tolerates one slow request among thousands, but not a client that never settles.
"""

SESSIONS_MAX = 10_000
"""Client sessions that an owner remembers. The least recently active is evicted first."""

# --- control plane

CONTROL_REQUESTS_REMEMBERED = 4_096
"""Applied requests remembered for deduplication: minutes of a busy cluster, and 100 KB of its snapshot."""

CONTROL_COPY_SECONDS_MIN = 1.0
"""The interval between copies of the control plane state to a node's data disks.

Losing the whole control plane can lose this much history. Two syncs per second have no noticeable cost.
"""

CONTROL_COPY_SECONDS_MAX = 60.0
"""The interval while only volume roots, journals and owners change, which the journals also record."""

CONTROL_COPY_BYTES_PER_SECOND = 1 * MiB
"""A large state is copied less often."""

CONTROL_KEY_BYTES_MAX = 256
CONTROL_KEYS_MAX = 1_024
CONTROL_CALLS_MAX = 256
"""Control plane requests in flight or queued at one node. Further requests fail with Busy."""

CHANGES_REMEMBERED = 1_024
"""Revisions whose changed keys are retained for watchers.

An older watcher must assume that everything changed.
"""

EVENTS_REMEMBERED = 1_000
"""Events that a node retains for late readers."""

EVENT_TEXT_CHARS_MAX = 500

MUTE_SECONDS_MAX = 90 * 86_400.0
"""Three months. A condition that must be muted for longer calls for a policy change."""

MUTE_DANGER_SECONDS_MAX = 86_400.0
"""The longest mute that applies to a health check of severity danger, to force a daily review."""

MUTES_MAX = 256
"""Every mute is compared with every health check in the status."""

DISK_NEARLY_FULL = 0.85
"""The disk utilization at which the status asks for more disks, while there is time to add them."""

VOTER_DEAD_SECONDS = 600.0
"""A voter that is offline for this long is replaced by a live node, if any. This is longer than a reboot."""

LOST_AFTER_SECONDS = 600.0
"""The fragments of a node that is offline for this long are rebuilt elsewhere.

A reboot must not trigger this.
"""

LOST_AFTER_SECONDS_URGENT = 60.0
"""The same delay when one more failure may lose data."""

VOTER_LAG_ENTRIES_MAX = 1_000
"""A learner within this many entries of the leader may become a voter, since it will catch up quickly."""

SCRUB_SECONDS = 14 * 86_400.0
"""The period in which every byte is read and every chunk's parity is checked.

Bit rot is found in a week on average, half of what the durability model assumes.
"""

GROUPS_PER_DISK = 20
"""Placement groups per disk. New chunks and the rebuild of a lost disk are spread over these groups."""

GROUP_MEMBERS_MAX = 12_000
"""Total members of a policy's groups.

At 3 bytes each plus one per group, the table fits in one Raft command. Up to 600 disks get their full
GROUPS_PER_DISK.
"""

TARGET_DATA_SHARDS_MAX = 10
"""Data shards of a scheme chosen for a target in nines: one more would save 2 % of the space, and a repair
reads from as many disks as there are data shards."""

TARGET_ZONES_MIN = 3
"""With this many zones, a policy chosen for a target survives the loss of any zone.

With two zones that at least doubles the space, so it must be requested: `replicated(2,domain=zone)`.
"""

# --- consensus

RAFT_COMMAND_BYTES_MAX = 57 * KiB
"""The size of one command, which must fit in a 64 KiB bus message.

56 KiB is too small: existing stores have volume records whose takeover needs a few bytes more.
"""

RAFT_APPEND_BYTES_MAX = 60 * KiB
"""The entries of one `AppendEntries`, including their overhead."""

RAFT_APPENDS_IN_FLIGHT = 16
"""Unacknowledged appends per member: under 1 MiB, which takes a few milliseconds to write."""

RAFT_UNCOMMITTED_MAX = 4_096
"""Entries waiting for a majority. Further proposals fail with Busy."""

RAFT_READS_MAX = 4_096
"""Reads waiting at the leader for a heartbeat round. Further reads are dropped and retried."""

RAFT_SEGMENT_BYTES = 1 * MiB
"""The size of a log segment. It is read in milliseconds and holds hundreds of one-block appends."""

RAFT_BATCH_BYTES_MAX = 512 * KiB
"""Entries written with one sync."""

RAFT_SNAPSHOT_ENTRIES = 10_000
RAFT_SNAPSHOT_BYTES = 16 * MiB
"""A snapshot starts when the entries or bytes applied since the last one reach these limits."""

RAFT_SNAPSHOT_ENTRIES_ALONE = 64
"""The entry limit for a single-member log, plus one per block of state.

It bounds the replay when an embedded store opens.
"""

RAFT_TRAILING_ENTRIES = 1_000
"""Entries retained before a snapshot, so that a member that was briefly offline needs no snapshot."""

VOLUME_RECORD_BYTES_MAX = RAFT_COMMAND_BYTES_MAX // 2
"""The size limit of a volume's control plane record, which grows by at least 12 bytes per journal chunk.

Above it, the owner serves no writes until a checkpoint shrinks the record, so a takeover always fits.
"""

assert RAFT_COMMAND_BYTES_MAX + 64 <= RAFT_APPEND_BYTES_MAX <= 64 * KiB - 1 * KiB
assert RAFT_APPEND_BYTES_MAX < RAFT_BATCH_BYTES_MAX <= RAFT_SEGMENT_BYTES // 2

CACHE_TRUST_SECONDS = 1.0
"""How long after a report of changes a mount and its kernel may use what they have cached."""
REPLY_DELAY_SECONDS_MAX = 1.0
"""The assumed limit for the time in which a mount's reply takes effect in the kernel."""
CACHE_LEASE_SECONDS = CACHE_TRUST_SECONDS + REPLY_DELAY_SECONDS_MAX
"""How long a silent mount may resolve an old name. This is part of the wire protocol."""
SUBJECT_IDLE_SECONDS = 30.0
"""A mount stops caching a directory or inode, and hearing of its changes, after this long without use."""

ORDINARY_TLS_VARIABLE = "BLOCKSTORE_ORDINARY_TLS"


def read_switch(variable: str, *, default: bool) -> bool:
    """Return whether an environment variable is 1 or 0. Raise `InvalidRequest` for other values."""
    value = os.environ.get(variable, "")
    if value not in ("", "0", "1"):
        raise InvalidRequest(f"{variable} is {value!r}. Set it to 1 or 0.")
    return value == "1" if value else default


BACKUP_RENEW_SECONDS = 60.0
"""The interval at which a backup run tells the control plane that it is still running."""

DISK_KEY_FILE_VARIABLE = "BLOCKSTORE_DISK_KEY_FILE"
DISK_KEY_COMMAND_VARIABLE = "BLOCKSTORE_DISK_KEY_COMMAND"
DISK_KEY_VARIABLES = (DISK_KEY_FILE_VARIABLE, DISK_KEY_COMMAND_VARIABLE)
"""The variables that supply the master key of an encrypted node. They never turn encryption on."""

SEALED_MAGIC = b"BSTSEAL1"
"""How encrypted metadata begins (`runtime/data_key.py`). A plain node recognizes it too."""
KEY_ID_BYTES = 4
