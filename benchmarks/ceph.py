"""Compare a remote client of blockstore with a client of Ceph, in alternating rounds on loopback.

It needs Debian's packages ceph-mon, ceph-mgr, ceph-osd, ceph-common and fio, and about 20 GB in the temporary
directory (`TMPDIR`). Each result is printed to stderr when it is known, and the table to stdout at the end.
"""

from __future__ import annotations

import argparse
import json
import re
import shutil
import statistics
import sys
from collections.abc import Sequence
from functools import partial

from benchmarks import remote_rates
from benchmarks.ceph_cluster import COMMAND_SECONDS_MAX, POOLS, PROGRAMS, CephCluster, start_ceph
from benchmarks.markdown import paragraph, section, table
from benchmarks.remote_rates import DELETED_BYTES_MIN, IDLE_SECONDS_MAX, READ_BYTES, WRITE_BYTES
from blockstore.daemon.setup.setup import Security
from blockstore.ids import GiB, KiB, MiB
from blockstore_cli.bench.command import N_OBJECTS, BenchScenario, Rates
from blockstore_cli.files.transfers import run
from blockstore_cli.signals import interrupt_on_termination
from blockstore_cli.temporary import temporary_folder

ROUNDS, SECONDS = 3, 2
IMAGE_POOL = POOLS["replicated(3)"]
"""RBD keeps an image's metadata in a replicated pool, even if its data is erasure-coded."""


def list_workloads(only: Sequence[str] = (), security: Security = "plain") -> list[BenchScenario]:
    """Return the workloads whose name contains any text in `only`, or all of them. Reads come first."""
    objects = [(size, n_in_flight) for size in N_OBJECTS for n_in_flight in (16, 1)]
    blocks = [(MiB, 16), (4 * KiB, 16), (4 * KiB, 1)]
    shapes = {"get": objects, "device read": blocks, "put": objects, "device write": blocks}
    workloads = [
        BenchScenario(operation, policy, size, n_in_flight, security)
        for operation in shapes
        for size, n_in_flight in shapes[operation]
        for policy in POOLS
    ]
    return [workload for workload in workloads if not only or any(text in str(workload) for text in only)]


def measure(
    only: Sequence[str] = (), rounds: int = ROUNDS, seconds: int = SECONDS, security: Security = "plain"
) -> str:
    workloads = list_workloads(only, security)
    theirs: Rates = {workload: [] for workload in workloads}
    ours: Rates = {workload: [] for workload in workloads}
    print("Starting Ceph", file=sys.stderr, flush=True)
    osd_bytes = max(2, seconds) * GiB  # A put workload fills the OSDs in proportion to its length.
    with (
        temporary_folder("ceph-") as folder,
        start_ceph(folder / "ceph", osd_bytes, is_encrypted=security == "tls") as ceph,
    ):
        version = ceph.run("rados", "--version").split()[2]
        _fill(ceph, workloads)
        for number in range(rounds):
            print(f"Round {number + 1} of {rounds}", file=sys.stderr, flush=True)
            ceph.wait_until_clean()
            _warm(ceph, workloads)
            for workload in workloads:
                if workload.is_write or workload is workloads[0]:  # Reads leave no background work.
                    run(partial(remote_rates.wait_for_background_work, ceph.pids))
                measure_rate = _measure_image if workload.uses_device else _measure_pool
                theirs[workload].append(measure_rate(ceph, workload, seconds))
                remote_rates.report("Ceph", workload, theirs[workload][-1])
            with ceph.suspended():
                rates = remote_rates.measure_round(workloads, security, seconds, folder)
            for workload, rate in zip(workloads, rates, strict=True):
                ours[workload].append(rate)
    return format_section(theirs, ours, version, seconds)


def measure_encrypted() -> str:
    return measure(security="tls")


def _rados_bench(policy: str, seconds: int, mode: str, name: str, *options: object) -> tuple[object, ...]:
    return ("rados", "-p", POOLS[policy], "bench", seconds, mode, "--run-name", name, *options)


def _fio(policy: str, pattern: str, block_bytes: int, depth: int, *options: str) -> tuple[object, ...]:
    return (
        "fio", "--name=bench", "--ioengine=rbd", "--clientname=admin", f"--pool={IMAGE_POOL}",
        f"--rbdname={POOLS[policy]}", f"--rw={pattern}", f"--bs={block_bytes}", f"--iodepth={depth}",
        "--thread", "--output-format=json", *options,
    )  # fmt: skip


def _fill(ceph: CephCluster, workloads: Sequence[BenchScenario]) -> None:
    """Write the objects that gets read, and all of each image."""
    policies, n_bytes = remote_rates.list_device_policies(workloads), READ_BYTES + WRITE_BYTES
    for policy in policies:
        image = f"{IMAGE_POOL}/{POOLS[policy]}"
        ceph.run("rbd", "create", "--size", f"{n_bytes // MiB}M", "--data-pool", POOLS[policy], image)
    commands = [_fio(policy, "write", 4 * MiB, 8, f"--size={n_bytes}") for policy in policies]
    for policy, size in remote_rates.list_object_sets(workloads):
        options = ("-b", size, "--max-objects", N_OBJECTS[size], "--no-cleanup")
        commands.append(_rados_bench(policy, COMMAND_SECONDS_MAX, "write", f"read-{size}", *options))
    ceph.run_concurrently(commands)


def _warm(ceph: CephCluster, workloads: Sequence[BenchScenario]) -> None:
    """Read once what the workloads read, which loads it into the OSDs' caches."""
    commands = [
        _fio(policy, "read", MiB, 16, f"--size={READ_BYTES}")
        for policy in remote_rates.list_device_policies(workloads)
    ]
    commands += [
        _rados_bench(policy, COMMAND_SECONDS_MAX, "seq", f"read-{size}")
        for policy, size in remote_rates.list_object_sets(workloads)
    ]
    ceph.run_concurrently(commands)


def _measure_pool(ceph: CephCluster, workload: BenchScenario, seconds: int) -> float:
    """Return the operations per second that `rados bench` reaches."""
    if workload.is_write:
        kept = () if workload.size >= DELETED_BYTES_MIN else ("--no-cleanup",)
        options = ("write", "new", "-b", workload.size, *kept)
    else:
        options = ("rand", f"read-{workload.size}", "--no-verify")
    output = ceph.run(*_rados_bench(workload.policy, seconds, *options, "-t", workload.n_in_flight))
    totals = dict(re.findall(r"^Total (time run|writes made|reads made): +([\d.]+)", output, re.MULTILINE))
    return int(totals["writes made" if workload.is_write else "reads made"]) / float(totals["time run"])


def _measure_image(ceph: CephCluster, workload: BenchScenario, seconds: int) -> float:
    """Return the operations per second that fio's rbd engine reaches."""
    direction = "write" if workload.is_write else "read"
    pattern = "write" if workload.is_write and workload.size >= MiB else f"rand{direction}"
    offset, n_bytes = (READ_BYTES, WRITE_BYTES) if workload.is_write else (0, READ_BYTES)
    options = (
        f"--offset={offset}",
        f"--size={n_bytes}",
        f"--runtime={seconds}",
        "--time_based",
        "--norandommap",
    )
    output = ceph.run(*_fio(workload.policy, pattern, workload.size, workload.n_in_flight, *options))
    return json.loads(output[output.index("{") :])["jobs"][0][direction]["iops"]


def format_section(theirs: Rates, ours: Rates, version: str, seconds: int) -> str:
    rows, n_behind = [], 0
    for workload, rates in ours.items():
        cells, scale = remote_rates.describe(workload)
        ceph, blockstore = statistics.median(theirs[workload]), statistics.median(rates)
        n_behind += blockstore < ceph
        ratio = f"{blockstore / ceph:.2f}"
        cells += [f"{ceph * scale:,.0f}", f"{blockstore * scale:,.0f}"]
        rows.append(
            [*cells, f"**{ratio}**" if blockstore < ceph else ratio, f"{min(rates) / max(rates):.2f}"]
        )
    n_rounds = len(next(iter(ours.values())))
    results = table(
        ["Workload", "Policy", "In flight", "Ceph", "blockstore", "Ratio", "Slowest / fastest"], rows
    )
    if next(iter(ours)).security == "tls":
        return section(
            "Comparison with Ceph, encrypted",
            f"""blockstore uses TLS, which is its default. Ceph {version} does not encrypt data by default.
            Here it uses cephx, and the `secure` mode on all connections. The rates are medians of {n_rounds}
            rounds of {seconds} s, and the method is otherwise that of the unencrypted comparison. blockstore
            is slower in {n_behind} of {len(rows)} workloads. Command:
            `python -m benchmarks.ceph --encrypted`.""",
            results,
        )
    return section(
        "Comparison with Ceph",
        f"""Six OSDs of Ceph {version} and six blockstore nodes take turns on loopback, in {n_rounds} rounds
        of {seconds} s per workload. Only one side's daemons run at a time. Both clients use TCP without
        encryption or authentication, and neither reads the daemons' files or caches data. blockstore is
        slower in {n_behind} of {len(rows)} workloads, whose ratios are bold. The rates are medians, and the
        last column divides blockstore's slowest run by its fastest. Command: `python -m benchmarks.ceph`.""",
        results,
        paragraph(
            f"""Both sides do the same work. Every write is durable before it is acknowledged. Puts create new
            objects. Gets choose at random among {N_OBJECTS[4 * MiB]} objects of 4 MiB, {N_OBJECTS[128 * KiB]}
            of 128 KiB or {N_OBJECTS[4 * KiB]:,} of 4 KiB. Device reads are random within {READ_BYTES // MiB}
            MiB, and device writes overwrite another {WRITE_BYTES // MiB} MiB: at random for 4 KiB, and
            sequentially for 1 MiB. All data is read once beforehand to warm the caches, and the daemons get
            up to {IDLE_SECONDS_MAX:.0f} s for background work between workloads."""
        ),
        paragraph(
            """Some differences remain. Ceph's clients (`rados bench` and fio's rbd engine) are native
            programs that start anew for each workload, while blockstore's is one Python process that keeps
            its connections and caches the locations of data. Ceph reads from the OSDs' own caches (2 GiB of
            memory each), and blockstore from the page cache. BlueStore runs on sparse files instead of raw
            disks, with its SSD settings, 32 placement groups per pool, the default erasure code and no
            scrubbing or balancer. Ceph also runs a monitor and a manager. Its cluster lasts for all rounds,
            whereas blockstore gets a new one for each. The runs are short, so both sides can defer compaction
            beyond them. All daemons share the client's cores and one disk, so the figures mostly reflect CPU
            cost and say nothing about scaling."""
        ),
    )


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.ceph", description=__doc__)
    parser.add_argument("--only", action="append", default=[], metavar="TEXT",
                        help="run the workloads whose name contains TEXT; may be repeated")  # fmt: skip
    parser.add_argument("--rounds", type=int, default=ROUNDS, help="number of rounds (default: %(default)s)")
    parser.add_argument("--seconds", type=int, default=SECONDS, help="length of a run (default: %(default)s)")
    parser.add_argument("--encrypted", action="store_true", help="use TLS, and Ceph's secure mode")
    args = parser.parse_args()
    security: Security = "tls" if args.encrypted else "plain"
    if args.rounds < 1 or not 1 <= args.seconds <= 60:
        parser.error("--rounds must be at least 1, and --seconds from 1 to 60")
    for text in args.only:
        if not list_workloads([text], security):
            example = str(list_workloads((), security)[0])
            parser.error(f"no workload name contains {text!r}; an example is {example!r}")
    if missing := [name for name in PROGRAMS if shutil.which(name) is None]:
        parser.error(f"install these programs first: {', '.join(missing)}")
    try:
        with interrupt_on_termination():
            print(measure(args.only, args.rounds, args.seconds, security))
    except KeyboardInterrupt:
        parser.exit(130, "Interrupted.\n")


if __name__ == "__main__":
    main()
