"""A pattern is refused before compiling it would take much memory."""

from functools import partial
from random import Random

import pytest
import regex

from maxwell.config.patterns import compile_capturing_pattern
from maxwell.errors import ConfigError
from maxwell.race.metric import compile_pattern

compile_grade_pattern = partial(compile_capturing_pattern, code="MX1006")


@pytest.mark.parametrize("compile_text", [compile_grade_pattern, compile_pattern])
@pytest.mark.parametrize(
    "text",
    [
        "((?:(?:a{1000}){1000}){1000})",
        "(a{4000000000})",
        "(?x)((?:a{1 000}) {1 000})",
        "(" + "(?:" * 40 + "ab" + ")+" * 40 + ")",
        "(?=(?:a{1000}?){1000}+)(b)",
        r"(?fi)([\x00-\U0010ffff]{9000})",
        "((?R))",
        "(a)" + "b" * 5_000,
    ],
)
def test_expanding_pattern_is_refused(compile_text, text, monkeypatch):
    monkeypatch.delattr(regex, "compile")
    with pytest.raises(ConfigError, match=r"expand to more|recursion|longer than"):
        compile_text(text, what="grade")


@pytest.mark.parametrize(
    "text", [r"(?i)\p{L}+: (\d{1,1000000})", r"(?:[0-9a-f]{64} ){16}(\S+)", r"(?r)x{e<=1}=(\d+)"]
)
def test_ordinary_pattern_is_compiled(text):
    assert compile_grade_pattern(text, what="grade").pattern == text


def test_any_text_gives_a_pattern_or_a_clear_error():
    rng = Random(1)
    parts = [*"()[]{}|*+?^$.a1,\\", "(?:", "(?x)", "(?V1)", "(?V0)", "(?a)", "(?u)", "{999}", "(a)"]
    for _ in range(2_000):
        try:
            compile_grade_pattern("".join(rng.choices(parts, k=rng.randint(1, 9))), what="grade")
        except ConfigError as error:
            assert error.code == "MX1006"  # noqa: PT017
