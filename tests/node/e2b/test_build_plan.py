"""The plan of a build has a bounded size, and no wait that serves nothing."""

import pytest

from maxwell.node.e2b.build_plan import Definition, Settings, Step
from maxwell.node.e2b.errors import E2bError
from maxwell.runtimes.vm.images.image_file import TemplateInfo

LONG = Step("ENV", ["A", "a" * 3_000])


@pytest.mark.parametrize(
    "steps",
    [
        [LONG, Step("WORKDIR", ["$A"]), Step("WORKDIR", ["$A"])],
        [LONG, Step("USER", ["$A$A"])],
        [LONG, Step("COPY", ["a", "$A$A"], files_hash="1")],
        [Step("ARG", [word for i in range(1_001) for word in (f"A{i}", "")])],
    ],
)
def test_settings_that_every_later_step_repeats_are_limited(steps):
    settings = Settings({})
    for step in steps[:-1]:
        settings.apply(step)
    with pytest.raises(E2bError, match="more than"):
        settings.apply(steps[-1])


@pytest.mark.parametrize(
    ("start", "ready", "is_kept"),
    [
        ("sleep infinity", "sleep 20", False),
        ("tail -f /dev/null", "sleep 20", False),
        ("/bin/bash", "sleep 20", False),
        ("python3", "sleep 20", False),
        ("python3 -m http.server", "sleep 20", True),
        ("sleep 5; serve", "sleep 20", True),
        ("sleep infinity", "sleep 1; touch ready", True),
    ],
)
def test_fixed_wait_is_dropped_only_for_a_start_command_that_does_nothing(start, ready, is_kept):
    base = TemplateInfo(name="base", start_command="old", ready_command="old")
    commands = Definition(start_cmd=start, ready_cmd=ready).start_and_ready(base)
    assert commands == ((start, ready) if is_kept else ("", ""))
