"""The lists of jobs mark those that are in a loop."""

from types import SimpleNamespace

import pytest
from rich.console import Console

from maxwell.batch.views.summary import process_lines
from maxwell.cli.ui.top_view import TopView
from maxwell.records.api.models import Sample
from maxwell.records.energy_cost_pair import NOTHING
from maxwell.records.model_bill import Loop
from support.node.fake_engine import FakeEngine, process

LOOP = Loop(tools=("search",), steps=9, cost=NOTHING, is_runaway=False)


def top_lines(processes, width):
    view, console = TopView(), Console(width=width)
    node = FakeEngine.node(SimpleNamespace(processes={}))
    view.update(Sample(node=node, processes=processes))
    with console.capture() as screen:
        console.print(view.draw(width=width, height=24, footer=""))
    return screen.get().splitlines()


@pytest.mark.parametrize("lines_of", [top_lines, process_lines])
@pytest.mark.parametrize("width", [60, 160])
def test_only_a_job_in_a_loop_is_marked(lines_of, width):
    others = [process("busy", 1), process("recovered", 2, warnings=("possible loop: earlier",))]
    lines = lines_of([*others, process("stuck", 3, loop=LOOP)], width)
    assert [line.split()[0] for line in lines if "possible loop" in line] == ["stuck"]
    assert not any("warning" in line for line in lines_of(others, width))
