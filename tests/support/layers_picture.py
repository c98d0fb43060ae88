"""Draw docs/design/layers.svg from the layer order that `test_layers.py` checks.

Run it with `python -m tests.support.layers_picture`.
"""

from __future__ import annotations

from pathlib import Path

from tests.support.paths import ROOT
from tests.unit.repository.test_layers import LAYERS

PICTURE = ROOT / "docs" / "design" / "layers.svg"
ROW, GAP, LEFT, WIDTH = 34, 8, 150, 760

WORDS = {
    "gateway": "standard protocols",
    "backup": "external repositories and restore",
    "api": "the public classes",
    "datasets": "training samples",
    "sync": "directory copies",
    "mirroring": "copies at a second site",
    "expiry": "rules, passes and undo",
    "trees": "the file system",
    "objects": "files, uploads and batches of buckets",
    "devices": "block devices",
    "admin": "plans and diagnosis",
    "client": "finding owners and nodes, retrying",
    "daemon": "a whole node in one process",
    "models": "what keys and values mean",
    "volume": "one volume's owner",
    "chunk": "one chunk over its members",
    "node": "fragments on disks",
    "control": "replicated state, health",
    "consensus": "Raft",
    "placement": "where chunks go",
    "codec": "bytes on disk and wire",
    "s3_client": "requests to external S3 servers",
    "runtime": "network, disks, clocks",
    "schedules": "when versions are made, and how long they stay",
}


def draw() -> str:
    """Return the SVG.

    Each layer imports only from those below it, and each subpackage from those to its left.
    """
    rows = [("cli, chaos", list[str](), "the command line and fault injection")]
    folders = [name for name in LAYERS if (ROOT / "blockstore" / name.replace(".", "/")).is_dir()]
    for layer, words in WORDS.items():
        inner = [folder.partition(".")[2] for folder in folders if folder.startswith(f"{layer}.")]
        rows.append((layer, inner, words))
    height = len(rows) * (ROW + GAP) + GAP
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" font-family="sans-serif" '
        'font-size="13">',
        f'<rect width="{WIDTH}" height="{height}" fill="#ffffff"/>',
    ]
    for number, (layer, inner, words) in enumerate(rows):
        top = GAP + number * (ROW + GAP)
        middle = top + ROW // 2 + 5
        parts += [
            f'<rect x="{GAP}" y="{top}" width="{WIDTH - 2 * GAP}" height="{ROW}" rx="5" fill="#eef3f8" '
            'stroke="#7a93ac"/>',
            f'<text x="{2 * GAP}" y="{middle}" font-weight="bold">{layer}</text>',
        ]
        x = LEFT
        for name in inner:
            width = 8 * len(name) + 14
            parts += [
                f'<rect x="{x}" y="{top + 6}" width="{width}" height="{ROW - 12}" rx="4" fill="#ffffff" '
                'stroke="#7a93ac"/>',
                f'<text x="{x + 7}" y="{middle}">{name}</text>',
            ]
            x += width + 6
        parts.append(f'<text x="{WIDTH - 2 * GAP}" y="{middle}" text-anchor="end" fill="#445">{words}</text>')
    return "\n".join([*parts, "</svg>", ""])


if __name__ == "__main__":
    Path(PICTURE).write_text(draw())
