"""No report of a task list calls tasks solved if nothing has judged their answers."""

from pathlib import Path

import maxwell
from support.conformance.deployment import cli, output_of

SCORE = "2 succeeded (not judged), 0 unsolved, 0 unscored"


def test_wrong_answers_are_not_reported_as_solved(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("tasks.csv").write_text("question,answer\n1+1,2\n2+2,4\n")

    done = cli("run", "--out=out", "--tasks=tasks.csv", "--", "echo", "{question}")

    output_of("report", "--run=out", "--html", "page.html")
    output_of("report", "--run=out", "--share", "copy")
    for text in (
        done.err,
        Path("page.html").read_text(),
        output_of("why", "--run=copy"),
        output_of("audit", "copy"),
        repr(maxwell.open_run("copy")),
    ):
        assert SCORE in text
    assert [row["score"] for row in maxwell.open_run("out").rows()] == ["solved"] * 2
