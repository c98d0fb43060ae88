"""Status during a partial partition, in which the link between two hosts is cut."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from typing import Any

import pytest

from chaos import network
from tests.support.command_line import mentions


@pytest.fixture(scope="module")
def observations(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    if why := network.why_unsupported():
        pytest.skip(f"hosts of their own: {why}")
    command = [
        *network.UNSHARE,
        sys.executable,
        "-m",
        "tests.support.processes.cut_link",
        str(tmp_path_factory.mktemp("l")),
    ]
    result = subprocess.run(
        command, capture_output=True, text=True, check=False, env=os.environ | {network.INSIDE: "1"}
    )
    assert result.returncode == 0, result.stderr[-5_000:]
    response: dict[str, Any] = json.loads(result.stdout.splitlines()[-1])
    return response


@pytest.mark.parametrize("which", ["followers", "with leader"])
def test_every_node_reports_cut_link_as_warning(observations: dict[str, Any], which: str) -> None:
    seen = observations[which]
    first, second = seen["ends"]
    assert seen["works"]
    reports = seen["said"]
    assert reports == [reports[0]] * 3
    assert reports[0]["exit"] == 1
    assert reports[0]["leaders"] == [reports[0]["seen_by"]]
    assert any(mentions(message, f"{first} and {second}", "reach") for _, message in reports[0]["facts"])
    assert {severity for severity, _ in reports[0]["facts"]} == {"warning"}
    assert reports[0]["metric"] == 1
    [joining] = {1, 2, 3} - {first, second}
    assert mentions(reports[0]["why_not_stop"][str(joining)], f"{first} and {second}", "quorum")
