"""Fuzz targets for NBD client messages and the gateway's state file."""

from __future__ import annotations

from blockstore.codec.checksum import crc32c
from blockstore.gateway.nbd.options import parse_contexts, parse_go
from blockstore.gateway.nbd.writer_tokens import decode_tokens
from blockstore.models.device_claim import ClaimRecord, ClaimState, decode_claim, encode_claim
from tests.support.fuzz.decoder import FuzzTarget
from tests.support.fuzz.mutator import TEXT

LINE = b"1 0123abcd 7 0011223344556677 8899aabbccddeeff"


def _reseal(content: bytearray) -> None:
    content[-10:] = b" %08x\n" % crc32c(bytes(content[:-10]))


NBD = {
    "device-claim": FuzzTarget(
        decode_claim,
        [encode_claim(ClaimRecord(1, ClaimState.CLAIMED, "ab 7", bytes(8), "host", "a.sock", 1.0))],
    ),
    "nbd-go": FuzzTarget(parse_go, [b"\0\0\0\4vm@a\0\1\0\3"]),
    "nbd-contexts": FuzzTarget(parse_contexts, [b"\0\0\0\2vm\0\0\0\2\0\0\0\5base:\0\0\0\1q"]),
    "nbd-tokens": FuzzTarget(
        lambda data: decode_tokens(data, "it"), [b"%s %08x\n" % (LINE, crc32c(LINE))], _reseal, TEXT
    ),
}
