"""Which make target runs a test. Its folder decides, unless a mutant or an invariant names it."""

from __future__ import annotations

import re
from functools import cache

import pytest

from tests.search.mutants.patch import load_mutants
from tests.support.paths import ROOT

TIERS = {
    "fast": "test",
    "gate": "test-gate",
    "integration": "test-integration",
    "extended": "test-extended",
    "radosgw": "radosgw",
}
"""The values of pytest's `--tier`, with their make targets. The gate runs the first two."""

GATE_PATHS = (
    "tests/integration/crash",
    "tests/integration/properties",
    "tests/regression",
    "tests/integration/processes/test_released_clusters.py",
    "tests/integration/processes/test_released_teams.py",
    "tests/api/backup/test_amazon_framing.py",
    "tests/unit/repository",
)
"""What the gate runs besides the named tests."""

SERVER_FIXTURES = ("remote", "vault")
"""The fixtures of `backup/server_buckets.py`, whose parameter names an S3 server."""


@cache
def read_named_tests() -> frozenset[str]:
    """Return the tests that kill a mutant or guard an invariant. A name may be a file, or omit parameters."""
    invariants = (ROOT / "docs" / "design" / "invariants.md").read_text()
    killers = (killer.text for mutant in load_mutants() for killer in mutant.killers)
    return frozenset((*killers, *re.findall(r"`(tests/[^`]+)`", invariants)))


def list_names(node_id: str) -> list[str]:
    """Return the names that select a test: its folders, its file, its class, its function and its case."""
    function = node_id.partition("[")[0]
    return [node_id, function, *(function[: end.start()] for end in re.finditer("::|/", function))]


def find_tier(item: pytest.Item) -> str:
    """Return one of `TIERS`, or the folder of a test that belongs to none of them."""
    folder, names = item.nodeid.split("/")[1], list_names(item.nodeid)
    if any(_find_parameter(item, fixture) == "radosgw" for fixture in SERVER_FIXTURES):
        return "radosgw"
    if folder in ("api", "integration") and item.get_closest_marker("extended_variant"):
        return "extended"
    if not set(GATE_PATHS).isdisjoint(names):
        return "gate"
    if folder in ("api", "integration"):
        return "integration" if read_named_tests().isdisjoint(names) else "gate"
    return "fast" if folder in ("unit", "smoke") else folder


def list_paths(tier: str) -> list[str]:
    """Return the folders and files that hold a tier's tests, with the slow ones first."""
    if tier == "gate":
        files = sorted({name.partition("::")[0] for name in read_named_tests()}, reverse=True)
        named = [file for file in files if file.startswith(("tests/integration/", "tests/api/"))]
        return [*GATE_PATHS, *(file for file in named if set(GATE_PATHS).isdisjoint(list_names(file)))]
    folders = {
        "fast": ("smoke", "unit"),
        "integration": ("integration", "api"),
        "extended": ("extended", "integration", "api"),
        "radosgw": ("integration/backup", "extended/backup"),
    }
    return [f"tests/{folder}" for folder in folders[tier]]


def _find_parameter(item: pytest.Item, name: str) -> object:
    return item.callspec.params.get(name) if hasattr(item, "callspec") else None
