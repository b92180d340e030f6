"""A user's project directory, in which the README's agent command is run."""

import os
import re
import shlex
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

from support.guests import REPOSITORY
from support.program import HANG_S, report_of

PROGRAMS = REPOSITORY / "tests/frameworks/programs"
NO_TELEMETRY = {
    "AWS_EC2_METADATA_DISABLED": "true",
    "CLAUDE_CODE_DISABLE_NONESSENTIAL_TRAFFIC": "1",
    "CREWAI_DISABLE_TELEMETRY": "true",
    "CREWAI_TRACING_ENABLED": "false",
    "DO_NOT_TRACK": "1",
    "HARBOR_TELEMETRY": "0",
    "HF_HUB_OFFLINE": "1",
    "LANGSMITH_TRACING": "false",
    "LITELLM_LOCAL_ANTHROPIC_BETA_HEADERS": "True",
    "LITELLM_LOCAL_MODEL_COST_MAP": "True",
    "OPENAI_AGENTS_DISABLE_TRACING": "1",
    "OTEL_SDK_DISABLED": "true",
}


def readme_arguments():
    """Returns the arguments of `maxwell run` in the README's agent command."""
    readme = (REPOSITORY / "README.md").read_text()
    command = re.search(r"maxwell run ([^`\n]*--spend-max[^`\n]* -- python agent\.py)", readme)
    assert command, "README.md has no agent command"
    return shlex.split(command[1])


@dataclass(frozen=True)
class Run:
    code: int
    stdout: str
    stderr: str
    directory: Path

    def billed(self, field):
        """Sums a field of the report's model bills."""
        (process,) = report_of(self.directory)["processes"]
        return sum(int(model[field]) for model in process.get("models", ()))


class Project:
    """Has its own home directory, and inherits none of the developer's keys or settings."""

    def __init__(self, venv, home):
        self.home = home
        self.directory = home / "project"
        self.directory.mkdir()
        self.environ = {
            "HOME": str(home),
            "PATH": f"{venv / 'bin'}:{os.environ['PATH']}",
            "MAXWELL_CACHE_DIR": os.environ["MAXWELL_CACHE_DIR"],
            "MAXWELL_CORE_POWER": os.environ["MAXWELL_CORE_POWER"],
            **NO_TELEMETRY,
        }

    def execute(self, *argv, environ=None, stdin="", timeout_s=HANG_S):
        return subprocess.run(
            argv,
            cwd=self.directory,
            env=self.environ | (environ or {}),
            input=stdin,
            capture_output=True,
            text=True,
            timeout=timeout_s,
            check=False,
        )

    def run_agent(self, name, environ, *options, prelude=""):
        """Runs the README's command and audits the run. `--out` is added to get exact figures."""
        source = (PROGRAMS / f"{name}_agent.py").read_text()
        (self.directory / "agent.py").write_text(f"{prelude}\n{source}")
        maxwell, out = (sys.executable, "-m", "maxwell"), self.home / "run"
        arguments = ("--out", out, *options, *readme_arguments())
        done = self.execute(*maxwell, "run", *arguments, environ=environ)
        audit = self.execute(*maxwell, "audit", out)
        assert audit.returncode == 0, done.stderr + audit.stdout + audit.stderr
        return Run(done.returncode, done.stdout, done.stderr, out)
