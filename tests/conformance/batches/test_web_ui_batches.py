"""The web UI pages through batches and gives each job a URL, in headless Chromium."""

import asyncio
import shlex
import shutil
from datetime import UTC, datetime

import pytest

from maxwell.client.sync import connect_sync
from maxwell.records.api.state_dir import read_connection_info
from maxwell.records.task_results import TaskList
from support.cluster.nodes import cluster
from support.node.browser import open_page
from support.program import await_true, started

CHROMIUM = shutil.which("chromium")
MARKUP = "<img src=x onerror=document.title=1>"
COMMAND = ["sh", "-c", 'echo "$0 $MAXWELL_INDEX"; exit $((MAXWELL_INDEX % 7 == 0))', MARKUP]
pytestmark = pytest.mark.skipif(not CHROMIUM, reason="no chromium")


@pytest.fixture(params=["node", "cluster"])
def site(request, tmp_path):
    """Yields a function that submits a job, and the web UI's URL. A cluster uses two nodes."""
    (tmp_path / "job").mkdir()

    def describe(client, state):
        def submit(command, name, carry=True, **terms):
            return client.submit(
                command, name=name, cwd=tmp_path / "job", carry=carry, funds="5J", **terms
            )

        connection = read_connection_info(state)
        return submit, f"{connection.url}?token={connection.token}"

    if request.param == "cluster":
        with cluster(tmp_path, "a", "b", has_page=True) as (a, b):
            yield describe(a.client, b.state)
        return
    state = tmp_path / "node"
    options = ("--state", str(state), "--port", "0", "--cells", "1", "--budget", "100kJ")
    with started("up", *options, cwd=tmp_path) as node, connect_sync(state) as client:
        await_true("the node serves", lambda: read_connection_info(state), while_runs=node)
        yield describe(client, state)


def test_batch_is_paged_filtered_and_linked(site, tmp_path):
    submit, url = site
    submit(["sh", "-c", "exit 3"], "failed-job").wait()
    submit(COMMAND, "pack", count=60, parallel=4).wait()

    async def check():
        async with open_page(CHROMIUM, tmp_path, url) as page:
            await page.await_text("#gone", "52 solved, 8 unsolved")
            assert sorted(await page.texts("#gone a")) == ["failed-job", "pack"]
            await page.enter("#filter", "failed (exit")
            await page.await_text("#gone-count", "10 of 62")
            await page.enter("#filter", "pack-")
            await page.click("#gone + nav button:last-child")
            await page.await_text("#gone + nav", "51–60 of 60")
            await page.enter("#status", "succeeded")
            await page.await_text("#gone + nav", "1–50 of 52")
            for control in ("#filter", "#status"):
                await page.enter(control, "")

            await page.click("a[href='/?job=pack']")
            await page.await_text("#progress-text", "100 % of 60 jobs done: 52 solved, 8 unsolved")
            await page.screenshot(tmp_path / "batch.png")
            assert await page.texts("#one-command") == [shlex.join(COMMAND)]
            await page.enter("#jobs-status", "failed")
            failed = [f"pack-{index}" for index in range(7, 61, 7)]
            assert await page.texts("#jobs a") == failed
            await page.click("#jobs a")
            assert await page.run("location.search") == "?job=pack-7"
            await page.reload()
            await page.await_text("#log", f"{MARKUP} 7")
            await page.await_text("#one-status", "failed (exit 1)")
            await page.click("#more summary")
            await page.await_text("#why", "pack-7")
            await page.run("history.back()")
            await page.await_text("#jobs", "pack-56")
            assert await page.texts("#jobs a") == failed
            assert page.console_errors == []

            await page.enter("#filter", MARKUP)
            await page.click("#open")
            await page.await_text("#one-error", "not found")
            assert await page.run("[document.title, document.images.length]") == ["Maxwell", 0]

    asyncio.run(check())


def test_largest_batch_opens_from_its_url(site, tmp_path):
    submit, url = site
    command = ["sh", "-c", "[ $MAXWELL_INDEX -le 5 ] || exec sleep 600"]
    batch = submit(command, "big", count=100_000, parallel=2)

    async def check():
        async with open_page(CHROMIUM, tmp_path, f"{url}&job=big&jobs-page=x&status=x") as page:
            await page.await_text("#progress-text", "0 unscored, 2 active, 99,993 queued")
            await page.await_text("#jobs tr", "big-5finished")
            await page.await_text("#batches", "99,993")
            await page.screenshot(tmp_path / "big.png")
            await page.enter("#jobs + nav input", "999999")
            await page.await_text("#jobs + nav", "99,981–100,000 of 100,000")
            await page.await_text("#jobs tr", "big-100000queued")
            batch.kill()
            await page.await_text("#jobs tr", "big-100000cancelled")
            await page.await_text("#one-status", "killed")

    asyncio.run(check())


@pytest.mark.parametrize("site", ["node"], indirect=True)
def test_lists_say_when_they_are_incomplete(site, tmp_path):
    submit, url = site
    submit(["sh", "-c", "exit 3"], "failed-job").wait()
    submit(["false"], "bad", count=2_100, parallel=8).wait()

    async def check():
        async with open_page(CHROMIUM, tmp_path, f"{url}&job=bad&jobs-status=failed") as page:
            await page.await_text("#gone-gap", "incomplete")
            await page.await_text("#jobs-gap", "of 2,100 jobs")
            await page.await_text("#jobs tr", "bad-20failed (exit 1)")
            await page.screenshot(tmp_path / "incomplete.png")
            await page.enter("#jobs-status", "succeeded")
            assert await page.texts("#jobs a") == []
            await page.enter("#filter", "failed-job")
            await page.click("#open")
            await page.await_text("#one-status", "failed (exit 3)")

    asyncio.run(check())


@pytest.mark.parametrize("site", ["node"], indirect=True)
def test_tasks_are_explained_listed_and_downloaded(site, tmp_path):
    submit, url = site
    tasks = TaskList(["text", "code"], [[MARKUP, "0"], ["=1+1", "3"]])
    submit(["sh", "-c", "exit $0", "{code}"], "eval", tasks=tasks).wait()

    async def check():
        async with open_page(CHROMIUM, tmp_path, f"{url}&job=eval") as page:
            await page.await_text("#batch-details", "unsolved: 1 × exit code 3 (eval-2)")
            score = "1 succeeded (not judged), 1 unsolved, 0 unscored"
            await page.await_text("#progress-text", score)
            await page.await_text("#batch-details", "Per success")
            await page.await_text("#tasks", f"eval-1{MARKUP}0succeeded (not judged)")
            await page.screenshot(tmp_path / "tasks.png")
            await page.run(
                "URL.createObjectURL = blob => { "
                "blob.text().then(text => $('tasks-title').append(text)); "
                "return '#'; }; HTMLAnchorElement.prototype.click = () => {}; 0"
            )
            await page.click("#download")
            await page.await_text("#tasks-title", "2,eval-2,'=1+1,3,failed")
            assert (await page.run("document.images.length"), page.console_errors) == (0, [])

    asyncio.run(check())


@pytest.mark.parametrize("site", ["node"], indirect=True)
def test_task_table_has_scores_and_grades(site, tmp_path):
    submit, url = site
    judges = ["echo 7", "echo 0", "echo 2; exit 1", "exit 1", "exit 127"]
    terms = {"judge": 'eval "$MAXWELL_TASK_CHECK"', "grade": r"^(\d+)$", "carry": False}
    submit(["true"], "eval", tasks=[{"check": judge} for judge in judges], **terms).wait()

    async def check():
        async with open_page(CHROMIUM, tmp_path, f"{url}&job=eval") as page:
            await page.await_text("#tasks", "eval-5")
            await page.screenshot(tmp_path / "grades.png")
            results = await page.texts("#tasks tr > :nth-child(3)")
            assert results == ["Result", "solved", "solved", "unsolved", "unsolved", "unscored"]
            assert await page.texts("#tasks tr > :nth-child(4)") == ["Grade", *"7020–"]

    asyncio.run(check())


def test_exited_list_omits_the_jobs_from_before_a_retry(site, tmp_path):
    submit, url = site
    submit(["true"], "eval-9").wait()  # Only its name suggests a batch.
    batch = submit(["sh", "-c", "exit $0", "{task}"], "eval", tasks=["0", "1", "0"])
    batch.wait()
    ended = datetime.now(UTC)
    await_true("a second has passed", lambda: (datetime.now(UTC) - ended).seconds)
    batch.retry().wait()

    async def check():
        async with open_page(CHROMIUM, tmp_path, url) as page:
            await page.await_text("#gone", "extra try")
            await page.await_text("#gone-count", "without the jobs of batches")
            assert {*await page.texts("#gone a")} == {"eval", "eval-9"}
            assert await page.texts("#gone .failed a") == ["eval"]

    asyncio.run(check())


@pytest.mark.parametrize("site", ["node"], indirect=True)
def test_escalation_is_drawn_while_it_runs(site, tmp_path):
    submit, url = site
    gate = tmp_path / "gate"
    script = 'if [ "$0" = small ]; then [ $1 -le 6 ]; else until [ -e $2 ]; do sleep .1; done; fi'
    command = ["sh", "-c", script, "{model}", "{task}", str(gate)]
    tasks = [*"12783456"]
    submit(command, "eval", tasks=tasks, escalate="model=small,<b>large", carry=False)

    async def check():
        async with open_page(CHROMIUM, tmp_path, f"{url}&job=eval") as page:
            await page.await_text("#steps", "1small86")
            await page.await_text("#solved output", "6 for")
            gate.touch()
            await page.await_text("#steps", "2<b>large22")
            await page.await_text("#solved output", "8 for")
            assert len(await page.texts("#solved circle")) == 10
            await page.screenshot(tmp_path / "steps.png")
            csv = "request('/v1/processes/eval/tasks?csv=1').then(reply => reply.text())"
            await page.run(f"{csv}.then(text => $('tasks-title').append(text)); 0")
            await page.await_text("#tasks-title", "step_2_solved")
            assert page.console_errors == []

    asyncio.run(check())


def test_varied_batch_is_compared_above_the_charts(site, tmp_path):
    submit, url = site
    script = 'case "$0" in large) [ $1 -le 9 ];; small) [ $1 -le 8 ];; *) false;; esac'
    command = ["sh", "-c", script, "{model}", "{task}"]
    tasks = [str(number) for number in range(1, 11)]
    batch = submit(command, "eval", tasks=tasks, vary={"model": ["small", MARKUP * 9, "large"]})
    submit(["true"], "plain", count=2).wait()

    async def check():
        async with open_page(CHROMIUM, tmp_path, f"{url}&job=eval") as page:
            await page.await_text("#comparison-count", "10 compared, 0 left out")
            batch.wait()
            await page.wait_until("!document.querySelector('#batches button')")
            await page.screenshot(tmp_path / "comparison.png")
            status = batch.info()
            total, metered = await page.run(
                f"[{status.used_uj}, {status.energy_uj}].map(n => energy(n))"
            )
            await page.await_text("#batch-details", f"Used {total}: {metered} metered")
            await page.await_text("#solved output", total)
            comparison = batch.compare()
            share = comparison.groups[0].share
            _, best, close, worst = await page.texts("#groups tr")
            assert best.startswith(f"large90.0 % ({100 * share.low:.1f} to {100 * share.high:.1f})")
            assert best.endswith("Jbest")
            assert "−10.0 points" in close
            assert close.endswith("within noise")
            assert worst.startswith(MARKUP * 9)
            assert "––−90.0 points" in worst
            assert "noise" not in worst
            assert await page.texts("#comparison-notes li") == list(comparison.notes)
            tops = "['groups', 'batches', 'power'].map(id => $(id).getBoundingClientRect().top)"
            groups, batches, charts = await page.run(tops)
            assert groups < batches < charts
            await page.click("#batches a[href='/?job=plain']")
            await page.await_text("#progress-text", "of 2 jobs")
            assert await page.run("$('comparison').hidden")
            assert (await page.run("document.images.length"), page.console_errors) == (0, [])

    asyncio.run(check())
