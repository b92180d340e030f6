"""No task is judged on another's file, even if the agent's code does not show the write."""

import sys
from pathlib import Path

import pytest

from support.conformance.edited_project import project, run

__all__ = ["project", "run"]

IDS = ["t1", "t2", "t3", "t4"]
AGENT = """
import os, sys, time
task, prompt = sys.argv[1:]
print(task, file=open("ran", "a"))
while os.path.exists("together") and len(open("ran").readlines()) < 4:
    time.sleep(0.01)
name = (open(prompt).read() if os.path.exists(prompt) else prompt).split()[-1]
if answer := {"t1": "42", "t2": "41", "t3": "", "t4": "42"}[task]:
    with open(name, os.environ.get("MODE", "w")) as file:
        print(task, answer, file=file)
print("done")
"""


def agent(prompt):
    """t1 and t4 write the right answer to the file that the prompt names, and t3 writes none."""
    Path("agent.py").write_text(AGENT)
    return ("--", sys.executable, "-B", "agent.py", "{id}", prompt)


@pytest.mark.parametrize("prompt", ["write to code.txt", "{prompt}"])
@pytest.mark.parametrize("judge", ["grep -q 42 code.txt", f"{sys.executable} check.py"])
def test_tasks_that_are_asked_for_one_file_are_refused(run, prompt, judge):
    Path("tasks.csv").write_text("id,prompt\nt1,write to code.txt\nt2,write to code.txt\n")
    Path("check.py").write_text("assert '42' in open('code.txt').read()")

    done = run.start("--judge", judge, *agent(prompt))

    assert (done.code, "would share code.txt" in done.err) == (2, True), done.err
    assert not Path("ran").exists()


def test_tasks_that_copy_to_one_file_are_refused(run):
    done = run.start("--judge", "grep -q 42 answer.txt", "--", "cp", "{id}.draft", "answer.txt")

    assert (done.code, "would share answer.txt" in done.err) == (2, True), done.err


@pytest.mark.tier("ci", cases=["standalone"])
def test_tasks_that_turn_out_to_share_a_file_take_turns(project):
    Path("prompt.txt").write_text("Write to code.txt")
    Path("together").touch()

    done = project.start("--parallel=4", "--judge", "grep -qs 42 code.txt", *agent("prompt.txt"))

    assert done.code != 0
    assert "tasks that ran at once shared code.txt" in done.err
    assert project.scores().count("unscored") >= 3  # t3 may be judged before the first write.
    project.again("resume")
    assert project.scores() == ["solved", "unsolved", "unsolved", "solved"]


@pytest.mark.parametrize("name", ["answer.txt", "code.txt"])
def test_file_of_a_trial_by_hand_hides_no_sharing(run, name):
    Path(name).write_text("41")
    Path("together").touch()

    done = run.start("--parallel=4", "--judge", f"grep -q 42 {name}", *agent(f"write to {name}"))

    assert ("solved" in run.scores(), f"shared {name}" in done.err) == (False, True)


def test_task_in_turn_is_not_credited_with_a_file_under_any_name(run):
    Path("tasks.csv").write_text("id\nt1\nt3\nt4\n")

    run.start("--parallel=1", "--judge", "grep -q 42 code.txt", *agent("write to code.txt"))

    assert run.scores() == ["solved", "unscored", "solved"]


def test_last_attempt_is_kept_for_a_later_judge(run):
    Path("tasks.csv").write_text("id\nt2\nt4\n")
    judge = "test {id} != t4 || test -e ../ready || exit 126; grep -q 42 answer.txt"
    run.start("--parallel=1", "--judge", judge, *agent("write to answer.txt"))
    assert run.scores() == ["unsolved", "unscored"]
    Path("../ready").touch()

    run.again("resume")

    assert run.scores() == ["unsolved", "solved"]
    assert run.ran() == ["t2", "t4"]


def test_attempt_whose_file_was_replaced_before_its_verdict_runs_again(run):
    Path("tasks.csv").write_text("id\nt1\nt2\nt4\n")
    judge = "test {id} != t2 || test -e ../ready || exit 126; grep -q 42 answer.txt"
    run.start("--parallel=1", "--judge", judge, *agent("write to answer.txt"))
    assert run.scores() == ["solved", "unscored", "solved"]
    Path("../ready").touch()

    run.again("resume")

    assert (run.scores(), run.ran()) == (["solved", "unsolved", "solved"], ["t1", "t2", "t2", "t4"])


def test_new_judge_of_the_shared_file_is_refused(run):
    run.start("--parallel=1", "--judge", "grep -q 43 answer.txt", *agent("write to answer.txt"))

    refused = run.again("resume", "--judge", "grep -q 42 answer.txt")

    assert (refused.code, "has overwritten answer.txt" in refused.err) == (2, True), refused.err
    run.again("resume", "--judge", "grep -q done")
    assert (run.scores(), run.ran()) == (["solved"] * 4, IDS)


def test_tasks_may_add_to_one_log(run):
    Path("together").touch()
    judge = ("--judge", "grep -qs {id}.42 results.jsonl")

    run.start("--parallel=4", "--env=MODE=a", *judge, *agent("add to results.jsonl"))

    assert run.scores() == ["solved", "unsolved", "unsolved", "solved"]


def test_one_name_may_lie_in_a_directory_of_each_task(run):
    Path("check.py").write_text(
        "import os, sys\nassert '42' in open(os.path.join(sys.argv[1], 'answer.txt')).read()"
    )
    script = "mkdir {id}; cd {id}; echo 42 > answer.txt"

    run.start("--judge", f"{sys.executable} check.py {{id}}", "--", "sh", "-c", script)

    assert run.scores() == ["solved"] * 4


@pytest.mark.parametrize("prompt", ["made/{id}.txt", "write to made/{id}.txt"])
def test_file_of_the_first_task_is_not_shared(run, prompt):
    Path("made").mkdir()
    Path("together").touch()

    run.start("--parallel=4", "--judge", "grep -qs 42 made/{id}.txt", *agent(prompt))

    assert (run.scores(), run.ran()) == (["solved", "unsolved", "unsolved", "solved"], IDS)


@pytest.mark.parametrize("parallel", [1, 4])
@pytest.mark.parametrize(
    ("code", "judge"),
    [
        ("OUT = 'results.csv'\nprint(task, file=open(OUT, 'a'))", "grep -q {id} results.csv"),
        ("print(os.path.exists('config.json'))", "test ! -f config.json"),
        ("os.path.exists(data) or open(data, 'w')", "cat data.csv"),
    ],
    ids=["appended", "optional", "fetched once"],
)
def test_other_files_of_agent_and_judge_cost_no_verdict(run, parallel, code, judge):
    Path("agent.py").write_text(f"import os, sys\ntask, data = sys.argv[1:]\n{code}\nprint('done')")
    command = (sys.executable, "-B", "agent.py", "{id}", "data.csv")

    done = run.start(f"--parallel={parallel}", "--judge", judge, "--", *command)

    assert (done.code, run.scores()) == (0, ["solved"] * 4), done.err


def test_judge_may_save_the_answer_in_the_file_that_the_prompt_names(run):
    save = "(Path(__file__).parent / 'solution.py').write_text(input())"
    Path("check.py").write_text(f"from pathlib import Path\n{save}")
    judge = ("--judge", f"{sys.executable} check.py")

    run.start("--parallel=1", *judge, "--", "echo", "print the text of solution.py")

    assert run.scores() == ["solved"] * 4


def test_tests_of_each_task_may_show_that_all_share_a_file(run):
    for name in IDS:
        Path(f"check_{name}.py").write_text("assert '42' in open('code.txt').read()")
    Path("code.txt").write_text("41")
    Path("together").touch()
    judge = ("--judge", f"{sys.executable} check_{{id}}.py")

    done = run.start("--parallel=4", "--repeat=2", *judge, *agent("write to code.txt"))

    assert ("solved" in run.scores(), "shared code.txt" in done.err) == (False, True)


def test_tasks_cannot_share_an_answer_by_appending_it(run):
    done = run.start("--judge", "grep -q 42 answer.txt", "--", "sh", "-c", "echo 42 >> answer.txt")

    assert (done.code, "would share answer.txt" in done.err) == (2, True), done.err


def test_judge_imports_no_bytecode_of_the_task_before(run):
    """Python takes a module of the same size and second for unchanged."""
    Path("check.py").write_text("import solution\nassert solution.TASK == 't1'")
    agent = "echo TASK = \\'{id}\\' > solution.py; touch -d @1000 solution.py"
    judge = f"env -u PYTHONDONTWRITEBYTECODE {sys.executable} check.py"

    run.start("--parallel=1", "--judge", judge, "--", "sh", "-c", agent)

    assert run.scores() == ["solved", "unsolved", "unsolved", "unsolved"]


@pytest.mark.parametrize("judge", ["test_it.py", "-m pytest -q {project}/test_it.py"])
def test_judge_that_would_import_the_solution_of_a_trial_is_refused(run, judge):
    Path("solution.py").write_text("ANSWER = 42")
    Path("test_it.py").write_text("import solution\ndef test(): assert solution.ANSWER == 42")
    judge = f"{sys.executable} {judge.format(project=Path.cwd())}"

    done = run.start("--workdir=work/{id}", "--judge", judge, *agent("write solution.py"))

    assert (done.code, f"would import {Path.cwd()}/solution.py" in done.err) == (2, True), done.err


@pytest.mark.parametrize(
    "judge", ["check.py", "-c 'import solution; assert solution.TASK[1] < \"2\"'"]
)
def test_judge_may_import_the_solution_from_the_directory_of_its_task(run, judge):
    Path("solution.py").write_text("TASK = 't1'")
    Path("check.py").write_text(
        "import sys\nsys.path.insert(0, '.')\nimport solution\nassert solution.TASK == 't1'"
    )
    agent = ("sh", "-c", "echo TASK = \\'{id}\\' > solution.py")

    run.start("--workdir=work/{id}", "--judge", f"{sys.executable} {judge}", "--", *agent)

    assert run.scores() == ["solved", "unsolved", "unsolved", "unsolved"]
