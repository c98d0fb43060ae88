"""A mount that fails because of its machine does not blame the command line."""

from __future__ import annotations

import errno
import os
from pathlib import Path

import pytest

from blockstore.errors import InvalidRequest
from blockstore.gateway.fuse import mounting
from blockstore.gateway.fuse.takeover.restarts import HOPELESS_ATTEMPTS, RestartPolicy
from blockstore.gateway.fuse.takeover.state_dir import unusable_state_dir


@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EDQUOT, errno.EROFS, errno.EIO, errno.ENFILE])
def test_failure_of_the_state_disk_is_retried(code: int) -> None:
    error, policy = unusable_state_dir(Path("state"), OSError(code, os.strerror(code))), RestartPolicy(0)
    assert "--help" not in error.next_step
    for _ in range(2 * HOPELESS_ATTEMPTS):
        assert policy.next_delay(1, error.exit_code, None, is_unmounted=False) is not None


def test_inaccessible_device_is_named_in_the_next_step(tmp_path: Path, monkeypatch) -> None:
    helper = tmp_path / "fusermount3"
    helper.write_text("#!/bin/sh\necho 'failed to open /dev/fuse: Permission denied' >&2; exit 1\n")
    helper.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(InvalidRequest) as caught:
        mounting._mount_by_helper(tmp_path, "home", 0, allow_other=False)
    assert "/dev/fuse" in caught.value.next_step
