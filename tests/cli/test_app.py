"""Tests subcommand dispatch, errors, exit codes and start-up imports."""

from __future__ import annotations

import json
import os
import shlex
import subprocess
import sys
from pathlib import Path

import click
import pytest

from maxwell.cli.app import SUBCOMMAND_GROUPS, SUBCOMMANDS, LazyGroup, program
from maxwell.error_catalog import EXPLANATIONS
from maxwell.version import __version__
from support.cli.command_tree import walk_commands
from support.cli.invocation import Maxwell, subprocess_maxwell
from support.guests import REPOSITORY

HEAVY = ("click", "rich", "matplotlib", "numpy", "msgspec", "maxwell._native")


def test_version(maxwell: Maxwell) -> None:
    for flag in ("--version", "-V"):
        assert maxwell(flag) == (0, f"maxwell {__version__}\n", "")
    assert maxwell("--debug", "--version").out == f"maxwell {__version__}\n"


def test_version_imports_few_modules(tmp_path: Path) -> None:
    """Counts imported modules (bare Python has 25), since timings vary by host."""
    result = subprocess_maxwell("--version", cwd=tmp_path, env={"PYTHONPROFILEIMPORTTIME": "1"})
    imported = {line.split("|")[-1].strip() for line in result.stderr.splitlines()}
    assert imported.isdisjoint(HEAVY)
    assert len(imported) < 80


def test_help_imports_no_subcommand(tmp_path: Path) -> None:
    result = subprocess_maxwell("help", "--all", cwd=tmp_path, env={"PYTHONPROFILEIMPORTTIME": "1"})
    assert all(name in result.stdout for name in SUBCOMMANDS)
    assert "maxwell.cli.commands.run" not in result.stderr
    assert "rich" not in {line.split("|")[-1].strip() for line in result.stderr.splitlines()}


@pytest.mark.parametrize("words", [["--help"], ["help", "--all"]])
def test_help_groups_subcommands_by_task(maxwell: Maxwell, words) -> None:
    assert [name for group in SUBCOMMAND_GROUPS.values() for name in group] == list(SUBCOMMANDS)
    sections = [" ".join(text.split()) for text in maxwell(*words).out.split("\n\n")]
    for heading, group in SUBCOMMAND_GROUPS.items():
        rows = " ".join(f"{name} {summary}" for name, summary in group.items())
        assert f"{heading}: {rows}" in sections
    assert "maxwell SUBCOMMAND -h" in sections[-1]


def test_every_option_has_help() -> None:
    undocumented = [
        f"{path} {option.opts[0]}"
        for path, command in walk_commands("maxwell", program)
        for option in command.params
        if isinstance(option, click.Option) and not (option.help or "").partition("[default")[0]
    ]
    assert undocumented == []


@pytest.mark.parametrize("name", ["run", "submit", "up", "grant", "prove", "verify"])
def test_help_has_examples_that_parse(maxwell: Maxwell, name: str) -> None:
    examples = maxwell(name, "--help").out.partition("Examples:\n")[2].partition("\n\n")[0]
    assert f"maxwell {name} " in examples
    for line in examples.splitlines():
        command, words = program, shlex.split(line.partition("maxwell ")[2])
        while isinstance(command, click.Group):
            command = command.get_command(click.Context(command), words.pop(0))
        command.make_context(name, words)


@pytest.mark.parametrize("name", SUBCOMMANDS)
def test_every_subcommand_has_help_and_common_options(maxwell: Maxwell, name: str) -> None:
    result = maxwell(name, "--help")
    assert result.code == 0
    assert result.err == ""
    for option in ("--debug", "--no-progress", "--quiet", "--verbose"):
        assert option in result.out
    # A raw docstring would print click's no-rewrap marker literally.
    assert "\\b" not in result.out


@pytest.mark.parametrize("name", SUBCOMMANDS)
def test_every_listed_subcommand_loads(name: str) -> None:
    assert isinstance(program, LazyGroup)
    command = program.get_command(click.Context(program), name)
    assert command is not None
    assert command.help is not None


@pytest.mark.parametrize(
    ("arguments", "error", "hint"),
    [
        (("rnu",), "unknown subcommand 'rnu'", "did you mean `maxwell run`?"),
        (("fleet.toml",), "unknown subcommand 'fleet.toml'", "maxwell run fleet.toml"),
        (("zzz",), "unknown subcommand 'zzz'", "available subcommands: " + ", ".join(SUBCOMMANDS)),
        (("stop",), "unknown subcommand 'stop'", "`maxwell kill NAME`"),
        (("ls",), "unknown subcommand 'ls'", "ls runs"),
        (("run",), "missing argument 'FLEET.toml|MODULE.wasm|", "`maxwell run --help` for usage"),
        (("--nope",), "no such option '--nope'", "`maxwell --help` for usage"),
        (("run", "x.wasm", "--budget", "1J", "--power", "1W"), "--budget and --power", "--help"),
        (("run", "x.wasm", "--cells", "0"), "invalid value for '--cells'", "--help"),
        (("completion", "tcsh"), "invalid value", "--help"),
        (("run", "sh", "x"), "missing `--` before the command sh", "maxwell run [OPTIONS] -- sh x"),
        (
            ("submit", "--wait", "sh", "-c", "a b"),
            "missing `--` before the command sh",
            "submit [OPTIONS] -- sh -c",
        ),
        (
            ("run", "--cells", "1", "/bin/sh"),
            "missing `--` before the command /bin/sh",
            "run [OPTIONS] -- /bin/sh",
        ),
        (("run", "x.wasm", "--nope"), "no such option '--nope'", "`maxwell run --help` for usage"),
        (("run", "--limit", "5", "--", "true"), "no such option '--limit'", "--tasks-max N"),
        (("run", "--models", "a,b", "--", "true"), "no such option '--models'", "--vary model="),
        (("resume", "--judge-only", "key"), "no such option '--judge-only'", "start a new batch"),
        (("logs", "a", "--transcript"), "no such option '--transcript'", "maxwell calls JOB"),
    ],
)
def test_usage_error_exits_2(
    maxwell: Maxwell, arguments: tuple[str, ...], error: str, hint: str
) -> None:
    result = maxwell(*arguments)
    assert result.code == 2
    assert result.out == ""
    lines = result.err.splitlines()
    assert lines[0].startswith(f"error: {error}")
    assert lines[1] == ""
    assert lines[2].startswith("hint: ")
    assert hint in lines[2]
    assert lines[0].endswith(" [MX1019]")


@pytest.mark.parametrize(
    "arguments",
    [("run", "--budget", "5", "--", "true"), ("run", "--budget", "5", "samples:spin.wasm"),
     ("up", "--budget", "5")],
)  # fmt: skip
def test_option_error_does_not_name_a_config_table(
    maxwell: Maxwell, arguments: tuple[str, ...]
) -> None:
    assert maxwell(*arguments).err.startswith("error: command line: budget: '5' has no unit ")


def test_group_without_subcommand_prints_usage(maxwell: Maxwell) -> None:
    result = maxwell("account")
    assert (result.code, result.out) == (2, "")
    assert result.err.startswith("Usage: maxwell account ")
    assert result.err.endswith(" with its power cap.\n")


def test_help_subcommand_matches_help_flag(maxwell: Maxwell) -> None:
    assert maxwell("help") == maxwell("--help")
    assert maxwell("help", "run") == maxwell("run", "--help")
    assert maxwell("help", "rnu").code == 2


def test_the_defaults_are_in_the_help(maxwell: Maxwell) -> None:
    text = " ".join(maxwell("run", "--help").out.split())
    assert "[default: the fleet file's setting, else" in text
    assert "else 10kJ of CPU time for a command or VM" in text
    assert "[default: runs/NAME-N; none for a module]" in text
    assert "A run that it holds" in text


def test_unexpected_exception_reports_bug_and_exits_125(
    maxwell: Maxwell, monkeypatch: pytest.MonkeyPatch
) -> None:
    def broken(code: str) -> str:
        raise ZeroDivisionError(code)

    monkeypatch.setattr("maxwell.cli.commands.explain_error.explain", broken)
    result = maxwell("explain", "MX1000")
    assert result.code == 125
    assert result.err.startswith("error: BUG: ZeroDivisionError: MX1000 [MX1900]\n")
    assert "Traceback" not in result.err
    debugged = maxwell("--debug", "explain", "MX1000")
    assert "Traceback" in debugged.err
    assert debugged.code == 125


def test_interrupt_exits_130(maxwell: Maxwell, monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupted(code: str) -> str:
        raise KeyboardInterrupt

    monkeypatch.setattr("maxwell.cli.commands.explain_error.explain", interrupted)
    assert maxwell("explain", "MX1000").code == 130


def test_python_m_propagates_exit_code(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "maxwell", "explain", "MX0000"]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, check=False)
    assert result.returncode == 2


def test_broken_pipe_prints_no_traceback(tmp_path: Path) -> None:
    code = "import sys; from maxwell.cli import main; sys.exit(main())"
    shell = f"set -o pipefail; '{sys.executable}' -c '{code}' explain --json | head -c 1 >/dev/null"
    environment = {**os.environ, "PYTHONPATH": str(REPOSITORY / "python")}
    result = subprocess.run(
        ["bash", "-c", shell],
        cwd=tmp_path,
        env=environment,
        capture_output=True,
        text=True,
        check=False,
    )
    assert "Traceback" not in result.stderr
    assert "Exception ignored" not in result.stderr


def test_explain(maxwell: Maxwell) -> None:
    result = maxwell("explain", "mx1202")
    assert result.code == 0
    assert result.out.startswith("MX1202  ")
    assert " ".join(EXPLANATIONS["MX1202"].split()) in " ".join(result.out.split())
    listed = maxwell("explain")
    assert all(code in listed.out for code in EXPLANATIONS)
    assert json.loads(maxwell("explain", "--json").out) == EXPLANATIONS
    unknown = maxwell("explain", "MX9999")
    assert unknown.code == 2
    assert "[MX1001]" in unknown.err


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
def test_completion(maxwell: Maxwell, shell: str) -> None:
    result = maxwell("completion", shell)
    assert result.code == 0
    assert "_MAXWELL_COMPLETE" in result.out


def test_completion_of_process_names(tmp_path: Path, run_dir: Path) -> None:
    result = subprocess_maxwell(
        cwd=tmp_path,
        env={
            "_MAXWELL_COMPLETE": "bash_complete",
            "COMP_WORDS": f"maxwell why --run {run_dir} le",
            "COMP_CWORD": "4",
        },
    )
    assert result.stdout == "plain,leech\n"


def test_colour_only_on_request(maxwell: Maxwell, monkeypatch: pytest.MonkeyPatch) -> None:
    assert "\x1b[" not in maxwell("rnu").err
    monkeypatch.setenv("FORCE_COLOR", "1")
    assert "\x1b[" in maxwell("rnu").err
    monkeypatch.setenv("NO_COLOR", "1")
    assert "\x1b[31m" not in maxwell("rnu").err
