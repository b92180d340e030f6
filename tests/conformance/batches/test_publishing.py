"""A shared copy and a page have no secret, path or judge's part, whatever their source."""

import json
import shlex
import shutil
import sys
from urllib.parse import quote

import pytest

import maxwell as api
from maxwell.records.api.state_dir import read_connection_info
from support.cluster.mixed_nodes import prefix
from support.cluster.nodes import cluster
from support.program import assert_no_traceback, assert_refused, await_true, maxwell, started
from support.provider import serving

SECRET = 'horse "battery"/7731&staple'
KEY = "heldout-73915"
REMARK = "a remark of the judge"
CALL = """
import json, os, sys, urllib.request

def call(text):
    body = {"model": "gpt-4.1", "messages": [{"role": "user", "content": text}]}
    headers = {"Authorization": "Bearer " + os.environ["OPENAI_API_KEY"]}
    headers["Content-Type"] = "application/json"
    url = os.environ["OPENAI_BASE_URL"] + "/chat/completions"
    urllib.request.urlopen(urllib.request.Request(url, json.dumps(body).encode(), headers)).read()
"""
AGENT = f"""{CALL}
from urllib.parse import quote

secret = os.environ["DB_PASSWORD"]
call("my environment is " + json.dumps([secret, os.getcwd()]))
for character in f"answer {{sys.argv[1]}} {{secret}}\\n":
    os.write(1, character.encode())
print("cannot reach", quote(secret), "from", os.getcwd(), file=sys.stderr)
"""
JUDGE = f"""{CALL}
call("is it " + sys.argv[1])
print({REMARK!r}, sys.argv[1])
sys.exit(0 if "answer a " + os.environ["DB_PASSWORD"] in sys.stdin.read() else 1)
"""
BATCH = (
    f"--name=quiz --tasks=tasks.csv --env=DB_PASSWORD "
    f"--judge='{sys.executable} -S judge.py {{answer}}' -- {sys.executable} -S agent.py {{id}}"
)
PRIVATE = ("battery", quote(SECRET), KEY, REMARK)


def cli(directory, line, **variables):
    env = {"MAXWELL_DATA_DIR": str(directory.parent / "data")} | variables
    done = maxwell(*shlex.split(line), cwd=directory, env=env)
    assert_no_traceback(done.err)
    return done


def text(directory, line, **variables):
    done = cli(directory, line, **variables)
    assert done.code == 0, done.err
    return done.out.decode()


def project_in(directory):
    (project := directory / "project").mkdir()
    (project / "agent.py").write_text(AGENT)
    (project / "judge.py").write_text(JUDGE)
    (project / "tasks.csv").write_text(f"id,answer\na,{KEY}\nb,{KEY}x\n")
    return project


def everything_in(project, copy):
    """Returns the files of a copy, and all that the commands which decode them print."""
    files = [path for path in (project / copy).rglob("*") if path.is_file()]
    lines = ("why quiz", "why quiz-2", "logs quiz-2", "calls --transcript --json", "report --json")
    shown = [cli(project, f"{line} --run={copy}") for line in lines]
    assert [done.code for done in shown] == [0] * len(lines), [done.err for done in shown]
    texts = [path.read_bytes().decode(errors="replace") for path in files]
    return "\n".join([*texts, *(done.out.decode() + done.err for done in shown)])


def assert_is_public(project, content):
    assert [word for word in (*PRIVATE, str(project)) if word in content] == []
    assert "answer b ***" in content
    assert "my environment is" in content


def assert_is_public_copy(project, copy):
    assert_is_public(project, everything_in(project, copy))
    audit = json.loads(text(project, f"audit {copy} --tasks=tasks.csv --json"))
    assert (audit["score"]["total"]["solved"], audit["score"]["total"]["unsolved"]) == (1, 1)
    assert (audit["withheld"]["columns"], audit["withheld"]["has_judge"]) == (["answer"], True)
    calls = cli(project, f"calls --run={copy} --json")
    assert [json.loads(line)["job"] for line in calls.out.splitlines()] == ["quiz-1", "quiz-2"]
    assert "the judge's calls are withheld" in calls.err
    hint = f"`maxwell calls quiz-1 --transcript --run {copy}`"
    assert hint in text(project, f"why quiz-1 --run={copy}")
    return audit


@pytest.fixture(scope="module")
def project(tmp_path_factory):
    """Has a run in `run`, and in `copy` what a shell without its secret has shared of it."""
    project = project_in(tmp_path_factory.mktemp("publishing"))
    with serving() as provider:
        cli(project, f"run --out=run {BATCH}", DB_PASSWORD=SECRET, **provider.environ("openai"))
    text(project, "report --run=run --share=copy")
    return project


@pytest.mark.tier("ci")
def test_copy_has_nothing_private_and_the_same_score(project):
    audit = assert_is_public_copy(project, "copy")
    original = json.loads(text(project, "audit run --json"))
    assert audit["key"] == original["key"]
    assert audit["score"] | {"signed_at": ""} == original["score"] | {"signed_at": ""}
    assert "withholds the judge-only column 'answer'" in " ".join(
        text(project, "audit copy").split()
    )
    assert "the judge's output is withheld" in cli(project, "logs quiz-2 --run=copy").err
    assert [row["id"] for row in api.open_run(project / "copy").rows()] == ["a", "b"]


def test_page_has_nothing_private(project):
    text(project, "report --run=run --html=page.html")
    assert_is_public(project, (project / "page.html").read_text())
    assert_refused(cli(project, "report --run=run --html=by.html --by=answer"), 2, "--with-judge")


def test_run_keeps_its_answers_but_not_the_secret_itself(project):
    assert SECRET in text(project, "logs quiz-2 --run=run")
    assert "battery" not in (project / "run/node/private.json").read_text()


def test_option_adds_the_judges_parts_but_no_secret(project):
    text(project, "report --run=run --share=whole --with-judge")
    text(project, "report --run=run --html=whole.html --with-judge")
    for content in (everything_in(project, "whole"), (project / "whole.html").read_text()):
        assert [word for word in PRIVATE if word in content] == [KEY, REMARK]
        assert f"is it {KEY}" in content
    text(project, "report --run=whole --share=less")
    assert_is_public_copy(project, "less")


def test_copy_has_no_digest_that_confirms_a_guess(project):
    content = everything_in(project, "copy")
    assert "output_digest" not in content
    assert "answer_digest" not in content


@pytest.mark.parametrize("rows", [f"id,answer\na,{KEY}\nb,other\n", "id\na\nb\n"])
def test_audit_fails_for_other_withheld_values(project, tmp_path, rows):
    (tmp_path / "other.csv").write_text(rows)
    done = cli(project, f"audit copy --tasks={tmp_path}/other.csv")
    assert (done.code, "withheld" in done.err) == (1, True)


def test_copy_of_a_copy_withholds_as_much_and_needs_the_key(project, tmp_path):
    text(project, "report --run=copy --share=second --with-judge")
    assert_is_public_copy(project, "second")
    for source in ("run", "copy"):
        done = cli(project, f"report --run={source} --share=third", MAXWELL_DATA_DIR=str(tmp_path))
        assert_refused(done, 2, "needs the key that signed")
    assert not (project / "third").exists()


def test_run_without_its_records_is_not_taken_for_a_copy(project, tmp_path):
    shutil.copytree(project / "run", tmp_path / "run", ignore=shutil.ignore_patterns("records"))
    assert "node/records is missing" in cli(project, f"audit {tmp_path}/run").err


def test_values_and_scores_are_never_masked_and_variants_stay_apart(tmp_path):
    project = project_in(tmp_path)
    (project / "tasks.txt").write_text("postgres\n")
    secrets = {
        "A_TOKEN": "postgres",
        "B_TOKEN": "succeeded",
        "C_KEY": "one-7731",
        "D_KEY": "two-7731",
    }
    text(
        project,
        "run --out=run --tasks=tasks.txt --vary=k=one-7731,two-7731 -- echo {task} {k}",
        **secrets,
    )
    text(project, "report --run=run --share=copy")
    rows = json.loads(text(project, "report --run=copy --json"))
    assert [(row["task"], row["k"], row["outcome"], row["job_output"]) for row in rows] == [
        ("postgres", f"*** ({number})", "succeeded", "postgres ***\n") for number in (1, 2)
    ]


def test_nothing_is_written_if_a_secret_cannot_be_masked(tmp_path):
    project = project_in(tmp_path)
    text(
        project,
        "run --out=run --name=seven-words --tasks=tasks.csv -- true {id}",
        A_KEY="seven-words",
    )
    before = set(project.iterdir())
    for option in ("--share=copy", "--html=page.html"):
        done = cli(project, f"report --run=run {option}")
        assert_refused(done, 2, "wrote nothing", "the value of A_KEY", "field 'name'")
    assert set(project.iterdir()) == before


def test_crashes_of_the_judge_are_not_quoted(tmp_path):
    project = project_in(tmp_path)
    rows = "".join(f"t{number},{KEY}\n" for number in range(8))
    (project / "tasks.csv").write_text(f"id,answer\n{rows}")
    (project / "judge.py").write_text("import sys; {}[sys.argv[1]]")
    options = f"--parallel=1 --judge='{sys.executable} -S judge.py {{answer}}'"
    cli(
        project,
        f"run --name=quiz --out=run --tasks=tasks.csv {options} -- echo {{id}}",
    )
    assert KEY in text(project, "why quiz --run=run")
    cli(project, "resume --run=run --judge='echo {answer}; {answer}; false'")
    text(project, "report --run=run --share=copy")
    text(project, "report --run=run --html=page.html")
    assert KEY not in everything_in(project, "copy") + (project / "page.html").read_text()


def published(project, option=""):
    """Returns the rows of a copy of `run`, and the text of that copy and of a page."""
    text(project, f"report --run=run --share=copy {option}")
    text(project, f"report --run=run --html=page.html {option}")
    content = everything_in(project, "copy") + (project / "page.html").read_text()
    return json.loads(text(project, "report --run=copy --json")), content


QUIZ = "run --name=quiz --out=run --tasks=tasks.csv"


def test_summary_does_not_show_which_tasks_have_the_same_key(tmp_path):
    project = project_in(tmp_path)
    (project / "tasks.csv").write_text("id,answer\na,X\nb,Y\nc,X\nd,Y\n")
    cli(project, f"{QUIZ} --judge='echo expected {{answer}}; false' -- echo {{id}}")
    assert "2 × wrong answer: expected X (a, c)" in text(project, "why quiz --run=run")
    rows, content = published(project)
    assert "4 × wrong answer (a, b, c, d)" in content
    assert "(a, c)" not in content
    assert {row["reason"] for row in rows} == {"its judge rejected it with exit code 1"}


def test_short_secret_is_masked_but_no_setting(tmp_path):
    project = project_in(tmp_path)
    variables = {"DB_PASSWORD": "pw47x", "USE_AUTH": "1", "HAS_TOKEN": "true", "SORT_KEY": "name"}
    cli(project, f"{QUIZ} -- sh -c 'echo $DB_PASSWORD 1 true name' {{id}}", **variables)
    rows, content = published(project)
    assert "pw47x" not in content
    assert rows[0]["job_output"] == "*** 1 true name\n"


def test_secret_or_path_that_a_kill_or_a_limit_cut_short_is_masked(tmp_path):
    project = project_in(tmp_path)
    (project / "agent.sh").write_text(
        'printf "in %s" "${PWD%??}"; printf "with %.12s" "$A_TOKEN" >&2; kill -9 $$\n'
    )
    (project / "judge.sh").write_text('printf "%s %0287d" "$A_TOKEN" 0; exit 1\n')
    line = f"{QUIZ} --judge='sh judge.sh' -- sh agent.sh {{id}}"
    cli(project, line, A_TOKEN="correct-horse-battery")
    rows, content = published(project, "--with-judge")
    assert [part for part in (str(tmp_path), "correct-hors") if part in content] == []
    assert rows[0]["job_output"] == "in ***"


def test_secrets_that_were_never_variables_are_masked(tmp_path):
    project, token, example = project_in(tmp_path), "ghp_" + "Fake0" * 7, "sk-" + "Eg7" * 12
    (project / ".env").write_text("DB_PASSWORD=correct-horse\nKEY_COLUMN=question\n")
    (project / "notes").write_text(f"{token} for sk-learn-pipelines\n")
    (project / "tasks.csv").write_text(f"id,text\na,{example}\nb,plain\n")
    cli(project, f"{QUIZ} -- sh -c 'cat .env notes; echo $0' {{text}}")
    (project / ".env").unlink()
    rows, content = published(project)
    assert [secret for secret in (token, "correct-horse") if secret in content] == []
    assert rows[0]["job_output"] == (
        f"DB_PASSWORD=***\nKEY_COLUMN=question\n*** for sk-learn-pipelines\n{example}\n"
    )
    text(project, "audit copy --tasks=tasks.csv")


def test_run_that_recorded_no_secrets_loses_what_looks_like_one(tmp_path):
    project, token = project_in(tmp_path), "ghp_" + "Fake0" * 7
    command = "sh -c 'echo $GH_TOKEN; env | grep ^DB_' {id}"
    cli(project, f"{QUIZ} -- {command}", GH_TOKEN=token, DB_PASSWORD="correct-horse")
    (project / "run/node/private.json").unlink()
    rows, content = published(project)
    assert [secret for secret in (token, "correct-horse") if secret in content] == []
    assert rows[0]["job_output"] == "***\nDB_PASSWORD=***\n"


@pytest.fixture
def provider():
    with serving() as provider:
        yield provider


@pytest.fixture(params=["node", "cluster"])
def states(request, tmp_path, provider):
    """Yields the state directories of the node that gets a batch, and of the one that shares it."""
    variables = provider.environ("openai")
    if request.param == "cluster":
        with cluster(tmp_path, "a", "b", inside=dict.fromkeys("ab", prefix(variables))) as (a, b):
            yield a.state, b.state
        return
    state = tmp_path / "node"
    words = ("up", f"--state={state}", "--cells=1", "--no-web-ui")
    with started(*words, cwd=tmp_path, env=variables) as process:
        await_true("the node serves", lambda: read_connection_info(state), while_runs=process)
        yield state, state


def test_batch_on_a_node_is_shared_without_other_jobs(states, provider, tmp_path):
    project, (home, other) = project_in(tmp_path), states
    carry = "--carry" if home != other else ""
    text(project, f"submit --node={home} --name=bystander -- echo bystander")
    variables = provider.environ("openai") | {"DB_PASSWORD": SECRET}
    text(project, f"submit --node={home} {carry} {BATCH}", **variables)
    cli(project, f"wait quiz --node={home}")
    text(project, f"report quiz --node={other} --share=copy")
    audit = assert_is_public_copy(project, "copy")
    (judge,) = audit["score"]["judges"]
    assert judge.endswith(" judge.py {answer}")
    assert "bystander" not in everything_in(project, "copy")
    text(project, f"report quiz --node={other} --html=page.html")
    assert_is_public(project, (project / "page.html").read_text())
    assert_refused(cli(project, f"report bystander --node={other} --share=no"), 2, "not a batch")
    assert_refused(cli(project, f"report typo --node={other} --share=no"), 1, "not found")
    text(project, f"submit --node={home} --name=slow --tasks=tasks.csv -- sh -c 'sleep 600' {{id}}")
    assert_refused(cli(project, f"report slow --node={other} --share=no"), 1, "still running")
    assert not (project / "no").exists()


def test_node_records_the_secrets_of_a_projects_env_file(states, tmp_path):
    project, (home, other) = project_in(tmp_path), states
    carry = "--carry" if home != other else ""
    (project / ".env").write_text("DB_PASSWORD=correct-horse\n")
    batch = "--name=quiz --tasks=tasks.csv -- sh -c 'cat .env' {id}"
    text(project, f"submit --node={home} {carry} {batch}")
    text(project, f"wait quiz --node={home}")
    (project / ".env").unlink()
    text(project, f"report quiz --node={other} --share=copy")
    rows = json.loads(text(project, "report --run=copy --json"))
    assert [row["job_output"] for row in rows] == ["DB_PASSWORD=***\n"] * 2


def test_holder_of_a_grant_shares_only_its_own_batch(tmp_path):
    project, state = project_in(tmp_path), tmp_path / "node"
    with started("up", f"--state={state}", "--cells=1", "--no-web-ui", cwd=tmp_path) as process:
        await_true("the node serves", lambda: read_connection_info(state), while_runs=process)
        grants = [
            text(project, f"grant new --node={state} --for={name} --spend-max=1USD").strip()
            for name in "ab"
        ]
        own = {"MAXWELL_GRANT": grants[0], "MAXWELL_NODE": str(state)}
        text(project, "submit --name=quiz --tasks=tasks.csv -- echo {id}", **own)
        text(project, "wait quiz", **own)
        text(project, "report quiz --share=copy", **own)
        done = cli(project, "report quiz --share=no", **own | {"MAXWELL_GRANT": grants[1]})
        assert_refused(done, 1, "not found")
    rows = json.loads(text(project, "report --run=copy --json"))
    assert [(row["name"], row["job_output"]) for row in rows] == [
        ("quiz-1", "a\n"),
        ("quiz-2", "b\n"),
    ]
