"""Compatibility of file trees with clients of release 199d93c, which does not support blocks."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import blockstore
from tests.support.processes.release import released

MIB = 1 << 20


def test_an_older_program_uses_its_trees_and_refuses_those_with_blocks(tmp_path: Path) -> None:
    location = str(tmp_path / "store")

    def older(*lines: str) -> list[str]:
        """Evaluate each line in the old release, with the store as `s`, and return the results or errors."""
        text = f"""if True:
            import blockstore
            with blockstore.open({location!r}) as s:
                for line in {lines!r}:
                    try:
                        print(eval(line))
                    except blockstore.errors.BlockStoreError as error:
                        print(error)
        """
        command = [*released("199d93c"), sys.executable, "-c", text]
        return subprocess.run(command, capture_output=True, text=True, check=True).stdout.splitlines()

    refused = "has format version 2; this program knows versions up to 1."
    with blockstore.open(location) as store:
        older("s.create_file_tree('old').write('/f', b'1' * 3_000_000)")
        old = store.file_tree("old")
        assert old.read("/f") == b"1" * 3_000_000
        store.create_file_tree("new").write("/f", b"1")
        unchecked = "s.create_file_tree('new', exist_ok=True)"
        assert older(
            f"s.file_tree('old').read('/f', {2 * MIB}, 2)", "s.file_tree('old').check()",
            "s.file_tree('new')",
            f"{unchecked}.listdir('/')", f"{unchecked}.write('/x', b'')", f"{unchecked}.rename('/f', '/g')",
        ) == [
            "b'11'", "([], 0)", f"File tree 'new' {refused}",
            f"/ {refused}", f"/x {refused}", f"/f {refused}",
        ]  # fmt: skip

        with old.open("/f", "r+b", 0) as file:  # The first write converts the tree.
            file.write(b"3")
            file.seek(2 * MIB)
            file.write(b"2")
        assert older("s.file_tree('old')") == [f"File tree 'old' {refused}"]
        assert old.read("/f") == b"3" + b"1" * (2 * MIB - 1) + b"2" + b"1" * (3_000_000 - 2 * MIB - 1)
        assert old.check() == ([], 0)
