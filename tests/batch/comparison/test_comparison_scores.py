"""A comparison's ranges for unscored runs, extra tries, mean grades and pass@k."""

import csv
import itertools
import math
import random
import re

import msgspec
import pytest

from maxwell.batch.comparison.csv_format import comparison_csv
from maxwell.batch.comparison.plot import comparison_svg
from maxwell.records.comparison import Comparison, PossibleRange
from maxwell.records.task_results import Scores
from support.batch.comparison.compared_batch import compare, text


def repeated(count, **vary):
    return vary | {"repetition": [str(number + 1) for number in range(count)]}


def csv_rows(comparison):
    return list(csv.DictReader(comparison_csv(comparison).decode("utf-8-sig").splitlines()))


def test_unscored_runs_give_a_range_and_no_best_value():
    comparison = compare(["s s", "s u", "i s", "i s"])
    a, b = comparison.groups
    assert (a.share.value, a.possible_share) == (1, PossibleRange(0.5, 1))
    assert (b.share.value, b.possible_share) == (0.5, PossibleRange(0.75, 0.75))
    assert comparison.is_best_unknown
    assert "best" not in text(comparison)
    assert re.search(r"a +50.0 to 100.0 %", text(comparison))
    assert csv_rows(comparison)[0]["possible_share_low"] == "0.5"


def test_lead_that_unscored_runs_cannot_overturn_is_named():
    comparison = compare(["s u"] * 4 + ["i i"])
    assert comparison.groups[1].possible_share == PossibleRange(0, 0.2)
    assert not comparison.is_best_unknown
    assert text(comparison).splitlines()[2].endswith("best")


def test_tasks_that_never_started_give_no_range():
    comparison = compare(["s u", "- -", "- -"])
    assert comparison.groups[0].possible_share is None
    assert not comparison.is_best_unknown
    assert "2 tasks left out" in text(comparison)
    assert "left out" not in text(
        compare(["s u", "- -", "- -"], tasks_max=2, cancelled=4, omitted=4)
    )


def test_value_without_any_score_could_be_the_best():
    comparison = compare(["s i", "u i"])
    assert comparison.groups[1].possible_share == PossibleRange(0, 1)
    assert comparison.is_best_unknown


@pytest.mark.parametrize("seed", range(60))
def test_range_and_best_value_hold_for_every_way_to_score_the_rest(seed):
    draw = random.Random(seed)
    vary = {"m": ["a", "b", "c"]}
    rows = [*draw.choices("su", k=3), *draw.choices("sssuui", k=9)]

    def compared(rows):
        return compare([" ".join(rows[start : start + 3]) for start in range(0, 12, 3)], vary)

    comparison = compared(rows)
    shares = {group.values: set() for group in comparison.groups}
    for verdicts in itertools.product("su", repeat=rows.count("i")):
        rest = iter(verdicts)
        final = compared([next(rest) if row == "i" else row for row in rows])
        for group in final.groups:
            shares[group.values].add(group.share.value)
        assert comparison.is_best_unknown or final.groups[0].values == comparison.groups[0].values
    for group in comparison.groups:
        possible = group.possible_share or PossibleRange(group.share.value, group.share.value)
        expected = min(shares[group.values]), max(shares[group.values])
        assert (possible.low, possible.high) == pytest.approx(expected)


def test_extra_tries_give_a_second_score():
    comparison = compare(["s us", "s us", "u ui"])
    a, b = comparison.groups
    assert (b.solved, b.with_extra_tries.solved, b.with_extra_tries.runs) == (0, 2, 3)
    assert a.with_extra_tries.solved == 2
    assert re.findall(r"b +(\d/\d)", text(comparison)) == ["0/3", "2/3"]
    assert csv_rows(comparison)[1]["solved_with_extra_tries"] == "2"
    assert compare(["s is"]).groups[0].with_extra_tries is None


def test_grades_rank_the_values_whatever_their_share_solved():
    comparison = compare(["s6 u9", "s7 s10"] * 20, is_graded=True)
    first, second = comparison.groups
    assert (first.values, first.grade.value, second.grade.value) == (("b",), 9.5, 6.5)
    assert first.grade.low < 9.5 < first.grade.high <= 10
    assert (second.grade_difference.value, second.difference.value) == (-3, 0.5)
    assert second.is_within_noise is False
    assert "9.50 (" in text(comparison)
    assert "grade from best" in text(comparison)
    assert b"mean grade" in comparison_svg(comparison)


@pytest.mark.parametrize(("lowest", "floor"), [(2, 0), (-4, -4)])
def test_rejected_answer_without_a_number_gets_zero_or_the_lowest_grade(lowest, floor):
    comparison = compare(
        ["s8", f"s{lowest}", "u"], {}, is_graded=True, scores=Scores(grade_floor=floor)
    )
    (group,) = comparison.groups
    assert group.grade.value == pytest.approx((8 + lowest + floor) / 3)
    assert f"1 rejected answer without a number got the grade {floor}" in comparison.notes
    assert text(comparison).startswith("scored on 3 tasks")


def test_missing_grades_give_a_range():
    comparison = compare(["s10 s9", "i s9", "s s9"], is_graded=True)
    assert comparison.groups[0].possible_grade == PossibleRange(10 / 3, 10)
    assert comparison.is_best_unknown


def test_grade_is_that_of_the_deciding_attempt():
    (escalated,) = compare(["u2s8", "u5u3"], {}, steps=2, is_graded=True).groups
    assert escalated.grade.value == 5.5
    (retried,) = compare(["u2s8", "u4i"], {}, is_graded=True).groups
    assert (retried.grade.value, retried.with_extra_tries.grade.value) == (3, 6)


@pytest.mark.parametrize("grades", ["0 0", "-3 -3", "1.7e308 -1.7e308", "5e-324 0", "1e-9 2e9"])
def test_any_finite_grades_give_finite_figures(grades):
    task = " ".join(f"s{grade}" for grade in grades.split())
    comparison = compare([task] * 3 + ["s0 i"], is_graded=True)
    assert msgspec.json.decode(msgspec.json.encode(comparison), type=Comparison) == comparison
    for group in comparison.groups:
        assert group.grade.low <= group.grade.value <= group.grade.high
    assert not re.search(r"\b(inf|nan)\b", text(comparison))


def test_pass_at_k_is_the_share_of_draws_with_a_solution():
    tasks = ["s u u u u", "u u u u u", "s s s s s", "s u s u s"]
    comparison = compare(tasks, repeated(5))
    (group,) = comparison.groups
    for k in range(1, 6):
        draws = [draw for task in tasks for draw in itertools.combinations(task.split(), k)]
        assert group.pass_at_k[k] == sum("s" in draw for draw in draws) / len(draws)
    assert group.share_always_solved == 0.25
    assert re.search(r"pass@5 +solved every time\n.* 75.0 % +25.0 %", text(comparison))
    assert csv_rows(comparison)[0]["pass_at_5"] == "0.75"
    assert comparison_svg(comparison)


def test_unscored_repetition_gives_pass_at_k_a_range():
    comparison = compare(["s s", "s u", "u i", "u u"], repeated(2))
    (group,) = comparison.groups
    assert (group.pass_at_k[2], group.possible_pass_at_k[2]) == (2 / 3, PossibleRange(0.5, 0.75))
    assert re.search(r"share +pass@2\n +37.5 to 50.0 % +50.0 to 75.0 %", text(comparison))


def test_batch_without_any_grade_has_no_range_of_grades():
    assert "mean grade" not in text(compare(["i", "i"], {}, is_graded=True))


def test_pass_at_k_of_many_repetitions():
    (group,) = compare([" ".join(["s"] * 3 + ["u"] * 1997)], repeated(2000)).groups
    assert group.pass_at_k[1000] == pytest.approx(
        1 - math.prod((1000 - n) / (2000 - n) for n in range(3))
    )
    assert group.pass_at_k[2000] == 1


def test_pass_at_k_needs_repetitions_of_one_variant():
    vary = repeated(2, m=["a", "b"], p=["x", "y"])
    tasks = ["s u u u s s u s"]
    assert [max(group.pass_at_k) for group in compare(tasks, vary).groups] == [2] * 4
    assert not any(group.pass_at_k for group in compare(tasks, vary, by=["m"]).groups)
    assert [bool(g.pass_at_k) for g in compare(["s s u"], {"m": list("aab")}).groups] == [
        True,
        False,
    ]


def test_new_columns_rename_no_compared_column():
    (row, _) = csv_rows(compare(["s7 s3"], {"grade": ["a", "b"]}, is_graded=True))
    assert (row["grade"], row["maxwell_grade"]) == ("a", "7.0")
