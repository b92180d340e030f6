"""Lists and sums model calls from event logs and call logs."""

import json
import random

import pytest

from maxwell.errors import ConfigError
from maxwell.records.api.call_log import CallLogDecoder, encode_step
from maxwell.records.api.log_reader import LogFormat, LogReader
from maxwell.records.call_list import CallGap, ModelCall
from maxwell.records.log_files import STDOUT, LogWriter, frame, log_path
from maxwell.views.call_table import call_cells
from maxwell.views.dollar_breakdown import PARTS_MAX, Part, break_down, breakdown_sections
from maxwell.views.saved_calls import read_calls


def event_log(tmp_path, *events):
    path = tmp_path / "events.jsonl"
    base = {"event": "model_call", "t_ns": "2000000000", "process": "agent", "model": "m"}
    path.write_text("".join(json.dumps(base | event) + "\n" for event in events))
    return [path]


def test_events_of_older_versions_are_listed_once_per_call(tmp_path):
    logs = event_log(
        tmp_path,
        {"step": "reserved", "number": 1, "cost_microusd": "900"},
        {"step": "reserved", "number": 2, "cost_microusd": "800"},
        {"step": "settled", "number": 1, "cost_microusd": "100"},
        {"step": "refused", "number": 3, "cost_microusd": "700"},
        {"step": "settled", "number": 1, "process": "other"},
    )
    calls = list(read_calls(logs, "agent"))
    assert [(call.number, call.cost_microusd) for call in calls] == [(1, 100), (3, 0), (2, 800)]
    assert call_cells(calls[0])[0].startswith("+2")
    assert call_cells(calls[2])[-1].startswith("unfinished")


@pytest.mark.parametrize(("name", "message"), [("agnet", "no process"), ("agent", "invalid")])
def test_bad_input_is_reported(tmp_path, name, message):
    with pytest.raises(ConfigError, match=message):
        list(read_calls(event_log(tmp_path, {"step": "settled", "tools": 7}), name))


def test_cost_is_split_evenly_among_tools():
    dollars = break_down(
        [
            ModelCall(model="a", cost_microusd=101, tools=("x", "y")),
            ModelCall(model="b", cost_microusd=7),
            ModelCall(model="c", refused=True),
        ]
    )
    assert dollars.by_tool == (Part("x", 1, 51), Part("y", 1, 50), Part("(no tool)", 1, 7))
    assert dollars.by_model == (Part("a", 1, 101), Part("b", 1, 7))


def test_untrusted_names_are_bounded_and_escaped():
    names = [f"\x1b[2J\n{index}{'x' * 500}" for index in range(50)]
    calls = [ModelCall(model=name, tools=(name,), reason=name, cost_microusd=3) for name in names]
    dollars = break_down(calls)
    assert len(dollars.by_tool) == PARTS_MAX + 1
    assert sum(part.cost_microusd for part in dollars.by_tool) == 150
    lines = [line for body in breakdown_sections(dollars, 80).values() for line in body]
    assert all(text.isprintable() and len(text) <= 80 for text in [*lines, *call_cells(calls[0])])


def test_rotation_is_reported_as_a_gap(tmp_path):
    writer = LogWriter(tmp_path, bytes_max=1_024)
    for number in range(100):
        writer.write(1, STDOUT, encode_step(1, ModelCall(number=number)))
    reader, decoder = LogReader(log_path(tmp_path, 1), LogFormat()), CallLogDecoder()
    gap, *calls = [item for data in iter(reader.read, None) for item in decoder.feed(data)]
    reader.close()
    assert isinstance(gap, CallGap)
    assert [call.number for call in calls] == list(range(100 - len(calls), 100))


def test_damaged_logs_never_raise():
    generator = random.Random(0)
    for _ in range(500):
        data = bytearray(frame(STDOUT, encode_step(1, ModelCall(model="m", tools=("t",)))) * 3)
        for _ in range(3):
            data[generator.randrange(len(data))] = generator.randrange(256)
        for item in CallLogDecoder().feed(bytes(data)):
            assert isinstance(item, CallGap) or call_cells(item)
