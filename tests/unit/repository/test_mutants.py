"""Every mutant fits the source and names killers that exist and that CI runs."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path

from tests.search.mutants.patch import PATCHES, Killer, StalePatch, parse, read_source
from tests.support.paths import ROOT


def test_all_patches_fit_the_source_and_name_existing_killers() -> None:
    patches = sorted(PATCHES.glob("*.patch"))
    assert patches
    problems = [problem for patch in patches for problem in _check_patch(patch)]
    assert not problems, "\n".join(problems)


def _check_patch(patch: Path) -> Iterator[str]:
    try:
        mutant = parse(patch.stem, patch.read_text())
        for killer in (*mutant.killers, *mutant.simulations):
            if not _exists(killer):
                yield f"{mutant.name}: {killer.text} does not exist"
        for path, content in mutant.apply(read_source(ROOT, mutant)).items():
            ast.parse(content, path)
    except StalePatch as error:
        yield str(error)
    except SyntaxError as error:
        yield f"{patch.stem}: the patched source is invalid: {error}"


def _exists(killer: Killer) -> bool:
    if killer.is_pytest:
        path, _, name = killer.text.partition("::")
        test = name.partition("[")[0].rpartition("::")[2]
        return (ROOT / path).is_file() and bool(
            re.search(rf"\b{re.escape(test)}\b", (ROOT / path).read_text())
        )
    python, option, module, *_ = killer.text.split()
    try:
        return (python, option) == ("python", "-m") and find_spec(module) is not None
    except ModuleNotFoundError:
        return False
