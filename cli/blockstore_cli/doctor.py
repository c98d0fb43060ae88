"""The `blockstore doctor` command, which diagnoses problems with the machine and the store."""

from __future__ import annotations

from dataclasses import asdict

import click

from blockstore.admin.diagnosis import DiagnosticFinding, worst_severity
from blockstore.admin.diagnosis_driver import examine
from blockstore_cli.output import escape_lines, print_line, print_result
from blockstore_cli.settings import StoreCommand, example, settings


@click.command(cls=StoreCommand, epilog=example("blockstore doctor", "blockstore doctor --store ./data"))
def doctor() -> None:
    """Diagnose problems with this machine and the store.

    The store is checked only if one is configured. The exit code is 0 if all checks pass, 1 if there are
    recommendations, and 2 if there is a problem.
    """
    options = settings()
    findings: list[DiagnosticFinding] = []
    for finding in examine(options.store or None, options.credentials or None):
        findings.append(finding)
        if not options.json:
            print_line(f"{finding.verdict:8} {finding.check}: {escape_lines(finding.what)}")
            if finding.next_step:
                print_line(f"{'':8} → {escape_lines(finding.next_step)}")
    exit_code = worst_severity(findings)
    print_result({"severity": exit_code, "findings": [asdict(finding) for finding in findings]})
    click.get_current_context().exit(exit_code)
