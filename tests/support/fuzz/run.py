"""The fuzzing loop: feed mutated inputs to a decoder and report misbehavior.

A decoder may return, or raise an error from `blockstore.errors` whose message can be formatted. Any other
exception is a finding, and so is an input that needs more than `HANG_SECONDS` of CPU or more than
`MEMORY_BYTES` of additional memory.
"""

from __future__ import annotations

import gc
import resource
import signal
import time
import traceback
import warnings
from collections.abc import Generator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from types import FrameType

from cryptography.utils import CryptographyDeprecationWarning

from blockstore.errors import BlockStoreError
from blockstore.ids import MiB
from tests.support.fuzz.decoder import FuzzTarget
from tests.support.fuzz.decoders import DECODERS
from tests.support.fuzz.mutator import BLOCK_INPUTS, Mutator
from tests.support.spread import spread

HANG_SECONDS = 0.5
"""Inputs are at most 64 KiB. A subquadratic decoder needs a quarter of this limit on a slow machine."""
MEMORY_BYTES = 64 * MiB
STUCK_SECONDS = 20
"""CPU time after which a decoder is interrupted."""

FINDINGS_MAX = 20
"""A decoder's run stops after this many findings."""


class DecoderHung(BaseException):
    """Interrupts a hung decoder. It is not an Exception, so that decoders do not catch it."""


@dataclass(frozen=True, slots=True)
class FuzzFinding:
    decoder: str
    seed: int
    number: int
    data: bytes
    what: str

    def __str__(self) -> str:
        return (
            f"{self.decoder}: {self.what}\n  input {self.data[:60].hex()}{'…' if len(self.data) > 60 else ''}"
            f" ({len(self.data)} bytes)\n"
            f"  replay: python -m tests.search.fuzz --decoder {self.decoder} --seed {self.seed}"
            f" --only {self.number}"
        )


@dataclass(slots=True)
class FuzzReport:
    decoder: str
    inputs: int = 0
    reached: int = 0  # inputs with valid checksums
    decoded: int = 0  # inputs accepted as valid
    cpu_seconds: float = 0.0
    findings: list[FuzzFinding] = field(default_factory=list[FuzzFinding])

    def __str__(self) -> str:
        each = max(1, self.inputs) / 100
        return (
            f"{self.decoder:18} {self.inputs:9,} inputs, {self.reached / each:3.0f} % behind checksums, "
            f"{self.decoded / each:3.0f} % taken, {1e4 * self.cpu_seconds / each:6.1f} us each, "
            f"{len(self.findings)} findings"
        )

    def add(self, other: FuzzReport) -> None:
        self.inputs += other.inputs
        self.reached += other.reached
        self.decoded += other.decoded
        self.cpu_seconds += other.cpu_seconds
        self.findings += other.findings


def examine(decoder: FuzzTarget, data: bytes) -> str:
    """Decode `data` and describe the misbehavior. Return an empty string if there is none."""
    gc.disable()  # do not charge the decoder for collecting unrelated garbage
    try:
        return _examine(decoder, data)
    finally:
        gc.enable()


def _examine(decoder: FuzzTarget, data: bytes) -> str:
    began = time.thread_time()
    try:
        decoder.decode(data)
    except BlockStoreError as error:
        str(error)
    except Exception as error:
        frame = traceback.extract_tb(error.__traceback__)[-1]
        file = frame.filename.rpartition("/")[2]
        return f"{type(error).__name__}: {str(error)[:200]} (line {frame.lineno} of {file})"
    except DecoderHung:
        return f"not done after {STUCK_SECONDS} seconds"
    seconds = time.thread_time() - began
    return f"took {seconds:.2f} seconds" if seconds > HANG_SECONDS else ""


def fuzz(name: str, seed: int, first_block: int, n_blocks: int) -> FuzzReport:
    """Fuzz one decoder with `n_blocks` blocks of inputs."""
    decoder = DECODERS[name]
    report = FuzzReport(name)
    mutator = Mutator(decoder.corpus, decoder.tokens)
    decode, reseal, clock = decoder.decode, decoder.reseal, time.perf_counter
    for valid in decoder.corpus:  # also warms up
        decode(valid)
    began = time.process_time()
    with _limits():
        for block in range(first_block, first_block + n_blocks):
            mutator.begin(f"{seed}/{name}/{block}")
            signal.setitimer(signal.ITIMER_VIRTUAL, STUCK_SECONDS)
            for number in range(block * BLOCK_INPUTS, block * BLOCK_INPUTS + BLOCK_INPUTS):
                mutated, is_resealed = mutator.next()
                if reseal is None:
                    report.reached += 1
                elif is_resealed:
                    reseal(mutated)
                    report.reached += 1
                data = bytes(mutated)
                before = clock()
                try:
                    report.decoded += decode(data) is not None
                except BlockStoreError as error:
                    if not number & 7:
                        try:
                            error._format_message()
                        except Exception as format_error:
                            problem = f"{type(format_error).__name__} in the words of {type(error).__name__}"
                            report.findings.append(FuzzFinding(name, seed, number, data, problem))
                except Exception, DecoderHung:
                    report.findings.append(FuzzFinding(name, seed, number, data, examine(decoder, data)))
                if clock() - before > HANG_SECONDS:
                    # recheck by CPU time: the process may have been descheduled
                    problem = examine(decoder, data)
                    if problem:
                        report.findings.append(FuzzFinding(name, seed, number, data, problem))
                report.inputs += 1
            if len(report.findings) >= FINDINGS_MAX:
                break
    report.cpu_seconds = time.process_time() - began
    return report


def input_of(name: str, seed: int, number: int) -> bytes:
    """Reproduce the input with the given number."""
    decoder = DECODERS[name]
    mutator = Mutator(decoder.corpus, decoder.tokens)
    mutator.begin(f"{seed}/{name}/{number // BLOCK_INPUTS}")
    mutated, is_resealed = mutator.next()
    for _ in range(number % BLOCK_INPUTS):
        mutated, is_resealed = mutator.next()
    if is_resealed and decoder.reseal is not None:
        decoder.reseal(mutated)
    return bytes(mutated)


@contextmanager
def _limits() -> Generator[None]:
    def stuck(_: int, __: FrameType | None) -> None:
        raise DecoderHung

    soft, hard = resource.getrlimit(resource.RLIMIT_AS)
    with open("/proc/self/statm") as statm:
        present = int(statm.read().split()[0]) * resource.getpagesize()
    handler = signal.signal(signal.SIGVTALRM, stuck)
    # The library only warns about some malformed certificates.
    warnings.simplefilter("ignore", CryptographyDeprecationWarning)
    resource.setrlimit(resource.RLIMIT_AS, (present + MEMORY_BYTES, hard))
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)
        signal.signal(signal.SIGVTALRM, handler)
        resource.setrlimit(resource.RLIMIT_AS, (soft, hard))


# Fuzzing many decoders in parallel


INPUTS = 3_000
"""Default number of inputs per decoder."""


def fuzz_all(
    names: Sequence[str], n_inputs: int, seed: int, processes: int | None = None
) -> list[FuzzReport]:
    """Return a report for each decoder, in order. `n_inputs` is rounded up to whole blocks."""
    n_blocks = -(-n_inputs // BLOCK_INPUTS)
    reports = {name: FuzzReport(name) for name in names}
    tasks = [(name, seed, 0, n_blocks) for name in names]
    for report in spread(_fuzz, tasks, processes, collects=True):
        reports[report.decoder].add(report)
    return list(reports.values())


def _fuzz(task: tuple[str, int, int, int]) -> FuzzReport:
    return fuzz(*task)
