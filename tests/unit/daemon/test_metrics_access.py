"""The token of the metrics port, and the labels that a request without it sees."""

from __future__ import annotations

import runpy
from pathlib import Path

import pytest

from blockstore.control.health.assessment import CODES
from blockstore.daemon.metrics_access import authenticate_requests, hide_names, read_token
from blockstore.errors import InvalidRequest, PermissionDenied
from blockstore.metrics import Metric, gauge
from blockstore.runtime.http.messages import HttpRequest, HttpResponse
from tests.support.paths import ROOT
from tests.unit.control.cluster_state import ControlStateHarness

TOKEN = "0123456789abcdef"


def hide(*metrics: Metric) -> list[dict[str, str]]:
    return [dict(metric.labels) for metric in hide_names(metrics, ControlStateHarness(1).views)]


def test_unlisted_label_is_hidden_and_its_series_stay_unique() -> None:
    teams = ("red", "blue", "red", "", "hidden:1")
    labels = hide(*(gauge("new", "", 1, node=3, team=team) for team in teams))
    assert [entry["team"] for entry in labels] == ["hidden:1", "hidden:2", "hidden:1", "", "hidden:3"]
    assert {entry["node"] for entry in labels} == {"3"}


def test_subjects_are_hidden_unless_they_name_hardware_or_a_policy() -> None:
    labels = hide(*(gauge("health_fact", "", 1, code=code, subject="x") for code in (*CODES, "newer-code")))
    shown = {CODES.get(entry["code"]) for entry in labels if entry["subject"] == "x"}
    assert shown == {"node", "machine", "link", "disk", "class", "policy"}
    assert {entry["subject"] for entry in labels} == {"x", "hidden:1"}


@pytest.mark.parametrize(
    ("token", "authorization", "expected"),
    [
        (TOKEN, None, (200, b"anonymous")),
        (TOKEN, f"Bearer {TOKEN}", (200, b"names")),
        (TOKEN, f"bearer  {TOKEN}", (200, b"names")),
        *((TOKEN, wrong, None) for wrong in ("", "Bearer", f"Bearer {TOKEN}0", f"Basic {TOKEN}", "Bearer é")),
        (None, None, (200, b"anonymous")),
        (None, "Bearer ", None),
        (None, f"Bearer {TOKEN}", None),
    ],
)
async def test_only_the_right_token_or_none_is_accepted(
    token: str | None, authorization: str | None, expected: tuple[int, bytes] | None
) -> None:
    async def respond(request: HttpRequest, has_token: bool) -> HttpResponse:
        return HttpResponse(body=b"names" if has_token else b"anonymous")

    headers = {} if authorization is None else {"authorization": authorization}
    handler = authenticate_requests(respond, token.encode() if token else None)
    response = await handler(HttpRequest("GET", b"/metrics", "", headers, keep_alive=False))
    assert (response.status, response.body) == expected if expected else response.status == 401


@pytest.mark.parametrize("content", ["", "\n", "short", f"{TOKEN} {TOKEN}", f"{TOKEN}é", "x" * 2_000])
def test_invalid_token_is_refused(tmp_path: Path, content: str) -> None:
    (file := tmp_path / "token").touch(0o600)
    file.write_text(content)
    with pytest.raises(InvalidRequest):
        read_token(file)


def test_readable_token_file_is_refused_but_a_container_copies_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    copy_token = runpy.run_path(str(ROOT / "packaging/container/entry.py"))["copy_token"]
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    monkeypatch.setenv("NODE_METRICS_TOKEN_FILE", str(file := tmp_path / "token"))
    assert copy_token() == []  # The Kubernetes secret is optional.
    file.write_text(f"{TOKEN}\n")
    file.chmod(0o440)
    with pytest.raises(PermissionDenied):
        read_token(file)
    option, copy = copy_token()
    assert (option, read_token(Path(copy))) == ("--metrics-token-file", TOKEN.encode())
