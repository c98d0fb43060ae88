"""The commands that need Linux, and what to use instead."""

from __future__ import annotations

from blockstore.errors import InvalidRequest

_EMBED = "use an embedded store (`--store DIRECTORY`), or run the nodes in Linux containers"
_COPY = "use `blockstore fs cp`, or an SMB or NFS share of a Linux machine"
_READ = "use `blockstore block read` and `blockstore block write`"

ALTERNATIVES = {
    **dict.fromkeys(("demo", "dev", "bench", "cluster init", "cluster join", "node start"), _EMBED),
    **dict.fromkeys(("mount", "umount", "share"), _COPY),
    **dict.fromkeys(("block attach", "block detach", "nbd serve"), _READ),
    "s3 serve": "run the gateway in a Linux container, or use fsspec",
    "csi": "run it from the container image in Kubernetes",
}


def refuse_if_linux_only(command: str) -> None:
    """Raise `InvalidRequest` if the command, such as `node start`, needs Linux."""
    if command in ALTERNATIVES:
        error = InvalidRequest(f"`blockstore {command}` needs Linux, so {ALTERNATIVES[command]}.")
        error.next_step = ""
        raise error
