"""A small project whose files can change while its batch runs."""

import csv
import sys
from pathlib import Path

import pytest

from support.conformance.deployment import Daemon, cli, output_of

AGENT = ("--", sys.executable, "-B", "agent.py", "{id}")
JUDGE = ("--judge", "sh judge.sh")


class Project:
    """Four tasks, whose answer is 42. The agent of a task also runs any script `on-ID`."""

    def __init__(self, selector):
        self._selector = selector
        Path("tasks.csv").write_text("id\nt1\nt2\nt3\nt4\n")
        Path("answers.py").write_text("ANSWER = 42\n")
        Path("judge.sh").write_text("grep -qx 42\n")
        Path("agent.py").write_text(
            "import os, sys, answers\n"
            "os.system(f'T={sys.argv[1]}; echo $T >> ran; test -e on-$T && . ./on-$T')\n"
            "print(answers.ANSWER)\n"
        )

    def start(self, *words, **options):
        is_node = self._selector[0] == "--node"
        first = ("submit", "--wait", *self._selector) if is_node else ("run", "--out", "out")
        return cli(*first, "--name", "b", "--tasks", "tasks.csv", *words, **options)

    def again(self, command, *words, **options):
        return cli(command, "b", "--wait", *self._selector, *words, **options)

    def scores(self):
        rows = csv.DictReader(output_of("report", "b", "--csv", *self._selector).splitlines())
        return [row["score"] for row in rows]

    def ran(self):
        return sorted(Path("ran").read_text().split())


@pytest.fixture
def run(tmp_path, monkeypatch):
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    return Project(("--run", "out"))


@pytest.fixture(params=["standalone", "node"])
def project(request, run, tmp_path):
    if request.param == "standalone":
        yield run
        return
    daemon = Daemon(tmp_path / "state")
    daemon.start()
    try:
        daemon.await_ready()
        yield Project(("--node", str(daemon.state)))
    finally:
        daemon.stop()
