"""Every interface gets its job options, their rules and their permissions from one table."""

import inspect
import json
import os
import re
from pathlib import Path
from typing import get_args

import click
import pytest

import maxwell
from maxwell.cli.app import program
from maxwell.client import requests
from maxwell.client.submission import Shell, Terms, build_submission, submission
from maxwell.config import ProcessConfig, parse_fleet
from maxwell.config.job_options import (
    JOB_OPTIONS,
    ON_BROKE,
    OPTIONS_BY_KEY,
    RESTARTS,
    options_of,
)
from maxwell.config.job_rules import conflicts
from maxwell.config.schema import OnBroke, Restart
from maxwell.config.single_command import single_command
from maxwell.errors import ConfigError
from maxwell.records.api.node_address import Address

CLIENT_SIDE = {"env_files"}
"""The command line reads these files itself, and passes their variables in `env`."""


def keys_with(is_selected):
    return {option.key for option in JOB_OPTIONS if is_selected(option)}


def subcommand(*words):
    command = program
    for word in words:
        command = command.get_command(click.Context(command), word)
    return command


def test_rows_name_existing_keys_and_fields():
    assert len(OPTIONS_BY_KEY) == len(JOB_OPTIONS)
    for option in JOB_OPTIONS:
        others = {option.implies, option.excludes, (option.requires or ("",))[0]}
        assert others - {""} <= OPTIONS_BY_KEY.keys(), option.key
        if option.read:
            assert (option.field or option.key) in ProcessConfig.__struct_fields__
    assert (get_args(Restart), get_args(OnBroke)) == (RESTARTS, ON_BROKE)


def test_public_types_have_every_flag():
    def terms(name):
        return {option.term for option in options_of(name)} - CLIENT_SIDE

    assert terms("submit") | terms("race") <= Terms.__optional_keys__
    assert terms("run") <= inspect.signature(maxwell.run).parameters.keys()


def test_manual_lists_every_key():
    text = (Path(__file__).parents[2] / "docs/reference/fleet-file.md").read_text()
    section = text.split("## `[[process]]`")[1].split("\n#")[0]
    assert set(re.findall(r"(?m)^\| `(\w+)` \|", section)) == OPTIONS_BY_KEY.keys()


def test_grant_holders_cannot_refer_to_the_host():
    assert keys_with(lambda option: not option.is_grantable) >= {
        "dirs", "folder", "env_file", "env_only", "umask", "tty", "model_servers", "models",
        "requests", "rewards", "gpus",
    }  # fmt: skip


def test_released_row_schemas_gain_no_keys():
    """A new option needs a higher schema, or nodes of the previous release would take its jobs."""
    assert keys_with(lambda option: option.schema <= 9) == {
        "name", "module", "args", "command", "energy_max", "spend_max", "conversation_spend_max",
        "on_spend_max", "on_loop", "deadline", "memory_max", "disk_max", "cores", "gpus", "env",
        "env_file", "env_only", "folder", "stdin", "umask", "tty", "confine", "vm", "image",
        "emulate", "user", "exclude", "dirs", "allow_hosts", "publish", "requests", "models",
        "model_servers", "fallback_price", "model_wait_max", "rewards", "account", "funds",
        "top_up", "on_broke", "pause_reserve", "urgency", "bid_ppm", "horizon", "start_after",
        "count", "parallel", "total_spend_max", "escalate", "failures_max", "judge", "judge_folder",
        "restart", "retries", "soft_limit", "discount", "judge_only", "judge_only_files",
        "preload", "grade", "transcripts",
    }  # fmt: skip


@pytest.mark.parametrize(
    "keys",
    [
        {"energy_max": "7 J", "spend_max": "0.07 USD", "memory_max": "64 MiB"},
        {"confine": True, "dirs": ["/usr:/mounted:ro"], "allow_hosts": ["example.org"]},
        {"image": "other", "emulate": True, "allow_hosts": ["example.org"]},
        {"vm": True, "disk_max": "1 GiB", "user": "app:100", "exclude": ["*.log", "!a.log"]},
        {"confine": True, "publish": [8000, "0:80"]},
        {"model_servers": ["localhost:8080"]},
        {"model_wait_max": "90 s"},
        {"discount": "flex,cache"},
        {"discount": ["cache"]},
    ],
    ids=json.dumps,
)
def test_run_submit_and_fleet_file_agree(keys, tmp_path):
    def parsed(process):
        return parse_fleet({"process": [{"name": "true", **process}]}, tmp_path).processes[0]

    configs = [
        parsed({"command": ["true"], **keys}),
        parsed(submission(["true"], {**keys, "env": {}}).process),
        single_command(["true"], process=keys, node={})[0].processes[0],
    ]
    fields = {option.field or option.key for option in options_of("run")}
    fields = fields & set(ProcessConfig.__struct_fields__) | {"memory_max_bytes"}
    first, *others = ({field: getattr(config, field) for field in fields} for config in configs)
    assert others == [first, first]
    assert configs[0] != parsed({"command": ["true"]})


@pytest.mark.parametrize(
    ("syntax", "text"),
    [
        ("file", "requires confine = true or vm = true"),
        ("flag", "requires --confine or --vm"),
        ("python", "requires confine=True or vm=True"),
    ],
)
def test_prerequisites_use_the_callers_syntax(syntax, text):
    process = {"allow_hosts": ["example.org"]}
    assert [c.text for c in conflicts(process, is_command=True, syntax=syntax)] == [text]
    for key, value in (("confine", True), ("vm", True), ("image", "other"), ("emulate", True)):
        assert not list(conflicts({**process, key: value}, is_command=True, syntax=syntax))


def test_standalone_command_is_not_limited_like_a_fleet_file():
    argv = ["ls", os.fsdecode(b"caf\xe9"), "x" * 100_000, *map(str, range(10_000))]
    fleet, cores = single_command(argv, process={"name": "my job", "memory_max": "0 B"}, node={})
    (spec,) = fleet.processes
    assert (spec.command, spec.name, cores) == (tuple(argv), "my job", None)
    assert spec.memory_max_bytes > 1 << 60
    fleet, cores = single_command(["ls"], process={"memory_max": "8 KiB", "cores": 1}, node={})
    assert (fleet.processes[0].memory_max_bytes, cores) == (8192, 1)


@pytest.mark.parametrize(
    ("value", "seconds"), [(None, 3_600), (0, 0), ("0", 0), ("0s", 0), ("2 min", 120)]
)
def test_model_wait_max_may_be_zero(value, seconds, tmp_path):
    process = submission(["true"], {"name": "a", "model_wait_max": value, "env": {}}).process
    (config,) = parse_fleet({"process": [process]}, tmp_path).processes
    assert config.model_wait_max_ns == seconds * 10**9


@pytest.mark.parametrize("value", ["5", 5, "-1s", False])
def test_invalid_model_wait_max_names_its_flag(value):
    with pytest.raises(ConfigError, match=r"^--model-wait-max: "):
        single_command(["true"], process={"model_wait_max": value}, node={})


def test_model_power_is_positive_and_leaves_the_budget_alone():
    node = single_command(["true"], process={}, node={"model_power": "100 kW"})[0].node
    assert (node.model_power_mw, node.power_mw, node.budget_uj) == (10**8, None, 10**10)
    with pytest.raises(ConfigError, match=r"model.power: must be above zero"):
        single_command(["true"], process={}, node={"model_power": "0 W"})


def test_invalid_value_names_its_flag():
    with pytest.raises(ConfigError, match=r"^--energy-max: must be above zero"):
        single_command(["true"], process={"energy_max": "0 J"}, node={})


@pytest.mark.parametrize("address", [Address(socket="/node.sock"), Address(port=7654)], ids=str)
def test_submit_sends_a_sandboxs_provider_keys_only_through_a_socket(address, monkeypatch):
    """A loopback port can be a tunnel to another machine."""
    monkeypatch.setenv("OPENAI_API_KEY", "secret")
    terms = {"confine": True, "energy_max": "1 J"}
    work = build_submission(["true"], terms, address, print, Shell((), (), print))
    assert ("OPENAI_API_KEY" in work.process.get("env", {})) == bool(address.socket)


def test_request_says_whether_parallel_is_the_default():
    default, explicit = (
        json.loads(requests.submit(submission(["true"], {"count": 3, **terms})).body)
        for terms in ({}, {"parallel": 3})
    )
    assert (default["has_default_parallel"], default["process"]["parallel"]) == (True, 3)
    assert "has_default_parallel" not in explicit


def test_false_switches_are_omitted():
    assert submission("x.wasm", {"tty": 0, "top_up": 0}).process == {"module": "x.wasm", "args": []}


def test_invalid_image_does_not_send_the_environment():
    assert "env" not in submission(["true"], {"image": ""}).process


@pytest.mark.parametrize(
    ("word", "key", "keyword"),
    [
        ("timeout", "deadline", "deadline"),
        ("workdir", "folder", "cwd"),
        ("on_exhausted", "on_broke", "on_broke"),
        ("energy_mx", "energy_max", "energy_max"),
    ],
)
def test_unknown_option_is_rejected_with_its_real_name(word, key, keyword, tmp_path):
    with pytest.raises(ConfigError) as in_file:
        parse_fleet({"process": [{"name": "a", "command": ["true"], word: "1"}]}, tmp_path)
    with pytest.raises(ConfigError) as in_python:
        submission(["true"], {word: "1"})
    assert (in_file.value.code, in_file.value.hint) == ("MX1001", f"did you mean {key!r}?")
    assert (in_python.value.code, in_python.value.hint) == ("MX1001", f"did you mean {keyword!r}?")
