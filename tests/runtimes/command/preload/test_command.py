"""Python commands are recognized, and simple shell commands are expanded as `sh` expands them."""

import random
import subprocess
import sys

import pytest

from maxwell.runtimes.command.preload.command import python_command
from maxwell.runtimes.command.preload.simple_shell import simple_command

VARIABLES = {"A": "one", "B": "two words", "C": "", "D": "*", "E": "'\"\\$A\n"}
PIECES = [
    *(
        "x",
        "é",
        "=",
        "-",
        "A=",
        " ",
        " ",
        " ",
        "\t",
        "'",
        '"',
        '"',
        "\\",
        "\\\n",
        "\n",
        "$",
        "{",
        "}",
    ),
    *(
        "$A",
        "$B",
        "${C}",
        "$D",
        "$E",
        '"$E"',
        '"$B"',
        "''",
        "$Z",
        "$1",
        "*",
        "~",
        "#",
        ";",
        "|",
        "`",
    ),
]


def test_random_scripts_have_the_shells_words(tmp_path):
    (tmp_path / "file").touch()
    generator = random.Random(0)
    scripts, expected = [], []
    for _ in range(40_000):
        script = "printf '%s\\0' first " + "".join(
            generator.choices(PIECES, k=generator.randrange(7))
        )
        if (command := simple_command(script, VARIABLES)) is not None:
            scripts.append(script)
            expected += command.argv[2:]
    assert len(set(scripts)) > 1_000
    output = subprocess.check_output(
        ["/bin/sh"], input="\n\n".join(scripts).encode(), env=VARIABLES, cwd=tmp_path
    )
    assert output.decode().split("\0")[:-1] == expected


def test_assignments_see_each_other_but_arguments_do_not():
    command = simple_command('A=new X="$A" exec run $A Y=1', VARIABLES)
    assert command == (["run", "one", "Y=1"], {"A": "new", "X": "new"}, {"X"})


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("a.py -m x", ((), "script", "a.py", ("-m", "x"))),
        ("-um a -u", (("-u",), "module", "a", ("-u",))),
        ("-Wignore -X utf8 -cpass", (("-W", "ignore", "-X", "utf8"), "code", "pass", ())),
    ],
)
def test_options_are_separated(line, expected):
    assert python_command([sys.executable, *line.split()], {}, "/")[1:5] == expected


@pytest.mark.parametrize("line", ["", "-", "-m", "-i a.py", "--version", "-X importtime a.py"])
def test_other_uses_of_python_are_refused(line):
    assert isinstance(python_command([sys.executable, *line.split()], {}, "/"), str)


def test_python_without_the_gil_is_recognized(tmp_path):
    (tmp_path / "python3.14t").symlink_to(sys.executable)
    assert python_command(["python3.14t", "a.py"], {"PATH": str(tmp_path)}, "/").target == "a.py"


def test_random_options_are_read_or_refused():
    generator = random.Random(0)
    for _ in range(2_000):
        words = ["".join(generator.choices("--umcWX\n", k=generator.randrange(4))) for _ in "abc"]
        command = python_command([sys.executable, *words], {}, "/")
        assert isinstance(command, str) or any(word.endswith(command.target) for word in words)


@pytest.mark.parametrize(
    ("head", "is_python"),
    [
        (f"#!{sys.executable} -u\n", True),
        (f"#!/bin/sh\n'''exec' '{sys.executable}' \"$0\" \"$@\"\n' '''\n", True),
        ("#!/bin/sh\npython a.py\n", False),
        ("#!/usr/bin/env\n", False),
        ("#!/missing\0/python\n", False),
        ("", False),
    ],
)
def test_console_scripts(tmp_path, head, is_python):
    (tmp_path / "tool").write_text(head)
    (tmp_path / "tool").chmod(0o755)
    command = python_command(["tool"], {"PATH": str(tmp_path)}, "/")
    assert getattr(command, "interpreter", None) == (sys.executable if is_python else None)


def test_wrapper_is_named(tmp_path):
    (tmp_path / "python").write_text("#!/bin/sh\n")
    (tmp_path / "python").chmod(0o755)
    assert "is a wrapper" in python_command(["./python", "a.py"], {}, str(tmp_path))
