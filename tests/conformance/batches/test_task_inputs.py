"""The files of which each task has its own, such as `expected/{id}.txt`."""

import shutil
import sys
from pathlib import Path

import pytest

from support.conformance.deployment import cli
from support.conformance.edited_project import AGENT, JUDGE, project, run
from support.vm_files import write_tree

__all__ = ["project", "run"]

needs_sandbox = pytest.mark.skipif(not shutil.which("bwrap"), reason="needs bubblewrap")

IDS = ["t1", "t2", "t3", "t4"]
THREE_OF_FOUR = ["solved", "solved", "solved", "unsolved"]
READER = "import os, sys\nfrom pathlib import Path\nname = os.environ['MAXWELL_TASK_ID']\n"
JUDGES = {
    "placeholder": ("cmp -s - refs/{id}.txt", ""),
    "variable": ('cmp -s - "$PWD/refs/$MAXWELL_TASK_ID.txt"', ""),
    "column": ("cmp -s - {key_file}", ""),
    "f-string": ("python3 judge.py", "open(f'refs/{name}.txt').read()"),
    "joined": ("python3 judge.py", "(Path(__file__).parent / 'refs' / f'{name}.txt').read_text()"),
}


def write_files(directory):
    texts = ["42\n", "42\n", "42\n", "41\n"]
    write_tree(Path(directory), {f"{n}.txt": text for n, text in zip(IDS, texts, strict=True)})


@pytest.fixture(params=JUDGES)
def judge(request, run):
    """Neither the names of its files nor its errors show that they are answer keys."""
    command, key = JUDGES[request.param]
    Path("judge.py").write_text(f"{READER}sys.exit(sys.stdin.read() != {key or None})\n")
    Path("tasks.csv").write_text("id,key_file\n" + "".join(f"{n},refs/{n}.txt\n" for n in IDS))
    write_files("refs")
    return ("--judge", command)


def test_keys_that_go_missing_stop_the_batch(run, judge):
    Path("on-t2").write_text("mv refs stashed")

    done = run.start("--parallel=1", *judge, *AGENT)

    assert "the judge was edited during the batch (t2.txt)" in done.err
    assert run.scores() == ["solved", "unscored", "unscored", "unscored"]
    assert "t1.txt no longer exists" in run.again("resume").err
    Path("stashed").rename("refs")
    run.again("resume")
    assert (run.scores(), run.ran()) == (THREE_OF_FOUR, IDS)


def test_key_is_not_mistaken_for_an_input_of_the_same_name(run):
    write_files("texts")
    write_files("refs")
    Path("on-t2").write_text("rm refs/t2.txt")

    run.start("--parallel=1", "--judge", "cmp -s - refs/{id}.txt", *AGENT, "texts/{id}.txt")

    assert run.scores() == ["solved", "unscored", "unscored", "unscored"]


def test_key_of_a_new_row_hides_no_missing_one(run):
    write_tree(Path("cases"), {f"{name}/a.out": "42\n" for name in IDS})
    run.start("--tasks-max=1", "--judge", "cmp -s - cases/{id}/a.out", *AGENT)
    Path("more.csv").write_text("id\nt5\n")
    Path("cases/t3").rename("cases/t5")

    assert "t3/a.out no longer exists" in run.again("resume", "--tasks=more.csv").err


@pytest.mark.tier("ci", cases=["standalone"])
def test_corrected_key_judges_again(project):
    write_files("refs")
    project.start("--judge", "cmp -s - refs/{id}.txt", *AGENT)
    assert project.scores() == THREE_OF_FOUR
    Path("refs/t4.txt").write_text("42\n")

    project.again("resume")

    assert (project.scores(), project.ran()) == (["solved"] * 4, IDS)


def test_keys_that_change_together_stop_the_batch(project):
    write_files("refs")
    Path("on-t2").write_text("echo 7 | tee refs/t2.txt > refs/t3.txt")

    done = project.start("--parallel=1", "--judge", "cmp -s - refs/{id}.txt", *AGENT)

    assert "the judge was edited during the batch (t2.txt)" in done.err
    assert project.scores() == ["solved", "unscored", "unscored", "unscored"]


def test_keys_are_found_from_a_directory_of_each_task(run):
    write_files("refs")
    judge = ("--judge", "cmp -s - ../../refs/{id}.txt")
    run.start("--workdir=work/{id}", *judge, "--", "echo", "42")
    Path("refs/t4.txt").write_text("42\n")

    run.again("resume")

    assert run.scores() == ["solved"] * 4


def test_keys_of_new_rows_judge_nothing_again(run):
    write_files("refs")
    run.start("--judge", "echo {id} >> judged; cmp -s - refs/{id}.txt", *AGENT)
    Path("more.csv").write_text("id\nt5\n")
    Path("refs/t5.txt").write_text("42\n")

    run.again("resume", "--tasks=more.csv")

    assert sorted(Path("judged").read_text().split()) == [*IDS, "t5"]
    Path("refs/t5.txt").write_text("41\n")
    run.again("resume")
    assert run.scores() == [*THREE_OF_FOUR, "unsolved"]


def test_attempt_that_lacks_the_input_of_its_task_has_no_verdict(project):
    write_files("texts")
    Path("agent.sh").write_text("cat $1; case $1 in *t2*) rm texts/t3*;; esac")

    done = project.start("--parallel=1", *JUDGE, "--", "sh", "agent.sh", "texts/{id}.txt")

    assert "the agent was edited during the batch (t3.txt)" in done.err
    assert project.scores() == ["solved", "solved", "unscored", "unscored"]
    write_files("texts")
    project.again("resume")
    assert project.scores() == THREE_OF_FOUR


@pytest.mark.parametrize("is_left_over", [False, True])
@pytest.mark.parametrize("parallel", [1, 3])
def test_files_that_the_tasks_write_are_work(run, parallel, is_left_over):
    """The first task writes nothing, and the user cleans up between two runs."""
    write_files("made") if is_left_over else Path("made").mkdir()
    for name in IDS[1:]:
        Path(f"on-{name}").write_text("echo 42 $$ > made/$T.txt")
    judge = ("--judge", "echo $MAXWELL_INDEX >> judged; grep -q 42 made/{id}.txt")
    first = run.start("--tasks-max=3", f"--parallel={parallel}", *judge, *AGENT)
    for file in Path("made").iterdir():
        file.unlink()

    second = run.again("resume")

    assert "edited" not in first.err + second.err
    assert run.scores()[-1] == "solved"
    assert len(Path("judged").read_text().split()) == len(run.scores())


def test_tasks_may_edit_or_consume_their_inputs(run):
    write_files("inbox")
    Path("on-t2").write_text("echo done >> inbox/t2.txt")
    Path("on-t3").write_text("rm inbox/t3.txt")
    run.start("--parallel=1", "--tasks-max=3", *JUDGE, *AGENT, "inbox/{id}.txt")

    done = run.again("resume")

    assert (run.scores(), "versions" in done.err) == (["solved"] * 4, False)


def test_parallel_tasks_may_consume_their_inputs(run):
    """Both files are gone when t1 ends, and t2 ends after the verdict on t3."""
    write_files("inbox")
    wait = "until {}; do sleep 0.05; done".format
    Path("on-t1").write_text("rm inbox/t1.txt; " + wait("! test -e inbox/t2.txt"))
    Path("on-t2").write_text("rm inbox/t2.txt; " + wait("grep -q t4 ran"))
    Path("agent.py").write_text(Path("agent.py").read_text() + "INPUT = f'inbox/{sys.argv[1]}.txt'")

    done = run.start("--parallel=2", *JUDGE, *AGENT)

    assert (run.scores(), "versions" in done.err) == (["solved"] * 4, False)


@pytest.mark.parametrize(
    ("workdir", "key"),
    [
        (".", "cases/{id}/expected.txt"),
        ("work/{id}", "../../cases/{id}/expected.txt"),
        ("work/{id}", "PROJECT/cases/{id}/expected.txt"),
    ],
)
def test_missing_key_is_recognised_in_any_place(run, workdir, key):
    write_tree(Path("cases"), {f"{name}/expected.txt": "42\n" for name in IDS[1:]})
    judge = ("--judge", "diff - " + key.replace("PROJECT", str(Path.cwd())))

    run.start(f"--workdir={workdir}", *judge, "--", "echo", "42")

    assert run.scores() == ["unscored", "solved", "solved", "solved"]


@pytest.mark.parametrize("options", [(), pytest.param(("--confine",), marks=needs_sandbox)])
@pytest.mark.parametrize("command", ["diff - expected/{id}.txt", "python3 judge.py"])
def test_judge_that_never_had_a_key_gives_no_verdict(run, command, options):
    key = "open(os.path.join('expected', name + '.txt')).read()"
    Path("judge.py").write_text(f"{READER}sys.exit(sys.stdin.read() != {key})\n")
    write_files("expected")
    Path("expected/t2.txt").unlink()

    done = run.start(*options, "--judge", command, "--", "echo", "42")

    assert run.scores() == ["solved", "unscored", "solved", "unsolved"]
    assert "cannot find the answer key expected/t2.txt" in done.err
    write_files("expected")
    assert "extra tr" not in run.again("resume").err
    assert run.scores() == THREE_OF_FOUR


@pytest.mark.parametrize(
    ("task", "command", "answer"),
    [
        ("Write expected.txt", "grep -q 42 expected.txt", ""),
        ("Write a program", "python3 - && test -e expected/{id}.txt", "open('expected/t1.txt')"),
        ("Name a file", "xargs cat && test -e expected/{id}.txt", "expected/guess.txt"),
    ],
    ids=["work", "code", "guess"],
)
def test_missing_file_that_is_no_key_of_the_judge_is_a_wrong_answer(run, task, command, answer):
    Path("tasks.csv").write_text(f"id,task\nt1,{task}\n")

    run.start("--judge", command, "--", "printf", "%s%.0s", answer, "{task}")

    assert run.scores() == ["unsolved"]


@pytest.fixture(params=["command", "script", "tests"])
def reader(request, run):
    """A judge of `results/{id}.txt`, which t4 fails, and a command that writes that file."""
    write_files("refs")
    Path("results").mkdir()
    Path("judge.sh").write_text("cmp -s results/$MAXWELL_TASK_ID.txt refs/$MAXWELL_TASK_ID.txt")
    key = "open(f'refs/{name}.txt').read()"
    test = "def test():\n    name = 'ID'\n    assert open('results/ID.txt').read() == " + key
    write_tree(Path("tests"), {f"test_{name}.py": test.replace("ID", name) for name in IDS})
    Path("agent.sh").write_text("echo $1 >> ran; echo 42 > $2")
    judge = {
        "command": "cmp -s results/{id}.txt refs/{id}.txt",
        "script": "sh judge.sh",
        "tests": f"{sys.executable} -B -m pytest -q tests/test_{{id}}.py",
    }[request.param]
    return ("--judge", judge, "--", "sh", "agent.sh", "{id}", "results/{id}.txt")


def test_second_batch_is_not_judged_on_the_outputs_of_the_first(run, reader):
    run.start(*reader)
    assert run.scores() == THREE_OF_FOUR

    refused = cli("run", "--tasks=tasks.csv", *reader)

    assert (refused.code, "an earlier batch's work" in refused.err) == (2, True)


def test_attempt_whose_output_is_gone_is_repeated_for_a_new_judge(run, reader):
    run.start(*reader)
    Path("results/t1.txt").unlink()
    Path("refs/t4.txt").write_text("42\n")

    run.again("resume", *reader[:2])

    assert run.scores() == ["unscored", "solved", "solved", "solved"]
    run.again("resume")
    assert (run.scores(), run.ran()) == (["solved"] * 4, ["t1", *IDS])


def test_deleted_output_that_the_judge_does_not_read_costs_nothing(run, judge):
    Path("logs").mkdir()
    run.start(*judge, "--", "sh", "-c", "echo {id} >> ran; echo 42 | tee $0", "logs/{id}.txt")
    shutil.rmtree("logs")

    run.again("resume", *judge)

    assert (run.scores(), run.ran()) == (THREE_OF_FOUR, IDS)


def test_command_that_crashes_when_keys_go_missing_is_repeated(run):
    write_files("refs")
    Path("on-t2").write_text("mv refs stashed; rm on-t2; kill $PPID")
    run.start("--parallel=1", "--judge", "cmp -s - refs/{id}.txt", *AGENT)
    Path("stashed").rename("refs")

    run.again("resume")
    run.again("resume")

    assert run.scores() == THREE_OF_FOUR


@pytest.mark.parametrize(
    "command", ["diff - refs/{id}.txt", f"{sys.executable} -m pytest -q refs/test_{{id}}.py"]
)
def test_judge_that_lacks_a_file_which_other_tasks_have_gives_no_verdict(run, command):
    write_files("refs")
    write_tree(Path("refs"), {f"test_{n}.py": f"def test(): assert {n != 't4'}" for n in IDS})
    Path("aside").mkdir()
    for file in Path("refs").glob("*t2.*"):
        file.move_into("aside")

    run.start("--judge", command, *AGENT)

    assert run.scores() == ["solved", "unscored", "solved", "unsolved"]
    shutil.copytree("aside", "refs", dirs_exist_ok=True)
    run.again("resume")
    assert (run.scores(), run.ran()) == (THREE_OF_FOUR, IDS)


def test_keys_that_appear_after_the_first_run_are_tracked(run):
    run.start("--judge", "diff - expected/{id}.txt", *AGENT)
    write_files("expected")
    run.again("resume")
    Path("expected/t4.txt").write_text("42\n")

    run.again("resume")

    assert (run.scores(), run.ran()) == (["solved"] * 4, IDS)


def test_second_batch_takes_no_input_from_the_directories_of_the_first(run):
    words = ("--workdir=work/{id}", "--judge", 'grep -q 42 "$PWD/a.txt"')
    words += ("--", "sh", "-c", 'sh -c "echo 42 > a.$0"', "txt")
    run.start(*words)

    assert cli("run", "--tasks=tasks.csv", *words).code == 0


def test_new_judge_rejects_a_task_that_wrote_no_file(run):
    Path("made").mkdir()
    Path("agent.sh").write_text("test $1 = t4 || echo 42 > made/$1.txt")
    run.start("--judge", "true", "--", "sh", "agent.sh", "{id}")

    run.again("resume", "--judge", "grep -q 42 made/{id}.txt")

    assert run.scores() == THREE_OF_FOUR


def test_output_of_a_trial_by_hand_hides_no_earlier_batch(run, reader):
    Path("results/t1.txt").write_text("from a run of the agent alone")
    run.start(*reader)
    assert run.scores() == THREE_OF_FOUR

    refused = cli("run", "--tasks=tasks.csv", *reader)

    assert (refused.code, "an earlier batch's work" in refused.err) == (2, True)


def test_scripts_of_the_judge_outside_the_working_directory_are_no_leftovers(run):
    write_tree(Path("programs"), {f"{name}.sh": "grep -qx 42" for name in IDS})
    Path("work").mkdir()
    words = ("--workdir=work", "--judge", "cd .. && sh programs/{id}.sh", "--", "echo", "42")
    run.start(*words)
    assert run.scores() == ["solved"] * 4

    done = cli("run", "--tasks=tasks.csv", *words)

    assert done.code == 0, done.err
