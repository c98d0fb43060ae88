"""Quota errors through fsspec."""

from __future__ import annotations

import errno

import pytest

from blockstore.errors import QuotaExceeded
from blockstore.ids import KiB


@pytest.mark.parametrize("kind", ["bucket", "file_tree"])
def test_every_way_to_write_reports_the_quota(fs, store, tmp_path, kind):
    volume = getattr(store, f"create_{kind}")(kind.replace("_", "-"))
    volume.set_quota(bytes=KiB)
    full, refused = f"{volume.name}/full", f"{volume.name}/refused"
    fs.pipe(full, bytes(KiB))
    (tmp_path / "local").write_bytes(b"x")

    def write_file():
        with fs.open(refused, "wb") as file:
            file.write(b"x")

    for write in (
        write_file,
        lambda: fs.pipe(refused, b"x"),
        lambda: fs.put(str(tmp_path / "local"), refused),
        lambda: fs.copy(full, refused),
    ):
        with pytest.raises(QuotaExceeded) as raised:
            write()
        assert raised.value.errno == errno.ENOSPC
        assert not fs.exists(refused)
    fs.mv(full, f"{full}-moved")
    fs.rm(f"{full}-moved")
    write_file()
