"""A mount tells `umount` whether its writes make progress."""

from blockstore.gateway.fuse.mount_sync import _is_storing


def test_mount_reports_recent_progress(here):
    assert not _is_storing(here.parent)
    (here / "file").write_bytes(bytes(range(256)) * 4096)
    assert _is_storing(here.parent)
