"""`preload` applies only to batches of commands outside VMs, whose jobs name their variables."""

import pytest

from maxwell.config import ProcessConfig, parse_fleet
from maxwell.config.tasks import TaskTemplate
from maxwell.errors import ConfigError

BATCH = {"command": ["true"], "count": 2, "parallel": 2}


@pytest.mark.parametrize(
    ("keys", "text"),
    [
        ({"command": ["true"]}, "requires count"),
        ({"module": "x.wasm", "count": 2}, "applies only to commands"),
        (BATCH, "requires a batch on a node"),
        (BATCH | {"vm": True}, "cannot be used with vm"),
        (BATCH | {"image": "alpine"}, "cannot be used with image"),
    ],
)
def test_conflicts_are_named(keys, text, tmp_path):
    def parsed(preload):
        return parse_fleet({"process": [{"name": "a", "preload": preload, **keys}]}, tmp_path)

    with pytest.raises(ConfigError, match=f"preload: {text}"):
        parsed(preload=True)
    if "command" in keys:
        assert not parsed(preload=False).processes[0].preload


@pytest.mark.parametrize(
    ("template", "names"),
    [
        (TaskTemplate(["id"]), ("A", "B")),
        (TaskTemplate(["id"], variables=["B", "FIXED"]), ("B",)),
        (TaskTemplate(["id"], provided={"attempt": "1"}), ("A", "B", "TRY")),
        (TaskTemplate(["id"], folder="{id}"), ("A", "B", "PWD")),
    ],
)
def test_job_names_the_variables_that_its_task_has_filled(template, names):
    env = {"A": "{id}", "B": "x{id}", "TRY": "{attempt}", "FIXED": "${id}", "MAXWELL_X": "{id}"}
    config = ProcessConfig(name="a", account="a", env=tuple(env.items()), preload=True)
    assert template.apply(config, ["q1"]).task_variables == names
