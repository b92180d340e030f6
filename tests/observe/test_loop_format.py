"""The lists of jobs mark those that are active and in a loop."""

from types import SimpleNamespace

import pytest
from rich.console import Console

from daemon.fake_engine import FakeEngine, process
from maxwell.api.models import Sample
from maxwell.cli.ui.top_view import TopView
from maxwell.observe.loop_format import LOOP_WARNING_START
from maxwell.observe.process_list_format import process_lines

LOOPING = {"warnings": (f"{LOOP_WARNING_START}it repeated itself",)}


def top_lines(processes, width):
    view, console = TopView(), Console(width=width)
    node = FakeEngine.node(SimpleNamespace(processes={}))
    view.update(Sample(node=node, processes=processes))
    with console.capture() as screen:
        console.print(view.draw(width=width, height=24, footer=""))
    return screen.get().splitlines()


@pytest.mark.parametrize("lines_of", [top_lines, process_lines])
@pytest.mark.parametrize("width", [60, 160])
def test_only_an_active_job_in_a_loop_is_marked(lines_of, width):
    others = [
        process("busy", 1, warnings=("something else",)),
        process("ended", 2, outcome="killed", **LOOPING),
    ]
    lines = lines_of([*others, process("stuck", 3, **LOOPING)], width)
    assert [line.split()[0] for line in lines if "possible loop" in line] == ["stuck"]
    assert not any("warning" in line for line in lines_of(others, width))
