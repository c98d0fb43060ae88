"""Golden bytes of block device keys and headers, and their documentation."""

from __future__ import annotations

from blockstore.models import block
from blockstore.models.device_claim import ClaimRecord, ClaimState, encode_claim
from tests.support.paths import ROOT

PAGE = (ROOT / "docs/formats/block.md").read_text()


def test_keys_and_header_match_golden_bytes() -> None:
    assert block.encode_header(5).hex() == "940105cd1000ce00100000"
    assert block.encode_header(2**46).hex() == "9401cf0000400000000000cd1000ce00100000"
    assert (block.HEADER_KEY, block.WRITER_KEY) == (b"h", b"w")
    assert block.span_key(0x01020304).hex() == "6201020304"
    assert block.block_key(0x01020304, 255).hex() == "6201020304ff"


def test_claim_matches_golden_bytes() -> None:
    record = ClaimRecord(1, ClaimState.FENCED, "c 7", bytes(8), "h", "s", 1.0)
    assert encode_claim(record).hex() == "970103a3632037c4080000000000000000a168a173cb3ff0000000000000"


def test_documentation_matches_code() -> None:
    assert f"spans of {block.SPAN_BYTES} bytes" in PAGE
    assert f"blocks of {block.BLOCK_BYTES}." in PAGE
    assert f"the header, version {block.HEADER_VERSION}:" in PAGE
    assert f"kind `{block.KIND}`" in PAGE
