"""An agent counts as started where a command begins, and not where its name is only a word."""

import shlex

import pytest

from maxwell.gateway.engine.bypass.agent_settings import PREFERRED_SETTINGS
from maxwell.gateway.engine.bypass.unlimitable_commands import read_code


def started(directory, argv):
    return " ".join(filter(read_code(directory, argv).starts, PREFERRED_SETTINGS))


@pytest.mark.parametrize(
    ("line", "agent"),
    [
        ("/usr/bin/env A=1 timeout -k 3 60 bin/aider hi", "aider"),
        ("npx -y opencode-ai@latest run", "opencode"),
        ("npx @qwen-code/qwen-code", "qwen"),
        ("uvx --python 3.12 --from aider-chat aider", "aider"),
        ("uv run --quiet --extra qwen aider", "aider"),
        ("uv run bash -lc 'cd a && qwen'", "qwen"),
        ("uv run --extra qwen main", ""),
        ("uv run --project ../aider main", ""),
        ("main 'Edit it (aider style)'", ""),
        ("main 'Try it; then qwen will do'", ""),
        ("bash run.sh qwen", ""),
        ("""sh -c 'main "$0"' qwen""", ""),
    ],
)
def test_command_line(tmp_path, line, agent):
    assert started(tmp_path, shlex.split(line)) == agent


@pytest.mark.parametrize(
    ("script", "agent"),
    [
        ("A='b c' \\\n  aider hi", "aider"),
        ("(aider hi)", "aider"),
        ("answer=$(echo hi | qwen)", "qwen"),
        ('echo "$(codex exec hi)"', "codex"),
        ("for a in b; do qwen -p $a; done", "qwen"),
        ("case $1 in\n  qwen) aider hi;;\nesac", "aider"),
        ("case $1 in a | qwen) main;; b|aider) main;; esac", ""),
        ("main \\\n  --model codex \\\n  qwen", ""),
        ("options=(\n  --model codex\n)", ""),
        ("models=(qwen codex )", ""),
        ("MODEL=openrouter/qwen\nNOTE='use aider here'", ""),
        ('echo "Edit it (aider style)"', ""),
        ("# Not yet; aider comes later.", ""),
    ],
)
def test_shell_code(tmp_path, script, agent):
    (tmp_path / "run.sh").write_text(script)
    assert started(tmp_path, ["./run.sh"]) == started(tmp_path, ["sh", "-c", script]) == agent
