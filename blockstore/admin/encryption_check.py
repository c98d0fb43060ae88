"""The findings of `blockstore doctor` on encryption at rest.

Unencrypted disks are a valid choice, so they do not change the exit code. A disk that is encrypted only in
part is almost certainly a mistake.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from blockstore.admin.diagnosis import DiagnosticFinding
from blockstore.admin.node_info import NodeVitals

_DESCRIPTIONS: Final = {
    "encrypted": "Encrypted with a disk key or dm-crypt",
    "partial": "Encrypted on only some of the underlying devices",
    "unencrypted": "Not encrypted with a disk key or dm-crypt",
    "unknown": "Encryption is unknown",
}


def check_encryption(states: Mapping[str, str]) -> Iterator[DiagnosticFinding]:
    """Yield one finding for each state of encryption that occurs, given the state of each named disk."""
    for state, description in _DESCRIPTIONS.items():
        names = [
            name for name, own in states.items() if (own if own in _DESCRIPTIONS else "unknown") == state
        ]
        if not names:
            continue
        message = f"{description}: {', '.join(names)}."
        if state == "partial":
            step = "Find the unencrypted device with `lsblk`. See docs/operating/encryption.md."
            yield DiagnosticFinding("encryption", "advice", message, step)
        else:
            yield DiagnosticFinding("encryption", "ok", message)


def list_encryption(nodes: Sequence[NodeVitals]) -> dict[str, str]:
    """Return the state of each disk of the nodes."""
    states: dict[str, str] = {}
    for report in (node.told for node in nodes):
        disks = {disk: "unknown" for disk, _ in report.data_bytes} | dict(report.encryption)
        states |= {f"disk {disk} of node {report.node}": state for disk, state in sorted(disks.items())}
    return states
