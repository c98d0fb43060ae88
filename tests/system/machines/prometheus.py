"""Runs Debian's Prometheus with the settings of docs/reference/metrics.md and the shipped alert rules."""

from __future__ import annotations

import json
import re
import subprocess
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

from tests.support.paths import ROOT
from tests.system.machines.report import wait_for

OPERATING = ROOT / "docs" / "operating"
RULES = OPERATING / "prometheus-rules.yml"
ADDRESS = "127.0.0.1:9090"
METRIC = re.compile(r"\b(?:blockstore_[a-z_]+|process_[a-z_]+|up)\b")
QUICKLY = "global: {scrape_interval: 2s, evaluation_interval: 2s}\n"


@contextmanager
def running(unpacked: Path, folder: Path) -> Iterator[None]:
    (scraping,) = settings()
    folder.mkdir()
    (folder / "prometheus.yml").write_text(QUICKLY + scraping)
    (folder / RULES.name).write_text(RULES.read_text())
    check = [unpacked / "usr/bin/promtool", "check", "config", "--lint-fatal", "prometheus.yml"]
    subprocess.run(check, cwd=folder, check=True, stdout=subprocess.DEVNULL)  # This includes the rules.
    command = [unpacked / "usr/bin/prometheus", "--config.file=prometheus.yml", "--storage.tsdb.path=data"]
    with subprocess.Popen(
        [*command, f"--web.listen-address={ADDRESS}", "--log.level=error"], cwd=folder
    ) as server:
        try:
            wait_for("Prometheus answers", lambda: call_api("rules"), (OSError, ValueError))
            yield
        finally:
            server.kill()


def settings() -> list[str]:
    return re.findall(
        r"^```yaml\n(.*?)^```$", (ROOT / "docs/reference/metrics.md").read_text(), re.MULTILINE | re.DOTALL
    )


def alerts() -> list[dict[str, Any]]:
    """Return the rules that Prometheus has loaded."""
    return [rule for group in call_api("rules")["groups"] for rule in group["rules"]]


def panel_queries() -> list[str]:
    """Return the dashboard's queries with their variables substituted."""
    panels = json.loads((OPERATING / "grafana.json").read_text())["panels"]
    expressions = [target["expr"] for panel in panels for target in panel.get("targets", ())]
    return [
        expression.replace("$__rate_interval", "1m").replace("$job", "blockstore")
        for expression in expressions
    ]


def query(expression: str) -> list[Any]:
    return call_api(f"query?{urlencode({'query': expression})}")["result"]


def call_api(path: str) -> Any:
    with closing(HTTPConnection(ADDRESS, timeout=60)) as connection:
        connection.request("GET", f"/api/v1/{path}")
        response = json.load(connection.getresponse())
    assert response["status"] == "success", response
    return response["data"]
