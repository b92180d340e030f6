"""Tests `-h` and `--help` of every command and group."""

from __future__ import annotations

import re
import shlex

import click
import pytest
from click.shell_completion import ShellComplete

from maxwell.cli.app import program
from maxwell.cli.options.help_layout import Command
from maxwell.cli.options.short_pages import SHORT_PAGES
from support.cli.command_tree import walk_commands
from support.cli.invocation import Maxwell

COMMANDS = dict(walk_commands("maxwell", program))
BATCH_FLAGS = {"--judge", "--judge-only", "--total-spend-max", "--vary", "--escalate"}


@pytest.fixture
def output(maxwell: Maxwell, monkeypatch: pytest.MonkeyPatch):
    """Returns a function that gives the output of a command line at 80 columns."""
    monkeypatch.setenv("COLUMNS", "80")
    # Click caches this at a command's first use, which in other tests lacks the program's `-h`.
    for command in COMMANDS.values():
        monkeypatch.setattr(command, "_help_option", None)

    def run(line: str) -> str:
        result = maxwell(*line.split()[1:])
        assert (result.code, result.err) == (0, "")
        return result.out

    return run


def listed_flags(page: str) -> set[str]:
    """Returns the flags in the first column of a page's sections."""
    sections = "\n".join(text for text in page.split("\n\n") if not text.startswith(" "))
    terms = re.findall(r"^  (-[\w-]+(?:, -[\w-]+)*)", sections, re.MULTILINE)
    return {flag for term in terms for flag in term.split(", ")}


def parse(line: str) -> click.Context:
    """Parses a command line without running it."""
    command, words = program, shlex.split(line, comments=True)[1:]
    root = click.Context(program, **program.context_settings)
    while isinstance(command, click.Group):
        command = command.get_command(root, words.pop(0))
    return command.make_context(command.name, words, root)


@pytest.mark.parametrize("path", COMMANDS)
def test_short_help_fits_one_screen_and_points_to_the_rest(output, path: str) -> None:
    short, full = output(f"{path} -h"), output(f"{path} --help")
    lines = short.splitlines()
    assert len(lines) <= 40
    assert [line for line in lines if len(line) > 80] == []
    assert "...\n" not in short.partition("\nCommands:")[2], "click cut a summary short"
    assert (f"`{path} --help`" in lines[-1]) == (short != full)
    options = [p for p in COMMANDS[path].params if isinstance(p, click.Option)]
    assert {p.opts[0] for p in options if p.required} <= listed_flags(short) <= listed_flags(full)


@pytest.mark.parametrize("path", COMMANDS)
def test_full_help_lists_everything_without_release_history(output, path: str) -> None:
    full = output(f"{path} --help")
    options = [p for p in COMMANDS[path].params if isinstance(p, click.Option) and not p.hidden]
    assert {"-h", "--help", *(p.opts[0] for p in options)} <= listed_flags(full)
    for other, command in COMMANDS.items():
        parent, _, name = other.rpartition(" ")
        if parent == path and not command.hidden:
            assert f"\n  {name}  " in full
    history = r"(before|since|until|release|version)\s+\d+\.\d|formerly|previously|deprecated"
    assert not re.search(history, full, re.IGNORECASE)


def test_every_short_page_belongs_to_a_command() -> None:
    assert SHORT_PAGES.keys() == {path for path, c in COMMANDS.items() if isinstance(c, Command)}


@pytest.mark.parametrize("path", [path for path, page in SHORT_PAGES.items() if page.examples])
def test_short_examples_parse(path: str) -> None:
    for line in "\n".join(SHORT_PAGES[path].examples).replace("\\\n", "").splitlines():
        assert parse(line).args == []


def test_no_arguments_show_the_short_help(output) -> None:
    page = output("maxwell")
    assert page == output("maxwell -h")
    assert {"agents", "dollars", "joules"} <= set(re.findall(r"\w+", page))


@pytest.mark.parametrize("options", ["-h", "-qh", "--tasks absent.csv -h", "--sandboxes -h"])
def test_short_help_of_run_covers_a_judged_batch(output, options: str) -> None:
    page = output(f"maxwell run {options}")
    assert listed_flags(page) >= BATCH_FLAGS
    assert len(page.splitlines()) <= 40


def test_short_help_of_resume_covers_a_new_judge(output) -> None:
    assert re.search(r"maxwell resume --run \S+ --judge ", output("maxwell resume -h"))


def test_full_help_of_a_batch_omits_the_options_that_it_rejects(output) -> None:
    accepted = listed_flags(output("maxwell run --tasks absent.csv --help"))
    assert accepted > BATCH_FLAGS
    assert listed_flags(output("maxwell run --help")) - accepted > {"--budget", "--wasm"}


def test_listed_option_that_needs_tasks_says_so(maxwell: Maxwell) -> None:
    run = COMMANDS["maxwell run"]
    listed = run.listed_options(click.Context(run))
    options = {option.opts[0]: option for heading, option in listed if "with --tasks" in heading}
    del options["--tasks"]
    assert options.keys() > BATCH_FLAGS
    for flag, option in options.items():
        value = getattr(option.type, "choices", ["1%" if flag == "--solved-min" else "1"])[0]
        words = [flag] if option.is_flag else [flag, value]
        # `test` is also a program, which must not be taken for a command that lacks its `--`.
        result = maxwell("run", "--name", "test", *words, "--", "true")
        assert result.code == 2
        assert f"{flag} requires --tasks" in result.err
        assert "hint: add `--tasks FILE`" in result.err


@pytest.mark.parametrize(
    "start", ["run", "run --tasks absent.csv", "submit", "race --budget 1J", "exec job"]
)
def test_help_flags_after_dashes_belong_to_the_command(start: str) -> None:
    values = parse(f"maxwell {start} -- du -h --help").params
    words = values.get("args") or values.get("argv") or values["words"]
    assert words[-2:] == ("-h", "--help")


def test_completion_offers_both_flags_and_prints_no_help(capsys) -> None:
    completion = ShellComplete(program, {}, "maxwell", "_MAXWELL_COMPLETE")

    def offered(line: str) -> set[str]:
        return {item.value for item in completion.get_completions(line.split(), "-")}

    assert offered("") >= {"-h", "--help"}
    assert offered("run --tasks absent.csv") >= {"-h", "--help", *BATCH_FLAGS}
    assert "--tasks" in offered("run -h")
    assert capsys.readouterr().out == ""
