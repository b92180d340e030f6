"""Ranges, samplers and commands from a pipe."""

import math
import os
from collections import Counter
from contextlib import suppress
from pathlib import Path
from random import Random
from statistics import median

import pytest

from maxwell.errors import ConfigError
from maxwell.race.config import race_config
from maxwell.race.grid import parse_vary, read_commands
from maxwell.race.sampler import Observation, Sampler
from maxwell.race.search_space import Range

pytestmark = pytest.mark.slow


def configure(values, **options):
    vary = parse_vary([f"x={values}"])
    return race_config("echo {x}", "1 kJ", {"minimize": "(.)", "vary": vary, **options})


def search(values, trials, score=lambda _: 0.0, **options):
    sampler, seen = Sampler(configure(values, trials=trials, **options).search, ()), []
    for _ in range(trials):
        parameters = sampler.propose(seen)
        seen.append(Observation(parameters, score(parameters["x"])))
    return [parameters["x"] for parameters, _ in seen]


def test_log_range_covers_each_decade_evenly():
    values = search("loguniform(1e-5, 1e-1)", 2000)
    decades = Counter(math.floor(math.log10(float(value))) for value in values)
    assert decades == dict.fromkeys((-5, -4, -3, -2), pytest.approx(500, rel=0.15))


def test_seed_selects_the_sample():
    first, same, other = (search("uniform(0,1)", 5, seed=seed) for seed in (1, 1, 2))
    assert first == same != other


@pytest.mark.parametrize("sampler", ["random", "tpe"])
@pytest.mark.parametrize("values", ["int(1,12)", "logint(1,12)", "1,2,3,4,5,6,7,8,9,10,11,12"])
def test_small_space_is_covered_without_repeats(values, sampler):
    assert sorted(map(int, search(values, 12, float, sampler=sampler))) == list(range(1, 13))


def test_tpe_moves_towards_good_values_and_away_from_crashes():
    def loss(text):
        return math.inf if float(text) > 0.5 else abs(float(text) - 0.2)

    assert median(map(loss, search("uniform(0,1)", 50, loss, sampler="tpe")[30:])) < 0.15


def test_tpe_ignores_trials_from_another_space():
    sampler = Sampler(configure("int(1,9)", trials=2, sampler="tpe").search, ())
    seen = [Observation(p, 1.0) for p in ({"x": "50"}, {"x": "a"}, {"y": "1"})] * 200
    assert 1 <= int(sampler.propose(seen)["x"]) <= 9


@pytest.mark.parametrize(
    ("values", "options", "message"),
    [
        ("loguniform(1e-5,1e-1)", {}, "requires --trials"),
        ("loguniform(1e-5,1e-1),1e-5..1e-1", {}, "invalid range"),
        ("log_uniform(1,2)", {"trials": 1}, "invalid range"),
        ("1e-5..1e-1", {"trials": 1}, "invalid range"),
        ("uniform(1)", {"trials": 1}, "invalid range"),
        ("loguniform(0,1)", {"trials": 1}, "positive"),
        ("uniform(2,1)", {"trials": 1}, "less than"),
        ("uniform(0,nan)", {"trials": 1}, "within"),
        ("int(0.5,2)", {"trials": 1}, "integers"),
        ("a,b", {"trials": 3}, "2 combinations"),
        ("a,b", {"trials": 0}, "expected 1 to"),
        ("a,b", {"sampler": "tpe"}, "requires --trials"),
    ],
)
def test_mistakes_are_rejected(values, options, message):
    with pytest.raises(ConfigError, match=message):
        configure(values, **options)


def test_calls_remain_literal_values():
    trials = configure('"uniform(0,1)",relu(),int(3)').trials
    assert [trial.parameters["x"] for trial in trials] == ["uniform(0,1)", "relu()", "int(3)"]


def test_fuzzed_ranges_are_rejected_or_drawn_within_bounds():
    rng, accepted = Random(0), 0
    pieces = [
        "1",
        "9",
        "0",
        "-",
        ".",
        "e",
        "e-323",
        "e14",
        ".0000000001",
        "inf",
        " ",
        ",",
        ")",
        '"',
    ]
    for _ in range(20_000):
        low, high = ("".join(rng.choices(pieces, k=rng.randint(1, 3))) for _ in range(2))
        kind = rng.choice(["uniform", "loguniform", "int", "logint"])
        with suppress(ConfigError):
            if isinstance(axis := parse_vary([f"x={kind}({low},{high})"])["x"], Range):
                assert axis.low <= float(axis.draw(rng)) <= axis.high
                accepted += 1
    assert accepted > 100


def test_commands_come_from_a_pipe():
    reader, writer = os.pipe()
    with open(reader, "rb"):
        with open(writer, "wb") as pipe:
            pipe.write("a\r\nb\r\n".encode("utf-16"))
        assert read_commands(Path(f"/dev/fd/{reader}")) == ["a", "b"]


def test_endless_commands_are_refused():
    with pytest.raises(ConfigError, match="larger than 4 MiB"):
        read_commands(Path("/dev/zero"))
