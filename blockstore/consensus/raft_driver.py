"""The I/O driver of a Raft member: storage, timers, messages and pending requests.

One task owns the core. Events are queued and wake that task, which passes them all to the core and persists
the result with one sync while further events arrive.

Snapshots are saved in a thread, one at a time, while the log continues. Neither the core nor the state
machine learns of a snapshot before both copies are durable. A crash in between is harmless, because a
snapshot holds only committed entries.
"""

from __future__ import annotations

import logging
import math
import random
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Generator
from contextlib import contextmanager
from functools import partial

import trio

from blockstore.backoff import Backoff
from blockstore.codec.files.raft_file import (
    BLOCK_BYTES,
    HardState,
    RaftSnapshot,
    decode_snapshot,
    encode_snapshot,
)
from blockstore.codec.files.raft_messages import (
    COMMAND,
    NO_NODE,
    LogEntry,
    Members,
    decode_message,
    encode_message,
)
from blockstore.config import (
    OPERATION_SECONDS,
    RAFT_COMMAND_BYTES_MAX,
    RAFT_READS_MAX,
    RAFT_SNAPSHOT_BYTES,
    RAFT_SNAPSHOT_ENTRIES,
    RAFT_SNAPSHOT_ENTRIES_ALONE,
    RAFT_TRAILING_ENTRIES,
    RAFT_UNCOMMITTED_MAX,
)
from blockstore.consensus import raft_log
from blockstore.consensus.election import RaftRole
from blockstore.consensus.log_view import CommittedEntriesLost, LeaderLacksCommits, LogView
from blockstore.consensus.membership import RaftMembership, quorum_size
from blockstore.consensus.pending_requests import PendingRaftRequests, RaftRequest
from blockstore.consensus.raft import Raft, Ready
from blockstore.consensus.raft_log import RaftLog
from blockstore.errors import (
    BlockStoreError,
    Busy,
    ControlLost,
    DeadlineExceeded,
    InvalidRequest,
    NoSpace,
    NotLeader,
    ProtocolViolation,
    QuorumLost,
    Unavailable,
)
from blockstore.ids import NodeId
from blockstore.runtime.interfaces import Clock, DiskIo

log = logging.getLogger(__name__)

INBOX_MAX = 4_096
"""The limit on queued messages, about one second of traffic for a busy leader.

Further messages are dropped, which the bus is allowed to do anyway.
"""

FETCH_SECONDS = 2.0
"""The silence that ends the first snapshot fetch. It doubles after each failure.

A request lost in a partition is thus retried soon, and a leader eventually has time to read its file.
"""

IDLE_SECONDS = 1.0
"""The idle time after which a mark is written behind the last batch.

Marking after every write would cost an extra sync.
"""

SPACE_RETRY_SECONDS = 0.5
"""The interval between checks for free space on a full disk."""

LOST_COMMITS_ADVICE = (
    "A damaged disk has undone control plane changes, and node {node} still has them. To keep them and give "
    "up what was written since, stop all nodes, move `control/` away on the others, and rebuild from node "
    "{node} alone, starting with `blockstore cluster recover DIRECTORY --dry-run`. To give up those changes "
    "and their writes instead, run `blockstore node rejoin DIRECTORY` on node {node}. If it still rejects "
    "the leader after that, replace it."
)


def bootstrap(disk: DiskIo, me: NodeId, initial_snapshot: bytes, rng: random.Random) -> None:
    """Create a group whose only voter is `me` and whose state machine starts from `initial_snapshot`.

    This call blocks. Raises `AlreadyExists` if the disk has a log.
    """
    raft_log.create(disk, RaftSnapshot(0, 0, Members((me,)), initial_snapshot), 0, rng)


def bootstrap_joined(disk: DiskIo, snapshot: bytes, rng: random.Random) -> None:
    """Create a member of an existing group from another member's `current_snapshot`.

    This call blocks. Raises `AlreadyExists` or `Corrupt`.
    """
    decoded = decode_snapshot(snapshot)
    raft_log.create(disk, decoded, decoded.term, rng)


def bootstrap_recovered(disk: DiskIo, snapshot: RaftSnapshot, rng: random.Random) -> None:
    """Create the first member of a recovered group, starting at the snapshot's index and term.

    This call blocks. Raises `AlreadyExists` if the disk has a log.
    """
    raft_log.create(disk, snapshot, snapshot.term, rng)


def bootstrap_doubtful(disk: DiskIo, snapshot: RaftSnapshot) -> None:
    """Recreate a member that has lost everything but an older snapshot.

    It does not vote or count toward a quorum until a leader has healed it. This call blocks.
    """
    raft_log.create_doubtful(disk, snapshot)


is_bootstrapped = raft_log.is_created
read_snapshot = raft_log.read_snapshot
may_vote = raft_log.may_vote


class RaftNode:
    """A running member of a Raft group."""

    def __init__(
        self,
        *,
        me: NodeId,
        disk: DiskIo,
        clock: Clock,
        rng: random.Random,
        send: Callable[[NodeId, bytes], None],
        fetch_snapshot: Callable[[NodeId, int, float], Awaitable[tuple[int, int, bytes]]],
        apply: Callable[[int, bytes], None],
        take_snapshot: Callable[[], bytes],
        install_snapshot: Callable[[int, bytes], None],
        on_leadership: Callable[[bool], None] = lambda leading: None,
    ) -> None:
        """Initialize the member with the callbacks of its state machine and transport.

        `apply` receives each committed command once, in order. After `install_snapshot` it receives the
        commands above the snapshot's index. `fetch_snapshot` returns the `current_snapshot` of the given
        node.
        """
        self.me = me
        self.applied_index = 0
        self.is_leader = False  # True only once all commits of earlier terms are applied
        self.is_mute = False
        """If set before `run`, the member receives messages but sends none.

        A sole voter ignores this flag.
        """
        self.remembered_commit: tuple[int, int] | None = None
        """If set before `run`, the index and term of an entry that every leader must have."""
        self.final_snapshot: bytes | None = None
        """The state that this member had applied when it stopped because its leader lacks commits."""
        self._clock, self._rng, self._send_bytes = clock, rng, send
        self._fetch_snapshot, self._apply = fetch_snapshot, apply
        self._take_snapshot, self._install_snapshot = take_snapshot, install_snapshot
        self._on_leadership = on_leadership
        self._disk = disk
        self._log = RaftLog(disk, rng)
        self._core: Raft | None = None
        self._wake = trio.Event()
        self._ticked = trio.Event()  # set and replaced after each pass of `_serve`
        self._sleeping, self._sleeps_until = trio.CancelScope(), 0.0  # the current sleep of `_tick`
        self._inbox: deque[tuple[NodeId, bytes]] = deque()
        self._requests: deque[RaftRequest] = deque()  # not yet passed to the core
        self._waiting = PendingRaftRequests()
        self._hard_state: HardState | None = None  # to be written
        self._entries: list[LogEntry] = []  # to be written
        self._reset_index: int | None = None  # index at which to reset the log before any other write
        self._written: deque[tuple[HardState | None, LogEntry | None]] = deque()
        self._writing = False
        self._write_error: BlockStoreError | None = None
        self._wrote_at = 0.0
        self._wants_fetch: tuple[NodeId, int] | None = None
        self._fetching = False
        self._fetch_timeouts = Backoff(FETCH_SECONDS, OPERATION_SECONDS)
        self._fetched: RaftSnapshot | None = None  # to be saved
        self._is_saving_snapshot = False
        self._installable: RaftSnapshot | None = None  # fetched and saved
        self._snapshot_index = 0
        self._bytes_since_snapshot = 0
        self._snapshot_bytes = 0
        self._full_until = -math.inf
        self._check_reserve_at = -math.inf
        self._has_reported_loss = False

    # --- public interface

    @property
    def leader(self) -> NodeId | None:
        """The current leader, or None if it is unknown or Raft is not running."""
        core = self._core
        return core.leader if core is not None and core.leader != NO_NODE else None

    @property
    def term(self) -> int:
        return self._core.term if self._core is not None else 0

    @property
    def voters(self) -> frozenset[NodeId]:
        return self._core.membership.voters if self._core is not None else frozenset()

    @property
    def learners(self) -> frozenset[NodeId]:
        return self._core.membership.learners if self._core is not None else frozenset()

    @property
    def lease_until(self) -> float:
        """The time on this node's clock until which no other node can lead, or 0 if this node does not."""
        return self._core.lease_until if self._core is not None and self.is_leader else 0.0

    @property
    def earlier_leases_ended_by(self) -> float:
        """For a leader, a time by which all earlier leaders' leases had run out, or infinity if unknown."""
        return self._core.voting.earlier_leases_ended_by if self._core is not None else math.inf

    @property
    def commit_index(self) -> int:
        return self._core.commit_index if self._core is not None else 0

    @property
    def is_doubtful(self) -> bool:
        """True if this node has lost state and no leader has healed it yet."""
        return self._core is not None and self._core.doubt != 0

    @property
    def is_alone(self) -> bool:
        """True if this node is the only voter."""
        return self._core is not None and self._core.membership.is_alone(self.me)

    @property
    def last_index(self) -> int:
        """The last durable index of the log."""
        return self._core.log.persisted if self._core is not None else 0

    def match_index(self, node: NodeId) -> int:
        """Return the last index that `node` is known to hold durably, or 0 if this node is not the leader."""
        core = self._core
        if core is None or core.leading is None:
            return 0
        if node == self.me:
            return core.log.persisted
        progress = core.leading.progress.get(node)
        return 0 if progress is None or progress.doubt else progress.match

    def current_snapshot(self) -> tuple[int, int, bytes]:
        """Return `(index, term, content)` of a new snapshot for `fetch_snapshot` or `bootstrap_joined`."""
        snapshot = self._build_snapshot()
        return snapshot.index, snapshot.term, encode_snapshot(snapshot)

    def on_message(self, sender: NodeId, body: bytes) -> None:
        """Queue a peer's message, or drop it if Raft is stopped or the inbox is full."""
        if self._core is not None and len(self._inbox) < INBOX_MAX:
            self._inbox.append((sender, body))
            self._wake.set()

    async def propose(self, command: bytes, deadline: float, *, is_urgent: bool = True) -> int:
        """Replicate `command`, and return its index once it is committed and applied on this node.

        After `NotLeader` or `Busy`, nothing was done. After `QuorumLost` or `DeadlineExceeded`, the command
        may still be applied. Unless `is_urgent`, learners may apply it up to two heartbeats later.
        """
        if len(command) > RAFT_COMMAND_BYTES_MAX:
            raise InvalidRequest(
                f"The control plane command has {len(command)} bytes, but the limit is "
                f"{RAFT_COMMAND_BYTES_MAX}."
            )
        return await self._submit_as_leader(RaftRequest(command, is_urgent=is_urgent), deadline)

    async def change_members(
        self, voters: frozenset[NodeId], learners: frozenset[NodeId], deadline: float
    ) -> None:
        """Change the membership by at most one voter.

        A new voter must be a learner (otherwise `InvalidRequest`) that has caught up (otherwise `Busy`).
        Other errors are as for `propose`.
        """
        await self._submit_as_leader(RaftRequest((voters, learners)), deadline)

    async def read_barrier(self, deadline: float) -> int:
        """Wait until every command committed before this call is applied here, and return the read index.

        This works on any member and does not rely on clocks: the leader confirms its role with a majority.
        Raises `QuorumLost` or `DeadlineExceeded`.
        """
        self._require_running()
        if self._waiting.n_reads >= RAFT_READS_MAX:
            raise Busy("too many control plane reads are in progress")
        read_id = self._rng.getrandbits(63)
        try:
            return await self._wait(RaftRequest(read_id), deadline)
        finally:
            self._waiting.forget_read(read_id)
            if self._core is not None:
                self._core.forget_read(read_id)

    async def enter_doubt(self) -> None:
        """Durably record that this node may have forgotten promises.

        It then does not vote or count toward a quorum until a leader has healed it.
        """
        core = self._require_running()
        self._process_ready(core.enter_doubt(self._rng.getrandbits(63) | 1, self._clock.now()))
        self._wake.set()
        while not core.is_durable:
            await self._ticked.wait()

    def resign(self, excluded: Collection[NodeId] = ()) -> None:
        """Transfer leadership to a member outside `excluded`, which takes a few message delays.

        Nothing happens if this node is not the leader or no other voter responds.
        """
        core = self._core
        if core is None or core.role is not RaftRole.LEADER:
            return
        # This is safe because the main task never awaits within a step.
        self._process_ready(core.resign(self._clock.now(), excluded))
        if core.leader != self.me:
            message = (
                "This node is no longer the control plane leader. The change may or may not have been "
                "applied."
            )
            self._waiting.fail_entries(Unavailable(message))
        self._notice_leadership(core)
        self._wake.set()

    async def _submit_as_leader(self, waiter: RaftRequest, deadline: float) -> int:
        """Submit a request and return its log index, or raise `NotLeader` or `Busy`."""
        core = self._require_running()
        if core.leading is None:
            raise NotLeader(core.leader)
        if len(self._requests) >= RAFT_UNCOMMITTED_MAX:
            raise Busy("too many changes are waiting for the control plane log")
        return await self._wait(waiter, deadline)

    async def _wait(self, waiter: RaftRequest, deadline: float) -> int:
        """Queue a request, wait for it until the deadline, and return its log index."""
        self._requests.append(waiter)
        self._wake.set()
        with trio.move_on_after(max(0.0, deadline - self._clock.now())):
            await waiter.done.wait()
        if waiter.error is not None:
            raise waiter.error
        if not waiter.done.is_set():
            if waiter in self._requests:
                self._requests.remove(waiter)
            raise self._timeout_error()
        return waiter.index

    def _require_running(self) -> Raft:
        """Return the Raft core, or raise `Unavailable` if it is not running."""
        if self._core is None:
            raise Unavailable("The control plane is not running on this node.")
        return self._core

    def _timeout_error(self) -> BlockStoreError:
        """Return `QuorumLost` if there is no leader or quorum, otherwise `DeadlineExceeded`."""
        core = self._core
        if core is None or core.leader == NO_NODE:
            return self._quorum_lost()
        if core.leading is not None:
            heard, needed = core.leading.n_heard(self._clock.now()), quorum_size(len(core.membership.voters))
            if heard < needed:
                return QuorumLost("The control plane", heard, needed)
        return DeadlineExceeded("The control plane did not respond in time.")

    def _quorum_lost(self) -> QuorumLost:
        """Build a `QuorumLost` error with the numbers of voters heard and needed."""
        heard, needed = 0, 1
        if self._core is not None:
            heard, needed = self._core.lost_quorum or (0, quorum_size(len(self._core.membership.voters)))
        return QuorumLost("The control plane", heard, needed)

    # --- running

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run the member until it is canceled.

        Cancellation is equivalent to a crash: everything that was promised is on disk. It waits for a
        snapshot that is being saved. The task reports `started` once the snapshot is installed. Later entries
        are applied as the node learns that they are committed.

        At startup this raises `NotAStore`, `UnknownFormat`, or `Corrupt` if damaged state cannot be fetched
        from other voters. Afterwards it raises `DiskFailed`, any error from `apply`, and `ControlLost` if the
        leader lacks an entry that this member knows to be committed.
        """
        with self._opened():
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._tick)
                task_status.started()
                await self._serve(nursery)

    @contextmanager
    def _opened(self) -> Generator[None]:
        """Load the log on entry; close it and fail all pending requests on exit."""
        try:
            self._load()
            yield
        finally:
            self._core = None
            self.is_leader = False
            self._log.close()
            stopped = Unavailable("This node has stopped. The change may or may not have been applied.")
            self._waiting.fail_all(stopped)
            for waiter in self._requests:
                waiter.fail(stopped)

    def _load(self) -> None:
        """Restore the stored snapshot and log, and start the Raft core."""
        loaded = self._log.load(self.me)
        snapshot, hard_state = loaded.snapshot, loaded.hard_state
        view = LogView(loaded.base_index, loaded.base_term, loaded.entries)
        membership = RaftMembership(snapshot.index, snapshot.members, loaded.entries)
        if hard_state.doubt:
            log.warning("raft_log_untrusted node=%d damage=%r", self.me, loaded.damage)
        now = self._clock.now()
        self._wrote_at = now
        self._install_snapshot(snapshot.index, snapshot.data)
        self.applied_index = self._snapshot_index = snapshot.index
        self._snapshot_bytes = len(snapshot.data)
        self._core = Raft(
            self.me, hard_state, view, membership, snapshot.index, self._rng, now, is_recovered=True
        )
        if self.remembered_commit is not None:
            self._core.remember_commit(*self.remembered_commit)
        self._process_ready(self._core.start(now))
        self._wake.set()

    async def _tick(self) -> None:
        """Wake the main task whenever the core's next tick is due.

        A follower's election is postponed constantly, so the deadline is only checked again when the previous
        one expires.
        """
        while True:
            core = self._require_running()
            self._sleeps_until = core.next_tick
            with trio.CancelScope() as self._sleeping:
                await self._clock.sleep_until(self._sleeps_until)
            if self._clock.now() >= core.next_tick:
                self._wake.set()
                await self._ticked.wait()

    async def _serve(self, nursery: trio.Nursery) -> None:
        """Run the main loop, which feeds writes, messages, requests and ticks to the core."""
        core = self._require_running()
        while True:
            await self._wake.wait()
            self._wake = trio.Event()
            self._check_space()
            if self._write_error is not None:
                raise self._write_error
            while self._written:
                hard_state, last = self._written.popleft()
                self._process_ready(core.persisted(hard_state, last, self._clock.now()))
            while self._inbox:
                self._receive(core, *self._inbox.popleft())
            if self._requests:
                self._submit_requests(core)
            if self._clock.now() >= core.next_tick:
                self._process_ready(core.tick(self._clock.now()))
            self._notice_leadership(core)
            self._advance_snapshots(core, nursery)
            self._write(core)
            if self._wants_fetch is not None and self._should_fetch(core, self._wants_fetch[1]):
                self._fetching = True
                nursery.start_soon(self._fetch, *self._wants_fetch)
            self._wants_fetch = None
            self._ticked.set()
            self._ticked = trio.Event()
            if core.next_tick < self._sleeps_until:  # it became leader or awaits a response
                self._sleeping.cancel()

    def _receive(self, core: Raft, sender: NodeId, body: bytes) -> None:
        """Decode a message and pass it to the core; log and drop it if it is invalid."""
        try:
            ready = core.receive(sender, decode_message(body), self._clock.now())
        except LeaderLacksCommits as loss:
            # The node must stop, because owners would delete the files that the leader has forgotten.
            self._report_loss(loss, self.me)
            self.final_snapshot = self.current_snapshot()[2]
            error = ControlLost("the cluster", f"its leader, node {sender}, lacks committed log entries")
            error.next_step = LOST_COMMITS_ADVICE.format(node=self.me)
            raise error from loss
        except CommittedEntriesLost as loss:
            self._report_loss(loss, sender)
            return
        except ProtocolViolation as violation:
            log.warning("raft_message_rejected sender=%d why=%s", sender, violation)
            return
        self._process_ready(ready)

    def _report_loss(self, loss: CommittedEntriesLost, intact: NodeId) -> None:
        """Log the loss once, although every heartbeat reveals it again. `intact` still has the entries."""
        if not self._has_reported_loss:
            self._has_reported_loss = True
            log.error(
                "raft_committed_entries_lost node=%d why=%r next_step=%r", self.me, str(loss),
                LOST_COMMITS_ADVICE.format(node=intact),
            )  # fmt: skip

    def _submit_requests(self, core: Raft) -> None:
        """Pass the queued requests to the core, with all commands in one batch."""
        requests, self._requests = self._requests, deque()
        now = self._clock.now()
        commands = {waiter: waiter.operation for waiter in requests if isinstance(waiter.operation, bytes)}
        if commands:
            is_urgent = any(waiter.is_urgent for waiter in commands)
            self._submit_entries(
                list(commands), lambda: core.propose(list(commands.values()), now, is_urgent=is_urgent)
            )
        for waiter in requests:
            if isinstance(waiter.operation, tuple):
                self._submit_entries([waiter], partial(core.change_members, *waiter.operation, now))
        reads = {waiter.operation: waiter for waiter in requests if isinstance(waiter.operation, int)}
        if reads:
            for read_id, waiter in reads.items():
                self._waiting.add_read(read_id, waiter)
            self._process_ready(core.read(list(reads), now))

    def _submit_entries(self, waiters: list[RaftRequest], submit: Callable[[], Ready]) -> None:
        """Call `submit` and register the waiters for its entries, or fail them if it raises."""
        try:
            ready = submit()
        except BlockStoreError as error:  # NotLeader, Busy or InvalidRequest: nothing was accepted
            for waiter in waiters:
                waiter.fail(error)
            return
        self._waiting.add_entries(waiters, ready.persist)
        self._process_ready(ready)

    # --- executing the core's output

    def _process_ready(self, ready: Ready) -> None:
        """Send the core's messages, queue its writes, apply committed entries and finish reads."""
        core = self._require_running()
        if not self.is_mute or self.is_alone:
            for to, message in ready.send:
                self._send_bytes(to, encode_message(message))
        if ready.hard_state is not None:
            self._hard_state = ready.hard_state
        self._entries += ready.persist
        for index in ready.commit:
            self._apply_entry(core, core.log.entry(index))
        for read_id, index in ready.reads:
            self._waiting.on_safe_read(read_id, index)
        self._waiting.finish_reads(self.applied_index)
        if ready.fetch_snapshot is not None:
            self._wants_fetch = ready.fetch_snapshot

    def _apply_entry(self, core: Raft, entry: LogEntry) -> None:
        """Apply a committed entry to the state machine and complete its proposal."""
        if entry.kind == COMMAND:
            self._apply(entry.index, entry.payload)
        self.applied_index = entry.index
        self._bytes_since_snapshot += len(entry.payload)
        self._waiting.on_applied(entry, core.leader)

    def _notice_leadership(self, core: Raft) -> None:
        """Report a change of leadership, and fail pending proposals if the quorum was lost."""
        leads = core.leading is not None and self.applied_index >= core.leading.first_index
        if core.leading is None and core.lost_quorum is not None:
            self._waiting.fail_entries(self._quorum_lost())
        if leads != self.is_leader:
            self.is_leader = leads
            log.info(
                "raft_leadership_changed node=%d is_leader=%s term=%d lost_quorum=%s",
                self.me,
                leads,
                core.term,
                core.lost_quorum is not None,
            )
            self._on_leadership(leads)

    # --- storage

    @property
    def _is_full(self) -> bool:
        """True if the disk was recently full, so operations that need space are skipped."""
        return self._clock.now() < self._full_until

    def _check_space(self) -> None:
        """Maintain the reserve file and retry writes that wait for space.

        A full disk never stops a member.
        """
        if self._clock.now() >= self._check_reserve_at:
            self._check_reserve_at = self._clock.now() + SPACE_RETRY_SECONDS
            self._log.replenish_reserve()
        if self._log.waits_for_space and not self._is_full:
            self._wait_for_space("the log")
            self.resign()  # a leader that cannot write blocks the group
            self._log.retry_allocation()

    def _wait_for_space(self, subject: str) -> None:
        """Treat the disk as full until the next retry, and log a warning the first time."""
        if self._clock.now() >= self._full_until + SPACE_RETRY_SECONDS:  # not logged yet
            log.warning("raft_disk_full node=%d cannot_write=%r", self.me, subject)
        self._full_until = self._clock.now() + SPACE_RETRY_SECONDS

    def _write(self, core: Raft) -> None:
        """Start the next write unless one is in progress."""
        if self._writing:
            return
        if self._reset_index is not None:
            next_index, self._reset_index = self._reset_index, None
            self._begin(partial(self._log.reset, next_index), None, None)
        elif self._hard_state is not None:
            hard_state, self._hard_state = self._hard_state, None
            self._begin(partial(self._log.save_vote, hard_state), hard_state, None)
        elif self._entries:
            entries, self._entries = self._entries, []
            self._begin(partial(self._log.append, entries), None, entries[-1])
        elif self._log.wants_mark and self._clock.now() - self._wrote_at >= IDLE_SECONDS:
            self._begin(partial(self._log.mark, core.log.last_index + 1), None, None)

    def _begin(
        self,
        write: Callable[[Callable[[BlockStoreError | None], None]], None],
        hard_state: HardState | None,
        last: LogEntry | None,
    ) -> None:
        """Start a log write whose completion wakes the main loop."""

        def on_done(error: BlockStoreError | None) -> None:
            """Record the write's outcome and wake the main loop."""
            self._writing = False
            self._write_error = self._write_error or error
            self._written.append((hard_state, last))
            self._wake.set()

        self._writing = True
        self._wrote_at = self._clock.now()
        write(on_done)

    # --- snapshots

    def _advance_snapshots(self, core: Raft, nursery: trio.Nursery) -> None:
        """Take the next step with a fetched snapshot, or else start saving a new one if it is due."""
        if self._is_saving_snapshot:
            return
        # A fetched snapshot is saved only after its term, and must not reset the log under a pending write.
        is_log_idle = not self._writing and self._hard_state is None and not self._entries
        fetched = self._installable or self._fetched
        if fetched is None:
            if self._is_snapshot_due() and not self._is_full:
                self._is_saving_snapshot = True
                nursery.start_soon(self._save_and_compact, core)
        elif not core.wants_snapshot(fetched.index, fetched.term):
            self._fetched = self._installable = None  # The log may have caught up meanwhile.
        elif is_log_idle and self._installable is not None:
            self._installable = None
            self._install(core, fetched)
        elif is_log_idle:
            self._fetched, self._is_saving_snapshot = None, True
            nursery.start_soon(self._save_fetched, fetched)

    async def _save_snapshot(self, snapshot: RaftSnapshot) -> bool:
        """Write both copies in a thread. Return False if the disk is full."""
        try:
            await self._disk.offload(partial(self._log.save_snapshot, snapshot))
        except NoSpace:
            self._wait_for_space("a snapshot")
            return False
        finally:
            self._is_saving_snapshot = False
            self._wake.set()
        return True

    def _build_snapshot(self) -> RaftSnapshot:
        """Return a snapshot of the state machine and membership at the applied index."""
        core = self._require_running()
        term = core.log.term_at(self.applied_index)
        assert term is not None
        return RaftSnapshot(
            self.applied_index, term, core.membership.at(self.applied_index), self._take_snapshot()
        )

    @property
    def _is_only_member(self) -> bool:
        return self.voters | self.learners == {self.me}

    def _is_snapshot_due(self) -> bool:
        """Return True if the log has grown enough since the last snapshot."""
        n_entries = self.applied_index - self._snapshot_index
        is_due = n_entries >= RAFT_SNAPSHOT_ENTRIES or self._bytes_since_snapshot >= RAFT_SNAPSHOT_BYTES
        # Without members that might lag, a log larger than the state only costs space and startup time.
        n_entries_alone = RAFT_SNAPSHOT_ENTRIES_ALONE + self._snapshot_bytes // BLOCK_BYTES
        is_due = is_due or (self._is_only_member and n_entries >= n_entries_alone)
        return is_due or (self._log.is_low_on_space and n_entries >= RAFT_SNAPSHOT_ENTRIES_ALONE)

    async def _save_and_compact(self, core: Raft) -> None:
        """Save a snapshot of the applied state, and then compact the log."""
        snapshot, covered_bytes = self._build_snapshot(), self._bytes_since_snapshot
        if not await self._save_snapshot(snapshot):
            return
        self._snapshot_index, self._snapshot_bytes = snapshot.index, len(snapshot.data)
        self._bytes_since_snapshot -= covered_bytes
        n_retained = 0 if self._is_only_member or self._log.is_low_on_space else RAFT_TRAILING_ENTRIES
        core.compact(max(core.log.base_index, snapshot.index - n_retained))
        self._drop_old_entries(core)
        log.info("raft_snapshot_saved node=%d index=%d bytes=%d", self.me, snapshot.index, len(snapshot.data))

    def _drop_old_entries(self, core: Raft) -> None:
        """Remove compacted segments, unless the node is in doubt.

        A damaged segment may hold the only remaining copy of an entry.
        """
        if not core.doubt:
            self._log.drop_below(core.log.base_index + 1)

    def _should_fetch(self, core: Raft, index: int) -> bool:
        """Return True if an offered snapshot is needed and no earlier one is still being processed."""
        is_busy = self._fetching or self._is_saving_snapshot or self._fetched or self._installable
        return index > core.commit_index and not is_busy and not self._is_full

    async def _fetch(self, leader: NodeId, index: int) -> None:
        """Fetch the leader's snapshot for later installation; only log a failure."""
        seconds = self._fetch_timeouts.next()
        try:
            _, _, content = await self._fetch_snapshot(leader, index, seconds)
            self._fetched = decode_snapshot(content)
            self._fetch_timeouts.reset()
        except BlockStoreError as error:
            log.info("raft_snapshot_fetch_failed node=%d leader=%d why=%s", self.me, leader, error)
        finally:
            self._fetching = False
        self._wake.set()

    async def _save_fetched(self, snapshot: RaftSnapshot) -> None:
        """Save a fetched snapshot for installation. On a full disk it is dropped, and fetched again later."""
        if await self._save_snapshot(snapshot):
            self._installable = snapshot

    def _install(self, core: Raft, snapshot: RaftSnapshot) -> None:
        """Replace the state machine and the log with a durable snapshot from the leader."""
        ready, retained = core.snapshot_saved(
            snapshot.index, snapshot.term, snapshot.members, self._clock.now()
        )
        if not retained:
            self._reset_index = snapshot.index + 1
        self._install_snapshot(snapshot.index, snapshot.data)
        self.applied_index = self._snapshot_index = snapshot.index
        self._bytes_since_snapshot = 0
        self._waiting.on_snapshot(snapshot.index)
        self._drop_old_entries(core)
        log.info("raft_snapshot_installed node=%d index=%d", self.me, snapshot.index)
        self._process_ready(ready)
