"""The plot of every batch is valid SVG with round ticks, whatever its costs and steps are."""

from xml.etree import ElementTree as ET

import pytest

from maxwell.batch.views.solved_plot import solved_svg
from maxwell.records.api.models import BatchProgress
from maxwell.records.task_results import CurvePoint, StepResult
from support.batch.comparison.compared_batch import record


def plot(count, costs_microusd, **fields):
    steps = len(fields.get("steps", ())) or 1
    curve = tuple(
        CurvePoint(solved=n + 1, cost_microusd=cost, energy_uj=(n + 1) * 3_000_000, step=n % steps)
        for n, cost in enumerate(costs_microusd)
    )
    return ET.fromstring(solved_svg(record(BatchProgress, count=count, curve=curve, **fields)))


def texts(svg):
    return {node.text for node in svg.findall(".//{*}text")}


@pytest.mark.parametrize(
    ("count", "costs_microusd", "expected"),
    [
        (12, [40_000, 130_000], {"cost of model calls (USD)", "0", "0.02", "0.12", "2", "12"}),
        (1, [3], {"0.000001", "0.000003", "1"}),
        (1_000_000, [9_000_000_000], {"2,000", "8,000", "200,000", "1,000,000"}),
        (2, [0, 0], {"energy (J)", "6"}),
        (2, [], {"energy (J)", "all tasks"}),
    ],
)
def test_ticks_are_round(count, costs_microusd, expected):
    assert expected <= texts(plot(count, costs_microusd))


def test_points_are_proportional_to_cost_and_solved_tasks():
    circles = plot(4, [100, 200, 400]).findall(".//{*}circle")[:3]
    (x1, y1), (x2, y2), (x3, y3) = ((float(c.get("cx")), float(c.get("cy"))) for c in circles)
    assert x3 - x2 == pytest.approx(2 * (x2 - x1), abs=0.3)
    assert y2 - y3 == pytest.approx(y1 - y2, abs=0.2)
    assert (x1 < x2, y1 > y2) == (True, True)


def test_values_of_steps_stay_text():
    steps = tuple(StepResult(value=value) for value in ("<script>&", "\x00\uffff", "unused"))
    shown = " ".join(texts(plot(2, [1, 2], escalate="m", steps=steps)))
    assert all(value in shown for value in ("<script>&", r"\x00\uffff"))
    assert "unused" not in shown
