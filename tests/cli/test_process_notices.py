"""`submit --wait` prints live warnings, and those about a fleet file, once."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from maxwell.batch.runs.live_warnings import LiveWarnings
from maxwell.cli.ui.console import print_warning
from maxwell.cli.ui.process_notices import announce, print_bill
from maxwell.node.http.validation import _ignored_keys


def test_bill_omits_a_warning_that_a_task_gave_live(capsys):
    live = LiveWarnings(print_warning)
    live.report("eval-3", "possible loop")
    batch: Any = SimpleNamespace(name="eval", warnings=("possible loop",), fleet_warnings=())
    quiet: Any = SimpleNamespace(quiet=True)
    print_bill(quiet, batch, quiet, (), live.printed)
    assert capsys.readouterr().err.count("possible loop") == 1


@pytest.mark.parametrize("is_announced", [True, False])
def test_fleet_file_warning_is_printed_once_without_a_process_name(capsys, is_announced):
    warnings = _ignored_keys({"node": {"budget": "5 J"}})
    job: Any = SimpleNamespace(
        name="job", batch=None, models=(), warnings=warnings, fleet_warnings=warnings
    )
    node: Any = SimpleNamespace(ask=lambda _: job)
    work: Any = SimpleNamespace(process=None)
    settings: Any = SimpleNamespace(quiet=True)
    announced = announce(node, work, ["job"], settings) if is_announced else {}
    job.warnings = (*warnings, "output was lost")
    print_bill(node, job, settings, announced.get("job", ()))
    errors = " ".join(capsys.readouterr().err.split())
    assert errors.count("settings are ignored") == 1
    assert errors.startswith("warning: the fleet file's")
    assert errors.endswith("warning: job: output was lost")
