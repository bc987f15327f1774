"""A resumed job is verified only if each of its resumes has evidence of its own."""

from __future__ import annotations

from dataclasses import replace

from hypothesis import given
from hypothesis import strategies as st

from taskgraph.core.protocol.paths import differing, listed, matches, outermost
from taskgraph.core.protocol.verdict import Assurance, CheckResult, ResumeEvidence, ResumeVerdict, Unseen
from taskgraph.testing.check_budget import fitting_steps

NAMES = ["the number of ranks", "/home/me/fit.py", "the version of numpy"]
FACTS = st.fixed_dictionaries(dict.fromkeys(NAMES, st.sampled_from("12")))
PATHS = st.sampled_from(["took", "took[3]", "u", "model.bias"])
CHECKS = st.builds(
    CheckResult,
    st.builds(ResumeVerdict, st.sampled_from(Assurance), st.just("by the check")),
    FACTS,
    st.lists(PATHS, max_size=2).map(tuple),
)
# A launch: its facts, the stored check, and what its repeated step shows: nothing, agreement, or a path that differs.
LAUNCHES = st.lists(st.tuples(FACTS, st.none() | CHECKS, st.none() | st.just(True) | PATHS), min_size=1, max_size=6)


def after(launches):
    saved = ""
    for facts, check, step in launches:
        evidence = ResumeEvidence.of_resume(saved, facts, check and CheckResult.decode(check.encode()))
        if step is not None:
            evidence = evidence.agreed("by a step") if step is True else evidence.doubted("a step", [step])
        saved = evidence.encode()
    return evidence


@given(LAUNCHES)
def test_a_job_is_verified_exactly_if_each_resume_was_compared_and_no_difference_is_unexplained(launches):
    facts, check, _ = launches[-1]
    checked = check.verdict.assurance if check is not None and check.facts == facts else None
    excused = check.ignored if checked is Assurance.VERIFIED else ()
    has_doubt = any(isinstance(step, str) and not matches(step, excused) for _, _, step in launches)
    has_doubt = has_doubt or checked is Assurance.IN_DOUBT

    assurance = after(launches).verdict.assurance
    assert (assurance is Assurance.NOT_PROTECTED) == (checked is Assurance.NOT_PROTECTED)
    has_evidence = all(step is not None for _, _, step in launches) and checked is not Assurance.NOT_PROTECTED
    assert (assurance is Assurance.VERIFIED) == (has_evidence and not has_doubt)
    assert (assurance is Assurance.IN_DOUBT) == (has_doubt and checked is not Assurance.NOT_PROTECTED)


@given(FACTS)
def test_an_unread_object_prevents_verification_in_later_launches_too_unless_a_check_ignores_it(facts):
    saved = after([(facts, None, True)]).restored(Unseen(["solver"])).encode()
    passed = CheckResult(ResumeVerdict(Assurance.VERIFIED, "by the check"), facts)
    plain, ignoring = (
        ResumeEvidence.of_resume(saved, facts, check).agreed("by a step").verdict
        for check in (passed, replace(passed, ignored=("solver",)))
    )
    assert str(plain).startswith("not verified: taskgraph cannot read solver")
    assert str(ignoring) == "verified: by a step"


def test_the_evidence_and_the_failed_check_of_an_earlier_release_keep_their_meaning():
    evidence = ResumeEvidence.of_resume('[{"the number of ranks": "2"}, "by a step", []]', {}, None)
    assert str(evidence.agreed("by another").verdict) == "verified: by another"
    stored = '{"verdict": [2, "lost"], "facts": {}, "ignored": [], "timers": [], "short_budget_s": null}'
    assert str(CheckResult.decode(stored).verdict) == "NOT PROTECTED: lost"


@given(LAUNCHES)
def test_no_earlier_evidence_verifies_a_resume_on_another_number_of_ranks(launches):
    assert after([*launches, ({}, None, None)]).converted().verdict.assurance is not Assurance.VERIFIED


def test_a_snapshot_carries_a_bounded_number_of_doubts_and_forgets_none_by_that():
    passed = CheckResult(ResumeVerdict(Assurance.VERIFIED, "by the check"), {}, ("took*",))
    evidence = ResumeEvidence(check=passed).doubted("a step", [*(f"took{number}" for number in range(5000)), "u"])
    assert len(evidence.encode()) < 5000
    assert evidence.verdict.assurance is Assurance.IN_DOUBT


@given(st.text() | st.sampled_from(["[]", "{}", '{"verdict": [7, ""]}', "null"]))
def test_a_damaged_result_is_no_evidence(text):
    assert CheckResult.decode(text) is None


@given(CHECKS)
def test_a_check_is_repeated_only_for_other_facts_other_exclusions_or_more_time_than_was_too_little(check):
    assert check.answers(check.facts, check.ignored, 600)
    assert not check.answers(check.facts | {NAMES[0]: "3"}, check.ignored, 600)
    assert not check.answers(check.facts, (*check.ignored, "other"), 600)
    short = replace(check, short_budget_s=60)
    assert [short.answers(check.facts, check.ignored, budget_s) for budget_s in (30, 60, 61)] == [True, True, False]


def simulated(start_s, step_s, budget_s):
    """Return the steps of a check of a program with a steady pace, and when it ends. It looks ten times per step."""
    planned, used_s = 10, 0.0
    while planned:
        for look in range(20 * planned):
            now_s = start_s + step_s * look / 10
            begun_s = [start_s + step_s * step for step in range(look // 10 + 1)]
            if (steps := fitting_steps(planned, begun_s, now_s, budget_s - used_s - now_s)) != planned:
                assert 0 <= steps < planned
                planned, used_s = steps, used_s + now_s
                break
        else:
            return planned, used_s + 2 * start_s + 3 * planned * step_s
    return 0, used_s


@given(st.floats(0.1, 100), st.floats(0.001, 1000), st.floats(300, 5000))
def test_a_check_ends_within_its_budget_and_gives_up_only_if_there_is_little_room(start_s, step_s, budget_s):
    steps, ends_s = simulated(start_s, step_s, budget_s)
    assert ends_s <= budget_s + step_s / 10
    assert steps or 3 * start_s + 5 * step_s > 0.85 * budget_s
    assert steps == 10 or 2 * start_s + 31 * step_s > budget_s


def test_steps_of_minutes_are_checked_and_a_slow_first_step_does_not_shorten_the_check():
    assert simulated(start_s=10, step_s=120, budget_s=600)[0] == 1
    assert fitting_steps(10, [5, 45], 45, 555) == fitting_steps(10, [5, 45, 46, 47], 47, 553) == 10


def test_paths_are_compared_matched_and_listed_by_their_parts():
    assert differing({"a": 1, "b": 2, "c": 3}, {"b": 2, "c": 4, "d": 5}) == ["a", "c", "d"]
    assert differing({"a": 1, "c": 3}, {"c": 4, "d": 5}, only_common=True) == ["c"]
    assert [matches(path, ["log", "*_s"]) for path in ("log[3]", "global log.t", "logits", "a.t_s")] == [1, 1, 0, 1]
    assert outermost(["log", "log[3]", "logits"]) == ["log", "logits"]
    assert listed("abcdefg") == "a, b, c, d, e and 2 more"
