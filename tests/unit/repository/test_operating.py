"""Operator documentation matches the code's health checks, events and metrics.

`processes/test_cli_cluster.py` checks the metrics table against real nodes.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from typing import Any, get_args

import yaml

from blockstore.control.health.assessment import CODES
from blockstore.control.recovery import Certainty
from tests.support.paths import ROOT
from tests.support.sources import LIBRARY, assert_no_offenders, outline

OPERATING = ROOT / "docs" / "operating"
HEALTH = (ROOT / "docs/reference/health.md").read_text()
METRICS = (ROOT / "docs/reference/metrics.md").read_text()
ALERTS = yaml.safe_load((OPERATING / "prometheus-rules.yml").read_text())["groups"][0]["rules"]
METRIC = re.compile(r"\b(?:blockstore|process)_[a-z_]+")
CODE = re.compile(r"[a-z]+(-[a-z]+)*")


def codes_given_to(names: str, position: int = 0) -> Iterator[str]:
    """Yield the code-like string arguments of multi-argument calls to the matching functions."""
    for name, arguments in (call for path in LIBRARY for call in outline(path).calls):
        if re.fullmatch(names, name) and len(arguments) > max(position, 1):
            code = arguments[position]
            if code is not None and CODE.fullmatch(code):
                yield code


def test_exactly_the_health_checks_are_documented() -> None:
    produced = set(CODES)
    declared = sorted(codes_given_to("HealthCode"))
    assert declared == sorted(produced), "Declare each code once, in a module that checks/catalog.py lists."
    parts = re.split(r"^### `(.*)`$", HEALTH.partition("## Events")[0], flags=re.MULTILINE)
    explained = dict(zip(parts[1::2], parts[2::2], strict=True))
    assert set(explained) == produced, "docs/reference/health.md"
    headings = ["Impact", "Cause", "Recovery", "Action"]
    incomplete = [
        code
        for code, text in explained.items()
        if re.findall(r"^- \*\*(.*):\*\*", text, re.MULTILINE) != headings
    ]
    assert_no_offenders(incomplete, f"These health checks need the items {headings}:")


def test_one_function_builds_facts_and_the_summary_knows_no_code() -> None:
    assert [path.name for path in LIBRARY for name, _ in outline(path).calls if name == "Fact"] == [
        "findings.py"
    ]
    summary = (ROOT / "blockstore/control/health/summary.py").read_text()
    assert [code for code in CODES if code in summary or code.upper().replace("-", "_") in summary] == []


def test_exactly_the_events_are_documented() -> None:
    emitted = {
        *codes_given_to("_?event|_?tell|report|report_event"),
        *codes_given_to("Event", 3),
    }
    emitted -= set(get_args(Certainty))  # Control plane recovery also has a `report` method.
    rows = re.findall(r"^\| (`.*?) \|", HEALTH.partition("## Events")[2], re.MULTILINE)
    assert {code for row in rows for code in re.findall(r"`(.*?)`", row)} == emitted


def expressions(panel: dict[str, Any]) -> Iterator[str]:
    for target in panel.get("targets", ()):
        yield target["expr"]


def test_dashboard_and_alerts_use_only_documented_metrics() -> None:
    documented = set(re.findall(r"^\| `(\w+)` \|", METRICS, re.MULTILINE))
    dashboard = json.loads((OPERATING / "grafana.json").read_text())
    queries = [expression for panel in dashboard["panels"] for expression in expressions(panel)]
    queries += [alert["expr"] for alert in ALERTS]
    queries += [variable["query"]["query"] for variable in dashboard["templating"]["list"][1:]]
    assert len(queries) > 20
    assert_no_offenders([expression for expression in queries if {*METRIC.findall(expression)} - documented])


def test_alerts_select_existing_codes_and_link_to_their_entries() -> None:
    headings = re.findall(r"^#+ (.*)$", HEALTH, re.MULTILINE)
    anchors = {heading.strip("`").lower().replace(" ", "-") for heading in headings}
    for alert in ALERTS:
        assert alert["labels"]["severity"] in ("warning", "critical")
        assert alert["annotations"].keys() == {"summary", "description", "runbook_url"}
        page, _, anchor = alert["annotations"]["runbook_url"].partition("#")
        assert page == "file:///usr/share/blockstore/health.md"
        selector = re.search(r'code=~?"(.*?)"', alert["expr"])
        if selector is None:
            assert anchor in anchors, alert["alert"]
            continue
        for pattern in selector[1].split("|"):
            codes = [code for code in CODES if re.fullmatch(pattern, code)]
            assert codes, pattern
            assert {anchor.replace("{{ $labels.code }}", code) for code in codes} <= anchors


def test_dashboard_panels_do_not_overlap() -> None:
    taken = set[tuple[int, int]]()
    for panel in json.loads((OPERATING / "grafana.json").read_text())["panels"]:
        at = panel["gridPos"]
        cells = {(at["x"] + x, at["y"] + y) for x in range(at["w"]) for y in range(at["h"])}
        assert not cells & taken, panel["title"]
        assert at["x"] + at["w"] <= 24
        taken |= cells
