"""Recovery recognises a trial's job by its command, which a status may have shortened."""

import shlex
from types import SimpleNamespace

import pytest

from maxwell.config import ProcessConfig
from maxwell.engine.job_status import command_line
from maxwell.race.recovery import _ran


@pytest.mark.parametrize("argument", ["x", "…", "x" * 600, "it's " * 100, "é" * 400])
@pytest.mark.parametrize("uses_shell", [False, True])
@pytest.mark.parametrize("program", ["train", "other"])
def test_only_the_trials_command_is_recognised(argument, uses_shell, program):
    argv = ("sh", "-c", shlex.join([program, argument])) if uses_shell else (program, argument)
    config = ProcessConfig(name="trial", account="a", funds_uj=1, command=argv)
    what, quoted = command_line(config, 512)
    trial = SimpleNamespace(state="running", command=shlex.join(["train", argument]))
    job, attempt = SimpleNamespace(what=what, quoted=quoted), SimpleNamespace(trial=trial)
    assert _ran(job, attempt) == (program == "train")
