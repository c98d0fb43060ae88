"""Runs the CLI as if every rename were too old to be found among the owner's recent changes."""

from __future__ import annotations

from blockstore.gateway.fuse.renamed_files import RenamedFiles
from blockstore_cli import main


async def find_nothing(renamed: RenamedFiles, nodes, changes, since):
    return list(nodes), True


if __name__ == "__main__":
    RenamedFiles._search = find_nothing
    main.main()
