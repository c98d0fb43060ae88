"""`python -m chaos.failover`: measures the failover from a node that runs but cannot serve.

Each case starts three daemons, of which each owns a replicated and a coded bucket. One fault hits the leader
or a follower. It lasts until status names the victim and every client has completed several more requests.
Afterwards, the victim must serve a bucket again. Times are printed, but not judged.

The exit code is 0 if all cases passed, 1 after a violation, and 2 if this machine lacks root or a tool.
"""

from __future__ import annotations

import argparse
import itertools
import json
import shutil
import sys
import tempfile
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path

import trio

from blockstore import Status, aio
from blockstore.api.internal import view_of
from blockstore.errors import BlockStoreError
from blockstore.ids import MiB, NodeId
from chaos import network
from chaos.cluster import ChaosCluster
from chaos.history import BucketHistory
from chaos.partial_faults import EVICTED, partial_fault
from chaos.schedule import PARTIAL, FaultKind

N_NODES = 3
ROLES = ("leader", "follower")
REPLICATED, CODED = "replicated(3)", "ec(2,1)"
SIZES = {"small": 100, "medium": 60_000, "large": MiB}
"""One packet, many packets through the journal, and a value that bypasses the journal."""
PAUSE_SECONDS = 0.25
STALL_SECONDS = 1.0
"""A request that takes longer has stalled."""
N_REQUESTS = 4
"""The requests that each client must complete in each phase."""


@dataclass(slots=True)
class FailoverResult:
    """The outcome of one case. Times count from the start of the fault, except for `return_seconds`."""

    kind: FaultKind
    role: str
    victim: int = 0
    finding: str = ""
    named_seconds: float = 0.0
    writes_seconds: float = 0.0  # until the last stalled write was acknowledged
    reads_seconds: float = 0.0
    return_seconds: float = 0.0  # from the end of the fault until the victim served again
    violations: list[str] = field(default_factory=list[str])

    def __str__(self) -> str:
        outcome = "; ".join(f"VIOLATION: {violation}" for violation in self.violations) or (
            f"writes resume after {self.writes_seconds:4.1f} s, reads after {self.reads_seconds:4.1f} s, "
            f"{self.finding} after {self.named_seconds:4.1f} s, back after {self.return_seconds:4.1f} s"
        )
        return f"{self.kind:<8} {self.role:<9} {outcome}"


class _FailoverCase:
    """One case. Writers and readers have separate connections, so readers may address a previous owner."""

    def __init__(self, site: ChaosCluster, store: aio.Store, result: FailoverResult, timeout: float) -> None:
        self._site, self._store, self._result, self._timeout = site, store, result, timeout
        self._history = BucketHistory(0)
        self._history.violations = result.violations
        self._numbers = itertools.count(1)
        self._n_completed = Counter[str]()
        self._stalled_until = {"write": 0.0, "read": 0.0}
        self.awaited = "the start"

    async def run(self, reading_store: aio.Store) -> None:
        await self._wait_for_status("three voters", _is_settled)
        async with trio.open_nursery() as nursery:
            for policy, node in itertools.product((REPLICATED, CODED), self._site.nodes):
                bucket = await self._create_bucket_on(node.node, policy)
                reader = await reading_store.bucket(bucket.name, timeout=self._timeout)
                for size in SIZES:
                    await self._write(bucket, size)
                    nursery.start_soon(self._repeat, "read", reader, size)
                    if policy == REPLICATED:
                        nursery.start_soon(self._repeat, "write", bucket, size)
            await self._wait_for_clients()
            await self._inject_and_heal()
            await self._wait_for_clients()
            nursery.cancel_scope.cancel()

    async def _inject_and_heal(self) -> None:
        result = self._result
        status = await self._wait_for_status("a healthy cluster", _is_settled)
        load = Counter(volume.owner for volume in status.volumes)
        followers = (node.node for node in status.nodes if node.node != status.leader)
        result.victim = victim = (
            status.leader if result.role == "leader" else max(followers, key=load.__getitem__)
        )
        # A daemon that cannot write its own directory may also stop sending heartbeats.
        may_stop = result.kind in ("hang", "unmount") and not self._site.has_separate_disks
        codes = (EVICTED, "node-down") if may_stop else (EVICTED,)

        def find_codes(status: Status) -> list[str]:
            return [fact.code for fact in status.facts if fact.code in codes and fact.subject == str(victim)]

        began = trio.current_time()
        async with partial_fault(self._site, result.kind, victim):
            status = await self._wait_for_status(f"a finding about node {victim}", find_codes)
            result.finding, result.named_seconds = find_codes(status)[0], trio.current_time() - began
            await self._wait_for_clients()
            result.writes_seconds = max(0.0, self._stalled_until["write"] - began)
            result.reads_seconds = max(0.0, self._stalled_until["read"] - began)
        healed = trio.current_time()
        await self._wait_for_status(f"the return of node {victim}", _is_settled)
        bucket = await self._create_bucket_on(victim, CODED)  # Its chunks also need the victim's disk.
        for size in SIZES:
            await self._write(bucket, size)
            await self._read(bucket, size)
        result.return_seconds = trio.current_time() - healed

    async def _create_bucket_on(self, node: NodeId, policy: str) -> aio.Bucket:
        """Create buckets until the node owns one. A new volume goes to the node that has the fewest."""
        self.awaited = f"a new bucket that node {node} serves"
        while True:
            name = f"bucket-{next(self._numbers)}"
            bucket = await self._store.create_bucket(name, policy=policy, timeout=self._timeout)
            if view_of(bucket).owner == node:
                return bucket
            await trio.sleep(PAUSE_SECONDS)

    async def _write(self, bucket: aio.Bucket, size: str) -> None:
        name = f"{bucket.name}/{size}"
        version, data = self._history.ask(name, SIZES[size])
        await bucket.put(name, data, timeout=self._timeout)
        self._history.acknowledge(name, version)

    async def _read(self, bucket: aio.Bucket, size: str) -> None:
        name = f"{bucket.name}/{size}"
        floor = self._history.floor(name)
        self._history.check(name, floor, await bucket.get(name, timeout=self._timeout))

    async def _repeat(self, operation: str, bucket: aio.Bucket, size: str) -> None:
        client = f"{size} {operation} of {bucket.name}"
        self._n_completed[client] = 0
        while True:
            began = trio.current_time()
            try:
                await (self._write if operation == "write" else self._read)(bucket, size)
            except BlockStoreError as error:
                self._result.violations.append(f"a {client} failed: {error!r}")
            self._n_completed[client] += 1
            if trio.current_time() - began > STALL_SECONDS:
                self._stalled_until[operation] = trio.current_time()
            await trio.sleep(PAUSE_SECONDS * (3 if size == "large" else 1))

    async def _wait_for_clients(self) -> None:
        before = self._n_completed.copy()
        while late := [client for client, n in self._n_completed.items() if n < before[client] + N_REQUESTS]:
            self.awaited = ", ".join(late)
            await trio.sleep(PAUSE_SECONDS)

    async def _wait_for_status(self, description: str, holds: Callable[[Status], object]) -> Status:
        self.awaited = description
        while True:
            with suppress(BlockStoreError):
                status = await self._store.status()
                if holds(status):
                    return status
                self.awaited = f"{description} (findings: {[fact.what for fact in status.facts]})"
            await trio.sleep(PAUSE_SECONDS)


def _is_settled(status: Status) -> bool:
    """Return True if there is a leader, and all nodes vote and can serve."""
    is_impaired = any(fact.code in (EVICTED, "disk-missing", "disk-suspect") for fact in status.facts)
    n_voters = sum(node.live and node.voter for node in status.nodes)
    return bool(status.leader) and n_voters == N_NODES and not is_impaired


async def _run_case(site: ChaosCluster, result: FailoverResult, timeout: float) -> None:
    location, credentials = site.cluster.location, site.cluster.credentials
    async with (
        aio.connect(location, credentials=credentials, timeout=timeout) as store,
        aio.connect(location, credentials=credentials, timeout=timeout) as reading_store,
    ):
        case = _FailoverCase(site, store, result, timeout)
        with trio.move_on_after(timeout) as scope:
            await case.run(reading_store)
        if scope.cancelled_caught:
            result.violations.append(f"timed out while waiting for {case.awaited}")
    result.violations += [f"node {node.node} exited" for node in site.nodes if not node.running]


def main() -> int:
    options = _parse_options()
    if not network.is_inside():
        if why := network.why_unsupported():
            print(f"This machine cannot inject these faults: {why}", file=sys.stderr)
            return 2
        network.enter(sys.argv[1:], "chaos.failover")  # does not return
    has_failed = False
    for kind, role in itertools.product(options.kind or PARTIAL, options.role or ROLES):
        result, directory = FailoverResult(kind, role), Path(tempfile.mkdtemp(prefix="blockstore-chaos-"))
        try:
            with ChaosCluster(
                directory / "cluster",
                N_NODES,
                plain=False,
                with_hosts=True,
                separate_disks=options.separate_disks,
            ) as site:
                trio.run(_run_case, site, result, options.timeout)
        finally:
            if result.violations:
                has_failed = True
                print(
                    f"The logs are kept in {directory}. The victim was node {result.victim}.", file=sys.stderr
                )
            else:
                shutil.rmtree(directory, ignore_errors=True)
        print(json.dumps(asdict(result)) if options.json else result, flush=True)
    return int(has_failed)


def _parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m chaos.failover", description="Measure the failover from a node that cannot serve."
    )
    parser.add_argument("--kind", action="append", choices=PARTIAL, help="the fault (default: each)")
    parser.add_argument("--role", action="append", choices=ROLES, help="the victim (default: each)")
    parser.add_argument(
        "--separate-disks", action="store_true", help="keep each node's directory off its data disk"
    )
    parser.add_argument("--timeout", type=float, default=180.0, help="seconds allowed per case (default 180)")
    parser.add_argument("--json", action="store_true", help="print one line of JSON per case")
    return parser.parse_args()


if __name__ == "__main__":
    sys.exit(main())
