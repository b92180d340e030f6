"""`--pick` in each mode and through each interface, and everything that shows a pick."""

import asyncio
import csv
import json
import os
import re
import shutil
import signal
from contextlib import chdir, closing
from pathlib import Path

import httpx
import msgspec
import pytest

import maxwell
from maxwell.audit.run import audit_folder
from maxwell.batch.audit.signed_files import SCORE_FILE, describe_file
from maxwell.errors import ConfigError
from maxwell.market.receipts.key import node_signer
from maxwell.market.receipts.score_statement import read_score, sign_score
from maxwell.records.api.state_dir import read_connection_info
from maxwell.records.run_directory import HISTORY_FILE, STATUS_FILE
from maxwell.records.run_files import RunFiles
from support.conformance.batch_interfaces import CommandLine
from support.conformance.deployment import cli, output_of, spawn, terminate
from support.node.browser import open_page
from support.program import await_true, started

CHROMIUM = shutil.which("chromium")
TASKS = 30
MODELS = ["gpt-4o-mini", "gpt-4.1-mini", "gpt-4o"]
"""From cheap to dear. The first solves every fifth task, and the others all."""
ROWS = TASKS * len(MODELS)
VARY = f"model={','.join(MODELS)}"
AGENT = """
import json, os, sys, urllib.request
model, task = sys.argv[1:]
body = dict(model=model, max_tokens=100, messages=[dict(role="user", content=task)])
urllib.request.urlopen(urllib.request.Request(
    os.environ["OPENAI_BASE_URL"] + "/chat/completions", json.dumps(body).encode(),
    dict(Authorization="Bearer " + os.environ["OPENAI_API_KEY"]),
)).read()
print("wrong" if model == "gpt-4o-mini" and int(task) % 5 else "right")
"""
COMMAND = ["python3", "-IS", "-c", AGENT, "{model}", "{id}"]
SIZES = ["sh", "-c", 'echo "$0/$1" >> ran; test "$1" = good', "{id}", "{size}"]
"""Calls no model. Only the value `good` solves tasks."""
SIZE_VALUES = {"size": ["bad", "good", "poor"]}
SIZE_FLAGS = ("--tasks=tasks.csv", "--vary=size=bad,good,poor", "--parallel=1")
PICKED = "pick: model=gpt-4.1-mini, as the cheapest in dollars within 20 points of the best"


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    Path("tasks.csv").write_text("id,odd\n" + "".join(f"{n},{n % 2}\n" for n in range(TASKS)))


@pytest.fixture
def daemon(shared_deployment):
    return shared_deployment("node").home


def scores(rows):
    return [(row["name"], row["id"], row["score"], row["extra_tries"]) for row in rows]


def assert_states_the_pick(text):
    for words in (PICKED, "open rivals: none", "the pick can be wrong", "the table is partial"):
        assert words in text
    assert re.search(r"saved an estimated [\d.]+ USD and ", text)
    assert re.search(r"to complete the table, run `maxwell resume chosen --pick none", text)
    for words in ("probab", "cancelled", "did not succeed", "to continue", "warning"):
        assert words not in text


@pytest.mark.tier("test", cases=["node"])
@pytest.mark.parametrize("mode", ["run", "node", "cluster"])
def test_pick_skips_runs_until_its_table_is_completed(mode, shared_deployment, provider):
    home = None if mode == "run" else shared_deployment(mode).home
    where = ("--run=out",) if home is None else ("--node", home.state)
    env = provider.environ("openai")
    with closing(CommandLine("chosen", home, *["--carry"] * (mode == "cluster"))) as batch:
        options = {"tasks": "tasks.csv", "vary": VARY, "judge": "grep -qx right", "parallel": 2}
        batch.start(COMMAND, pick="cheapest", pick_margin=20, env=env, **options)
        assert batch.wait() == 0
        assert_states_the_pick(batch.printed)
        assert_states_the_pick(batch.why())
        rows = batch.rows()
        skipped = [row for row in rows if row["score"] == "skipped"]
        assert {(row["outcome"], row["attempts"]) for row in skipped} == {("skipped", "0")}
        assert f"0 unscored, {len(skipped)} skipped" in batch.printed
        states = {row["model"]: row["pick_state"] for row in rows}
        assert states == dict(zip(MODELS, ["closed", "pick", "closed"], strict=True))

        comparison = json.loads(output_of("report", "chosen", "--by=model", "--json", *where))
        assert comparison["is_partial"]
        assert comparison["pick"]["values"] == {"model": "gpt-4.1-mini"}
        saved = 0
        for group in comparison["groups"]:
            own = [row for row in rows if [row["model"]] == group["values"]]
            ran = [row for row in own if row not in skipped]
            assert group["tasks"] == len(ran)
            saved += sum(int(row["cost_microusd"]) for row in ran) * (TASKS / len(ran) - 1)
        assert comparison["pick"]["saved_microusd"] == pytest.approx(saved, rel=0.05)

        batch.resume(env=env)
        assert batch.wait() == 0
        assert "has made its pick, and has nothing to resume" in batch.printed
        batch.resume(pick="none", env=env)
        assert batch.wait() == 1
        assert "compared on 30 tasks" in batch.printed
        assert "partial" not in batch.printed
        rows = batch.rows()
        assert [row["score"] == "solved" for row in rows] == [
            task % 5 == 0 or model != MODELS[0] for task in range(TASKS) for model in MODELS
        ]
        assert {row["attempts"] for row in rows} == {"1"}
    if mode == "run":
        first, last = json.loads(Path("out", HISTORY_FILE).read_text())["runs"]
        assert first["options"].items() >= {"pick": "cheapest", "pick_margin": 20}.items()
        assert last["options"]["pick"] == "none"


def test_killed_pick_goes_on_and_ends_with_the_table_of_a_plain_batch():
    hang = '[ "$(wc -l < ran)" = 20 ] && mkdir hung && exec sleep 600'
    command = ["sh", "-c", f'echo >> ran; {hang}; test "$0" = good', "{size}"]
    flags = ("--name=sizes", *SIZE_FLAGS)
    run = spawn("run", "--out=out", *flags, "--pick=best", "--", *command)
    await_true("half of the runs", Path("hung").exists, while_runs=run)
    terminate(run, signal.SIGKILL)
    why = output_of("why", "--run=out")
    for words in ("the batch stopped", "the table is partial"):
        assert words in why
    assert why.endswith("\nto continue, run `maxwell resume sizes --run out`\n")
    for where, shown in ((".", "out"), ("out/node", "DIR")):
        page = Path("page.html").absolute()
        with chdir(where):
            output_of("report", f"--run={page.parent / 'out'}", f"--html={page}")
        assert f"`maxwell resume sizes --run {shown}`" in page.read_text()

    resumed = cli("resume", "--run=out")
    assert (resumed.code, "pick: size=good, as the best" in resumed.err) == (0, True)
    assert len(Path("ran").read_text()) < ROWS
    assert cli("resume", "--run=out", "--pick=none").code == 1
    assert len(Path("ran").read_text()) == ROWS + 1, "only the killed run is repeated"

    assert cli("run", "--out=plain", *flags, "--", *command).code == 1
    picked, plain = (maxwell.open_run(name) for name in ("out", "plain"))
    assert scores(picked.rows()) == scores(plain.rows())
    assert picked.rows()[0].keys() == plain.rows()[0].keys()
    shares = [{g.values: g.share for g in run.compare().groups} for run in (picked, plain)]
    assert shares[0] == shares[1]


def test_python_result_gives_the_pick_and_continues_with_another_goal():
    run = maxwell.run_batch(SIZES, "tasks.csv", vary=SIZE_VALUES, pick="best", out="out")
    assert (run.pick.values, run.pick.open_rivals) == ({"size": "good"}, ())
    assert run.pick.is_decided
    assert (run.score.unscored, run.score.skipped) == (0, run.pick.skipped)
    assert run.score.solved + run.score.unsolved + run.score.skipped == ROWS
    assert f"--pick none --run {run.path}`" in str(run)
    with pytest.raises(ConfigError, match="--solved-min cannot be used with --pick"):
        run.threshold("50%")

    skipped = run.pick.skipped
    assert run.retry().pick.skipped == skipped > 0
    pick = run.resume(pick="cheapest").pick
    assert (pick.goal, pick.margin, pick.cost_unit) == ("cheapest", 5, "joule")
    assert run.resume(pick_margin=2.5).pick.margin == 2.5
    assert run.resume(pick="none").pick is None
    assert run.threshold("50%").outcome == "missed"


def test_shared_copy_and_its_audit_are_marked_as_partial():
    assert cli("run", "--out=out", *SIZE_FLAGS, "--pick=best", "--", *SIZES).code == 0
    assert "its table is partial" in cli("report", "--run=out", "--share=copy").err
    audit = " ".join(output_of("audit", "copy").split())
    for words in ("the table is partial", "size=good, as the best", "can be wrong", "0 unscored"):
        assert words in audit
    score = json.loads(output_of("audit", "copy", "--json"))["score"]
    ran = len(Path("ran").read_text().split())
    assert (score["is_partial"], score["total"]["skipped"]) == (True, ROWS - ran)
    for form in ((), ("--csv",), ("--json",), ("--by=size", "--csv")):
        assert "the table is partial" in cli("report", "--run=copy", *form).err
    assert "Partial table" in Path("copy/comparison.svg").read_text()
    by_odd = csv.DictReader(output_of("report", "--run=copy", "--by=odd", "--csv").splitlines())
    assert {(row["size"], row["pick_state"], row["is_partial"]) for row in by_odd} == {
        ("good", "pick", "1"),
        ("bad", "closed", "1"),
        ("poor", "closed", "1"),
    }


def test_audit_confirms_only_the_pick_that_follows_from_the_attempts(tmp_path):
    keys = {"MAXWELL_DATA_DIR": str(tmp_path / "data")}
    assert cli("run", "--out=out", *SIZE_FLAGS, "--pick=best", "--", *SIZES, environ=keys).code == 0
    assert "pick" in [check.name for check in audit_folder(Path("out")).checks]
    status_file, score_file = Path("out", STATUS_FILE), Path("out", SCORE_FILE)
    saved, statement = status_file.read_text(), read_score(score_file.read_bytes(), what="")

    def audit_with(pick=None, *, release=statement.maxwell, **progress):
        """Edits the status, and signs it with the run's own key."""
        status = json.loads(saved)
        status["process"]["batch"] |= progress
        status["process"]["batch"]["pick"] |= pick or {}
        status_file.write_text(json.dumps(status))
        assert audit_folder(Path("out")).violation.code == "MX1613"
        with RunFiles(Path("out")) as files:
            signed = [describe_file(files, file.path) for file in statement.files]
        edited = msgspec.structs.replace(statement, files=signed, maxwell=release)
        score_file.write_bytes(sign_score(edited, node_signer(tmp_path / "data/node.key")))
        return audit_folder(Path("out"))

    for edit in (
        {"pick": {"choice": 0}},
        {"pick": {"rivals": [2]}},
        {"pick": {"unscored": [2]}},
        {"pick": {"is_priced": True}},
        {"pick": {"goal": "cheapest", "margin": -1}},
        {"vary": {"size": ["good", "bad", "poor"]}},
        {"vary": {"size": []}},
        {"shuffle": {"seed": 1, "tasks": TASKS, "rows_per_task": 3}},
        {"shuffle": {"seed": 0, "tasks": 10**12, "rows_per_task": 3}},
    ):
        assert audit_with(**edit).violation.code == "MX1612", edit
    earlier_build = audit_with({"choice_tasks": 0})  # The default of a field that it lacked.
    assert "pick" in [check.name for check in earlier_build.checks]
    for edit in (
        {"pick": {"choice": 0, "has_ended": False}},
        {"pick": {"choice": 2}, "release": "9.0"},
    ):
        audit = audit_with(**edit)
        assert audit.score.pick.choice == 1
        assert "pick" not in [check.name for check in audit.checks]
        assert "this audit does not confirm" in audit.notes[0]


def test_misspelt_model_gets_one_hint_which_pays_for_nothing_twice(provider):
    def run(out, *options):
        words = ("run", f"--out={out}", "--tasks=tasks.csv", "--judge=grep -qx right", *options)
        return cli(*words, "--", *COMMAND, environ=provider.environ("openai"))

    def tasks_of(out, model):
        rows = maxwell.open_run(out).rows()
        return {row["id"] for row in rows if row["model"] == model and row["score"] == "solved"}

    first = run("first", "--vary=model=gpt-4o-mini,gpt-4.1-mini,gtp-4o", "--pick=best")
    assert first.code == 1
    (hint,) = (line for line in first.err.splitlines() if "maxwell resume" in line)
    assert re.search(r"model=gtp-4o has 12 unscored runs \(.* 404", hint)
    assert "pick so far: model=gpt-4.1-mini" in first.err
    assert audit_folder(Path("first")).score.pick.failures[0].variant == 2
    options = re.search(r"new batch with `(.*?)`", hint)[1].split()
    assert run("second", "--vary=model=gpt-4o", *options).code == 0
    assert tasks_of("second", "gpt-4o") == tasks_of("first", "gpt-4.1-mini")


def test_pick_through_plain_http(daemon):
    rows = [[str(task), size] for task in range(TASKS) for size in SIZE_VALUES["size"]]
    body = {
        "process": {"name": "picks", "command": ["/bin/sh", *SIZES[1:]], "parallel": 1},
        "folder": os.getcwd(),
        "tasks": {"columns": ["id", "size"], "rows": rows, "vary": SIZE_VALUES},
        "pick": "best",
    }
    with maxwell.connect_sync(daemon.state) as node:
        transport = httpx.HTTPTransport(uds=node.address.socket)
    with httpx.Client(transport=transport, base_url="http://node/v1", timeout=None) as client:
        assert client.post("/processes", json=body).is_success
        assert client.get("/processes/picks/wait").json()["exit_code"] == 0
        pick = client.get("/processes/picks/comparison").json()["pick"]
        assert pick["values"] == {"size": "good"}
        table = csv.DictReader(client.get("/processes/picks/tasks?csv=1").text.splitlines())
        assert {row["size"] for row in table if row["pick_state"] == "pick"} == {"good"}
        assert client.get("/processes/picks/threshold?solved_min=5%25").status_code == 400
        kept = client.get("/processes/picks/retry?resume=1").json() | {"is_resume": True}
        assert "--solved-min" in client.post("/processes", json=kept | {"solved_min": "5%"}).text
        assert client.post("/processes", json=kept | {"pick": "none"}).is_success
        assert client.get("/processes/picks/wait").json()["batch"]["succeeded"] == TASKS


@pytest.mark.parametrize(
    ("options", "problem"),
    [
        ({"pick": "best", "vary": None}, "pick: requires --vary"),
        ({"pick": "best", "vary": None, "repeat": 3}, "pick: requires --vary"),
        ({"pick": "best", "vary": {"size": ["a", "a"]}}, "but --vary has 1"),
        ({"pick": "best", "solved_min": "5%"}, "--solved-min cannot be used with --pick"),
        ({"pick": "best", "escalate": "m=a,b"}, "cannot be used with --escalate"),
        ({"pick": "fastest"}, "pick: expected best, cheapest or none"),
        ({"pick_margin": 3}, "pick_margin: requires --pick cheapest"),
        ({"pick": "best", "pick_margin": 3}, "pick_margin: requires --pick cheapest"),
        ({"pick": "cheapest", "pick_margin": -1}, "expected a number above 0"),
        ({"pick": "cheapest", "pick_margin": float("nan")}, "expected a number above 0"),
        ({"pick": "cheapest", "pick_margin": 100}, "expected under 100 points"),
        ({"pick": "cheapest", "judge": "echo 1", "grade": "(1)"}, "needs --pick-margin"),
    ],
)
def test_senseless_pick_is_refused_before_any_run(daemon, options, problem):
    with maxwell.connect_sync(daemon.state) as node, pytest.raises(ConfigError, match=problem):
        node.submit(SIZES[:-1], **{"tasks": "tasks.csv", "vary": SIZE_VALUES} | options)
    assert not Path("ran").exists()


def test_later_options_are_checked_against_the_stored_ones(daemon):
    def submit(**options):
        return node.submit(SIZES, tasks="tasks.csv", vary=SIZE_VALUES, **options).wait().name

    with maxwell.connect_sync(daemon.state) as node:
        picking = submit(pick="cheapest", judge='test "$MAXWELL_EXIT_CODE" = 0')
        in_order = submit(tasks_max=1)
        required = submit(tasks_max=1, shuffle=1, solved_min="5%")
    ran = Path("ran").read_text()
    for words, problem in [
        (("wait", picking, "--solved-min=5%"), "--solved-min cannot be used with --pick"),
        (("resume", picking, "--solved-min=5%"), "--solved-min cannot be used with --pick"),
        (("resume", picking, "--grade=(1)"), "needs --pick-margin"),
        (("resume", picking, "--pick=none", "--pick-margin=1"), "requires --pick cheapest"),
        (("resume", in_order, "--pick=best"), "in the order of their list"),
        (("resume", in_order, "--pick-margin=1"), "requires --pick cheapest"),
        (("resume", required, "--pick=best"), "--solved-min cannot be used with --pick"),
    ]:
        refused = daemon.cli(*words)
        assert (refused.code, problem in refused.err) == (2, True), refused.err
    assert Path("ran").read_text() == ran
    assert daemon.cli("wait", picking).code == 0


@pytest.mark.skipif(not CHROMIUM, reason="no chromium")
def test_web_ui_and_report_page_show_the_pick(tmp_path):
    async def check(profile, url):
        (tmp_path / profile).mkdir()
        async with open_page(CHROMIUM, tmp_path / profile, url) as page:
            await page.await_text("#pick", "pick: size=good, as the best by share solved")
            await page.await_text("#pick", "the pick can be wrong")
            await page.await_text("#comparison-count", "Partial table")
            assert (await page.texts("#groups tr:nth-child(2) td"))[:2] == ["good", "pick"]
            assert "cancelled" not in " ".join(await page.texts("#batch-details, #progress-text"))
            await page.screenshot(tmp_path / f"{profile}.png")

    state = tmp_path / "node"
    options = ("--state", str(state), "--port", "0", "--cells", "1", "--budget", "100kJ")
    with started("up", *options, cwd=tmp_path) as node, maxwell.connect_sync(state) as client:
        await_true("the node serves", lambda: read_connection_info(state), while_runs=node)
        client.submit(SIZES, name="sizes", tasks="tasks.csv", vary=SIZE_VALUES, pick="best").wait()
        connection = read_connection_info(state)
        asyncio.run(check("live", f"{connection.url}?token={connection.token}&job=sizes"))
        output_of("report", "sizes", "--html=page.html", "--node", state)
    asyncio.run(check("saved", Path("page.html").absolute().as_uri()))
