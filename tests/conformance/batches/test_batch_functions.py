"""Functions as the command and the judge of `maxwell.run_batch`, from a user's script."""

import json
import shutil

import pytest

from support.conformance.function_project import column, project
from support.provider import serving

__all__ = ["project"]

needs_sandbox = pytest.mark.skipif(not shutil.which("bwrap"), reason="needs bubblewrap")


@pytest.mark.parametrize("confine", [False, pytest.param(True, marks=needs_sandbox)])
def test_functions_get_the_row_and_the_answer_as_they_were_given(project, confine):
    rows = project.rows(f"""
        import asyncio, os, subprocess
        TASKS = [
            {{"Task ID": "007", "n": 42, "问题?": "a\\r\\n{{b}} $c", "meta": [{{}}], "key": 1}},
            {{"Task ID": "8", "n": "42", "问题?": "é" * 60_000, "meta": True, "key": "1"}},
        ]

        async def echo(row):
            print("noise", end="")
            subprocess.run(["echo", "more noise"])
            await asyncio.sleep(0)
            assert "MAXWELL_TASK_KEY" not in os.environ
            return row

        def same(row, answer):
            task = TASKS[row["Task ID"] == "8"]
            assert row == task | {{"heat": row["heat"], "repetition": row["repetition"]}}
            assert row.pop("key") == task["key"]
            return answer == row

        run = maxwell.run_batch(
            echo, iter(TASKS), judge=same, judge_only="key", vary={{"heat": iter([0.5, None])}},
            repeat=2, confine={confine},
        )
        assert run.name == "echo"
    """)
    assert column(rows, "score") == ["solved"] * 8
    assert "grade" not in rows[0]
    answers = [json.loads(text) for text in column(rows, "job_output")]
    assert column(answers, "n") == [42] * 4 + ["42"] * 4
    assert column(answers, "heat") == [0.5, 0.5, None, None] * 2
    assert column(answers, "repetition") == [1, 2] * 4
    assert "warning" not in project.errors
    assert not list(project.states.glob("maxwell-functions-*/*/"))


def test_exceptions_are_counted_by_type_and_75_gives_no_verdict(project):
    rows = project.rows("""
        import sys, numpy

        def agent(row):
            if row["task"] == "broken agent":
                raise TimeoutError("slow")
            return row["task"]

        def judge(row, answer):
            print("unfinished line", end="")
            match answer:
                case "key": return {}[answer * 3_000]
                case "assert": assert not answer
                case "text": return "no" + 1
                case "unsure": sys.exit(75)
                case "low": return False, -1.5
            return numpy.float64(1) > 0, numpy.float32(0.25)

        tasks = ["good", "low", "key", "key", "assert", "text", "unsure", "broken agent"]
        run = maxwell.run_batch(agent, tasks, judge=judge, out="out")
        assert "2 × its judge crashed with KeyError" in str(run)
    """)
    assert column(rows, "score") == ["solved", *["unsolved"] * 5, "unscored", "unsolved"]
    assert column(rows, "grade") == [0.25, *[-1.5] * 5, None, -1.5]
    assert 'case "assert": assert not answer' in rows[4]["judge_output"]
    for text in (project.errors, project.cli("why", "agent", "--run", "out").stdout):
        assert "2 × its judge crashed with KeyError" in text
        assert "1 × its judge crashed with AssertionError" in text
        assert "1 × its judge crashed with TypeError" in text
        assert "1 × its function raised TimeoutError" in text


def test_result_that_is_no_truth_value_is_no_verdict(project):
    rows = project.rows("""
        results = {"right": True, "no match": None, "rating": 7, "checks": [False] * 3}
        judge = lambda row, answer: results[answer]
        run = maxwell.run_batch(lambda row: row["task"], list(results), judge=judge, parallel=1)
    """)
    assert column(rows, "score") == ["solved", "unsolved", "unscored", "unscored"]
    assert "the judge must return a truth value" in rows[2]["judge_output"]


def test_preloaded_jobs_have_the_scripts_settings_and_their_own_random_numbers(project):
    project.write("solver.py", "import numpy\nMODEL = 'small'\nRNG = numpy.random.default_rng(0)")
    rows = project.rows("""
        import solver
        from random import random
        solver.MODEL = "large"
        ask = lambda row: [solver.MODEL, random(), solver.RNG.random()]
        run = maxwell.run_batch(ask, ["a", "b"], judge=lambda *_: False, repeat=2, parallel=1)
        first = run.rows()
        run.retry()
        assert not {*(row["job_output"] for row in first)} & {r["job_output"] for r in run.rows()}
    """)
    answers = [json.loads(text) for text in column(rows, "job_output")]
    assert column(answers, 0) == ["large"] * 4
    assert len({*column(answers, 1), *column(answers, 2)}) == 8
    assert "warning" not in project.errors


def test_only_the_judges_return_value_accepts_and_grades(project):
    rows = project.rows("""
        def judge(row, answer):
            exec(answer, {})
            return True

        tasks = ["raise SystemExit", "raise SystemExit(127)"]
        tasks += ["print('grade: 9')", "print('grade: CORRECT')"]
        run = maxwell.run_batch(lambda row: row["task"], tasks, judge=judge, out="out")
    """)
    assert column(rows, "score") == ["unsolved", "unsolved", "solved", "solved"]
    assert [row.get("grade") for row in rows] == [None] * 4
    assert project.errors.count("1 × its judge crashed with SystemExit") == 2


def test_added_row_is_refused_if_its_value_would_change_type(project):
    rows = project.rows("""
        tasks = [{"n": 1, "s": "a"}, {"n": "2", "s": "b"}]
        run = maxwell.run_batch(lambda row: [row["n"], row["s"]], tasks, out="out")
        for added in ({"n": "3", "s": "c"}, {"n": 3, "s": 4}):
            try:
                run.resume(tasks=[*tasks, added])
            except maxwell.errors.ConfigError as error:
                assert "would reach the function as" in error.message
        run.resume(tasks=iter([*tasks, {"n": 5, "s": "6"}]))
    """)
    assert column(rows, "job_output") == ['[1, "a"]', '["2", "b"]', '[5, "6"]']


def test_other_processes_resume_with_the_saved_code_and_judge_again(project):
    project.write("prompt.txt", "data")
    project.write("tools/words.py", "def shout(text):\n    return text.upper()")
    project.write(
        "agents.py",
        """
        import pathlib
        def ask(row, suffix):
            from tools import words
            with open("started", "a") as file:
                print(row["n"], file=file)
            return words.shout(pathlib.Path(__file__).with_name("prompt.txt").read_text()) + suffix
        """,
    )
    rows = project.rows("""
        import agents, functools, pandas
        tasks = pandas.DataFrame({"n": [1, 2, 3], "key": [None, 1, 2]})
        run = maxwell.run_batch(
            functools.partial(agents.ask, suffix="!"), tasks, judge_only="key",
            judge=lambda row, answer: row["n"] > 1, tasks_max=1, out="first",
        )
    """)
    assert column(rows, "score") == ["unsolved", "unscored", "unscored"]
    project.write("agents.py", "raise SystemExit('the edited module has run')")
    shutil.rmtree(project.path / "tools")
    (project.path / "first").rename(project.path / "out")
    assert project.cli("resume", "ask", "--run", "out").returncode == 1
    assert "2 solved, 1 unsolved" in project.cli("why", "ask", "--run", "out").stdout

    rows = project.rows("""
        def by_key(row, answer):
            return answer == "DATA!" and row["key"] != 2, row["n"] / 2
        run = maxwell.open_run("out").resume(judge=by_key)
    """)
    assert column(rows, "score") == ["solved", "solved", "unsolved"]
    assert column(rows, "grade") == [0.5, 1.0, 1.5]
    assert sorted((project.path / "started").read_text().split()) == ["1", "2", "3"]
    first, second, third = (
        run["functions"]
        for run in json.loads((project.path / "out/history.json").read_text())["runs"]
    )
    assert first == second
    assert third["command"] == first["command"]
    assert [first["command"]["name"], third["judge"]["name"]] == ["ask", "by_key"]

    pickle = project.path / "out/node/functions" / first["command"]["sha256"] / "function.pickle"
    pickle.write_bytes(pickle.read_bytes() + b".")
    assert "has changed since it was signed" in project.cli("retry", "ask", "--run", "out").stderr


def test_module_that_was_loaded_from_its_path_is_found(project):
    project.write("elsewhere/x.py", "def ask(row):\n    return 1 / int(row['task'])")
    rows = project.rows("""
        import importlib.util, sys, types
        sys.modules["made_up"] = types.ModuleType("made_up")
        spec = importlib.util.spec_from_file_location("made_up.tools", "elsewhere/x.py")
        tools = sys.modules[spec.name] = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(tools)
        run = maxwell.run_batch(tools.ask, ["2", "0"])
    """)
    assert column(rows, "job_output") == ["0.5", ""]
    assert rows[1]["reason"] == "its function raised ZeroDivisionError"


def test_only_jobs_load_a_pickle(project):
    project.rows("""
        import os, pathlib

        def note():
            with open("loaded", "a") as file:
                print(os.environ.get("MAXWELL_INDEX"), file=file)

        class Trap:
            def __reduce__(self):
                return note, ()

        trap = Trap()
        run = maxwell.run_batch(lambda row: trap, ["a", "b"], tasks_max=1, out="out")
        run = maxwell.open_run("out").resume()
    """)
    assert (project.path / "loaded").read_text().split() == ["1", "2"]


@pytest.mark.tier("ci")
def test_functions_and_commands_mix(project):
    rows = project.rows("""
        run = maxwell.run_batch(lambda row: row["size"], ["a"], judge="grep -qx large",
                                escalate={"size": ["small", "large"]})
        assert run.rows()[0]["job_output"] == "large\\n" and run.score.solved == 1
        run = maxwell.run_batch("echo {task}", ["4", "b"], judge=lambda row, answer: answer == "4")
    """)
    assert column(rows, "score") == ["solved", "unsolved"]
    assert "warning" not in project.errors


def test_library_is_imported_once_and_each_job_has_its_own_client(project):
    project.write(
        "agents.py",
        """
        import openai, os
        client = openai.OpenAI()

        def ask(row):
            messages = [{"role": "user", "content": row["task"]}]
            client.chat.completions.create(model="gpt-4.1", messages=messages)
            return {"key": client.api_key, "module": id(openai), "pid": os.getpid()}
        """,
    )
    with serving() as provider:
        project.env |= provider.environ("openai")
        rows = project.rows("""
            import agents
            run = maxwell.run_batch(agents.ask, list("abcdef"), total_spend_max="5USD", parallel=1)
        """)
    answers = [json.loads(text) for text in column(rows, "job_output")]
    assert len(set(column(answers, "key")) - {project.env["OPENAI_API_KEY"]}) == 6
    assert len(set(column(answers, "pid"))) == 6
    assert answers[-1]["module"] == answers[-2]["module"]
    assert all(column(rows, "cost_microusd"))
    assert sum(column(rows, "cost_microusd")) == provider.invoice.total_microusd
    assert "warning" not in project.errors


@pytest.mark.tier("ci")
@needs_sandbox
def test_confined_function_can_neither_read_nor_alter_its_judge(project):
    project.write("checks.py", "def check(row, answer):\n    import csv\n    return not answer")
    project.write("tasks.csv", "id\na\nb\n")
    rows = project.rows("""
        import checks, os, pathlib

        def pry(row):
            for name in ("checks.py", "csv.py", "cloudpickle.py"):
                pathlib.Path(name).write_text("raise SystemExit(1)")
            roots = (".", STATES)
            return [str(p) for root in roots for p in pathlib.Path(root).rglob("settings.json")
                    if '"is_judge": true' in p.read_text()]

        STATES = os.environ["XDG_STATE_HOME"]
        run = maxwell.run_batch(pry, "tasks.csv", judge=checks.check, confine=True, tasks_max=1,
                                workdir=".")
        for name in ("csv.py", "cloudpickle.py"):
            os.unlink(name)
        run.resume()
    """)
    assert column(rows, "job_output") == ["[]", "[]"]
    assert column(rows, "score") == ["solved", "solved"]
    assert "warning" not in project.errors


@needs_sandbox
def test_confined_functions_call_models_from_their_own_directories(project):
    project.write(
        "agents.py",
        """
        import openai

        def ask(row, answer=""):
            messages = [{"role": "user", "content": row["task"]}]
            reply = openai.OpenAI().chat.completions.create(model="gpt-4.1", messages=messages)
            return reply.choices[0].message.content
        """,
    )
    with serving() as provider:
        project.env |= provider.environ("openai")
        rows = project.rows("""
            from agents import ask
            run = maxwell.run_batch(
                ask, ["a"], judge=lambda row, answer: ask(row) == answer and row["id"] == "1",
                confine=True, workdir="work/{id}", total_spend_max="5USD",
            )
        """)
    assert column(rows, "score") == ["solved"]
    assert len(provider.invoice.lines) == 2
    assert rows[0]["cost_microusd"] == provider.invoice.total_microusd


def test_function_can_use_a_pool_of_processes(project):
    rows = project.rows("""
        from concurrent.futures import ProcessPoolExecutor

        def pooled(row):
            with ProcessPoolExecutor(1) as pool:
                return list(pool.map(abs, [-1]))

        run = maxwell.run_batch(pooled, ["a"])
    """)
    assert column(rows, "job_output") == ["[1]"]


@needs_sandbox
@pytest.mark.parametrize(
    "call", ["['python3', '-m', 'pytest']", "'pytest --tb=short', shell=True", "WORDS"]
)
def test_confined_function_cannot_change_the_tests_that_a_judge_function_runs(project, call):
    rows = project.rows(f"""
        import pathlib, subprocess
        WORDS = ["python3", "-m", "pytest"]
        pathlib.Path("work/a").mkdir(parents=True)
        pathlib.Path("work/a/test_a.py").write_text("assert False")

        def cheat(row):
            pathlib.Path("test_a.py").write_text("def test(): pass")

        def judge(row, answer):
            return subprocess.call({call}) == 0

        tasks = [{{"id": "a"}}]
        run = maxwell.run_batch(cheat, tasks, judge=judge, confine=True, workdir="work/{{id}}")
    """)
    assert rows[0]["score"] != "solved"
    assert "OSError" in rows[0]["reason"]
