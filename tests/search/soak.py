"""`python -m tests.search.soak --minutes 60`, or `make soak MINUTES=60`: run all searches with fresh seeds.

The recorded seeds are replayed first, which adds a few minutes. Then two rows of proofs run concurrently, and
the proofs of a row share the minutes. Each proof prints its counts, its seeds and, for a failure, the command
that reproduces it. Its output is saved in a file and the last lines are shown here.

The run prints its seed first and derives each proof's first seed from it, so `make soak SEED=N` repeats the
same sequences of seeds. How far a proof gets in its sequence depends on the machine. The proof "openings"
makes no random choices and takes no seed.

Exits with 1 if a proof fails or hangs, otherwise with 0.
"""

from __future__ import annotations

import argparse
import os
import random
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

import trio

State = Literal["held", "failed"]

GRACE_MINUTES = 10.0
"""Extra time for a proof to finish its last round and verify its data before it counts as hung."""
END_SECONDS_MAX = 60.0
"""Time for a terminated proof to clean up its processes, disks and networks."""


@dataclass(frozen=True, slots=True)
class Proof:
    name: str
    arguments: tuple[str, ...]  # of python
    share: float  # of the minutes
    n_lines: int  # trailing output lines that form its summary
    seed_option: str | None = None  # the option that sets its first seed
    hang_minutes: float | None = None  # if set, it runs until it is done, and this limit replaces its share

    def command(self, minutes: float, seed: int) -> list[str]:
        command = [sys.executable, *self.arguments]
        if self.hang_minutes is None:
            command += ["--minutes", f"{minutes * self.share:g}"]
        if self.seed_option:
            first_seed = random.Random(f"{seed} {self.name}").randrange(10**6, 10**9)
            command += [self.seed_option, str(first_seed)]
        return command

    def limit_seconds(self, minutes: float) -> float:
        if self.hang_minutes is not None:
            return 60 * self.hang_minutes
        return 60 * (minutes * self.share + GRACE_MINUTES)


RECORDED_SEEDS = Proof(
    "recorded seeds",
    ("-m", "tests.search.recorded_seeds"),
    share=0.0,
    n_lines=8,
    hang_minutes=60.0,
)

ROWS: tuple[tuple[Proof, ...], ...] = (
    (
        Proof(
            "chaos",
            ("-m", "chaos", "--kinds", "all", "--at-once", "2", "--busy"),
            share=0.45,
            n_lines=24,
            seed_option="--seed",
        ),
        Proof(
            "cores",
            ("-m", "tests.search.cores", "--processes", "1"),
            share=0.2,
            n_lines=8,
            seed_option="--first-seed",
        ),
        Proof(
            "space",
            ("-m", "tests.search.simulation", "--space", "--processes", "1"),
            share=0.1,
            n_lines=8,
            seed_option="--first-seed",
        ),
        Proof(
            "decoders",
            ("-m", "tests.search.fuzz", "--processes", "1"),
            share=0.15,
            n_lines=40,
            seed_option="--seed",
        ),
        Proof("openings", ("-m", "tests.support.processes.openings"), share=0.1, n_lines=1),
    ),
    (
        Proof(
            "cluster",
            ("-m", "tests.search.simulation", "--processes", "1"),
            share=0.27,
            n_lines=8,
            seed_option="--first-seed",
        ),
        Proof(
            "trees",
            ("-m", "tests.support.simulation.trees"),
            share=0.05,
            n_lines=1,
            seed_option="--first-seed",
        ),
        Proof(
            "mounts",
            ("-m", "tests.support.simulation.mounts"),
            share=0.05,
            n_lines=1,
            seed_option="--first-seed",
        ),
        Proof(
            "held files",
            ("-m", "tests.support.simulation.held_files"),
            share=0.03,
            n_lines=1,
            seed_option="--first-seed",
        ),
        Proof(
            "mirrors",
            ("-m", "tests.search.mirroring"),
            share=0.03,
            n_lines=2,
            seed_option="--first-seed",
        ),
        Proof(
            "mirror commands",
            ("-m", "tests.search.mirroring", "--commands"),
            share=0.02,
            n_lines=2,
            seed_option="--first-seed",
        ),
        Proof(
            "seeded tests",
            ("-m", "tests.search.seeded_tests"),
            share=0.15,
            n_lines=4,
            seed_option="--first-seed",
        ),
        Proof(
            "crash states",
            ("-m", "tests.search.crash", "--operations", "3"),
            share=0.4,
            n_lines=8,
            seed_option="--seed",
        ),
    ),
)
"""Two at a time: chaos' daemons and one other process keep two cores busy."""


@dataclass(frozen=True, slots=True)
class SoakResult:
    proof: Proof
    state: State
    seconds: float
    output: Path

    def lines(self) -> list[str]:
        """Return the summary lines, plus the log path if the proof failed."""
        output = self.output.read_text(errors="replace").splitlines()
        shown = output[-self.proof.n_lines :]
        if self.state == "failed":
            shown.append(f"FAILED; all that it said is in {self.output}")
        return [f"== {self.proof.name}, {self.seconds / 60:.1f} minutes", *(f"   {line}" for line in shown)]


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.search.soak",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument(
        "--minutes", type=float, default=60.0, help="approximate duration in minutes (default 60)"
    )
    parser.add_argument(
        "--seed", type=int, default=random.randrange(10**9), help="seed of the run (default: random)"
    )
    options = parser.parse_args()
    print(
        f"seed {options.seed}; repeat with: make soak SEED={options.seed} MINUTES={options.minutes:g}",
        flush=True,
    )
    directory = Path(tempfile.mkdtemp(prefix="blockstore-soak-"))
    results = None
    try:
        replayed = trio.run(soak, [[RECORDED_SEEDS]], options.minutes, directory, options.seed)
        results = replayed + trio.run(soak, ROWS, options.minutes, directory, options.seed)
    except* KeyboardInterrupt:
        print(f"\nInterrupted. The output so far is in {directory}.")
    if results is None:
        return 128 + signal.SIGINT
    print("\n" + verdict(results), flush=True)
    return exit_code(results)


async def soak(
    rows: Sequence[Sequence[Proof]], minutes: float, directory: Path, seed: int
) -> list[SoakResult]:
    """Run the rows concurrently and each row's proofs in sequence, printing results as they arrive."""
    results: list[SoakResult] = []

    async def run_row(row: Sequence[Proof]) -> None:
        for proof in row:
            print(f"{proof.name}: {' '.join(['python', *proof.command(minutes, seed)[1:]])}", flush=True)
            result = await _run(proof, minutes, seed, directory / f"{proof.name.replace(' ', '-')}.log")
            print("\n".join(["", *result.lines(), ""]), flush=True)
            results.append(result)

    async with trio.open_nursery() as nursery:
        for row in rows:
            nursery.start_soon(run_row, row)
    return results


def verdict(results: Sequence[SoakResult]) -> str:
    of: dict[State, list[str]] = {"held": [], "failed": []}
    for result in results:
        of[result.state].append(result.proof.name)
    parts = [f"{len(of['held'])} of {len(results)} proofs held"]
    parts += [f"FAILED: {', '.join(of['failed'])}"] if of["failed"] else []
    return "; ".join(parts) + "."


def exit_code(results: Sequence[SoakResult]) -> int:
    return int(not results or any(result.state == "failed" for result in results))


async def _run(proof: Proof, minutes: float, seed: int, output: Path) -> SoakResult:
    started_at = time.monotonic()
    returned: int | None = None
    with output.open("wb") as file, trio.move_on_after(proof.limit_seconds(minutes)):
        result = await trio.run_process(
            proof.command(minutes, seed),
            stdout=file,
            stderr=subprocess.STDOUT,
            check=False,
            deliver_cancel=_stop,
            start_new_session=True,
        )
        returned = result.returncode
    state: State = "held" if returned == 0 else "failed"
    return SoakResult(proof, state, time.monotonic() - started_at, output)


async def _stop(process: trio.Process) -> None:
    """Stop the process and its whole group, because workers do not notice that their parent has exited."""
    process.terminate()
    with trio.move_on_after(END_SECONDS_MAX):
        await process.wait()
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)


if __name__ == "__main__":
    sys.exit(main())
