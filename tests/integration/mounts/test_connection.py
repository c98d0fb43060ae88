"""Notifications that a mount sends to the kernel."""

from __future__ import annotations

import os
from types import SimpleNamespace

from blockstore.gateway.fuse.connection import FuseConnection
from blockstore.gateway.fuse.mount_options import FORCED_FLAGS
from blockstore.gateway.fuse.mounting import mount, unmount


def test_notification_after_unmount_is_ignored(namespace, tmp_path):
    """A file may be invalidated just after its directory was unmounted."""
    file = mount(tmp_path, "late", FORCED_FLAGS, allow_other=False)
    operations = SimpleNamespace(find_kernel_ids=lambda node: (node,))
    try:
        unmount(tmp_path, lazily=True)
        assert FuseConnection(file, operations, None).invalidate_attributes(2) is None
    finally:
        os.close(file)
