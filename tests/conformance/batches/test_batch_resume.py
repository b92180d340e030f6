"""A batch is paused, resumed and grown through the CLI, Python and HTTP, and within a grant."""

import json

import pytest
from msgspec.structs import replace

import maxwell
from maxwell.client import requests
from maxwell.errors import ConfigError, GrantError, NodeError
from maxwell.records.api.models import NewGrant, Process
from maxwell.records.task_results import TaskList
from support.conformance.deployment import cli, output_of, spawn, terminate
from support.program import HANG_S, await_true

pytestmark = pytest.mark.tier("ci")

AGENT = 'echo "$0" >> ran; while [ -e "hold-$0" ]; do sleep 0.05; done; echo "$0"'
ENV = {"PATH": "/usr/bin:/bin"}


@pytest.fixture
def daemon(shared_deployment):
    return shared_deployment("node").home


@pytest.fixture
def node(daemon):
    with maxwell.connect_sync(daemon.state) as client:
        yield client


def rows(ids):
    return [{"id": one} for one in ids]


def submit(node, directory, ids, **terms):
    terms = {"env": ENV, "parallel": 1} | terms
    return node.submit(["sh", "-c", AGENT, "{id}"], tasks=rows(ids), cwd=directory, **terms)


def ran(directory):
    path = directory / "ran"
    return "".join(path.read_text().split()) if path.exists() else ""


def await_runs(directory, ids):
    await_true(f"tasks {ids} have started", lambda: ran(directory) == ids)


def test_pause_lets_the_running_task_finish_and_resume_runs_the_rest(node, tmp_path):
    (tmp_path / "hold-a").touch()
    (tmp_path / "hold-b").touch()
    batch = submit(node, tmp_path, "abc", judge="grep -q '[bc]'")
    await_runs(tmp_path, "a")
    assert batch.pause().batch.queued == 0
    with pytest.raises(NodeError, match="parallel"):
        batch.resume(parallel=2)
    with pytest.raises(ConfigError, match="tasks_max"):
        node.process(f"{batch.name}-1").resume(tasks_max=2)
    assert batch.info().paused_by_user
    assert batch.resume().batch.queued == 2

    (tmp_path / "hold-a").unlink()
    await_runs(tmp_path, "ab")
    batch.pause()
    (tmp_path / "hold-b").unlink()
    ended = batch.wait()
    assert (ended.exit_code, ended.batch.succeeded, ended.batch.cancelled) == (1, 1, 1)

    batch.resume()
    ended = batch.wait()
    assert (ended.exit_code, ended.batch.succeeded, ran(tmp_path)) == (1, 2, "abc")
    assert batch.resume().pid == ended.pid


@pytest.mark.parametrize("client", ["cli", "python"])
def test_resume_of_an_unfinished_pilot_warns_that_it_runs_the_list(daemon, node, tmp_path, client):
    (tmp_path / "hold-a").touch()
    batch = submit(node, tmp_path, "abc", tasks_max=2)
    await_true("the first task", (tmp_path / "ran").exists)
    batch.kill()
    batch.wait()
    (tmp_path / "hold-a").unlink()
    notice = "lifts the pilot's limit of 2 tasks, so 3 tasks remain instead of 2"
    if client == "cli":
        assert notice in daemon.cli("resume", batch.name).err
    else:
        with pytest.warns(UserWarning, match=notice):
            batch.resume()
    assert node.process(batch.name).wait().batch.succeeded == 3


def test_pilot_grows_with_its_default_parallel(node, tmp_path):
    batch = submit(node, tmp_path, "ab", tasks_max=1, parallel=None)
    pilot = batch.wait()
    assert pilot.exit_code == 0
    assert batch.retry().wait().pid == pilot.pid
    with pytest.raises(ConfigError, match="every new row"):
        batch.resume(tasks=rows("c"), tasks_max=1)
    batch.resume()
    assert batch.wait().batch.succeeded == 2

    for _ in range(2):
        batch.resume(tasks=rows("cba"))
        progress = batch.wait().batch
        assert (progress.succeeded, progress.parallel, ran(tmp_path)) == (3, 3, "abc")


def test_resume_reads_placeholders_as_the_submission_did(node, tmp_path):
    path = tmp_path / "tasks.txt"
    path.write_text("ID\na\n")
    command = ["sh", "-c", 'echo "$WORD" >> ../ran']
    batch = node.submit(command, tasks=path, cwd=tmp_path / "{id}", env={"WORD": "x"})
    batch.wait()
    for row, word in [("b", "y"), ("c", "{id}")]:
        path.write_text(f"ID\n{row}\n")
        batch.resume(tasks=path, env={"WORD": word})
        assert batch.wait().batch.columns == ("ID",)
    assert ran(tmp_path) == "xyc"


def test_added_row_cannot_leave_the_working_directory(node, tmp_path):
    batch = submit(node, tmp_path / "{id}", "a")
    ended = batch.wait()
    with pytest.raises(ConfigError, match="not inside the working directory"):
        batch.resume(tasks=rows(["b", ".."]))
    assert batch.info() == ended


def test_added_list_is_hidden_like_the_first(node, tmp_path):
    lists = [tmp_path / "first.csv", tmp_path / "second.csv"]
    for path in lists:
        path.write_text(f"id,answer\n{path.stem},42\n")
    command = ["sh", "-c", 'echo "<$(env | grep _ANSWER)>"']
    terms = {"judge": "grep -qx '<>' && test {answer} = 42", "judge_only": ["answer"]}
    batch = node.submit(command, tasks=lists[0], cwd=tmp_path, env=ENV, **terms)
    batch.wait()
    batch.resume(tasks=lists[1])
    assert batch.wait().batch.succeeded == 2
    kept = node.ask(requests.retry_submission(batch.name, resume=True))
    assert kept.process["judge_only_files"] == [str(path) for path in lists]


def test_chosen_task_starts_again_after_the_last_step(node, tmp_path):
    batch = submit(node, tmp_path, "ab", escalate="model=only", judge="test -e repaired")
    batch.wait()
    (tmp_path / "repaired").touch()
    for task, problem in [(None, "last step"), (["b", "z"], "'z'"), ([], "at least one")]:
        with pytest.raises(ConfigError, match=problem):
            batch.retry(task=task)
    scores = batch.retry(task=["b"]).wait().batch.scores
    assert (scores.solved_by_extra_tries, ran(tmp_path)) == (1, "abb")


def test_new_judge_is_checked_and_runs_even_if_its_text_is_the_same(node, tmp_path):
    judge = "test ! -e strict"
    batch = submit(node, tmp_path, "a", judge=judge)
    assert batch.wait().exit_code == 0
    for broken in ("", "if", f"{tmp_path}/absent", "grep -q {idd}"):
        with pytest.raises(ConfigError, match="judge"):
            batch.resume(judge=broken)
    (tmp_path / "strict").touch()
    batch.resume(judge=judge)
    assert (batch.wait().exit_code, ran(tmp_path)) == (1, "a")


@pytest.mark.tier("test")
def test_http_routes_resume_grow_and_judge_a_batch(node, tmp_path):
    name = submit(node, tmp_path, "ab", tasks_max=1, judge="true").wait().name
    path = requests.process_path(name, "/resume")
    with pytest.raises(ConfigError, match="no body"):
        node.ask(requests.ApiRequest("POST", path, Process, b'{"judge": "false"}'))
    node.ask(requests.resume(name))
    assert node.process(name).wait().batch.succeeded == 2

    kept = node.ask(requests.retry_submission(name, resume=True))
    assert node.send(kept) == []
    process = kept.process | {"judge": "grep -q '[bc]'"}
    (batch,) = node.send(replace(kept, process=process, tasks=TaskList(["id"], [["c"]])))
    assert (batch.wait().batch.failed_indexes, ran(tmp_path)) == ((1,), "abc")


def test_secret_is_not_kept_and_must_be_given_again(node, tmp_path):
    env = ENV | {"OPENAI_API_KEY": "sk-fake"}
    batch = submit(node, tmp_path, "ab", tasks_max=1, env=env)
    batch.wait()
    with pytest.raises(ConfigError, match="OPENAI_API_KEY"):
        node.ask(requests.resume(batch.name))
    batch.resume(env=env)
    assert batch.wait().batch.succeeded == 2
    assert "sk-fake" not in str(node.ask(requests.retry_submission(batch.name, resume=True)))


def test_holder_cannot_continue_what_the_owner_has_paused(daemon, node, tmp_path):
    token = node.make_grant(NewGrant(energy="100kJ")).token
    (tmp_path / "hold-a").touch()
    with maxwell.connect_sync(daemon.state, grant=token) as holder:
        batch = submit(holder, tmp_path, "ab", name="held-by-owner")
        await_runs(tmp_path, "a")
        batch.pause()
        assert not batch.resume().paused_by_user

        node.process(batch.name).pause()
        batch.pause()
        with pytest.raises(GrantError, match="owner has paused"):
            batch.resume()
        batch.kill()
        batch.wait()
        for proceed in (batch.resume, batch.retry):
            with pytest.raises(GrantError, match="owner has paused"):
                proceed()

        (tmp_path / "hold-a").unlink()
        node.process(batch.name).resume()
        batch.resume()
        assert batch.wait().exit_code == 0


def test_command_resumes_several_batches_and_exits_with_their_code(daemon, node, tmp_path):
    unsolved = submit(node, tmp_path, "a", judge="false").wait().name
    pilot = submit(node, tmp_path, "bc", tasks_max=1).wait().name
    done = daemon.cli("resume", unsolved, pilot, "--wait", "--json")
    assert (done.code, ran(tmp_path)) == (1, "abc"), done.err
    assert "nothing to resume" in done.err
    assert f"`maxwell resume {unsolved} --judge COMMAND" in done.err
    assert [status["exit_code"] for status in json.loads(done.out)] == [1, 0]


def test_run_directory_reaches_the_running_private_node(tmp_path):
    (tmp_path / "tasks.csv").write_text("id\na\nb\nc\n")
    (tmp_path / "hold-a").touch()
    (tmp_path / "hold-b").touch()
    flags = ("--name=e", "--out=out", "--tasks=tasks.csv", "--parallel=1")
    commands = [spawn("run", *flags, "--", "sh", "-c", AGENT, "{id}", cwd=tmp_path)]

    def is_paused():
        listed = output_of("report", "e", "--run=out", "--csv", cwd=tmp_path)
        return "cancelled" in listed

    try:
        await_runs(tmp_path, "a")
        output_of("pause", "e", "--run=out", cwd=tmp_path)
        assert is_paused()
        commands.append(spawn("resume", "e", "--run=out", cwd=tmp_path))
        await_true("the batch continues", lambda: not is_paused())
        (tmp_path / "hold-a").unlink()
        await_runs(tmp_path, "ab")
        output_of("pause", "e", "--run=out", cwd=tmp_path)
        (tmp_path / "hold-b").unlink()
        assert [command.wait(HANG_S) for command in commands] == [1, 1]
    finally:
        for command in commands:
            terminate(command)
    assert ran(tmp_path) == "ab"
    done = cli("resume", "e", "--run=out", cwd=tmp_path)
    assert (done.code, ran(tmp_path)) == (0, "abc"), done.err
