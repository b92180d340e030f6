"""One score has one agent and one judge, and every task has the variables of the first."""

import hashlib
import json
import os
import shlex
import shutil
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

import maxwell
from maxwell.errors import ConfigError
from support.conformance.deployment import cli, output_of
from support.conformance.edited_project import AGENT, JUDGE, project, run
from support.conformance.scored_batch import batch, open_interface  # noqa: F401 - a fixture
from support.vm_files import write_tree

__all__ = ["project", "run"]

needs_sandbox = pytest.mark.skipif(not shutil.which("bwrap"), reason="needs bubblewrap")

OPTIONAL_PROMPT = "import os\nANSWER = os.path.exists('prompt.txt') and open('prompt.txt').read()\n"


@pytest.mark.tier("ci", cases=["standalone"])
def test_edited_judge_judges_again_and_edited_agent_needs_consent(project):
    Path("judge.sh").write_text("grep -qx 41\n")
    project.start("--tasks-max", "2", *JUDGE, *AGENT)
    Path("judge.sh").write_text("grep -q 42\n")
    Path("answers.py").write_text("ANSWER = 420\n")

    refused = project.again("resume")
    assert refused.code == 2
    assert "answers.py" in refused.err
    assert "--allow-new-agent" in refused.err
    assert project.ran() == ["t1", "t2"]

    done = project.again("resume", "--allow-new-agent")
    assert project.scores() == ["solved"] * 4
    assert project.ran() == ["t1", "t2", "t3", "t4"]
    assert "the agent has 2 versions" in done.err
    assert "after 2 verdicts" in done.err

    Path("judge.sh").write_text("grep -qx 42\n")
    Path("answers.py").write_text("ANSWER = 0\n")  # No agent runs, so this needs no consent.
    done = project.again("resume")
    assert project.scores() == ["solved", "solved", "unsolved", "unsolved"]
    assert "the agent has 2 versions" in done.err


def test_audit_and_page_show_the_signed_digests_and_the_commit(run):
    git = ["git", "-c", "user.name=a", "-c", "user.email=a@example.com"]
    for words in (["init", "-q"], ["commit", "-q", "--allow-empty", "-m", "x"]):
        subprocess.run([*git, *words], check=True)
    commit = subprocess.check_output([*git, "rev-parse", "HEAD"], text=True).strip()
    run.start(*JUDGE, *AGENT)

    code = json.loads(output_of("audit", "out", "--json"))["score"]["code"]
    listing = subprocess.check_output(["sha256sum", "agent.py", "answers.py"])
    sha256 = hashlib.sha256(listing).hexdigest()
    assert [(one["sha256"], one["git_commit"]) for one in code["agents"]] == [(sha256, commit)]
    assert code["judges"][0]["files"] == {"judge.sh": hashlib.sha256(b"grep -qx 42\n").hexdigest()}
    output_of("report", "--run", "out", "--html", "page.html")
    for text in (output_of("audit", "out"), Path("page.html").read_text()):
        assert f"agent.py, answers.py (combined sha256 {sha256[:12]})" in text
        assert f"judge.sh (sha256 {code['judges'][0]['files']['judge.sh'][:12]})" in text
        assert commit[:12] in text


def test_retry_judges_again_before_its_extra_tries(run):
    Path("judge.sh").write_text('test "$MAXWELL_TASK_ID" != t1\n')
    run.start(*JUDGE, *AGENT)
    Path("judge.sh").write_text('test "$MAXWELL_TASK_ID" != t2\n')

    assert run.again("retry", "--task", "t1").code == 2
    run.again("retry")

    assert run.scores() == ["solved", "unsolved", "solved", "solved"]
    assert run.ran() == ["t1", "t2", "t2", "t3", "t4"]

    run.again("resume", "--judge", "test {id} = t1")
    assert run.ran() == ["t1", "t2", "t2", "t3", "t4"]


def test_new_judge_keeps_the_size_of_a_pilot(run):
    run.start("--tasks-max", "2", "--judge", "false", *AGENT)

    done = run.again("resume", *JUDGE)

    assert run.ran() == ["t1", "t2"]
    assert run.scores()[:2] == ["solved"] * 2
    assert "outside" not in done.err


@pytest.mark.tier("ci", cases=["node"])
def test_edit_of_the_judge_stops_the_batch_and_gives_no_verdict(project):
    Path("on-t2").write_text("echo false > judge.sh")

    done = project.start("--parallel", "1", *JUDGE, *AGENT)

    assert "the judge was edited" in done.err
    assert project.scores() == ["solved", "unscored", "unscored", "unscored"]
    Path("judge.sh").write_text("grep -qx 42\n")
    project.again("resume")
    assert project.scores() == ["solved"] * 4
    assert project.ran() == ["t1", "t2", "t3", "t4"]


def test_edit_of_the_agent_stops_the_batch(run):
    Path("on-t1").write_text("echo ANSWER = 7 > answers.py")

    done = run.start("--parallel", "1", *JUDGE, *AGENT)

    assert "the agent was edited" in done.err
    assert "the agent has 2 versions" in done.err
    assert run.again("resume").code == 2
    assert run.ran() == ["t1"]
    done = run.again("resume", "--allow-new-agent")
    assert run.scores() == ["solved", "unsolved", "unsolved", "unsolved"]
    assert "the agent has 2 versions" in done.err


def test_edit_that_only_a_killed_attempt_saw_is_no_version(run):
    os.mkfifo("edited")
    Path("on-t2").write_text("rm on-t2; echo ANSWER = 7 > answers.py; echo > edited; sleep 600")
    words = (
        "run",
        "--out=out",
        "--name=b",
        "--tasks",
        "tasks.csv",
        "--parallel",
        "1",
        *JUDGE,
        *AGENT,
    )
    with subprocess.Popen([sys.executable, "-m", "maxwell", *words]) as first:
        Path("edited").read_text()
        first.kill()
    assert run.again("resume").code == 2
    Path("answers.py").write_text("ANSWER = 42\n")

    done = run.again("resume")

    assert run.scores() == ["solved"] * 4
    assert "versions" not in done.err
    assert len(json.loads(output_of("audit", "out", "--json"))["score"]["code"]["agents"]) == 1


def test_edit_after_the_last_command_is_no_version(run):
    Path("tasks.csv").write_text("id\nt1\n")

    done = run.start("--judge", "echo ANSWER = 7 > answers.p''y; grep -qx 42", *AGENT)

    assert run.scores() == ["solved"]
    assert "versions" not in done.err


def test_new_judge_does_not_hide_that_an_edited_agent_must_run(run):
    Path("tasks.csv").write_text("id\nt1\nt2\n")
    Path("agent.py").write_text(
        "import os, sys\nprint(42 if sys.argv[1] == 't1' else os.environ['NOT_SET'])\n"
    )
    run.start(*JUDGE, *AGENT)
    assert run.scores() == ["solved", "unscored"]
    Path("agent.py").write_text("print(42)\n")
    Path("judge.sh").write_text("grep -q 42\n")

    refused = run.again("resume")

    assert refused.code == 2
    assert "--allow-new-agent" in refused.err


def test_variant_that_is_repaired_before_its_first_verdict_needs_no_consent(run):
    Path("good.sh").write_text("echo 42")
    Path("bad.sh").write_text("exit 75")
    Path("tasks.csv").write_text("id\nt1\n")
    run.start("--vary", "agent=good,bad", *JUDGE, "--", "sh", "{agent}.sh")
    Path("bad.sh").write_text("echo 42")

    done = run.again("resume")

    assert run.scores() == ["solved"] * 2
    assert "versions" not in done.err


@pytest.mark.parametrize("is_left_over", [False, True])
def test_work_that_the_judge_imports_is_not_its_code(run, is_left_over):
    Path("check.py").write_text("import solution\nassert solution.TASK\n")
    for task in ("t1", "t2", "t3", "t4"):
        Path(f"on-{task}").write_text(f"echo 'TASK = {task != 't1'}  # {task}' > solution.py")
    if is_left_over:
        Path("solution.py").write_text("TASK = None")
    judge = ("--judge", f"echo >> judged; {sys.executable} -B check.py")

    run.start("--parallel", "1", "--tasks-max", "3", *judge, *AGENT)
    run.again("resume")

    assert run.scores() == ["unsolved", "solved", "solved", "solved"]
    assert Path("judged").read_text() == "\n" * 4


def test_repaired_agent_replaces_the_answers_on_which_the_judge_crashed(run):
    Path("judge.py").write_text("import json, sys\nassert json.load(sys.stdin)['sum'] == 42\n")
    Path("answers.py").write_text("ANSWER = '{}'\n")
    run.start("--judge", f"{sys.executable} judge.py", *AGENT)
    assert run.scores() == ["unscored"] * 4
    Path("answers.py").write_text("""ANSWER = '{"sum": 42}'\n""")

    done = run.again("resume")
    assert run.scores() == ["solved"] * 4
    assert "extra tr" not in done.err
    assert "versions" not in done.err


def test_answers_that_overwrote_each_other_are_not_judged_again(run):
    Path("judge.sh").write_text('grep -x "$MAXWELL_TASK_ID" answer.txt\n')
    run.start("--parallel", "1", *JUDGE, "--", "sh", "-c", "echo {id} > answer.txt")
    Path("judge.sh").write_text('grep -qx "$MAXWELL_TASK_ID" answer.txt\n')

    assert "overwritten answer.txt" in run.again("resume").err
    assert run.scores() == ["solved"] * 4


@pytest.mark.parametrize("entrance", ["home", "worker"])
def test_carried_code_is_compared_through_any_node(run, shared_deployment, entrance):
    cluster = shared_deployment("cluster")
    node = ("--node", getattr(cluster, entrance).state)
    name = f"through-{entrance}"
    Path("agent.sh").write_text("echo 41")
    options = ("--carry", "--account", "default@home", "--tasks", "tasks.csv", "--tasks-max", "2")
    cli("submit", *node, "--name", name, "--wait", *options, *JUDGE, "--", "sh", "agent.sh")
    Path("judge.sh").write_text("grep -q 4\n")
    Path("agent.sh").write_text("echo 42")

    assert "--allow-new-agent" in cli("resume", name, *node).err
    done = cli("resume", name, *node, "--wait", "--allow-new-agent")

    assert "4 solved" in done.err
    assert "the agent has 2 versions" in done.err


def test_http_judges_again_and_runs_no_task_without_a_secret(run, shared_deployment):
    with closing(open_interface("http", "plain", shared_deployment("node").home)) as http:
        env = {"SEARCH_KEY": "41"}
        http.start(["sh", "-c", "echo $SEARCH_KEY"], tasks="tasks.csv", judge=JUDGE[1], env=env)
        assert http.wait() == 1
        Path("judge.sh").write_text("grep -qx 41\n")

        with pytest.raises(AssertionError, match="SEARCH_KEY"):
            http.resume()
        http.resume(env=env)

        assert http.wait() == 0


def test_python_asks_for_consent_too(run):
    command = [sys.executable, "-B", "agent.py", "{id}"]
    result = maxwell.run_batch(command, tasks="tasks.csv", judge="sh judge.sh", tasks_max=1)
    Path("answers.py").write_text("ANSWER = 7\n")

    with pytest.raises(ConfigError, match="agent has changed"):
        result.resume()

    assert result.resume(allow_new_agent=True).score.unsolved == 3
    assert "the agent has 2 versions" in str(result)


def test_changed_variable_makes_another_agent(project):
    Path("settings.env").write_text("MODEL=42\nSEARCH_KEY=first\n")
    settings, agent = ("--env-file", "settings.env"), ("--", "sh", "-c", "echo $MODEL")
    project.start("--tasks-max", "1", *settings, *JUDGE, *agent)
    Path("settings.env").write_text("MODEL=42\nSEARCH_KEY=second\nOTHER_TOKEN=new\n")
    assert project.again("resume", "--tasks-max", "2", *settings).code == 0
    for change in ("ADDED=2", "MODEL=", "MODEL=7"):
        Path("settings.env").write_text(f"{change}\nSEARCH_KEY=second\nOTHER_TOKEN=new\n")

        refused = project.again("resume", *settings)

        name = change.partition("=")[0]
        assert (refused.code, f"since its first verdict ({name})" in refused.err) == (2, True)
    allowed = project.again("resume", "--allow-new-agent", *settings)
    assert "with another MODEL after 2 verdicts" in allowed.err
    assert project.scores() == ["solved"] * 2 + ["unsolved"] * 2


@pytest.mark.parametrize("way", ["confine", "carry"])
def test_changed_variable_is_noticed_in_a_sandbox_and_a_cluster(batch):  # noqa: F811
    terms = {"tasks": "tasks.csv", "tasks_max": 1, "judge": "grep -qx a"}
    batch.start(["sh", "-c", "echo $MODEL"], env={"MODEL": "a"}, **terms)
    assert batch.wait() == 0

    batch.resume(env={"MODEL": "b"})

    assert (batch.wait(), "since its first verdict (MODEL)" in batch.printed) == (2, True)
    batch.resume(env={"MODEL": "a"})
    assert batch.wait() == 0


def test_changed_setting_that_the_agent_loads_makes_another_agent(run):
    Path("answers.py").write_text("import dotenv\nANSWER = dotenv.dotenv_values()['MODEL']\n")
    Path(".env").write_text("MODEL=42\nSEARCH_KEY=first\n")
    run.start("--tasks-max", "1", *JUDGE, *AGENT)
    Path(".env").write_text("# A comment.\nSEARCH_KEY=second\nMODEL=42\n")
    assert run.again("resume", "--tasks-max", "2").code == 0
    Path(".env").write_text("MODEL=7\n")

    refused = run.again("resume")

    assert (refused.code, "since its first verdict (.env)" in refused.err) == (2, True)
    assert "with another .env after 2 verdicts" in run.again("resume", "--allow-new-agent").err
    assert run.scores() == ["solved"] * 2 + ["unsolved"] * 2


def test_edit_of_a_loaded_setting_stops_the_batch(run):
    Path("answers.py").write_text("import dotenv\nANSWER = dotenv.dotenv_values('.env')['MODEL']\n")
    Path(".env").write_text("MODEL=42\n")
    Path("on-t1").write_text("echo SEARCH_KEY=new >> .env")
    Path("on-t2").write_text("echo MODEL=7 > .env")

    done = run.start("--parallel", "1", *JUDGE, *AGENT)

    assert "the agent was edited during the batch (.env)" in done.err
    assert run.ran() == ["t1", "t2"]
    assert "the agent has 2 versions" in run.again("resume", "--allow-new-agent").err
    code = json.loads(output_of("audit", "out", "--json"))["score"]["code"]
    assert {name for one in code["agents"] for name in one["files"]} == {"agent.py", "answers.py"}


def test_variable_of_a_new_judge_needs_consent_only_when_the_agent_runs(project):
    judge = ("--judge", 'grep -qx "$WANTED"')
    project.start("--env", "WANTED=42", *judge, "--", "echo", "42")
    assert project.again("resume", "--env", "WANTED=7", *judge).code == 1
    assert project.scores() == ["unsolved"] * 4

    refused = project.again("retry")

    assert (refused.code, "since its first verdict (WANTED)" in refused.err) == (2, True)
    assert "with another WANTED" in project.again("retry", "--allow-new-agent").err
    assert project.again("retry").code == 1


@pytest.mark.parametrize("source", [("--env-file", "tools.env"), ("--env", "SEARCH_KEY"), ()])
def test_resume_runs_no_task_without_a_secret(run, source):
    Path("tools.env").write_text("SEARCH_KEY=42\n")
    first_shell = {**os.environ, "SSH_AUTH_SOCK": "/gone"}
    first_shell |= {} if "--env-file" in source else {"SEARCH_KEY": "42"}
    agent = ("--", "sh", "-c", "echo $SEARCH_KEY")
    run.start("--tasks-max", "2", *source, *JUDGE, *agent, environ=first_shell)

    refused = run.again("resume")

    assert refused.code == 2
    assert "SEARCH_KEY" in refused.err
    run.again("resume", "--env-file", "tools.env")
    assert run.scores() == ["solved"] * 4
    assert run.again("resume").code == 0  # Nothing is left that could need it.


@needs_sandbox
def test_confined_resume_runs_no_task_without_the_provider_key(run):
    first_shell = {**os.environ, "OPENAI_API_KEY": "sk-fake"}
    agent = ("--", "sh", "-c", "env | grep -q 'sk-fak[e]' || echo 42")
    run.start("--confine", "--tasks-max", "1", *JUDGE, *agent, environ=first_shell)
    no_key = {name: value for name, value in os.environ.items() if name != "OPENAI_API_KEY"}

    refused = run.again("resume", environ=no_key)

    assert refused.code == 2
    assert "OPENAI_API_KEY" in refused.err
    assert run.again("resume", environ=first_shell).code == 0


@needs_sandbox
def test_advised_command_shows_the_file_that_an_attempt_lacked(run):
    Path("tasks.csv").write_text("id\nt1\n")
    Path("my prompt.txt").write_text("42")
    Path("agent.py").write_text("print(open('my prompt.txt').read())")
    done = run.start("--confine", *JUDGE, "--", "python3", "agent.py")

    advised = done.err.partition("to continue, run `maxwell ")[2].partition("`")[0]

    assert cli(*shlex.split(advised)).code == 0


@pytest.mark.parametrize(
    ("name", "source", "words"),
    [
        ("prompt.txt", "ANSWER = open('prompt.txt').read()", ()),
        ("answer_prompt.txt", "ANSWER = open('answer_prompt.txt').read()", ()),
        ("prompts/output.md", "ANSWER = open('prompts/output.md').read()", ()),
        ("texts/a.md", "ANSWER = (Path(__file__).parent / 'texts' / 'a.md').read_text()", ()),
        ("a.yaml", "ANSWER = open(sys.argv[-1]).read()", ("--", *AGENT[1:], "a.yaml")),
        ("a.txt", "ANSWER = open(os.environ['TEXT']).read()", ("--env=TEXT=a.txt", *AGENT)),
        ("a.txt", "ANSWER = open(sys.argv[-1]).read()", ("--vary=v=a", *AGENT, "{v}.txt")),
    ],
    ids=["string", "suffix", "directory", "joined", "argument", "variable", "variant"],
)
def test_edited_prompt_makes_another_agent(run, name, source, words):
    Path("answers.py").write_text(f"import os, sys\nfrom pathlib import Path\n{source}\n")
    Path(name).parent.mkdir(exist_ok=True)
    Path(name).write_text("42")
    run.start("--tasks-max", "1", *JUDGE, *(words or AGENT))
    Path(name).write_text("7")

    refused = run.again("resume")

    assert (refused.code, f"first verdict ({Path(name).name})" in refused.err) == (2, True)
    allowed = run.again("resume", "--allow-new-agent")
    assert f"with another {Path(name).name} after 1 verdict" in allowed.err
    code = json.loads(output_of("audit", "out", "--json"))["score"]["code"]
    assert {name for one in code["agents"] for name in one["files"]} == {"agent.py", "answers.py"}


@pytest.mark.parametrize("name", ["prompt.txt", "settings.json", "agent.yaml"])
def test_edit_of_a_prompt_or_of_settings_stops_the_batch(run, name):
    Path("answers.py").write_text(f"ANSWER = open({name!r}).read()\n")
    Path(name).write_text("42")
    Path("on-t1").write_text("true")
    Path("on-t2").write_text(f"echo 7 > {name}")

    done = run.start("--parallel", "1", *JUDGE, *AGENT)

    assert f"the agent was edited during the batch ({name})" in done.err
    assert run.again("resume").code == 2
    Path(name).write_text("42")
    run.again("resume")
    assert run.scores() == ["solved"] * 4


def test_each_edit_of_a_prompt_is_signed(run):
    Path("answers.py").write_text("ANSWER = open('prompt.txt').read()\n")
    Path("prompt.txt").write_text("42")
    Path("on-t2").write_text("echo 7 > prompt.txt; rm on-t2")
    run.start("--parallel", "1", *JUDGE, *AGENT)
    Path("prompt.txt").write_text("8")

    run.again("resume", "--allow-new-agent")

    code = json.loads(output_of("audit", "out", "--json"))["score"]["code"]
    assert len({one["prompts_sha256"] for one in code["agents"]}) == 3


@pytest.mark.parametrize(
    "name", ["rubric.md", "judge_prompt.txt", "grading.toml", "expected_output.csv"]
)
def test_edit_of_a_rubric_stops_the_batch_and_judges_again(run, name):
    Path("judge.sh").write_text(f"grep -qxf {name}\n")
    Path(name).write_text("41\n")
    Path("on-t2").write_text(f"echo 42 > {name}")

    done = run.start("--parallel=1", *JUDGE, *AGENT)

    assert f"the judge was edited during the batch ({name})" in done.err
    run.again("resume")
    assert run.scores() == ["solved"] * 4
    assert run.ran() == ["t1", "t2", "t3", "t4"]


@pytest.mark.parametrize("name", ["rubric.txt", "expected.txt"])
def test_resume_judges_again_after_an_edit_of_a_file_that_no_script_names(run, name):
    Path(name).write_text("42\n")
    run.start("--judge", f"grep -qxf {name}", *AGENT)
    Path(name).write_text("41\n")

    run.again("resume")

    assert run.scores() == ["unsolved"] * 4
    assert sorted(run.ran()) == ["t1", "t2", "t3", "t4"]


@pytest.mark.parametrize("judge", ["grep -qxf expected.txt", "sh judge.sh"])
def test_nothing_runs_while_a_file_of_the_judge_is_missing(run, judge):
    Path("judge.sh").write_text("grep -qxf expected.txt\n")
    Path("expected.txt").write_text("42\n")
    run.start("--tasks-max=1", "--judge", judge, *AGENT)
    Path("expected.txt").rename("moved.txt")

    refused = run.again("resume")

    assert (refused.code, "expected.txt no longer exists" in refused.err) == (2, True)
    assert len(run.ran()) == 1
    Path("moved.txt").rename("expected.txt")
    run.again("resume")
    assert run.scores() == ["solved"] * 4


@pytest.mark.parametrize("solved", [0, 1])
@pytest.mark.parametrize("name", ["rubric.md", "expected.txt"])
def test_file_of_the_judge_that_goes_missing_stops_the_batch(run, name, solved):
    Path("judge.sh").write_text(f"grep -qxf {name}\n")
    Path(name).write_text("42\n")
    Path(f"on-t{solved + 1}").write_text(f"mv {name} moved")

    done = run.start("--parallel=1", *JUDGE, *AGENT)

    assert f"the judge was edited during the batch ({name})" in done.err
    assert run.scores() == ["solved"] * solved + ["unscored"] * (4 - solved)
    Path("moved").rename(name)
    run.again("resume")
    assert run.scores() == ["solved"] * 4
    assert run.ran() == ["t1", "t2", "t3", "t4"]


def test_return_of_a_file_that_an_edited_judge_lacked_judges_again(run):
    Path("judge.sh").write_text("grep -qxf key.txt\n")
    Path("key.txt").write_text("42\n")
    run.start(*JUDGE, *AGENT)
    Path("key.txt").rename("moved")
    Path("judge.sh").write_text("grep -qxf key.txt || exit 1\n")
    run.again("resume")
    assert run.scores() == ["unsolved"] * 4
    Path("moved").rename("key.txt")

    run.again("resume")

    assert run.scores() == ["solved"] * 4


def test_missing_file_is_hidden_by_no_namesake_and_hides_no_edit(run):
    write_tree(Path(), {"a/rubric.md": "42\n", "b/rubric.md": "42\n"})
    run.start("--judge", "grep -qx -f a/rubric.md -f b/rubric.md", *AGENT)
    Path("a/rubric.md").write_text("41\n")
    Path("b/rubric.md").unlink()

    refused = run.again("resume")

    assert (refused.code, "b/rubric.md no longer exists" in refused.err) == (2, True)


def test_prompt_that_replaces_a_deleted_one_is_signed(run):
    Path("answers.py").write_text(OPTIONAL_PROMPT)
    Path("prompt.txt").write_text("42")
    Path("on-t2").write_text("rm prompt.txt on-t2")
    run.start("--parallel=1", *JUDGE, *AGENT)
    Path("prompt.txt").write_text("8")

    run.again("resume", "--allow-new-agent")

    code = json.loads(output_of("audit", "out", "--json"))["score"]["code"]
    assert len({one.get("prompts_sha256") for one in code["agents"]}) == 3


def test_prompt_that_goes_missing_stops_the_batch(run):
    Path("answers.py").write_text(OPTIONAL_PROMPT)
    Path("prompt.txt").write_text("42")
    Path("on-t2").write_text("mv prompt.txt moved")

    done = run.start("--parallel=1", *JUDGE, *AGENT)

    assert "the agent was edited during the batch (prompt.txt)" in done.err
    assert run.again("resume").code == 2
    Path("moved").rename("prompt.txt")
    run.again("resume")
    assert run.scores() == ["solved"] * 4


@pytest.mark.parametrize("check", ["", "os.path.exists('prompt.txt') and "], ids=["crash", "wrong"])
def test_attempt_that_fails_without_its_prompt_has_no_verdict(run, check):
    Path("agent.py").write_text(
        "import os, sys\nos.system(f'test -e on-{sys.argv[1]} && . ./on-{sys.argv[1]}')\n"
        f"print({check}open('prompt.txt').read())\n"
    )
    Path("prompt.txt").write_text("42")
    Path("on-t2").write_text("mv prompt.txt moved; rm on-t2")

    run.start("--parallel=1", *JUDGE, *AGENT)

    assert run.scores() == ["solved", "unscored", "unscored", "unscored"]
    Path("moved").rename("prompt.txt")
    assert "extra tr" not in run.again("resume").err
    assert run.scores() == ["solved"] * 4


def test_missing_prompt_makes_another_agent_and_so_does_its_return(run):
    Path("answers.py").write_text(OPTIONAL_PROMPT)
    Path("prompt.txt").write_text("42")
    run.start("--tasks-max=1", *JUDGE, *AGENT)
    Path("prompt.txt").rename("moved")

    refused = run.again("resume")

    assert (refused.code, "first verdict (prompt.txt)" in refused.err) == (2, True)
    assert "2 versions" in run.again("resume", "--allow-new-agent", "--tasks-max=2").err
    run.again("resume", "--tasks-max=3")
    assert run.scores()[:3] == ["solved", "unsolved", "unsolved"]
    Path("moved").rename("prompt.txt")
    assert "first verdict (prompt.txt)" in run.again("resume").err


@needs_sandbox
def test_any_input_that_confined_jobs_cannot_write_has_been_edited(run):
    """The file's name says nothing, and it changes before any attempt has ended."""
    gate = Path("gate").absolute()
    gate.mkdir()
    Path("n.txt").write_text("41")
    Path("agent.sh").write_text(
        f"cat $1; touch {gate}/waits; until test -e {gate}/open; do sleep 0.05; done\n"
    )

    def edit_once():
        if (gate / "waits").exists() and not (gate / "open").exists():
            Path("n.txt").write_text("42")
            (gate / "open").touch()

    file = Path("n.txt").absolute()
    options = ("--confine", f"--dir={gate}", f"--dir={file}:ro", "--parallel=1", *JUDGE)
    done = run.start(*options, "--", "sh", "agent.sh", file, invariant=edit_once)

    assert "the agent was edited during the batch (n.txt)" in done.err
    assert run.again("resume").code == 2


def test_settings_that_a_crashed_attempt_did_not_write_are_work(run):
    Path("answers.py").write_text(
        "import sys\nANSWER, FILE = 42, 'a.yaml'\n"
        "assert sys.argv[1] != 't1'\nopen(FILE, 'w').write(sys.argv[1])\n"
    )
    Path("a.yaml").write_text("from an earlier batch")

    run.start("--parallel=1", *JUDGE, *AGENT)

    assert run.scores() == ["unsolved", "solved", "solved", "solved"]


def test_settings_that_a_task_asks_for_are_not_the_judges_input(run):
    Path("tasks.csv").write_text("id,task\n" + "".join(f"t{n},Fix a.yaml\n" for n in range(1, 5)))
    Path("judge.sh").write_text("grep -qx 42 a.yaml\n")
    Path("a.yaml").write_text("broken")
    Path("on-t2").write_text("echo 42 > a.yaml")

    run.start("--parallel=1", *JUDGE, *AGENT)

    assert run.scores() == ["unsolved", "solved", "solved", "solved"]


@pytest.mark.parametrize("parallel", [1, 2])
def test_settings_that_a_task_asks_for_are_not_the_agents_input(run, parallel):
    """In parallel, t3 is judged while t2, which has written the file, is still running."""
    Path("tasks.csv").write_text("id,task\nt1,Wait\nt2,Fix config.yaml\nt3,Wait\nt4,Wait\n")
    Path("config.yaml").write_text("broken")
    Path("on-t2").write_text("echo 42 > config.yaml")
    if parallel > 1:
        wait = "until grep -q {}; do sleep 0.05; done; ".format
        Path("on-t2").write_text(wait("t3 ran") + "echo 42 > config.yaml; " + wait("t3 judged"))
        Path("on-t3").write_text(wait("42 config.yaml"))
    Path("judge.sh").write_text("echo $MAXWELL_TASK_ID >> judged; grep -qx 42\n")

    done = run.start(f"--parallel={parallel}", *JUDGE, *AGENT, "--file", "config.yaml")

    assert "edited" not in done.err
    assert run.scores() == ["solved"] * 4


def test_edited_data_of_the_judge_judges_again(run):
    Path("judge.sh").write_text("grep -qxf key.txt\n")
    Path("key.txt").write_text("41\n")
    run.start("--tasks-max", "2", *JUDGE, *AGENT)
    Path("key.txt").write_text("42\n")

    run.again("resume")

    assert run.scores() == ["solved"] * 4
    assert run.ran() == ["t1", "t2", "t3", "t4"]


@pytest.mark.parametrize("words", [(), ("--workdir", "work/{id}")])
def test_files_that_the_agent_writes_are_not_its_inputs(run, words):
    Path("answers.py").write_text(
        "import pathlib, sys\nANSWER = 42\n"
        "def save(name, text): pathlib.Path(__file__).with_name(name).write_text(text)\n"
        "save('last_prompt.txt', sys.argv[1]), save('same.txt', 'old'), save('new.json', '1')\n"
        "if sys.argv[1] == 't2': save('notes.md', 'late')\n"
        "if sys.argv[1] == 'never': save('cache.json', ''), open('seen.txt', 'a')\n"
        "LIST = 'tasks.json'\n"
    )
    names = ["last_prompt.txt", "same.txt", "notes.md", "cache.json", "seen.txt"]
    for name in names:
        Path(name).write_text("old")
    Path("tasks.json").write_text(json.dumps([{"id": f"t{n}"} for n in range(1, 5)]))
    options = ("--tasks=tasks.json", "--parallel=1", "--tasks-max=3", *words, *JUDGE)
    assert cli("run", "--out=out", "--name=b", *options, *AGENT).code == 0
    for name in (*names, "new.json", "tasks.json"):
        Path(name).write_text("from a run of the agent alone")

    done = run.again("resume")

    assert run.scores() == ["solved"] * 4
    assert "versions" not in done.err


@pytest.mark.parametrize("name", ["filesystem.json", "prompts_seen.json", "bad_prompts.txt"])
def test_file_that_only_a_later_attempt_writes_does_not_stop_the_batch(run, name):
    Path("answers.py").write_text(f"ANSWER, RECORD = 42, {name!r}\n")
    Path(name).write_text("from an earlier batch")
    Path("on-t2").write_text(f"echo t2 >> {name}")

    run.start("--parallel=1", *JUDGE, *AGENT)

    assert run.scores() == ["solved"] * 4


def test_records_that_change_between_runs_are_not_inputs(run):
    names = ["summary.json", "report.md", "scores.json", "usage.json", "last_prompt.txt"]
    Path("answers.py").write_text(f"ANSWER, RECORDS = 42, {names!r}\n")
    write_tree(Path(), dict.fromkeys(names, "old"))
    run.start("--tasks-max=1", *JUDGE, *AGENT)
    write_tree(Path(), dict.fromkeys(names, "new"))

    run.again("resume")

    assert run.scores() == ["solved"] * 4


def test_new_agent_may_write_a_file_that_is_named_like_a_prompt(run):
    run.start("--tasks-max=1", *JUDGE, *AGENT)
    Path("answers.py").write_text(
        "import sys\nANSWER, FILE = 42, 'prompt.txt'\nopen(FILE, 'w').write(sys.argv[1])\n"
    )
    Path("prompt.txt").write_text("from a run of the agent alone")

    run.again("resume", "--allow-new-agent", "--parallel=1")

    assert run.scores() == ["solved"] * 4
