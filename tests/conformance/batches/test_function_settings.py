"""The `.env` files and prompts that the functions of `maxwell.run_batch` read by themselves."""

import shutil

import pytest

from support.conformance.function_project import column, project
from support.provider import serving

__all__ = ["project"]

needs_sandbox = pytest.mark.skipif(not shutil.which("bwrap"), reason="needs bubblewrap")

ASK = """
import dotenv, openai

def ask(row):
    dotenv.load_dotenv(override=True)
    messages = [{"role": "user", "content": row["task"]}]
    reply = openai.OpenAI().chat.completions.create(model="gpt-4.1-mini", messages=messages)
    return reply.choices[0].message.content
"""
RUN = """
import json, maxwell
run = maxwell.run_batch(%s, ["a"], total_spend_max="1 USD", %s)
print(json.dumps(run.rows()))
"""


@pytest.fixture
def provider(project):
    with serving() as provider:
        project.env |= provider.environ("openai") | {"https_proxy": provider.url}
        lines = (f"{name}={value}\n" for name, value in provider.environ("openai").items())
        project.write("app/.env", "".join(lines))
        yield provider


@pytest.mark.parametrize(
    ("script", "source", "arguments"),
    [
        ("app/main.py", ASK, ("ask", "")),
        ("main.py", "from app.agent import ask", ("ask", "")),
        ("main.py", "from app.agent import ask", ("str", "judge=lambda r, _: bool(ask(r))")),
        ("main.py", "from app.agent import ask", ("ask", "workdir='work/{id}', preload=False")),
        ("main.py", "import sys", ("[sys.executable, 'command.py']", "")),
    ],
    ids=["script", "module", "judge", "workdir", "command"],
)
def test_call_is_counted_after_loading_a_file_beside_the_code(
    project, provider, script, source, arguments
):
    project.write("app/agent.py", ASK)
    project.write("command.py", "import app.agent\napp.agent.ask({'task': 'a'})")
    project.write(script, source + RUN % arguments)

    done = project.python(script)

    assert len(provider.invoice.lines) == 1, done.stderr
    assert f'"cost_microusd": {provider.invoice.total_microusd},' in done.stdout


def test_changed_setting_makes_another_agent(project):
    project.write("app/.env", "MODEL=a\nSEARCH_KEY=first\n")
    project.write("app/agent.py", "import dotenv\nask = lambda _: dotenv.dotenv_values()['MODEL']")
    project.rows("""
        from app.agent import ask
        run = maxwell.run_batch(ask, list("123"), judge="grep -q a", tasks_max=1, out="out")
    """)
    project.write("app/.env", "MODEL=a\nSEARCH_KEY=second\n")
    assert project.cli("resume", "--run", "out", "--tasks-max", "2").returncode == 0
    project.write("app/.env", "MODEL=b\n")

    refused = project.cli("resume", "--run", "out")

    assert (refused.returncode, "since its first verdict (.env)" in refused.stderr) == (2, True)


@needs_sandbox
def test_confined_function_does_not_run_without_its_settings(project):
    project.write(".env", "MODEL=a\n")
    script = """
        import os, dotenv

        def ask(row):
            dotenv.load_dotenv()
            return os.getenv("MODEL", "default")

        run = maxwell.run_batch(ask, ["1"], judge=lambda *_: True, confine=True, %s)
    """
    with pytest.raises(AssertionError, match="would run without MODEL"):
        project.rows(script % "")

    assert column(project.rows(script % "env_file='.env'"), "job_output") == ["a\n"]


def test_edited_prompt_makes_another_agent(project):
    project.write("prompt.txt", "a")
    project.rows("""
        import pathlib
        PROMPT, unused = pathlib.Path("prompt.txt"), "not-pickled"
        ask = lambda row: PROMPT.read_text() if row else row.unused
        run = maxwell.run_batch(ask, list("12"), judge="grep -q a", tasks_max=1, out="out")
    """)
    project.write("prompt.txt", "b")

    refused = project.cli("resume", "--run", "out")

    assert (refused.returncode, "first verdict (prompt.txt)" in refused.stderr) == (2, True)
    (sources,) = project.path.glob("out/node/functions/*/sources.json")
    assert "not-pickled" not in sources.read_text()


def test_resume_judges_again_after_an_edit_of_a_rubric(project):
    project.write("rubric.txt", "a")
    project.rows("""
        def judge(row, output):
            with open("rubric.txt") as rubric:
                return output == rubric.read()
        run = maxwell.run_batch(lambda row: row["task"], list("ab"), judge=judge, out="out")
    """)
    resume = 'run = maxwell.open_run("out").resume()'
    assert column(project.rows(resume), "score") == ["solved", "unsolved"]
    project.write("rubric.txt", "b")

    assert column(project.rows(resume), "score") == ["unsolved", "solved"]


def test_function_that_reads_a_key_for_each_task_gets_the_true_score(project):
    project.write("expected/a.txt", "a")
    first = project.rows("""
        def judge(row, output):
            with open(f"expected/{row['task']}.txt") as key:
                return output == key.read()
        run = maxwell.run_batch(lambda row: row["task"], list("ab"), judge=judge, out="out")
    """)
    assert column(first, "score") == ["solved", "unscored"]
    resume = 'run = maxwell.open_run("out").resume()'
    project.write("expected/b.txt", "b")
    assert column(project.rows(resume), "score") == ["solved", "solved"]
    project.write("expected/a.txt", "c")

    assert column(project.rows(resume), "score") == ["unsolved", "solved"]
