"""Tests how a commands file is split into trials, and compares the result with `sh`."""

import random
import subprocess
from contextlib import suppress

import pytest

from maxwell.errors import ConfigError
from maxwell.race.grid import read_commands


@pytest.fixture(params=[("utf-8", "\n"), ("utf-8-sig", "\r\n")], ids=["unix", "windows"])
def read(request, tmp_path):
    encoding, newline = request.param

    def read(text):
        (tmp_path / "commands.txt").write_text(text, encoding=encoding, newline=newline)
        return read_commands(tmp_path / "commands.txt")

    return read


@pytest.mark.parametrize(
    ("text", "commands"),
    [
        ("# two\na \\\n#   --warm\nb\n", ["a", "b"]),
        ("a\\\n# --warm \\\n# --fast\nb", ["a", "b"]),
        ("LR=1 \\\n# WD=2 \\\nsh -c 'a'\nb", ["LR=1 sh -c 'a'", "b"]),
        ("python t.py \\\n# --old \\\ndata.csv", ["python t.py data.csv"]),
        ("a \\\n  # seed=2 \\\n  seed=3", ["a   seed=3"]),
        ("a \\\n  # why\n  # seed=2 \\ \n  seed=3", ["a   seed=3"]),
        ("a \\\n# --warm \\\n\na", ["a", "a"]),
        ("a \\\n# --warm\n\n  b", ["a", "b"]),
        ("  a \\\n# --warm\n  b", ["a", "b"]),
        ("a # --warm \\\nb", ["a # --warm \\", "b"]),
        ("a;#it's \\\nb", ["a;#it's \\", "b"]),
        ("# C:\\\na\n\ufeff# b\n  c", ["a", "c"]),
        ("a \\\\\nb", ["a \\\\", "b"]),
        ("a \\\n# --old \\\n  # why\n--new \\\n# note\n| b\nc", ["a --new | b", "c"]),
        ('a "x \\\n# y"\nb', ['a "x # y"', "b"]),
        ("a 'x; \\\ny' $# x#y \\\nz", ["a 'x; y' $# x#y z"]),
        ("a it's\nb it's \\", ["a it's", "b it's"]),
    ],
)
def test_comments_and_continuations(read, text, commands):
    assert read(text) == commands


@pytest.mark.parametrize(
    "text",
    [
        "a \\\n# --old\n  value",
        "a 1 \\\n# --old \\\na 2",
        "X='1 2' a \\\n# --old \\\nX=3 a",
        "LR=1 \\\n# note\nsh -c a",
        "a && \\\n# note\nb",
        "a \\\n# note\n2>err",
        "a \\\n# note\n> out",
        "a \\\n  --old # note \\\n  --new",
        "a \\\n  --old \\ # note\n--new",
    ],
)
def test_ambiguous_line_after_a_comment_is_rejected(read, text):
    with pytest.raises(ConfigError, match=r"commands\.txt:2: a comment .* line 3") as caught:
        read(text)
    assert caught.value.code == "MX1070"


def test_comments_that_both_end_and_continue_a_command_are_rejected(read):
    with pytest.raises(ConfigError, match=r"commands\.txt:3: a comment .* line 4"):
        read("a \\\n# --warm\n# X=1 \\\nb")


WORDS = (
    "x", "x#y", "\\#", "\\\\", "\\'", "'a #b'", "'\\'", "'\"'", '"it\'s #"', '"\\" #"', "$#",
    '"a \\\n# b"', "$(echo a)#b", '"$(echo " #")"', "${unset:-a #b}", '"${unset:-\'}"',
    "`echo '#'`", "$((1+(2)))#", "\\\n''", "x\\\ny", "a\\ #b",
)  # fmt: skip
ENDINGS = (
    "", " # note", " # it's \\", ";#\\", ' # "', "\n# \\", "\n\n", " \\\n", " \\\n# --old",
    " \\\n  # --old \\\n", " \\\n# a \\\n# b",
)  # fmt: skip


def shell(script):
    return subprocess.run(["sh", "-c", script], capture_output=True, check=True, text=True).stdout


def test_agrees_with_sh(read):
    generator = random.Random(1)
    text = "".join(
        f"printf '[%s]' trial {' '.join(generator.choices(WORDS, k=generator.randint(0, 4)))}"
        f"{generator.choice(ENDINGS)}\n"
        for _ in range(600)
    )
    commands = read(text)
    assert len(commands) == 600
    assert shell("\n".join(commands)) == shell(text)


def test_any_text_gives_single_lines_or_a_config_error(read):
    generator = random.Random(2)
    pieces = ["$(", "${", "\\\n", *"a-#'\"`(){}\\ \t\n\n\x0c\ufeff"]
    for _ in range(300):
        with suppress(ConfigError):
            commands = read("".join(generator.choices(pieces, k=12)))
            assert all(command and "\n" not in command for command in commands)
