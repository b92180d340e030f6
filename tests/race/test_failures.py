"""Names the likely cause of failed trials."""

from types import SimpleNamespace

import pytest

from maxwell.race.state import failure_summary


@pytest.mark.parametrize(
    ("error", "blames_sharing"),
    [
        ("ValueError: could not convert string to float: '1x'", False),
        ("sleep: invalid time interval ‘1x’", False),
        ("OSError: no device 1x", True),
        ("OSError: '1x' is locked", True),
    ],
)
def test_an_error_that_quotes_a_parameter_is_not_blamed_on_sharing(error, blames_sharing):
    results = [
        SimpleNamespace(name=name, state=state, value=value, parameters={"x": x})
        for name, state, value, x in (
            ("a", "finished", 1.0, "1"),
            ("b", "failed", None, "1x"),
            ("c", "failed", None, "1x"),
        )
    ]
    trials = dict.fromkeys("abc", SimpleNamespace(error_line=error, started_beside_others=True))
    summary = failure_summary(results, trials)
    assert error in summary
    assert ("--exclusive" in summary) == blames_sharing
