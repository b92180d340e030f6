"""A value reaches a shell script unchanged, as real shells show, or is refused."""

import os
import random
import shutil
import subprocess
import sys

import pytest

from maxwell.config.shell_quoting import check_judge_values, filled_command, with_variables
from maxwell.config.shell_syntax import places
from maxwell.config.tasks import TaskTemplate
from maxwell.errors import ConfigError

PIECES = [*"'\"`\\ *;\n#()é", "$(echo x)", "$15", "{v}", "\nEOF\n"]
SHELLS = [shell for shell in ("sh", "bash", "zsh") if shutil.which(shell)]
ENV = {"PATH": os.environ["PATH"]}


def output(words, value, column="v"):
    tasks = TaskTemplate([column])
    command = filled_command(tasks, words, [value])
    return subprocess.check_output(command, env=tasks.environment(ENV, [value])).decode()


def values(count):
    rng = random.Random(1)
    return ["".join(rng.choices(PIECES, k=rng.randrange(8))) for _ in range(count)]


@pytest.mark.parametrize("shell", SHELLS)
@pytest.mark.parametrize(
    ("script", "expected"),
    [
        ("printf %s. {v}", "@."),
        ("""# it's\nprintf '%s|' "it's {v}" '"{v}' \\'{v}""", "it's @|\"@|'@|"),
        ("""printf %s "$(printf %s. '{v}')" "`printf %s. {v}`" """, "@.@."),
        ("""printf %s. "$(case a in a) printf %s. {v};; esac)" "{v}" """, "@..@."),
        ("""printf %s. "${UNSET:-{v}}" $((1 << (2))) '{v}'""", "@.4.@."),
        ("""cat <<EOF\nit's "{v}"\nEOF\nprintf %s. {v}""", 'it\'s "@"\n@.'),
        ("""cat <<-A; cat <<'B'\n\t{v}.\n\tA\n"\nB\nprintf %s. '{v}'""", '@.\n"\n@.'),
        ("""printf %s. "a$'{v}'" x#{v};#'\nprintf %s. {v}""", "a$'@'.x#@.@."),
    ],
)
def test_script_of_a_command_or_a_judge_gets_a_value_as_text(shell, script, expected):
    for value in values(8):
        assert output([shell, "-c", script], value) == expected.replace("@", value)
        env = ENV | {"MAXWELL_TASK_V": value}
        judged = subprocess.check_output([shell, "-c", with_variables(script, env)], env=env)
        assert judged.decode() == expected.replace("@", value)


@pytest.mark.parametrize(
    "shell",
    [
        "/bin/sh -ec",
        "sh -c --",
        "sh -c -e",
        "bash --noprofile -lc",
        "bash -euo pipefail -c",
        "env A=b sh -c",
        "env -i /bin/sh -c",
        "timeout 600 nice sh -c",
    ],
)
@pytest.mark.parametrize("column", ["v", "问题", "what's up"])
def test_shell_is_found_behind_options_and_wrappers(shell, column):
    words = [*shell.split(), f'printf %s. "{{{column}}}" "$0"', f"{{{column}}}"]
    value = "".join(PIECES)
    assert output(words, value, column) == f"{value}.{value}."


@pytest.mark.parametrize(
    ("words", "harmless", "special"),
    [
        ([sys.executable, "-Sc", 'print("{v}")'], "What's 2+2?", 'a" + "b'),
        ([sys.executable, "-Sc", "print('{v}')"], "a b", "a\\tb"),
        ([sys.executable, "-Sc", "# it's\nprint({v})"], "-1.5", "len([])"),
        (["sh", "-c", f"""{sys.executable} -Sc 'print("{{v}}")'"""], "a b", 'a"b'),
        (["sh", "-c", f"{sys.executable} -S - <<EOF\nprint('{{v}}')\nEOF"], "a b", "it's"),
        (["sh", "-c", "cat <<EOF | sh\necho {v}\nEOF"], "a", "a; date"),
        (["sh", "-c", "true && sh -c 'echo {v}'"], "a/b", "$15"),
        (["sh", "-c", "cat <<'EOF'\n{v}\nEOF"], "it's $15", "a\nEOF"),
        (["sh", "-c", "cat <<'EOF'\n{v}\nEOF"], "EOF?", "EOF"),
        (["sh", "-c", "echo $(({v} + 0))"], "7", "a[$(date)]"),
        (["bash", "-c", "echo $'{v}'"], "a b", "a\\tb"),
    ],
)
def test_value_that_cannot_be_quoted_is_refused_unless_it_is_harmless(words, harmless, special):
    assert output(words, harmless) == f"{harmless}\n"
    with pytest.raises(ConfigError, match="would not stay text"):
        output(words, special)


def test_value_runs_as_a_script_only_through_eval():
    with pytest.raises(ConfigError, match="would run the value") as refusal:
        output(["sh", "-c", "{v}"], "echo a b")
    assert refusal.value.hint.endswith("sh -c 'eval {v}'")
    assert output(["sh", "-c", "eval {v}"], "echo a b") == "a b\n"


def test_judge_may_run_tests_as_code_but_not_a_key():
    row = {"Test": "assert f('a')\n", "answer": "it's"}
    for judge in ('python3 -c "$(cat)\n{test}"', "bash -c {test}", "python3 check.py -c {answer}"):
        check_judge_values(judge, row)
    for judge in ("""python3 -c "assert input() == '{answer}'" """, "bash -c 'grep {answer}'"):
        with pytest.raises(ConfigError, match="would not stay text"):
            check_judge_values(judge, row)


def test_any_script_can_be_scanned():
    rng = random.Random(1)
    pieces = [*PIECES, "<<", "<<-'E'", "$((", "))", "$'", "case x in ", "esac", "sh -c ", "|", "{"]
    for _ in range(2_000):
        script = "".join(rng.choices(pieces, k=rng.randrange(20)))
        assert all(script[one.start : one.end] == f"{{{one.name}}}" for one in places(script))
