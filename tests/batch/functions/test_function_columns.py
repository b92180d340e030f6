"""Which columns a function loses to a judge function of the same module."""

import importlib
import sys

import pytest

from maxwell.batch.functions.preparation import prepare

pytestmark = pytest.mark.slow

ROW = {"question": "q", "hint": "h", "output": "o"}
MODULE = """
import dataclasses, functools, string, types

def judge(row, answer):
    return matches(answer, row["hint"], row[KEY])

def matches(answer, hint, output):
    return answer == output

KEY = "output"
"""
CALLS_HELPER = "\ndef agent(row): return row['question'] + helper(row)"
READERS = {
    "function": "def helper(row): return row['hint']",
    "constant": "NAMES = ['hint']\ndef helper(row): return row[NAMES[0]]",
    "words": "def helper(row): return [row[name] for name in 'question hint'.split()]",
    "default": "def helper(row, name='hint'): return row[name]",
    "partial": "helper = functools.partial(lambda name, row: row[name], 'hint')",
    "closure": "def make(name): return lambda row: row[name]\nhelper = make('hint')",
    "decorator": "@functools.singledispatch\ndef helper(row): return row['hint']",
    "table": "STEPS = {1: lambda row: row['hint']}\ndef helper(row): return STEPS[1](row)",
    "format": "helper = 'Use {hint!r}'.format_map",
    "template": "helper = string.Template('Use $hint').substitute",
    "keywords": "def ask(hint, **_): return hint\ndef helper(row): return ask(**row)",
    "namespace": "def helper(row): return types.SimpleNamespace(**row).hint",
    "base class": "class A:\n  @property\n  def name(self): return 'hint'\n"
    "class B(A):\n  def __call__(self, row): return row[self.name]\nhelper = B()",
    "fields": "@dataclasses.dataclass\nclass A:\n  hint: str\n"
    "def helper(row): return [row[one.name] for one in dataclasses.fields(A)]",
    "module": "import column_tools\ndef helper(row): return column_tools.read(row)",
    "late import": "def helper(row):\n  from column_tools import read\n  return read(row)",
    "getattr": "import column_tools as t\ndef helper(row): return getattr(t, 'READ'.lower())(row)",
    "variable": "import os\ndef helper(row): return os.environ['MAXWELL_TASK_HINT']",
}


@pytest.fixture
def hidden(tmp_path, monkeypatch):
    def columns(code):
        (tmp_path / "column_tools.py").write_text("def read(row): return row['hint']")
        (tmp_path / "column_eval.py").write_text(MODULE + code)
        monkeypatch.syspath_prepend(tmp_path)
        module = importlib.import_module("column_eval")
        job = prepare(module.agent, {"tasks": [ROW], "judge": module.judge}, pytest.fail)
        return job.terms.get("judge_only", [])

    yield columns
    for name in ("column_eval", "column_tools"):
        sys.modules.pop(name, None)


def test_columns_that_only_the_judge_reaches_are_hidden(hidden):
    helper = """def helper(row): return ask('Reply with {"output": 1}, and no hint').output"""
    assert hidden(helper + CALLS_HELPER) == ["hint", "output"]


@pytest.mark.parametrize("helper", READERS.values(), ids=READERS)
def test_column_that_a_helper_reads_stays(hidden, helper):
    assert hidden(helper + CALLS_HELPER) == ["output"]


@pytest.mark.parametrize(
    "code",
    [
        "def agent(row): return str(row)",
        "def helper(row): return globals()[row['question']](row)" + CALLS_HELPER,
    ],
)
def test_function_that_may_read_any_column_keeps_all(hidden, code):
    assert hidden(code) == []
