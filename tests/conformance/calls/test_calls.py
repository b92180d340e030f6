"""`maxwell calls`, `why` and `ps` show where a job's dollars went."""

import asyncio
import csv
import json
import shutil
import signal

import pytest

from maxwell import MaxwellError, connect_sync
from maxwell.gateway.worker.parsing.offload import INLINE_BYTES_MAX
from maxwell.records.api.state_dir import read_connection_info
from support.cluster.nodes import cluster
from support.conformance import steps
from support.conformance.call_log import calls, source
from support.conformance.deployment import cli, output_of
from support.conformance.job import Job
from support.conformance.marks import only
from support.conformance.modes import DAEMON_MODES, Mode
from support.conformance.steps import one_cent_call
from support.node.browser import open_page
from support.program import await_true


@pytest.mark.tier("test", cases=["node"])
def test_calls_match_the_invoice(mode, mode_name):
    result = mode.run(Job([one_cent_call()] * 4, spend_max="0.025USD"))
    run, where = result.run, source(mode, result.run)
    *served, refused = listed = calls(mode, run)
    assert [call["cost_microusd"] for call in served] == [
        line.cost_microusd for line in result.invoice.lines
    ]
    assert (refused["refused"], refused["cost_microusd"]) == (True, 0)
    assert all(call["started_unix_ns"] and call["model"] == "gpt-4o" for call in listed)

    header, *rows = output_of("calls", run.name, *where).splitlines()
    assert header.split()[:3] == ["time", "model", "tools"]
    assert "0.01 USD" in rows[0]
    assert "shortened" in rows[-2]
    assert rows[-1].endswith("refused: out of funds")

    assert served[0]["changes"] == []
    (lowered,) = (change for change in served[-1]["changes"] if change["kind"] == "lowered_max")
    assert lowered["sent"] == served[-1]["output_tokens"]
    assert f"from {lowered['requested']:,} to {lowered['sent']:,}" in rows[-2]
    assert "lowered the output maximum in 1 call" in result.summary

    explanation = output_of("why", run.name, *where)
    assert "Changes to requests: lowered the output maximum in 1 call" in explanation
    assert "dollars over time" in explanation
    dollars = json.loads(output_of("why", run.name, "--json", *where))["dollars"]
    assert int(dollars["over_time"][-1]["cost_microusd"]) == result.invoice.total_microusd
    if mode_name in DAEMON_MODES:
        assert calls(mode, run, "--follow") == listed
        assert "USD" in output_of("ps", run.name, *where)
    else:
        assert "--follow requires" in cli("calls", run.name, "--follow", *where).err


@only("command")
def test_rejected_request_has_a_start_time(mode):
    result = mode.run(Job([labelled_call("ann", model="unlisted")], spend_max="1USD"))
    (call,) = calls(mode, result.run)
    assert call["refused"]
    assert call["started_unix_ns"]


def labelled_call(user, **fields):
    kind, service, path, body = one_cent_call()
    return kind, service, path, body | {"user": user, **fields}


def test_bill_is_split_by_conversation_and_label(mode):
    job = [labelled_call("=ann"), labelled_call("=ann"), labelled_call("zoë"), one_cent_call()]
    result = mode.run(Job(job, spend_max="1USD"))
    run, where = result.run, source(mode, result.run)
    assert result.statuses == [200] * 4
    export = output_of("calls", run.name, "--by", "user", "--csv", *where)
    rows = csv.DictReader(export.removeprefix("\ufeff").splitlines())
    assert {row["name"]: int(row["cost_microusd"]) for row in rows} == {
        "'=ann": 20_000,
        "zoë": 10_000,
        "(none)": 10_000,
    }
    assert [one["cost_microusd"] for one in calls(mode, run, "--by", "conversation")] == [
        10_000
    ] * 4
    why = output_of("why", run.name, *where)
    assert "4 conversations; costliest: #1 user==ann (0.01 USD)" in why
    assert "dollars by user" in why


@only("command")
def test_printed_bill_names_a_refused_conversation(mode):
    large = steps.chat("a " * INLINE_BYTES_MAX, user="bob")  # A child process decodes it.
    result = mode.run(Job([labelled_call("ann"), large], conversation_spend_max="0.02USD"))
    assert "2 conversations; costliest: #1 user=ann (0.01 USD)" in result.summary
    assert "refused conversation #2 user=bob" in result.summary
    assert "1 refused (" not in result.summary
    why = output_of("why", result.run.name, *source(mode, result.run))
    assert " ".join(why.split()).count("conversation 2 may need") == 1


@only("node")
def test_each_of_1000_conversations_has_its_own_bill(mode):
    def conversation(n):
        first = steps.user(steps.prompt(output_tokens=1 + n))
        second = [*first, {"role": "assistant", "content": "ok"}, *first]
        return [steps.chat(messages=m, user=str(n), max_tokens=1_000) for m in (first, second)]

    result = mode.run(
        Job([steps.parallel(*map(conversation, range(1_000)))], funds=None, spend_max="99USD")
    )
    assert result.statuses == [200] * 2_000
    groups = calls(mode, result.run, "--by", "conversation")
    assert {int(g["labels"]["user"]): (g["calls"], g["output_tokens"]) for g in groups} == {
        n: (2, 2 + 2 * n) for n in range(1_000)
    }
    assert sum(group["cost_microusd"] for group in groups) == result.billed("cost_microusd")


@only("node")
def test_conversation_has_one_bill_across_a_restart(mode):
    history = [*steps.user("hi"), {"role": "assistant", "content": "ok"}, *steps.user("go on")]
    first = [steps.chat("hi"), steps.exit_with(1)]
    job = Job([steps.chat(messages=history)], [first], spend_max="1USD", restart="on-failure")
    assert [one["calls"] for one in calls(mode, mode.run(job).run, "--by", "conversation")] == [2]


@only("node")
def test_rotated_calls_remain_in_the_split(mode):
    call = labelled_call("ann", metadata={f"{n:070}": '"' * 128 for n in range(23)})
    result = mode.run(Job([call] * 1_200, funds=None, spend_max="99USD"))
    with connect_sync(mode.home.state) as node:
        groups = node.process(result.run.name).bill_by("user")
    assert [group.name for group in groups] == ["ann", "(unlisted)"]
    assert sum(group.cost_microusd for group in groups) == result.invoice.total_microusd


@only(*DAEMON_MODES)
def test_bill_of_a_batch_is_split(mode):
    run = mode.prepare(Job([labelled_call("ann"), labelled_call("bob")], spend_max="1USD"))
    assert mode._submit(run, "--count", "2", "--wait").code == 0
    with connect_sync(mode.home.state) as node:
        batch = node.process(run.name)
        assert [(one.name, one.calls) for one in batch.bill_by("user")] == [("ann", 2), ("bob", 2)]
        assert [one.cost_microusd for one in batch.bill_by()] == [10_000] * 4
    assert "dollars by user" in mode.why(run)


@only(*DAEMON_MODES)
def test_following_spans_restarts(mode):
    first = [one_cent_call(), steps.PAUSE, one_cent_call(), steps.exit_with(1)]
    run = mode.start(Job([one_cent_call()], [first], spend_max="1USD", restart="on-failure"))
    run.await_pause()
    with connect_sync(mode.home.state) as node:
        followed = node.process(run.name).calls(follow=True, on_gap=pytest.fail)
        assert next(followed).cost_microusd == 10_000
        run.resume()
        assert [call.cost_microusd for call in followed] == [10_000] * 2
    mode.wait(run)
    assert len(calls(mode, run)) == 3


@only(*DAEMON_MODES)
def test_calls_survive_a_crash_of_the_node(mode_name, private_mode):
    mode = private_mode()
    first = [one_cent_call(), one_cent_call(hold=True), steps.PAUSE]
    run = mode.start(Job([one_cent_call()], [first], spend_max="1USD", restart="on-failure"))
    await_true("the provider has billed both calls", lambda: len(run.invoice.lines) == 2)
    mode.worker.restart(signal.SIGKILL)
    mode.wait(run)
    assert [call["counted"] for call in calls(mode, run)] == [True, False, True]
    groups = calls(mode, run, "--by", "conversation")
    assert {one["name"]: bool(one["unconfirmed_microusd"]) for one in groups} == {
        "#1": False,
        "#2": True,
        "#3": False,
    }


@only(*DAEMON_MODES)
def test_tenants_see_only_their_own_calls(mode):
    run = mode.run(Job([one_cent_call()], spend_max="1USD")).run
    mode.home.request("account", "new", "callers", "--funds", "100J")
    token = mode.home.request("grant", "new", "20J", "--account", "callers", "--for", "eve")
    for daemon in mode.deployment.daemons:
        tenant = connect_sync(daemon.state, grant=token.strip())
        with tenant, pytest.raises(MaxwellError, match="not found"):
            list(tenant.process(run.name).calls())


@only(*DAEMON_MODES)
def test_batch_totals_include_running_jobs(mode):
    run = mode.prepare(Job([one_cent_call(), steps.sleep(600)], spend_max="1USD"))
    where = source(mode, run)
    assert mode._submit(run, "--count", "2", "--parallel", "2").code == 0

    def batch_costs():
        listings = (output_of("ps", "--json", *names, *where) for names in ([], [run.name]))
        batches = (p for text in listings for p in json.loads(text) if p["name"] == run.name)
        return [sum(model["cost_microusd"] for model in batch["models"]) for batch in batches]

    await_true("both jobs are billed", lambda: batch_costs() == [20_000] * 2)
    assert "model calls cost 0.02 USD" in mode.why(run)
    mode.home.request("kill", run.name)
    cli("wait", run.name, *where)
    assert json.loads(output_of("ps", "--json", run.name, *where))[0]["models"][0]["calls"] == 2


def test_web_ui_shows_dollars_by_model_and_tool(tmp_path, provider):
    program = shutil.which("chromium")
    if program is None:
        pytest.skip("no chromium")
    tools = {"model": "<b>m</b>", "tools": ["<i>", "b"], "cost_microusd": 400_000}
    tools |= {"started_unix_ns": 0, "duration_ns": 0, "labels": {"user": "<u>"}}

    def rows(name):
        return f"[...document.querySelectorAll('#{name} tr')].map(row => row.textContent)"

    async def check(url):
        async with open_page(program, tmp_path, url) as page:
            await page.wait_until("document.querySelector('#gone .link') !== null")
            await page.run("document.querySelector('#gone .link').click()")
            await page.wait_until(f"{rows('by-model')}[0] === 'gpt-4o$0.02'")
            await page.run(f"spending.add({json.dumps(tools)}); spending.paint()")
            assert await page.run(rows("by-tool")) == ["<i>$0.20", "b$0.20", "(no tool)$0.02"]
            assert await page.run(rows("splits")) == [
                "#1$0.01",
                "#2$0.01",
                "(none)$0.40",
                "<u>$0.40",
                "(none)$0.02",
            ]
            assert page.console_errors == []

    with cluster(tmp_path, "a", has_page=True) as (a,):
        run = Mode(tmp_path, provider).prepare(
            Job([one_cent_call()] * 2, funds=None, spend_max="1USD")
        )
        flags = ("--node", a.state, "--wait", *run.job.flags("submit"), *run.target)
        output_of("submit", *flags, cwd=run.directory, environ=run.environ)
        connection = read_connection_info(a.state)
        asyncio.run(check(f"{connection.url}?token={connection.token}"))
