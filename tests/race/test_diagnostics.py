"""The warnings and errors about a mistaken pattern or setup."""

import sys
from types import SimpleNamespace

import pytest

from maxwell import run_race
from maxwell.errors import ConfigError, MaxwellError
from maxwell.race.diagnostics import race_warnings
from maxwell.race.metric import MetricReader, compile_pattern
from maxwell.race.progress import Progress
from maxwell.race.sampler import check_installed


def warnings_of(pattern, output, *, has_finished=False):
    """Returns the warnings about a trial that has exited, but whose values are not recorded."""
    config = SimpleNamespace(pattern=compile_pattern(pattern, what="--minimize"))
    trial = SimpleNamespace(
        name="trial-1",
        spec=SimpleNamespace(judge=None),
        reader=MetricReader(config.pattern, 1),
        progress=Progress(),
        judge_problem="",
        has_succeeded=True,
    )
    trial.progress.has_finished = has_finished
    trial.reader.feed(1, output.encode())
    return dict(race_warnings(config, [trial]))


@pytest.mark.parametrize(
    "output", ["", "loss=1", "loss=1\n", "loading\n" * 5000 + "loss=1\n"], ids=len
)
def test_output_in_transit_is_not_a_mismatch(output):
    assert warnings_of(r"loss=(\S+)", output) == {}


@pytest.mark.parametrize(
    ("pattern", "kind"),
    [(r"acc=(\S+)", "no match"), ("loss=(x)?", "unreadable"), ("(loss)", "unreadable")],
)
def test_mistake_gets_one_warning(pattern, kind):
    assert list(warnings_of(pattern, "loss=1\n", has_finished=True)) == [kind]


def test_partly_captured_number_is_no_mistake():
    assert warnings_of(r"(\d+)", "loss=9.5e-05\n") == {}


def test_broken_sampler_dependency_is_reported_before_the_race(tmp_path, monkeypatch):
    for name in ("scipy", "torch"):
        (tmp_path / f"{name}.py").write_text("raise OSError('libmkl.so is missing')")
        monkeypatch.delitem(sys.modules, name, raising=False)
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(ConfigError, match=r"libmkl\.so is missing"):
        check_installed("gp")


def test_traceback_does_not_blame_the_event_loop(tmp_path):
    with pytest.raises(MaxwellError) as raised:
        run_race(commands=["true"], budget="100 J", minimize="(.)", node=tmp_path)
    error = raised.value
    while error is not None:
        assert "event loop" not in str(error)
        error = error.__context__
