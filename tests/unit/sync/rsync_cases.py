"""Filter rules and the names that rsync excludes for them, recorded in `rsync_cases.txt`.

`python -m tests.unit.sync.rsync_cases` regenerates the file. It requires rsync.
"""

from __future__ import annotations

import subprocess
import tempfile
from pathlib import Path

CASES = Path(__file__).with_suffix(".txt")

NAMES = (
    "a.o", "a.txt", "B.TXT", ".hidden", "x y", "[x]", "a*b", "back\\slash", "-n",
    "foo", "dir/foo", "dir/bar", "dir/a.o", "dir/.hidden", "dir/sub/foo", "dir/sub/b.o", "dir/sub/deep/foo",
    "other/dir/foo", "other/dir/keep", "other/foo/bar", "empty/",
)  # fmt: skip
"""File names. A trailing slash marks an empty directory."""

RULES = """
- *.o
- foo
- foo/
- /foo
- /foo/
- dir
- dir/
- /dir
- /dir/
- dir/foo
- /dir/foo
- /dir/*
- dir/*
- dir/**
- /dir/**
- dir/***
- /dir/***
- dir/***/
- **/foo
- /**/foo
- **foo
- foo**
- **/dir/foo
- dir/**/foo
- /dir/**/foo
- sub/*/foo
- dir/sub
- ir/foo
- *ir/foo
- /*ir/foo
- *
- **
- ***
- /*
- /**
- */
- /*/
- /
- //
- dir//
- *.TXT
- *.txt
- .*
- ?.o
- ???
- ?
- [ab].o
- [!a].o
- [^a].o
- [a-c]*
- [c-a]*
- [[:upper:]]*
- [[:upper:][:digit:].]*
- [[:wrong:]]*
- []x]*
- [!]x]*
- [a-]*
- [-a]*
- [a
- a[
- *[
- []
- *[]
- [x]
- \\[x]
- \\[x\\]
- [[]x]
- [\\[]*
- [\\]x]*
- a*b
- a\\*b
- a\\.o
- a?b
- back\\slash
- back\\\\slash
- back\\\\*
- back\\*
- *\\
- x y
- x\\ y
- x\\ *
- -n
- d[/]foo
- dir[/]foo
- dir[!a]foo
- dir?foo
- dir*foo
- dir**foo
- su*/d*/
- empty
- empty/***
+ *.o | - *
+ */ | + *.o | - *
+ */ | + foo | - *
+ dir/ | + /dir/foo | - *
+ /dir/*** | - *
+ dir/*** | - *
+ dir/** | - *
+ /dir/sub/*** | - *
+ /dir/ | + /dir/sub/*** | - *
+ foo | - foo | - dir
- foo | + foo | - dir
+ dir/sub | - dir/*
+ sub/** | - dir/**
- /dir/*/ | + foo | - /dir/foo
+ keep | - /other/dir/*
+ **/ | + *.txt | - *
"""


def cases() -> list[tuple[list[str], list[str]]]:
    """Return pairs of rules and excluded names. Directory names end in a slash."""
    parsed = []
    for line in CASES.read_text().splitlines():
        rules, names = line.split("\t")
        parsed.append((rules.split(" | "), [name for name in names.split(" | ") if name]))
    return parsed


def excluded_by_rsync(rules: list[str], source: Path, target: Path) -> list[str]:
    options = [f"--{'include' if rule[0] == '+' else 'exclude'}={rule[2:]}" for rule in rules]
    subprocess.run(["rsync", "-r", *options, f"{source}/", f"{target}/"], check=True)
    return sorted(names_in(source) - names_in(target))


def names_in(root: Path) -> set[str]:
    return {path.relative_to(root).as_posix() + "/" * path.is_dir() for path in root.rglob("*")}


def main() -> None:
    with tempfile.TemporaryDirectory() as folder:
        source = Path(folder, "source")
        for name in NAMES:
            path = source / name
            (path if name.endswith("/") else path.parent).mkdir(parents=True, exist_ok=True)
            if not name.endswith("/"):
                path.touch()
        with CASES.open("w") as file:
            for number, line in enumerate(RULES.strip().splitlines()):
                rules = line.replace("\\\\", "\\").split(" | ")
                names = excluded_by_rsync(rules, source, Path(folder, str(number)))
                file.write(f"{' | '.join(rules)}\t{' | '.join(names)}\n")


if __name__ == "__main__":
    main()
