"""`maxwell report --html` writes a page that shows a batch's answers, in headless Chromium."""

import base64
import json
import shlex
import sys
from xml.etree import ElementTree

import pytest
from msgspec.structs import replace

from maxwell.batch.page.document import report_page
from maxwell.batch.publishing.sources import publication_of
from maxwell.batch.runs.saved_run import SavedRun
from maxwell.client.sync import connect_sync
from maxwell.records.api.state_dir import read_connection_info
from maxwell.records.task_results import BY_CAUSE, TaskOutputs
from support.cluster.nodes import cluster
from support.conformance.report_pages import AGENTS, CHROMIUM, MARKUP, browse, open_task, with_mock
from support.program import (
    assert_refused,
    await_true,
    maxwell,
    started,
)

pytestmark = pytest.mark.skipif(not CHROMIUM, reason="no chromium")


def run_batch(folder, rows, *arguments, env=None):
    (folder / "tasks.jsonl").write_text("".join(f"{json.dumps(row)}\n" for row in rows))
    options = ("--name", "quiz", "--tasks", "tasks.jsonl", "--out", "run")
    result = maxwell("run", *options, *arguments, cwd=folder, env=env)
    assert (folder / "run/results.csv").exists(), result.err


def write_page(folder, *arguments, run="run"):
    options = ("--run", str(run), "--html", "page.html", "--with-judge")
    result = maxwell("report", *options, *arguments, cwd=folder)
    assert (result.code, result.out) == (0, b""), result.err
    return result.err


async def listed(page):
    return await page.texts(".task button")


def run_sums(folder, option):
    """Runs the guide's sums with transcripts, and with two models in `--vary` or `--escalate`."""
    with_mock(
        folder, "run", "--name", "sums", "--out", "run", "--tasks", AGENTS / "sums.csv",
        "--transcripts", option, "model=gpt-4.1-nano,gpt-4.1-mini", "--judge-only", "answer",
        "--judge", "echo expected {answer}; grep -qx {answer}",
        "--", sys.executable, AGENTS / "ask.py", "{model}", "{question}",
    )  # fmt: skip
    return folder / "run"


@pytest.fixture(scope="module")
def sums(tmp_path_factory):
    return run_sums(tmp_path_factory.mktemp("sums"), "--vary")


def test_variants_are_compared_filtered_and_shown_side_by_side(sums, tmp_path):
    assert "withholds" not in write_page(tmp_path, run=sums)

    async def check(page):
        assert await page.texts("#score") == ["19 solved, 5 unsolved, 0 unscored"]
        assert await page.texts("#notices li") == []
        _, best, other = await page.texts("#groups tr")
        assert best.startswith("gpt-4.1-mini91.7 % (64.6 to 98.5)")
        assert other.startswith("gpt-4.1-nano66.7 % (39.1 to 86.2)")
        await page.wait_until("document.querySelector('#plot img').naturalWidth > 0")
        await page.enter("#verdict", "unsolved")
        assert await listed(page) == ["3", "6", "8", "10"]
        await page.enter("#variant", "1")
        assert await listed(page) == ["6"]
        for control in ("#verdict", "#variant"):
            await page.enter(control, "")
        await page.click("#disagree")
        assert await listed(page) == ["3", "8", "10"]
        assert await page.texts(".task .job") == [f"sums-{n}" for n in (5, 6, 15, 16, 19, 20)]
        await page.enter("#text", "EXPECTED 865")
        await page.reload()
        await page.await_text("#tasks-count", "1 of 12")

        await page.run("document.querySelector('.task button').focus()")
        await page.send("Input.dispatchKeyEvent", type="keyDown", key="Enter", text="\r")
        assert await page.texts(".opened dt") == ["question", "answer (judge only)"]
        assert await page.texts(".card .head") == [
            "gpt-4.1-nano✗ wrong answer",
            "gpt-4.1-mini✓ solved",
        ]
        question = "Add 486 and 379."
        assert await page.texts(".card pre") == [
            *("86", "expected 865", question, "86"),
            *("865", "expected 865", question, "865"),
        ]
        await page.await_text(".card p", "job sums-5 · $0.00006")
        tops = "[...document.querySelectorAll('.turns')].map(n => n.getBoundingClientRect().top)"
        left, right = await page.run(tops)
        assert left == right

    browse(tmp_path, check)


def test_list_tells_a_wrong_answer_from_a_crash_a_loop_and_a_timeout(tmp_path):
    python = shlex.quote(sys.executable)
    (tmp_path / "agent.sh").write_text(f"""case $1 in
        right) echo 42;;
        wrong) echo 41;;
        crash) {python} -c 'raise KeyError("choices")';;
        loop) {python} {shlex.quote(str(AGENTS / "deployer.py"))};;
    esac""")
    (tmp_path / "tasks.csv").write_text("id\nright\nwrong\ncrash\nloop\n")
    judge = ("--judge", 'read got; echo "got $got"; [ "$got" = 42 ]')
    options = ("--tasks", "tasks.csv", "--out", "run", "--on-loop", "stop", *judge)
    with_mock(tmp_path, "run", *options, "--", "sh", "agent.sh", "{id}")
    write_page(tmp_path)

    async def check(page):
        verdicts = ["✓ solved", "✗ wrong answer", "✗ crash", "✗ loop"]
        assert await page.texts(".task .verdict") == verdicts
        assert await page.texts(".task .error") == ["got 41 ", "KeyError: 'choices' "]
        assert sorted(await page.texts("#failures li")) == [
            "unsolved: 1 × exit code 1: KeyError: 'choices' (crash)",
            "unsolved: 1 × stopped in a loop (loop)",
            "unsolved: 1 × wrong answer: got 41 (wrong)",
        ]
        await page.enter("#verdict", "crash")
        assert await listed(page) == ["crash"]
        # A group that was folded by its cause holds the error of only one of its tasks.
        group = {"cause": "wrong_answer", "error": "got 41", "count": 9, "folds": BY_CAUSE}
        progress = {"failed": 9, "scores": {"unsolved": {"failures": [group]}, "unscored": {}}}
        assert await page.run(f"failureLines({json.dumps(progress)})") == [
            "unsolved: 9 × wrong answer, with various errors"
        ]

    browse(tmp_path, check)
    slow = tmp_path / "slow"
    slow.mkdir()
    run_batch(slow, [{"id": "600"}], "--timeout", "1s", *judge, "--", "sleep", "{id}")
    write_page(slow)
    browse(slow, lambda page: page.await_text(".task .verdict", "✗ timeout"))


def test_each_repetition_of_a_variant_has_the_name_that_other_commands_take(tmp_path):
    options = ("--vary", "size=1,2", "--repeat", "2", "--judge", "grep -vx 'b 2 1'")
    command = ("echo", "{id}", "{size}", "{repetition}")
    run_batch(tmp_path, [{"id": "a"}, {"id": "b"}], *options, "--", *command)
    write_page(tmp_path)

    async def check(page):
        await open_task(page, 1)
        choices = await page.texts(".card option")
        assert len({choice.split(",")[0] for choice in choices}) == 4
        (failed,) = (choice for choice in choices if choice.endswith("repetition 1: unsolved"))
        name = failed.split(",")[0]
        assert b"b 2 1\n" in maxwell("logs", name, "--run", "run", cwd=tmp_path).out
        assert b"unsolved" in maxwell("why", name, "--run", "run", cwd=tmp_path).out

    browse(tmp_path, check)


@pytest.mark.parametrize("options", [(), ("--with-judge",)])
def test_shared_copy_gives_the_same_page(sums, tmp_path, options):
    for run, output in ((sums, "--html=a.html"), (sums, "--share=copy"), ("copy", "--html=b.html")):
        assert maxwell("report", f"--run={run}", output, *options, cwd=tmp_path).code == 0
    assert (tmp_path / "a.html").read_bytes() == (tmp_path / "b.html").read_bytes()


@pytest.mark.parametrize("width", [1_200, 1_400, 1_900])
def test_plot_is_not_shrunk_to_fit_beside_the_table(sums, tmp_path, width):
    write_page(tmp_path, run=sums)

    async def check(page):
        size = {"width": width, "height": 900, "deviceScaleFactor": 1, "mobile": False}
        await page.send("Emulation.setDeviceMetricsOverride", **size)
        plot = "document.querySelector('#plot img')"
        await page.wait_until(f"innerWidth === {width} && {plot}.naturalWidth > 0")
        assert await page.run(f"{plot}.width") >= await page.run(f"{plot}.naturalWidth") - 1

    browse(tmp_path, check)


def test_transcripts_beyond_the_limit_are_marked_and_unsolved_tasks_come_first(sums, tmp_path):
    with SavedRun(sums) as run:
        batch = run.process("sums")
        publication = publication_of(batch, batch.info(), sums, with_judge=True)
        report = report_page(batch, publication, batch.tasks(outputs=True), text_bytes_max=2_000)
    (tmp_path / "page.html").write_bytes(report.html)

    async def check(page):
        await page.await_text("#notices", "transcripts, and marks where")
        await open_task(page, 9)
        assert len(await page.texts(".turns")) == 2
        await open_task(page, 11)
        await page.await_text(".card .gap", "left out. See: maxwell calls sums-24 --transcript")

    browse(tmp_path, check)


def test_each_attempt_has_its_own_transcript_after_judging_again(tmp_path):
    run_sums(tmp_path, "--escalate")
    judge = "echo second judge; grep -qx {answer}"
    with_mock(tmp_path, "resume", "sums", "--run", "run", "--judge", judge, "--wait")
    write_page(tmp_path)

    async def check(page):
        await open_task(page, 2)
        assert await page.texts(".card pre") == [
            *("86", "second judge", "Add 486 and 379.", "86"),
            *("865", "second judge", "Add 486 and 379.", "865"),
        ]

    browse(tmp_path, check)


@pytest.mark.tier("ci")
def test_markup_formulas_and_escapes_stay_text(tmp_path):
    answer = f"{MARKUP}=1+1 $x^$ __TASKS__ __POLICY__ \x1b[2J\u202e"
    shown = answer.replace("\x1b", r"\x1b").replace("\u202e", r"\u202e")
    value = "</text><script>$\\x$\x1b[1m"
    rows = [{"id": MARKUP, "text": answer, "<b>__proto__": "=A1"}]
    judge = 'printf %s "$MAXWELL_TASK_TEXT"; exit 1'
    run_batch(
        tmp_path, rows, "--vary", f"model={value},b", "--judge", judge, "--", "echo", "{text}"
    )
    write_page(tmp_path)

    async def check(page):
        await open_task(page, 0)
        assert await listed(page) == [MARKUP]
        assert await page.texts(".opened dt") == ["id", "text", "<b>__proto__"]
        assert await page.texts(".opened pre") == [MARKUP, shown, "=A1", *[shown] * 4]
        assert value.replace("\x1b", r"\x1b") in await page.texts("#groups .value")
        counts = "[document.title, document.images.length, document.querySelector('b')]"
        assert await page.run(counts) == ["quiz · Maxwell report", 1, None]
        url = await page.run("document.images[0].src")
        plot = ElementTree.fromstring(base64.b64decode(url.partition(",")[2]))
        assert any("</text><script>$" in text for text in plot.itertext())

    browse(tmp_path, check)


def test_escalation_shows_each_attempt_with_its_grade(tmp_path):
    rows = [{"id": name, "needs": needs} for name, needs in (("a", 1), ("b", 5), ("c", 9))]
    run_batch(
        tmp_path, rows, "--escalate", "size=2,6", "--grade", r"got (\d+)",
        "--judge", 'read size; echo got $size; [ "$size" -ge {needs} ]', "--", "echo", "{size}",
    )  # fmt: skip
    write_page(tmp_path)

    async def check(page):
        assert await page.texts("td.result") == [
            "✓ solved 2.00 quiz-1",
            "✓ solved 6.00 quiz-2",
            "✗ wrong answer 6.00 got 6 quiz-3",
        ]
        await page.await_text("#steps", "2621")
        await open_task(page, 1)
        assert await page.texts(".card .head") == [
            "attempt 1, size=2✗ wrong answer grade 2.00",
            "attempt 2, size=6✓ solved grade 6.00",
        ]
        assert await page.texts(".card pre") == ["2", "got 2", "6", "got 6"]
        assert await page.run("$('variant').hidden && $('disagree').parentElement.hidden")

    browse(tmp_path, check)


def test_repetitions_retries_and_unscored_tasks_are_told_apart(tmp_path):
    script = """case $0 in
        steady) echo try 2;; flaky) echo try $1;; late) echo try $2;; broken) exit 75;;
    esac"""
    rows = [{"id": name, "kind": name[0] < "g"} for name in ("steady", "flaky", "late", "broken")]
    command = ("sh", "-c", script, "{id}", "{repetition}", "{attempt}")
    run_batch(tmp_path, rows, "--repeat", "2", "--judge", "grep -q 2", "--", *command)
    maxwell("retry", "quiz", "--run", "run", "--task", "late", "--wait", cwd=tmp_path)
    write_page(tmp_path, "--by", "kind")

    async def check(page):
        await page.await_text("#score", "5 solved, 1 unsolved, 2 unscored; 3 solved without")
        assert (await page.texts("#groups th"))[0] == "kind"
        results = ["✓ 2 of 2", "1 of 2 1 × wrong answer", "✓ 2 of 2 2 by extra tries", "? unscored"]
        assert await page.texts("td.result") == results
        await open_task(page, 2)
        assert (await page.texts(".card .head"))[:2] == [
            "repetition 1, attempt 1✗ wrong answer",
            "repetition 1, attempt 2, extra try✓ solved",
        ]
        assert await page.texts(".card pre") == ["try 1", "try 2"] * 2
        await page.click("#disagree")
        assert await listed(page) == ["flaky"]
        assert len(await page.texts("#runs h3")) == 2

    browse(tmp_path, check)


def test_secrets_in_commands_and_values_are_redacted(tmp_path):
    secrets = ["flag-secret-1", "variable-secret-2", "url-secret-3", "judge-secret-4"]
    run_batch(
        tmp_path, [{"id": "a"}, {"id": "b"}], "--env", f"MY_TOKEN={secrets[1]}",
        "--vary", f"url=https://me:{secrets[2]}@{'long' * 20}.test,plain",
        "--judge", f"TOKEN={secrets[3]} true",
        "--", "sh", "-c", '[ "$0" = plain ] || exit 75', "{url}", "--api-key", *secrets[:2],
    )  # fmt: skip
    write_page(tmp_path)
    text = (tmp_path / "page.html").read_text()
    assert "secret-" not in text

    async def check(page):
        await page.await_text("#command", "--api-key '***' '***'")
        await page.await_text("#tasks th", "https://***@long")
        url = await page.run("document.images[0].src")
        assert b"secret-" not in base64.b64decode(url.partition(",")[2])

    browse(tmp_path, check)


def test_large_batch_lists_some_tasks_and_prefers_unsolved_ones(tmp_path):
    rows = [{"id": f"t{number}"} for number in range(1, 13)]
    run_batch(tmp_path, rows, "--judge", "grep -qvx -e t9 -e t12", "--", "echo", "{id}")
    with SavedRun(tmp_path / "run") as run:
        batch = run.process("quiz")
        publication = publication_of(batch, batch.info(), tmp_path / "run")
        report = report_page(batch, publication, batch.tasks(), runs_max=4)
    (tmp_path / "page.html").write_bytes(report.html)

    async def check(page):
        await page.await_text("#notices", "lists only 4 of 12 tasks")
        await page.await_text("#score", "10 solved, 2 unsolved")
        assert await listed(page) == ["t1", "t2", "t9", "t12"]
        await open_task(page, 3)
        await page.await_text(".card pre", "t12")

    browse(tmp_path, check)


def test_answer_without_a_judge_is_not_marked_as_solved(tmp_path):
    run_batch(tmp_path, [{"id": "a"}], "--", "echo", "wrong")
    write_page(tmp_path)

    async def check(page):
        assert await page.texts(".task .verdict") == ["✓ succeeded (not judged)"]

    browse(tmp_path, check)


def test_long_answers_keep_their_start_and_end(tmp_path):
    run_batch(tmp_path, [{"id": "a"}], "--", "seq", "50000")
    notices = write_page(tmp_path)
    assert "leaves out the middle of 1 long text" in notices
    assert "judge" not in notices
    whole = "".join(f"{number}\n" for number in range(1, 50_001))

    async def check(page):
        await open_task(page, 0)
        mark = f"… {len(whole) - 200_000:,} characters left out …"
        assert await page.texts(".card pre") == [whole[:100_000] + mark + whole[-100_000:]]

    browse(tmp_path, check)


def test_ten_thousand_long_answers_fit_and_are_searched(tmp_path):
    run_batch(tmp_path, [{"text": "a"}], "--", "seq", "2000")
    with SavedRun(tmp_path / "run") as run:
        batch = run.process("quiz")
        (row,) = batch.tasks(outputs=True)
        rows = (
            replace(row, index=index, outputs=TaskOutputs(job=f"{row.outputs.job}end {index}."))
            for index in range(1, 10_001)
        )
        report = report_page(batch, publication_of(batch, batch.info(), None), rows)
    assert len(report.html) < 50_000_000 + 10_000 * 200
    (tmp_path / "page.html").write_bytes(report.html)

    async def check(page):
        await page.await_text("#notices", "the middle of 10,000 long texts")
        assert len(await listed(page)) == 50
        await page.enter("#tasks + nav input", "200")
        assert (await listed(page))[-1] == "10000"
        await page.enter("#text", "end 9876.")
        assert await listed(page) == ["9876"]
        await open_task(page, 0)
        await page.await_text(".card .gap", "characters left out")

    browse(tmp_path, check)


@pytest.fixture(params=["node", "cluster"])
def node(request, tmp_path):
    """Yields a client, and the state directory of the node that writes the page."""
    if request.param == "cluster":
        with cluster(tmp_path, "a", "b") as (a, b):
            yield a.client, b.state
        return
    state = tmp_path / "node"
    with started("up", "--state", str(state), "--cells", "1", cwd=tmp_path) as process:
        await_true("the node serves", lambda: read_connection_info(state), while_runs=process)
        with connect_sync(state) as client:
            yield client, state


def test_batch_on_a_node_has_a_page(node, tmp_path):
    client, state = node
    (tmp_path / "job").mkdir()
    command = ["sh", "-c", 'echo "$0 $1"', "{task}", "{size}", "--token", "flag-secret"]
    client.submit(
        command, name="quiz", cwd=tmp_path / "job", carry=True, tasks=["x", "y"],
        escalate="size=1,2", judge="grep -e 'x 1' -e 'y 2'",
    ).wait()  # fmt: skip
    client.submit(["true"], name="single", cwd=tmp_path / "job", carry=True).wait()

    def report(name, *arguments):
        return maxwell("report", name, "--node", str(state), *arguments, cwd=tmp_path)

    assert_refused(report("single", "--html", "page.html"), 2, "is not a batch")
    assert_refused(report("quiz", "--html", "missing/page.html"), 2, "failed to write")
    assert_refused(report("quiz", "--html", "page.html", "--by", "typo"), 2, "no column 'typo'")
    assert_refused(report("quiz", "--html", "page.html", "--csv"), 2, "--html")
    assert not (tmp_path / "page.html").exists()
    assert "withholds the judge's output" in report("quiz", "--html", "page.html").err
    assert report("quiz", "--html", "page.html", "--with-judge").code == 0
    assert "flag-secret" not in (tmp_path / "page.html").read_text()

    async def check(page):
        await open_task(page, 1)
        assert await page.texts(".card pre") == ["y 1", "y 2", "y 2"]

    browse(tmp_path, check)
