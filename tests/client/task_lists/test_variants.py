"""The client multiplies a list by `vary`, and the node checks the result."""

import itertools

import pytest
from msgspec.structs import replace

from maxwell.batch.submission import read_tasks
from maxwell.batch.task_matching import added_rows, chosen_variants
from maxwell.client.submission import submission
from maxwell.client.task_lists.reader import read_task_list
from maxwell.errors import ConfigError

TASKS = [{"id": "1", "prompt": "p"}, {"id": "11", "prompt": "q"}]


def read(vary, command="agent {prompt} {n}", **terms):
    warnings = []
    terms = {"tasks": TASKS, "vary": vary} | terms
    return read_task_list(command.split(), terms, warnings.append), warnings


def accepted(tasks, **terms):
    return read_tasks(submission(["agent"], {"tasks": tasks, **terms}))[1]


def test_combinations_go_task_by_task():
    terms = {"escalate": "step=s,t", "cwd": "w/{id}/{n}/{m}/{repetition}/{attempt}"}
    tasks, warnings = read({"n": [1, 1], "m": ["a", "b"]}, **terms)
    assert (tasks.columns, warnings) == (["id", "prompt", "n", "m", "repetition"], [])
    assert accepted(tasks, **terms).row_ids(tasks.rows) == [
        f"{task}/1/{variant}" for task in (1, 11) for variant in ("a/1", "b/1", "a/2", "b/2")
    ]


@pytest.mark.parametrize(
    ("vary", "terms", "problem"),
    [
        ("n=1,2", {}, "expected a dict"),
        ({"n": []}, {}, "at least one value"),
        ({"n": ["\udc80"]}, {}, "not valid Unicode"),
        ({"a b": [1]}, {}, "invalid name"),
        ({"ID": [1]}, {}, "reserved"),
        ({"Prompt": [1]}, {}, "also a column"),
        ({"n": [1], "N": [1]}, {}, "would both set"),
        ({"n": [1]}, {"escalate": "N=a,b"}, "--escalate"),
        ({"n": [1, 1]}, {"tasks": [{"repetition": 1}]}, "already has"),
        ({"n": itertools.count()}, {}, "characters"),
        ({name: range(100) for name in "abcdefgh"}, {}, "combinations"),
        ({"n": range(800), "m": range(800)}, {}, "1,280,000 rows"),
        ({"n": range(1000)}, {"tasks": ["x" * 100_000] * 2}, "128 MiB"),
        ({"n": ["..", "a"]}, {"cwd": "w/{n}"}, "not inside"),
        ({"n": [1, 2]}, {"command": "agent {promt} {n}"}, "not a column"),
    ],
)
def test_invalid_option_is_refused(vary, terms, problem):
    with pytest.raises(ConfigError, match=problem):
        read(vary, **terms)


@pytest.mark.parametrize(
    ("values", "directory"),
    [
        ([1, 2], "w/{id}"),
        ([1, 2], "w/{ID}/{attempt}"),
        ([1, 2], "w/{id}/{repetition}"),
        ([1, 1], "w/{id}/{n}"),
        ([1, 11], "w/{id}{n}"),
        (["a", "./a"], "w/{id}/{n}"),
    ],
)
def test_client_and_node_refuse_a_shared_directory(values, directory):
    with pytest.raises(ConfigError, match="would share"):
        read({"n": values}, cwd=directory)
    tasks, _ = read({"n": values}, cwd="w")
    with pytest.raises(ConfigError, match="would share"):
        accepted(tasks, cwd=directory)


def test_node_refuses_a_list_that_is_not_multiplied():
    tasks, _ = read({"n": [1, 2]})
    for change in (
        {"rows": tasks.rows[:3]},
        {"rows": tasks.rows[::-1]},
        {"rows": tasks.rows[::3]},
        {"vary": {"n": []}},
        {"vary": {"m": ["1", "2"]}},
    ):
        with pytest.raises(ConfigError, match="vary: "):
            accepted(replace(tasks, **change))


def test_unused_name_gets_a_warning_unless_it_only_repeats():
    _, (warning,) = read({"n": [1, 2], "m": [1, 2], "again": [1, 1]})
    assert "MAXWELL_TASK_M" in warning


@pytest.mark.parametrize("option", [{"vary": {"model": ["a", "b"]}}, {"escalate": "model=a,b"}])
def test_name_that_the_jobs_own_script_never_reads_is_refused(option, tmp_path, monkeypatch):
    def run(code, command="python agent.py {prompt}", **terms):
        (tmp_path / "helper.py").write_text(code)
        return read(command=command, **{"vary": None} | option | terms)

    monkeypatch.chdir(tmp_path)
    (tmp_path / "agent.py").write_text("import helper")
    with pytest.raises(ConfigError, match=r"has no \{model\}"):
        run('model = "a"; os.environ["MAXWELL_TASK_PROMPT"]')
    run('os.environ["MAXWELL_TASK_MODEL"]')
    run('os.environ["MAXWELL_TASK_" + name]')
    run("", env={"MODEL": "{model}"})
    run("", cwd=f"{tmp_path}/{{model}}")
    run('subprocess.run(["python", "inner.py"])')
    run("", "installed-agent {prompt}")
    run('os.environ["MAXWELL_TASK_MODEL"]', "true", judge="python agent.py")


def test_list_keeps_its_own_repetition_column():
    tasks, _ = read({"n": [1, 2]}, "agent {n}", tasks=[{"repetition": 7}])
    assert accepted(tasks).columns == ["repetition", "n"]
    assert tasks.rows == [["7", "1"], ["7", "2"]]


def test_equal_task_is_added_with_all_its_variants():
    known, _ = read({"n": [1, 1, 2]}, "agent {n}", tasks=["a"])
    given, _ = read(known.vary, "agent {n}", tasks=["a", "a"])
    assert added_rows("batch", known, given) == known.rows


def test_retry_chooses_by_id_variant_or_job():
    tasks, _ = read({"n": ["a", "b"]})

    def chosen(*wanted):
        return chosen_variants("batch", accepted(tasks), tasks.rows, wanted, {3}.__contains__)

    assert chosen("1", "11") == {1, 2, 4}
    assert chosen("1/b", "batch-4") == {2, 4}
    with pytest.raises(ConfigError, match="no task '2'"):
        chosen("2")
