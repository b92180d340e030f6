"""No attempt is credited with a file that it was to write, but that is older."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from support.conformance.deployment import cli
from support.conformance.edited_project import project, run
from support.vm_files import write_tree

__all__ = ["project", "run"]

IDS = ["t1", "t2", "t3", "t4"]
WRITES = {
    "visibly": "open(f'{DIRECTORY}/{name}.txt', 'w').write('42')",
    "joined": "import os; open(os.path.join('{DIRECTORY}', name + '.txt'), 'w').write('42')",
    "through variables": "D = Path('{DIRECTORY}'); path = D / f'{name}.txt'; path.write_text('42')",
    "unseen": "(lambda path: path.write_text('42'))(Path('{DIRECTORY}') / f'{name}.txt')",
}


def write_agent(write, failure, failing="t1", directory="made"):
    """Writes an agent that ends with `failure` before it has written the answer of one task."""
    Path(directory).mkdir(exist_ok=True)
    Path("agent.py").write_text(
        "import sys\nfrom pathlib import Path\nname = sys.argv[1]\n"
        "print(name, file=open('ran', 'a'))\n"
        f"if name == {failing!r}: {failure}\n{write.replace('{DIRECTORY}', directory)}\n"
    )
    judge = ("--judge", f"grep -qs 42 {directory}/{{id}}.txt")
    return (*judge, "--", sys.executable, "-B", "agent.py", "{id}")


def leave(directory, names):
    write_tree(Path(directory), {f"{name}.txt": "42" for name in names})


@pytest.mark.tier("ci", cases=["standalone"])
def test_output_of_a_trial_by_hand_earns_no_verdict(project):
    leave("made", ["t1"])

    done = project.start(*write_agent(WRITES["visibly"], "print('gave up'); sys.exit()"))

    assert project.scores() == ["unscored", "solved", "solved", "solved"]
    assert (done.code != 0, "it did not write made/t1.txt" in done.err) == (True, True)
    Path("made/t1.txt").unlink()
    project.again("resume")
    assert (project.scores(), project.ran()) == (["unsolved", *["solved"] * 3], IDS)


@pytest.mark.parametrize(
    ("write", "directory", "left", "failing", "failure"),
    [
        ("unseen", "made", ["t1"], "t1", "1 / 0"),
        ("unseen", "made", ["t3"], "t3", "print('gave up'); sys.exit()"),
        ("unseen", "results", ["t1"], "t1", "print('gave up'); sys.exit()"),
        ("unseen", "results", IDS, "t1", "sys.exit()"),
        ("visibly", "made", IDS, "t2", "1 / 0"),
        ("joined", "results", IDS, "t1", "print('gave up'); sys.exit()"),
        ("through variables", "made", ["t1"], "t1", "print('gave up'); sys.exit()"),
    ],
)
def test_leftover_stays_without_a_verdict(run, write, directory, left, failing, failure):
    leave(directory, left)
    expected = ["unscored" if name == failing else "solved" for name in IDS]

    run.start("--parallel=1", *write_agent(WRITES[write], failure, failing, directory))

    assert run.scores() == expected
    run.again("resume")
    assert (run.scores(), run.ran()) == (expected, IDS)


@pytest.mark.parametrize(
    "options", [("--parallel=1",), ("--parallel=4",), ("--parallel=1", "--escalate=size=s,l")]
)
@pytest.mark.parametrize(("directory", "left"), [("made", ["t1", "t2"]), ("results", IDS)])
def test_verdict_is_withdrawn_once_a_later_attempt_writes_there(project, options, directory, left):
    leave(directory, left)
    words = write_agent(WRITES["unseen"], "print('gave up'); sys.exit()", directory=directory)
    step = ["{size}"] if len(options) > 1 else []

    done = project.start(*options, *words, *step)

    assert project.scores() == ["unscored", "solved", "solved", "solved"]
    assert "3 solved, 0 unsolved, 1 unscored" in done.err
    assert f"it did not write {directory}/t1.txt" in done.err
    assert cli("audit", "out" if Path("out").exists() else "../state").code == 0
    Path(directory, "t1.txt").unlink()
    project.again("resume")
    assert project.scores() == ["unsolved", "solved", "solved", "solved"]
    assert project.ran() == ["t1"] * len(step) + IDS


@pytest.mark.parametrize("failing", ["t1", "t4"])
def test_resumed_batch_gives_the_verdicts_of_an_undisturbed_one(run, failing):
    leave("made", [failing])
    words = write_agent(WRITES["unseen"], "print('gave up'); sys.exit()", failing)
    run.start("--parallel=1", f"--tasks-max={1 if failing == 't1' else 3}", *words)

    run.again("resume")

    assert run.scores() == ["unscored" if name == failing else "solved" for name in IDS]


def test_verdict_is_withdrawn_after_many_attempts_that_wrote_nothing(run):
    names = [f"t{number}" for number in range(210)]
    Path("tasks.csv").write_text("\n".join(["id", *names]))
    leave("results", names)
    agent = "echo no; test {id} != t209 || sed -i s/1/2/ results/{id}.txt"

    run.start("--parallel=1", "--judge", "grep -q 42 results/{id}.txt", "--", "sh", "-c", agent)

    assert run.scores() == ["unscored"] * 209 + ["solved"]


@pytest.mark.parametrize("write", ["visibly", "unseen"])
def test_judge_that_formats_the_leftover_gives_no_verdict_on_it(run, write):
    leave("made", ["t1"])
    judge, command, *agent = write_agent(WRITES[write], "print('gave up'); sys.exit()")
    expected = ["unscored", "solved", "solved", "solved"]

    run.start("--parallel=1", judge, f"sed -i 's/ //' made/{{id}}.txt; {command}", *agent)

    assert run.scores() == expected
    run.again("resume")
    assert run.scores() == expected


@pytest.mark.parametrize("write", ["visibly", "unseen"])
def test_other_work_of_an_attempt_excuses_no_leftover(run, write):
    leave("made", ["t1"])
    failure = "open(name + '.notes', 'w'); sys.exit()"
    judge, command, *agent = write_agent(WRITES[write], failure)

    run.start("--parallel=1", judge, f"cat {{id}}.notes; {command}", *agent)

    assert run.scores() == ["unscored", "solved", "solved", "solved"]


def test_judge_may_join_the_parts_of_its_path(run):
    leave("results", IDS)
    _, _, *agent = write_agent(WRITES["joined"], "1 / 0", directory="results")
    read = "open(os.path.join('results', sys.argv[1] + '.txt')).read()"
    Path("check.py").write_text(f"import os, sys\nassert {read} == '42'")

    run.start("--judge", f"{sys.executable} check.py {{id}}", *agent)

    assert run.scores() == ["unscored", "solved", "solved", "solved"]


def test_function_is_not_credited_with_a_leftover(run):
    leave("made", ["t1"])
    Path("script.py").write_text(
        "import maxwell\nfrom pathlib import Path\n"
        "def agent(row):\n"
        "    if row['id'] != 't1':\n"
        "        Path(f\"made/{row['id']}.txt\").write_text('42')\n"
        "    return 'done'\n"
        "def judge(row, answer):\n"
        "    return Path(f\"made/{row['id']}.txt\").read_text() == '42'\n"
        "result = maxwell.run_batch(agent, 'tasks.csv', out='out', parallel=1, judge=judge)\n"
        "print(*(row['score'] for row in result.rows()))\n"
    )

    done = subprocess.run([sys.executable, "script.py"], capture_output=True, check=False)

    assert done.stdout.split() == [b"unscored", b"solved", b"solved", b"solved"], done.stderr


def test_new_judge_credits_no_leftover(run):
    leave("made", ["t1"])
    judge, command, *agent = write_agent(WRITES["visibly"], "sys.exit()")
    run.start(judge, command.replace("42", "41"), *agent)
    assert run.scores() == ["unsolved"] * 4

    run.again("resume", judge, command)

    assert run.scores() == ["unscored", "solved", "solved", "solved"]


def test_touching_one_file_makes_inputs_of_all(run):
    leave("results", IDS)
    agent = ("sh", "-c", "echo {id} >> ran; test -s results/{id}.txt || date > results/{id}.txt")
    run.start("--tasks-max=1", "--judge", "grep -q 42 results/{id}.txt", "--", *agent)
    assert run.scores()[0] == "unscored"
    Path("results/t1.txt").touch()

    run.again("resume")

    assert (run.scores(), run.ran()) == (["solved"] * 4, IDS)


def test_task_is_not_credited_with_the_answer_of_the_one_before(run):
    agent = ("sh", "-c", "echo {id} >> ran; test {id} = t2 || echo 42 > answer.txt")
    run.start("--parallel=1", "--judge", "grep -qs 42 answer.txt", "--", *agent)
    assert run.scores() == ["solved", "unscored", "solved", "solved"]
    Path("answer.txt").unlink()

    run.again("resume")

    assert (run.scores(), run.ran()) == (["solved", "unsolved", "solved", "solved"], IDS)


def test_leftover_earns_no_grade(run):
    leave("made", ["t1"])
    _, _, *agent = write_agent(WRITES["visibly"], "sys.exit()")

    run.start("--judge", "cat made/{id}.txt; false", "--grade", r"(\d+)", *agent)

    assert run.scores() == ["unscored", "unsolved", "unsolved", "unsolved"]


def test_judge_that_imports_an_old_solution_gives_no_verdict(run):
    Path("solution.py").write_text("ANSWER = 42")
    Path("check.py").write_text("import solution\nassert solution.ANSWER == 42")
    agent = ("sh", "-c", "test {id} = t1 || echo ANSWER = 42 > solution.py")

    run.start("--parallel=1", "--judge", f"{sys.executable} -B check.py", "--", *agent)

    assert run.scores() == ["unscored", "solved", "solved", "solved"]


def test_judge_that_deletes_the_leftover_gives_no_verdict_on_it(run):
    leave("made", ["t1"])
    judge, command, *agent = write_agent(WRITES["visibly"], "sys.exit()")

    run.start(judge, f"{command} && rm made/{{id}}.txt", *agent)

    assert run.scores() == ["unscored", "solved", "solved", "solved"]
    run.again("resume")
    assert run.scores() == ["unsolved", "solved", "solved", "solved"]


@pytest.mark.parametrize(
    "options",
    [
        pytest.param(("--confine", "--workdir=."), id="confined"),
        pytest.param(("--vm", "--workdir=."), id="vm"),
    ],
)
def test_sandboxed_attempt_may_write_the_same_answer_again(run, request, options):
    if "--vm" in options:
        request.getfixturevalue("vm_environment")
    elif not shutil.which("bwrap"):
        pytest.skip("needs bubblewrap")
    leave("results", IDS)
    agent = ("sh", "-c", "test {id} = t2 || printf 42 > results/{id}.txt")

    run.start(*options, "--parallel=1", "--judge", "grep -qs 42 results/{id}.txt", "--", *agent)

    assert run.scores() == ["solved", "unscored", "solved", "solved"]


@pytest.mark.parametrize(
    ("directory", "names", "judge", "script"),
    [
        ("solutions", IDS, "cmp - solutions/{id}.txt", "printf 42"),
        ("results", IDS, "grep -q 42 results/{id}.txt", "true"),
        ("programs", IDS, "cmp - programs/{id}.txt", "cat programs/{id}.txt"),
        ("programs", IDS, "cmp {id}.copy programs/{id}.txt", "cp programs/{id}.txt {id}.copy"),
        ("hints", ["t2"], "cat hints/{id}.txt; grep 42", "cat hints/{id}.txt; echo 42"),
        ("src", IDS, "grep -q 42 src/{id}.txt", "test {id} = t3 || sed -i s/2/23/ src/{id}.txt"),
        ("logs", ["t1"], "grep -q 42", "test {id} = t1 || date > logs/{id}.txt; echo 42"),
    ],
    ids=["keys", "judged only", "inputs", "other output", "some inputs", "edited", "not judged"],
)
def test_old_files_that_are_no_leftovers_cost_no_verdict(run, directory, names, judge, script):
    leave(directory, names)

    run.start("--parallel=1", "--judge", judge, "--", "sh", "-c", script)

    assert run.scores() == ["solved"] * 4


def test_program_of_the_command_is_no_leftover(run):
    write_tree(Path("solutions"), {f"{name}.py": "ANSWER = 42" for name in IDS})

    run.start("--judge", "grep -q 42 solutions/{id}.py", "--", sys.executable, "solutions/{id}.py")

    assert run.scores() == ["solved"] * 4


def test_output_in_a_joined_path_shows_that_an_old_file_is_an_input(run):
    leave("programs", IDS)
    Path("results").mkdir()
    Path("check.py").write_text(
        "import sys\nfrom pathlib import Path\nname = sys.argv[1]\n"
        "copy = Path('results') / f'{name}.rs'\n"
        "assert copy.read_text() == open(f'programs/{name}.txt').read()"
    )
    judge = f"{sys.executable} check.py {{id}}"

    run.start("--judge", judge, "--", "cp", "programs/{id}.txt", "results/{id}.rs")

    assert run.scores() == ["solved"] * 4


def test_inputs_that_only_some_tasks_have_refuse_no_second_batch(run):
    leave("results", ["t2"])
    words = ("--judge", "cat results/{id}.txt; grep -q 42", "--", "echo", "42")
    run.start(*words)

    done = cli("run", "--tasks=tasks.csv", *words)

    assert done.code == 0, done.err


def test_deleted_cache_of_the_judge_costs_no_attempt(run):
    Path("cache").mkdir()
    cache = "(Path('cache') / f'{sys.argv[1]}.json').write_text('')"
    Path("check.py").write_text(f"import sys\nfrom pathlib import Path\n{cache}")
    judge = ("--judge", f"{sys.executable} check.py {{id}}")
    run.start(*judge, "--", "sh", "-c", "echo {id} >> ran")
    shutil.rmtree("cache")
    Path("cache").mkdir()

    run.again("resume", *judge)

    assert (run.scores(), run.ran()) == (["solved"] * 4, IDS)


def test_deleting_all_old_outputs_changes_no_agent(run):
    leave("made", IDS)
    run.start("--tasks-max=1", *write_agent(WRITES["through variables"], "sys.exit()"))
    for file in Path("made").iterdir():
        file.unlink()

    run.again("resume")

    assert run.scores() == ["unsolved", "solved", "solved", "solved"]


@pytest.mark.parametrize(
    "trap", ["mkfifo $N/work", "ln -s ../other $N/work", "rm -r $N; ln -s d $N"]
)
def test_note_of_the_outputs_follows_nothing_that_a_job_leaves(run, trap):
    leave("made", ["t1"])
    write_tree(Path(), {"other": "", "d/work": ""})
    agent = f"N=.maxwell-tasks; test -e $N || (mkdir $N; {trap}); echo 42 > made/{{id}}.txt"

    run.start("--parallel=1", "--judge", "grep -q 42 made/{id}.txt", "--", "sh", "-c", agent)

    assert run.scores() == ["solved"] * 4
    assert Path("other").read_text() == Path("d/work").read_text() == ""
