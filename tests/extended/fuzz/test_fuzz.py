"""Every decoder survives 3,000 mutated encodings.

More of them, or other seeds: `python -m tests.search.fuzz --minutes M`.
"""

from __future__ import annotations

import time

import pytest

from blockstore.errors import Corrupt
from tests.regression.fuzz_inputs import keep
from tests.support.fuzz.decoder import FuzzTarget
from tests.support.fuzz.decoders import DECODERS
from tests.support.fuzz.run import HANG_SECONDS, INPUTS, examine, fuzz_all, input_of
from tests.support.seeds import FIRST_SEED

REACHED_MIN = 0.4
"""The minimum fraction of inputs that must pass a decoder's checksums."""


@pytest.mark.timeout(3600)
def test_every_decoder_survives_mutated_encodings() -> None:
    reports = fuzz_all(list(DECODERS), INPUTS, FIRST_SEED)
    for report in reports:
        print(report)
        for finding in report.findings[:3]:
            print(f"{finding}\n  kept as {keep(finding.decoder, finding.data)}")
    print(f"{sum(report.cpu_seconds for report in reports):.0f} CPU seconds")
    assert {report.decoder: len(report.findings) for report in reports if report.findings} == {}
    assert [report.decoder for report in reports] == list(DECODERS)
    for report in reports:
        assert report.inputs >= INPUTS, report.decoder
        assert report.reached >= REACHED_MIN * report.inputs, report.decoder
        assert report.decoded, (
            f"{report.decoder}: no input was valid, so the code behind its checks did not run"
        )


@pytest.mark.parametrize("name", DECODERS)
def test_reseal_leaves_valid_encodings_unchanged(name: str) -> None:
    """This shows that `reseal` computes the checksums that let mutated inputs pass validation."""
    decoder = DECODERS[name]
    for valid in decoder.corpus:
        assert decoder.decode(valid) is not None
        if decoder.reseal is not None:
            again = bytearray(valid)
            decoder.reseal(again)
            assert bytes(again) == valid


# --- the fuzzer itself


def test_input_is_reproducible_from_seed_and_index() -> None:
    assert input_of("journal", 3, 1_234) == input_of("journal", 3, 1_234)
    assert input_of("journal", 3, 1_234) != input_of("journal", 4, 1_234)


def test_unexpected_exceptions_and_hangs_are_detected() -> None:
    def wrong(data: bytes) -> object:
        return data[9]

    def hang(data: bytes) -> object:
        until = time.thread_time() + 1.1 * HANG_SECONDS
        while time.thread_time() < until:
            pass
        return data

    def refused(data: bytes) -> object:
        raise Corrupt("It", "here")

    assert examine(FuzzTarget(wrong, []), b"short").startswith("IndexError")
    assert examine(FuzzTarget(hang, []), b"").startswith("took")
    assert examine(FuzzTarget(refused, []), b"") == ""
