"""Run a scenario: an object whose `check_` methods run in order and build on each other."""

from __future__ import annotations

import time
import traceback
from collections.abc import Callable


def run_scenario(scenario: object, print_logs: Callable[[], None], is_blocked: bool = False) -> list[bool]:
    """Return whether each check passed. Checks that are blocked or follow a failure count as failed."""
    kind, outcomes = type(scenario), []
    for name in (name for name in vars(kind) if name.startswith("check_")):
        began, verdict = time.monotonic(), "not run"
        if all(outcomes) and not is_blocked:
            try:
                getattr(scenario, name)()
                verdict = "ok"
            except Exception:
                verdict = "FAILED"
                print_logs()
                print(traceback.format_exc())
        title = name.removeprefix("check_").replace("_", " ")
        print(f"{verdict:7} {time.monotonic() - began:3.0f} s  {kind.__name__}: {title}", flush=True)
        outcomes.append(verdict == "ok")
    return outcomes


def summarize(outcomes: list[bool]) -> bool:
    """Print the totals, and return True if all checks passed."""
    print(f"{outcomes.count(True)} passed, {outcomes.count(False)} failed", flush=True)
    return all(outcomes)
