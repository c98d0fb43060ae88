"""Samba's own protocol tests pass on a share of a tree, except for known failures."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

from tests.system.smb.conftest import SharedTree
from tests.system.smb.samba import Samba

SUITES = (
    "read", "rw", "create", "rename", "lock", "streams", "getinfo", "setinfo", "sharemode",
    "delete-on-close-perms", "acls", "timestamps", "fileid", "ioctl", "dosmode", "mkdir",
)  # fmt: skip
PASSES_MIN = 138

FAILURES_OF_TREES = {
    "timestamps.time_t_10000000000": "a tree's times end in 2262",
    "timestamps.time_t_15032385535": "a tree's times end in 2262",
    "ioctl.sparse_punch": "it expects holes that are finer than a tree's",
    "ioctl.sparse_qar_ob1": "it expects holes that are finer than a tree's",
}
FAILURES_OF_SAMBA = {
    "acls.ACCESSBASED": "it needs a share named hideunread",
    "create.blob": "Samba accepts a request that the test expects to fail",
    "create.gentest": "Samba accepts a request that the test expects to fail",
    "create.open": "Samba refuses the test's parameters",
    "create.quota-fake-file": "only root may read quotas",
    "dosmode.dosmode": "it needs the option `hide files`",
    "getinfo.complex": "Samba refuses the parameters of the test's file",
    "getinfo.fsinfo": "only root may read quotas",
    "getinfo.qfs_buffercheck": "only root may read quotas",
    "ioctl.bug14769": "Samba does not offer the test's control code",
    "lock.replay_smb3_specification_durable": "it needs an oplock",
    "lock.replay_smb3_specification_multi": "it needs an oplock",
    "rename.no_share_delete_no_delete_access": "Samba allows a rename without the right to delete",
    "rename.simple_nodelete": "Samba allows a rename without the right to delete",
    "rw.invalid": "it expects a full disk from a write at a huge offset",
    "setinfo.setinfo": "Samba refuses the parameters of the test's file",
    "streams.rename": "Samba reports a sharing violation when a stream is renamed",
    "streams.rename2": "Samba reports a sharing violation when a stream is renamed",
}
"""These also fail when Samba 4.17 shares an ext4 directory with the same options."""

_OUTCOME = re.compile(r"^(success|failure|error|skip): (.+?)(?: \[\n(.*))?$", re.MULTILINE)


def test_suites(samba: Samba, shared: SharedTree, folder: Path) -> None:
    n_passes, failures = 0, {}
    for suite in SUITES:
        command = samba.command("smbtorture", shared.name, f"smb2.{suite}")
        output = subprocess.run(command, capture_output=True, check=False, cwd=folder).stdout
        outcomes = _OUTCOME.findall(output.decode(errors="replace"))
        assert outcomes, output
        for outcome, name, reason in outcomes:
            n_passes += outcome == "success"
            if (
                outcome in ("failure", "error")
                and f"{suite}.{name}" not in FAILURES_OF_TREES | FAILURES_OF_SAMBA
            ):
                failures[f"{suite}.{name}"] = reason
    print(f"{n_passes} tests passed")
    assert not failures
    assert n_passes >= PASSES_MIN
