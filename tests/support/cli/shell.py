"""Extracts commands from the manual and runs them verbatim in a shell."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from support.guests import REPOSITORY

DOCS = REPOSITORY / "docs"
C_PAGE = "guides/wasm-guests.md"
ACCEPTED_RUN_CODES = {0, 120, 124}
"""Exit codes accepted from `maxwell run`: success, bankruptcy and deadline."""
README = REPOSITORY / "README.md"
README_SETUP = ["make run", "make test"]
"""The README's commands that install Maxwell. The others are its example."""
TUTORIAL = "getting-started.md"
MOCK = (sys.executable, str(REPOSITORY / "examples/agents/scripted_provider.py"))
"""Runs the words that follow against the examples' mock of OpenAI."""
MARK = "\x1e"


def blocks(page: str | Path, language: str) -> list[str]:
    """Returns the code blocks of a page in one language."""
    text = (DOCS / page).read_text(encoding="utf-8")
    return re.findall(rf"^```{language}\n(.*?)^```", text, re.MULTILINE | re.DOTALL)


def saved_files(page: str | Path) -> dict[str, str]:
    """Returns the text of each file that a page asks the reader to save."""
    text = (DOCS / page).read_text(encoding="utf-8")
    return dict(re.findall(r"[Ss]ave this as\s`(.+?)`.*\n\n```\w+\n((?s:.*?))```", text))


C_PAGE_FILES = {"agent.c": blocks(C_PAGE, "c")[0], "fleet.toml": blocks(C_PAGE, "toml")[0]}
"""Files that the C how-to asks the reader to create before its first command."""


class ShellStep(NamedTuple):
    """A command from the manual and its result."""

    command: str
    expected_output: str
    """The output that the page shows for the command."""
    code: int = 0
    output: str = ""

    @property
    def failed(self) -> bool:
        """Whether the command's result differs from the documented one."""
        if self.command.startswith("echo "):
            return self.output != self.expected_output
        if "error: " in self.expected_output or self.expected_code:
            return self.code != 1
        return self.code not in (ACCEPTED_RUN_CODES if "maxwell run " in self.command else {0})

    @property
    def expected_code(self) -> int:
        """The exit code of a batch's command that has run to its end."""
        return 1 if "unsolved: " in self.expected_output else 0

    @property
    def missing_lines(self) -> list[str]:
        """The lines that the page shows and the command did not print, measurements aside."""
        output = _mask_measurements(self.output)
        shown = [line for line in self.expected_output.splitlines() if line != "…"]
        return [line for line in shown if _mask_measurements(line) not in output]


def _mask_measurements(text: str) -> str:
    """Masks times, energies and dollars, and undoes padding and line wrapping."""
    return re.sub(r"[\d.]+ ([µmk]?[sJ]|USD)\b", "#", " ".join(text.split()))


def parse_steps(page: str | Path) -> list[ShellStep]:
    """Returns the commands of a page's console blocks, without their comments."""
    steps: list[ShellStep] = []
    for block in blocks(page, "console"):
        for part in re.split(r"^\$ ", block, flags=re.MULTILINE)[1:]:
            line, _, shown = part.replace("\\\n", "").partition("\n")
            steps.append(ShellStep(line.partition(" #")[0].strip(), shown))
    return steps


def commands(page: str | Path) -> list[str]:
    """Returns the commands of a page, without their comments."""
    return [step.command for step in parse_steps(page)]


def user_environment(binaries: Path, home: Path | None = None) -> dict[str, str]:
    """Returns an environment without Make's variables, optionally with a fresh home."""
    # pytest imports readline, which exports COLUMNS to its workers.
    excluded_prefixes = ("MAXWELL_", "MAKE", "PYTHON", "CARGO", "COLUMNS")
    variables = {
        name: value for name, value in os.environ.items() if not name.startswith(excluded_prefixes)
    }
    variables["PATH"] = f"{binaries}:{variables['PATH']}"
    # Do not connect to a real daemon on this host.
    variables["MAXWELL_NODE"] = os.environ["MAXWELL_NODE"]
    if home is not None:
        # Share only the C library cache between tests; it takes a minute to compile.
        caches = Path(variables.get("XDG_CACHE_HOME") or Path.home() / ".cache")
        variables = {name: value for name, value in variables.items() if name[:4] != "XDG_"}
        variables |= {"HOME": str(home), "ZIG_GLOBAL_CACHE_DIR": str(caches / "zig")}
    return variables


def run_page(
    page: str | Path,
    directory: Path,
    environment: Mapping[str, str],
    without: Collection[str] = (),
    wrapper: Sequence[str] = (),
) -> list[ShellStep]:
    """Runs a page's commands in order in one shell and returns their results."""
    steps = [step for step in parse_steps(page) if step.command not in without]
    lines = [
        f"{step.command}\ncode=$?; printf '{MARK}%d{MARK}' $code; (exit $code)" for step in steps
    ]
    result = subprocess.run(
        [*wrapper, "bash", "-c", "\n".join(lines)],
        cwd=directory,
        env=dict(environment),
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=1_500,
        check=False,
    )
    outputs = result.stdout.split(MARK)
    assert len(outputs) == 2 * len(steps) + 1, result.stdout[-2_000:]
    return [
        step._replace(output=output, code=int(code))
        for step, output, code in zip(steps, outputs[::2], outputs[1::2], strict=False)
    ]


def check_readme_example(directory: Path, environment: Mapping[str, str]) -> None:
    """Runs the README's example beside `examples`, and compares its output with the page."""
    for name, text in saved_files(README).items():
        (directory / name).write_text(text, encoding="utf-8")
    steps = run_page(README, directory, environment, README_SETUP)
    assert steps
    for step in steps:
        assert step.code == step.expected_code, (step.command, step.output)
        assert step.missing_lines == [], (step.command, step.output)
    assert (directory / "runs/sums-1/solved.svg").is_file()
    assert (directory / "sums.html").is_file()
