"""The volumes of an endurance run, and the gateways through which its users reach them."""

from __future__ import annotations

import json
import os
from contextlib import ExitStack
from pathlib import Path

import blockstore
from blockstore.ids import MiB
from chaos.endurance.profile import PROTECTED_VOLUMES, VOLUMES, EnduranceProfile
from chaos.endurance.programs import BLOCKSTORE, run_program, start_server

S3_ADDRESS = "127.0.0.1:9000"
MOUNTS = ("mount-1", "mount-2")


def create_volumes(profile: EnduranceProfile) -> None:
    with blockstore.connect() as store:
        for name, (kind, policy) in VOLUMES.items():
            if kind == "block":
                store.create_block_device(name, (128 + profile.disk_mib // 16) * MiB, policy=policy)
            elif kind == "tree":
                store.create_file_tree(name, policy=policy)
            else:
                store.create_bucket(name, policy=policy)
        for name in PROTECTED_VOLUMES:
            store.set_schedule(name, "daily=2")


def start_gateways(stack: ExitStack, directory: Path, source: tuple[str, ...]) -> dict[str, int]:
    """Return the process ID of each gateway. The S3 access key goes into the environment."""
    cli, mounts = (*source, *BLOCKSTORE), directory / "mnt"
    mounts.mkdir()
    run_program("mount", "-t", "tmpfs", "none", mounts)
    stack.callback(run_program, "umount", "--lazy", mounts)  # This also detaches every mount below it.
    key = json.loads(run_program(*cli, "credential", "create", "app", "--role", "write", "--s3", "--json"))
    os.environ.update(AWS_ACCESS_KEY_ID=key["name"], AWS_SECRET_ACCESS_KEY=key["secret"])
    socket, log = directory / "nbd.sock", directory / "s3.log"
    processes = {
        "s3": start_server(
            stack, (*cli, "s3", "serve", "--listen", S3_ADDRESS), log, lambda: S3_ADDRESS in log.read_text()
        ),
        "nbd": start_server(
            stack, (*cli, "nbd", "serve", "--socket", socket), directory / "nbd.log", socket.exists
        ),
    }
    for name in MOUNTS:
        (path := mounts / name).mkdir()
        processes[name] = start_server(
            stack, (*cli, "mount", "checkpoints", path), directory / f"{name}.log", path.is_mount
        )
    return {name: process.pid for name, process in processes.items()}
