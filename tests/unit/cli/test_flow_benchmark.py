"""Case selection and verdicts of the flow control benchmark."""

import pytest

from benchmarks.flow.cases import CASES, FlowResult, check_goals, format_result, select_cases


def test_default_selection_omits_only_the_long_cases() -> None:
    assert len({case.name for case in CASES}) == len(CASES)
    assert set(CASES) - set(select_cases([])) == set(select_cases(["saturated*"]))


def test_overlapping_globs_select_a_case_once() -> None:
    assert [case.name for case in select_cases(["put-10-*", "put-10-x1"])] == ["put-10-x1", "put-10-x8"]


def test_glob_without_a_match_is_rejected() -> None:
    with pytest.raises(ValueError, match="typo"):
        select_cases(["put-*", "typo"])


@pytest.mark.parametrize(
    ("name", "result", "is_met"),
    [
        ("put-100-x1", FlowResult(0.8, 1.05, 9), True),
        ("put-100-x1", FlowResult(0.79, 1, 9), False),
        ("put-100-x1", FlowResult(0.9, 1.06, 9), False),
        ("put-100-x1", FlowResult(0.9, 1, 9, ["Unavailable"]), False),
        ("journal-client-10", FlowResult(0.4, 1.5, 9), True),
        ("fault-put-frozen", FlowResult(0.1, 2, 1.7, usual_seconds=0.25), True),
        ("fault-put-frozen", FlowResult(0.1, 2, 1.8, usual_seconds=0.25), False),
        ("saturated", FlowResult(0.9, 1, 9, disruptions={"elections": 0}), True),
        ("saturated", FlowResult(0.9, 1, 9, disruptions={"elections": 1}), False),
    ],
)
def test_verdict_requires_every_goal(name: str, result: FlowResult, is_met: bool) -> None:
    (case,) = select_cases([name])
    assert all(check_goals(case, result).values()) == is_met
    assert ("MISSED" not in format_result(case, result)) == is_met
