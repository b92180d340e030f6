"""The grade is the last finite number that the pattern captures, however the output arrives."""

from itertools import pairwise
from random import Random

import pytest

from maxwell.engine.core.grade_reader import LINE_BYTES_MAX, GradeReader
from maxwell.market import printed_numbers

PATTERN = r"grade: (\S+)"


def read(*chunks, pattern=PATTERN):
    reader = GradeReader(pattern)
    for chunk in chunks:
        reader.add(chunk)
    return reader.finish(), reader.warnings()


@pytest.mark.parametrize(
    ("output", "grade"),
    [
        ("", None),
        ("no number\n", None),
        ("grade: 3\ngrade: 7.5\nbye\n", 7.5),
        ("grade: 3 and then grade: 10", 10),
        ("grade: 3 grade: nan\ngrade: inf\ngrade: 1e999\ngrade: N/A\n", 3),
        ("grade: −2,\r\n", -2),
        ("grade: 5e-05\n", 0.00005),
        ("grade: \x1b[32m9\x1b[0m\n", 9),
        ("grade: 1\rgrade: 2\r", 2),
        ("grade: 0\n", 0),
        ("grade: 3/10\n", None),
    ],
)
def test_last_finite_match_counts_wherever_the_output_is_split(output, grade):
    data = output.encode()
    for cut in range(len(data) + 1):
        assert read(data[:cut], data[cut:]) == (grade, [])


def test_grade_is_found_in_a_long_line_and_before_long_output():
    reply = b'{"reason": "' + b"word " * 100_000 + b'Rating: [[8]]"}\n'
    assert read(reply, b"line\n" * 1_000, pattern=r"\[\[(\d+)\]\]") == (8, [])


def test_line_beyond_the_limit_is_reported():
    grade, (warning,) = read(b"grade: 1\n", b"x" * LINE_BYTES_MAX, b" grade: 2\n")
    assert (grade, "over 1 MiB" in warning) == (1, True)


@pytest.mark.parametrize(
    ("pattern", "line", "grade"),
    [
        (r"loss=(\d+)", "loss=0.25", 0.25),
        (r"loss=(\d)", "loss=25", 25),
        (r"loss=([\d.]+)", "loss=9.5e-05", 9.5e-05),
        (r"loss.*(\d+\.\d+)", "loss=12.5", 12.5),
        (r"(\d+)%", "accuracy 91.5%", 91.5),
        (r"(\d+)", "loss 1e-05", 1e-05),
        (r"(\d+)$", "loss=.5", 0.5),
        (r"(\d+)/10", "7.5/10", 7.5),
        (r"reward\D+([\d.]+)", "reward: -3.5", -3.5),
        (r"reward\D+(\d+)", "reward: −3.5", -3.5),
        (r"(\d+)", "-3", -3),
        (r"version (\d+)", "version 1.2.3", None),
    ],
)
def test_partly_captured_number_is_read_whole(pattern, line, grade):
    assert read(line.encode(), pattern=pattern) == (grade, [])


@pytest.mark.parametrize(
    ("pattern", "line"),
    [
        (r"loss=(\d+)", "loss=3. Done"),
        (r"(\d+) passed", "...3 passed"),
        (r"(\d+)/10", "3/10"),
        (r"level.(\d+)", "level-3"),
        (r"loss=-(\S+)", "loss=-3"),
        (r"top1(.*)", "top1 3"),
        (r"(\d+)ep", "3epochs"),
    ],
)
def test_text_around_a_whole_number_is_not_read(pattern, line):
    assert read(line.encode(), pattern=pattern) == (3, [])


def test_pattern_that_backtracks_gives_no_grade(monkeypatch):
    monkeypatch.setattr(printed_numbers, "SEARCH_TIMEOUT_S", 0.05)
    grade, (warning,) = read(b"a1\n", b"a" * 100 + b"!1\n", b"a2\n", pattern=r"^(?:a|aa)+(\d)")
    assert (grade, "nested repetition" in warning) == (None, True)


@pytest.mark.parametrize("seed", range(20))
def test_grade_survives_any_bytes_around_it(seed):
    rng = Random(seed)
    grade = rng.uniform(-10, 10)
    data = rng.randbytes(2_000) + f"grade: {grade} ".encode() + rng.randbytes(2_000)
    cuts = [0, *sorted(rng.sample(range(len(data)), 200)), len(data)]
    assert read(*(data[start:end] for start, end in pairwise(cuts))) == (grade, [])
