"""`--preload` forks commands and judges in every mode, each with its own key, files and bill."""

import csv
import os
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from support.conformance.deployment import cli
from support.runtimes.command.preload.project import NOT_SHARED, SHARED, TASKS, Project
from support.runtimes.command.users import NOBODY

SDK = """
    import json, os, urllib.request

    def ask(question):
        body = {"model": "gpt-4.1", "messages": [{"role": "user", "content": question}]}
        headers = {"Authorization": "Bearer " + os.environ["OPENAI_API_KEY"]}
        url = os.environ["OPENAI_BASE_URL"] + "/chat/completions"
        request = urllib.request.Request(url, json.dumps(body).encode(), headers)
        urllib.request.urlopen(request).read()
"""
AGENT = """
    import os, sdk, sys, per_task
    for _ in range("abcd".index(sys.argv[1])):
        sdk.ask("question")
    open("key", "w").write(os.environ["OPENAI_API_KEY"])
    print(per_task.MODE if sys.argv[1] != "c" else "wrong")
"""
JUDGE = "import checker, sys; print('checked'); sys.exit(input() != sys.argv[1])"


@pytest.mark.tier("test", cases=["standalone"])
@pytest.mark.parametrize("way", ["standalone", "node", "cluster"])
def test_commands_and_judges_are_forked(way, provider, shared_deployment, tmp_path):
    project = Project(tmp_path)
    project.install("sdk.py", SDK)
    project.install("per_task.py", "import os; MODE = os.environ['MODE']")
    project.install("checker.py")
    agent = project.write("agent.py", AGENT)
    judge = project.write("judge.py", JUDGE)
    project.write("tasks.txt", "\n".join(TASKS))
    start, where = ("run", "--out=out"), ("--run", "out")
    if way != "standalone":
        where = ("--node", shared_deployment(way).home.state)
        start = ("submit", "--wait", *where, *(["--carry"] if way == "cluster" else []))
    python = project.venv / "bin/python"
    done = cli(
        *(*start, "--name=forked", "--tasks=tasks.txt", "--parallel=1", "--preload"),
        *("--env=MODE={task}", "--workdir={task}", f"--judge={python} {judge} {{task}}"),
        *(f"--env={name}" for name in provider.environ("openai")),
        *("--", python, agent, "{task}"),
        cwd=project.directory,
        environ=provider.environ("openai"),
    )
    assert "3 solved, 1 unsolved" in done.err, cli("logs", "forked-1", *where).err
    assert done.err.count("the import of per_task reads MODE") == 1, done.err
    assert project.shared("sdk") == project.shared("checker") == SHARED
    assert project.shared("per_task") == NOT_SHARED
    assert len({(project.directory / task / "key").read_text() for task in TASKS}) == 4

    assert "per_task reads MODE" in cli("why", "forked", *where, cwd=project.directory).err
    report = cli("report", "forked", "--csv", *where, cwd=project.directory)
    assert [row["calls"] for row in csv.DictReader(report.out.decode().splitlines())] == list(
        "0123"
    )
    logs = cli("logs", "forked-4", *where, cwd=project.directory)
    assert (logs.out, "checked" in logs.err) == (b"d\n", True)


@pytest.mark.no_fork_server
@pytest.mark.skipif(os.getuid() != 0, reason="the other tests are already unprivileged")
def test_unprivileged_user():
    user = {"user": NOBODY, "group": NOBODY, "extra_groups": []}
    if subprocess.call(["test", "-x", sys.executable, "-a", "-r", __file__], **user):
        pytest.skip("the checkout or its Python is private")
    with tempfile.TemporaryDirectory() as root:
        project = Project(Path(root))
        project.install("lib.py")
        project.write("agent.py", "import lib")
        project.write("tasks.txt", "\n".join(TASKS))
        subprocess.run(["chown", "-hR", str(NOBODY), root], check=True)
        options = "--tasks=tasks.txt", "--parallel=1", "--preload"
        argv = [sys.executable, "-m", "maxwell", "run", *options, "--", "python", "agent.py"]
        subprocess.run(argv, cwd=project.directory, env=project.environ, check=True, **user)
        assert project.shared("lib") == SHARED
