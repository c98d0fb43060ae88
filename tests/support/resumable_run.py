"""A pytest plugin whose `--resume NAME` omits the tests that have passed on this commit."""

from __future__ import annotations

from collections import Counter

import pytest

from tests.support.result_log import ResultLog


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--resume", metavar="NAME", help="record results as NAME, and omit the passed tests")


def pytest_configure(config: pytest.Config) -> None:
    if name := config.getoption("--resume"):
        log = ResultLog(config.rootpath, name)
        config.pluginmanager.register(ResumableRun(log, is_worker=hasattr(config, "workerinput")))


class ResumableRun:
    """xdist's workers select the tests, and its controller records them."""

    def __init__(self, log: ResultLog, *, is_worker: bool) -> None:
        self._log, self._is_worker = log, is_worker
        self._outcomes: dict[str, str] = {}
        self._has_omitted = False

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]) -> None:
        passed = [item for item in items if self._log.find_last(item.nodeid) == "passed"]
        config.hook.pytest_deselected(items=passed)
        items[:] = [item for item in items if item not in passed]
        self._has_omitted = bool(passed)
        if self._is_worker:
            config.workeroutput["has_omitted"] = self._has_omitted

    @pytest.hookimpl(optionalhook=True)
    def pytest_testnodedown(self, node) -> None:
        self._has_omitted |= getattr(node, "workeroutput", {}).get("has_omitted", False)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        """Record a failure immediately, and any other outcome once the teardown has succeeded."""
        if self._is_worker or self._outcomes.get(report.nodeid) == "failed":
            return
        if report.failed or report.when != "teardown":
            self._outcomes[report.nodeid] = report.outcome
        if report.failed or report.when == "teardown":
            self._log.check_source()
            self._log.record(report.nodeid, self._outcomes[report.nodeid])

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED and self._has_omitted:
            session.exitstatus = pytest.ExitCode.OK

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        terminalreporter.section(f"all runs on {self._log.describe_source()}")
        for test, outcomes in sorted(self._log.attempts.items()):
            terminalreporter.line(f"{', then '.join(outcomes)}: {test}")
        counts = sorted(self._count_outcomes().items())
        terminalreporter.line(
            f"In total: {', '.join(f'{n} {outcome}' for outcome, n in counts) or 'no results'}"
        )

    def _count_outcomes(self) -> Counter[str]:
        return Counter(map(self._log.find_last, self._log.attempts))
