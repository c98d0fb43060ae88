"""A put records the checksum of the whole value, and computes it only once for a single extent."""

from __future__ import annotations

import random

import pytest

import blockstore
from blockstore.chunk import pieces
from blockstore.client import session
from blockstore.codec.checksum import crc32c
from blockstore.ids import MiB
from blockstore.models.bucket import etag_of


@pytest.mark.parametrize(
    ("size", "piece_bytes", "n_passes"),
    [(MiB + 1, 16 * MiB, 1), (4 * MiB, 16 * MiB, 1), (4 * MiB + 1, 16 * MiB, 2), (2 * MiB, MiB, 1.5)],
)
def test_checksum_and_passes_over_the_value(tmp_path, monkeypatch, size, piece_bytes, n_passes) -> None:
    value, lengths = random.Random(size).randbytes(size), list[int]()

    def counting_crc32c(data: memoryview, *seed: int) -> int:
        lengths.append(len(data))
        return crc32c(data, *seed)

    with blockstore.open(tmp_path / "store") as store:
        bucket = store.create_bucket("values")
        with monkeypatch.context() as patch:
            patch.setattr(session, "TRANSFER_PIECE_BYTES", piece_bytes)
            patch.setattr(session, "crc32c", counting_crc32c)
            patch.setattr(pieces, "crc32c", counting_crc32c)
            info = bucket.put("key", value)
        assert sum(lengths) == n_passes * size
        assert info.etag == etag_of(info.sequence, crc32c(value))
        assert bucket.get("key") == value
