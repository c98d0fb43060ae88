"""fsspec on a volume that is not the primary."""

from __future__ import annotations

import errno

import pytest

from tests.support import volume_pair


def test_demoted_volume_is_readable_and_explains_refused_writes(fs, store, volume):
    path = f"{volume}/file"
    fs.pipe_file(path, b"stored")
    store._bridge.run(lambda opened: volume_pair.demote(opened, volume))

    def write():
        with fs.open(path, "wb") as file:
            file.write(b"refused")

    for change in (
        write,
        lambda: fs.pipe_file(path, b""),
        lambda: fs.rm(path),
        lambda: fs.mv(path, path + "2"),
    ):
        with pytest.raises(PermissionError, match="was demoted") as refusal:
            change()
        assert refusal.value.errno == errno.EROFS
    assert fs.cat_file(path) == b"stored"
