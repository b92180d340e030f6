import codecs
import random
import subprocess

import pytest

from maxwell.errors import ConfigError
from maxwell.race.config import race_config
from maxwell.race.grid import parse_vary, read_commands


def config(command=("train", "{lr}"), budget="1 kJ", **options):
    return race_config(command, budget, {"minimize": "(.*)", "vary": {"lr": [1]}, **options})


def test_every_combination_is_a_trial():
    trials = config(
        ["train", "--lr={lr}", "{w}", "{index}", "{}", "${lr}", "{other}"],
        vary={"lr": [0.1, "{w}"], "w": [8, 9]},
    ).trials
    assert [trial.argv[1:4] for trial in trials] == [
        ("--lr=0.1", "8", "1"),
        ("--lr=0.1", "9", "2"),
        ("--lr={w}", "8", "3"),
        ("--lr={w}", "9", "4"),
    ]
    assert trials[0].argv[4:] == ("{}", "${lr}", "{other}")


def test_values_stay_text_in_shell_commands():
    value = "a b; echo $HOME 'x'"
    (trial,) = config("printf %s {lr}", vary={"lr": [value]}, judge="printf %s {lr}").trials
    assert subprocess.check_output(trial.argv, text=True) == value
    assert subprocess.check_output(["sh", "-c", trial.judge], text=True) == value


def test_large_grid_starts_in_a_reproducible_shuffled_order():
    first, second = ([t.number for t in config(vary={"lr": range(30)}).trials] for _ in range(2))
    assert first == second != sorted(first)
    assert sorted(first) == list(range(1, 31))


def test_dollar_shares_never_exceed_the_limit():
    assert config(vary={"lr": range(3)}, spend_max="1 USD").trial_spend_max_microusd == 333_333


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"maximize": "(.*)"}, "exactly one of"),
        ({"minimize": None}, "exactly one of"),
        ({"command": None, "vary": {}}, "command is empty"),
        ({"commands": ["true"]}, "mutually exclusive"),
        ({"vary": {"rate": [1]}}, "{rate} is not used"),
        ({"vary": {"lr": []}}, "no values"),
        ({"vary": {"a b": [1]}}, "invalid name"),
        ({"command": "{a}{b}{c}", "vary": dict.fromkeys("abc", range(999))}, "limit is 10,000"),
        ({"budget": "50"}, "--budget"),
        ({"budget": "1 mJ"}, "minimum"),
        ({"target": float("nan")}, "--target"),
        ({"parallel": 0}, "--parallel"),
        ({"resident": 100_000}, "--resident"),
        ({"warm_up": "0 J"}, "--warm-up"),
        ({"judge_timeout": "1 s"}, "requires --judge"),
        ({"judge": "true", "job": {"carry": True}}, "--judge cannot be used with --carry"),
        ({"job": {"funds": "1 J"}}, "funds"),
        ({"minimise": "(.*)"}, "minimise"),
    ],
)
def test_invalid_options_are_rejected(options, message):
    with pytest.raises(ConfigError) as raised:
        config(**options)
    assert message in raised.value.message


@pytest.mark.parametrize("texts", [["lr"], ["lr="], ["lr=1,,2"], ['lr="1'], ["lr=1", "lr=2"]])
def test_malformed_vary_is_rejected(texts):
    with pytest.raises(ConfigError, match="--vary"):
        parse_vary(texts)


@pytest.mark.parametrize(
    "values",
    ["[0.1, 0.2, 0.5]", "(1,5)", "{1,5}", "[1,5)", "uniform[1,5]", "uniform(1,5", '["a","b"]',
     "0,[f(1),2]"],
)  # fmt: skip
def test_a_list_in_brackets_is_rejected(values):
    with pytest.raises(ConfigError, match="inside brackets") as raised:
        parse_vary([f"lr={values}"])
    assert raised.value.code == "MX1070"


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ("a[0],a[1]", ["a[0]", "a[1]"]),
        ('"[8,8]","[4,4]"', ["[8,8]", "[4,4]"]),
        ('"(",")"', ["(", ")"]),
        ("1),[,f(x)", ["1)", "[", "f(x)"]),
    ],
)
def test_brackets_within_a_value_are_kept(values, expected):
    assert parse_vary([f"x={values}"]) == {"x": expected}


def test_random_vary_is_parsed_or_rejected():
    rng, accepted = random.Random(30), 0
    for _ in range(3_000):
        try:
            (values,) = parse_vary(["".join(rng.choices('aa==,"\n\0 é[]', k=8))]).values()
        except ConfigError:
            continue
        accepted += 1
        assert all(values)
    assert accepted


@pytest.mark.parametrize(
    "encode",
    [
        str.encode,
        lambda text: codecs.BOM_UTF8 + text.replace("\n", "\r\n").encode(),
        lambda text: text.encode("utf-16"),
        lambda text: text.replace("\n", "  \n").rstrip().encode(),
    ],
    ids=["clean", "windows", "utf-16", "trailing spaces"],
)
def test_command_file_encodings(tmp_path, encode):
    file = tmp_path / "commands.txt"
    file.write_bytes(encode("# seeds\nsolve é 1\n\n  solve \\\n2 | tail\n"))
    assert read_commands(file) == ["solve é 1", "solve 2 | tail"]


def test_empty_command_file_is_rejected(tmp_path):
    (tmp_path / "none").write_text("# nothing\n")
    with pytest.raises(ConfigError, match="no commands"):
        read_commands(tmp_path / "none")
