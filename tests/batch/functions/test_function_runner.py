"""The values that functions return, and what a job makes of them."""

import dataclasses
import decimal
import enum
import re

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from maxwell.batch.functions.runner import answer_of, answer_text, verdict_of

JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False) | st.text(),
    lambda items: st.lists(items, max_size=3) | st.dictionaries(st.text(), items, max_size=3),
    max_leaves=5,
)


@dataclasses.dataclass
class Point:
    x: int


class Verdict(enum.Enum):
    WRONG = 1


class Colour(enum.StrEnum):
    RED = "red"


@settings(derandomize=True, max_examples=100, deadline=None, database=None)
@given(JSON)
def test_judge_gets_the_value_that_the_function_returned(value):
    answer = answer_of(answer_text(value), is_from_function=True)
    assert (answer, type(answer)) == (value, type(value))


@pytest.mark.parametrize(
    ("value", "text"),
    [
        (None, ""),
        ("", "\n"),
        ("42", "42\n"),
        ("a\0b\n", "a\0b\n\n"),
        (42, "42"),
        (np.int64(42), "42"),
        (np.array([0.5]), "[0.5]"),
        (b"a\xff", "a\\xff\n"),
        (Colour.RED, "red\n"),
        ({"é": {2, 1}}, '{"é": [1, 2]}'),
        (Point(1), '{"x": 1}'),
        (decimal.Decimal("1.10"), '"1.10"'),
        ({(1, 2): 3}, "{(1, 2): 3}\n"),
    ],
)
def test_answer_text(value, text):
    assert answer_text(value) == text


@pytest.mark.parametrize(
    ("result", "verdict"),
    [
        *(
            (value, (True, None))
            for value in (True, np.True_, 1, np.int64(1), 1.0, re.match("", ""))
        ),
        *((value, (False, None)) for value in (False, np.False_, 0, None, "", [], np.array([0]))),
        ((True, 3), (True, 3.0)),
        ([np.False_, np.float32(0.5)], (False, 0.5)),
        ((None, None), (False, None)),
        ([None, 0.5], (False, 0.5)),
        ([0, 0.5], (False, 0.5)),
    ],
)
def test_verdict(result, verdict):
    assert verdict_of(result) == verdict


@pytest.mark.parametrize(
    "result",
    [
        *("no", 0.1, np.float32(0.1), {"correct": False}, Point(0), iter([False]), (False,)),
        *(2, -1, np.int64(7), 10.0, [False] * 3, ["a", "b"], {False}, object(), Verdict.WRONG),
        *([True, False], (True, np.False_), (7, 0.5), float("nan")),
        *((False, 0, ""), (True, "0.5"), (0.5, True), (True, float("nan")), np.array([1, 0])),
    ],
)
def test_result_that_only_seems_true_is_an_error(result):
    with pytest.raises((TypeError, ValueError)):
        verdict_of(result)
