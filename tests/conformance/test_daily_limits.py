"""An account's jobs and grants share its daily limit, which only the operator can change."""

import json
import math
import signal
import time

import pytest

from support.conformance.deployment import Deployment, cli, output_of
from support.conformance.job import Job
from support.conformance.marks import only
from support.conformance.modes import NodeMode
from support.conformance.script_job import ScriptJob
from support.conformance.steps import PAUSE, chat, one_cent_call, parallel, prompt
from support.program import await_true
from support.scripted.reasoning import Reasoning

DAY_S = 86_400
SCENARIO_S = 180
OPEN_ENDED_CALL = """
import json, os, time, urllib.request

open({start!r} + "." + str(os.getpid()), "w").close()
while not os.path.exists({start!r}):
    time.sleep(0.05)
urllib.request.urlopen(urllib.request.Request(
    os.environ["OPENAI_BASE_URL"] + "/chat/completions",
    json.dumps(dict(model="gpt-5", messages=[dict(role="user", content="100")])).encode(),
    dict(Authorization="Bearer " + os.environ["OPENAI_API_KEY"]),
)).read()
"""


@pytest.fixture(autouse=True)
def _within_one_day():
    """Waits for midnight if it could reset the limit during a scenario."""
    if (left_s := DAY_S - time.time() % DAY_S) < SCENARIO_S:
        time.sleep(left_s + 1)


def open_team(mode, *options):
    mode.home.request("account", "new", "team", "--funds", "1MJ", *options)


def team(mode):
    accounts = json.loads(mode.home.request("account", "ls", "--json"))
    return next(account for account in accounts if account["name"] == "team")


def cents(count, **options):
    return Job([one_cent_call()] * count, **{"funds": "1kJ", "account": "team", **options})


def verify_refused(result):
    result.verify("bankrupt", "spend_max")
    refusal = result.run.events("call")[-1]["text"]
    assert "account 'team' has spent" in refusal
    assert "USD/day, which resets at" in refusal


@only("command")
def test_job_cannot_have_a_daily_limit(mode):
    done = cli("run", "--spend-max", "5USD/day", "--", "true", cwd=mode.root)
    assert done.code != 0
    assert "only an account can have a daily limit" in done.err


@pytest.mark.tier("test")
@only("fleet")
def test_fleet_account_limits_its_run(mode):
    table = '[[account]]\nname = "team"\nspend_max = "0.055 USD/day"\n'
    result = mode.run(cents(8, funds=None), table).verify("bankrupt", "spend_max")
    assert 50_000 <= result.invoice.total_microusd <= 55_000
    assert "counts only this run's calls" in result.summary
    assert "account 'team' has spent" in result.warnings


@pytest.mark.tier("ci", cases=["node"])
@only("node")
def test_jobs_share_the_limit_across_a_crash(private_mode):
    mode = private_mode()
    open_team(mode, "--spend-max", "0.20USD/day")
    plan = [parallel(*[[one_cent_call()] * 8] * 4)]
    runs = [mode.start(Job(plan, funds="1kJ", account="team")) for _ in range(2)]
    results = [mode.wait(run) for run in runs]
    spent = sum(result.invoice.total_microusd for result in results)
    assert 180_000 <= spent <= 200_000
    assert sum(result.warnings.count("USD/day") for result in results) == 1
    mode.home.restart(signal.SIGKILL)
    assert int(team(mode)["spent_today_microusd"]) == spent
    verify_refused(mode.run(cents(4)))
    mode.home.request("account", "limit", "team", "none")
    mode.run(cents(2)).verify("finished")


@only("node")
def test_jobs_without_an_output_maximum_call_at_once(private_mode, tmp_path):
    mode, start = private_mode(), tmp_path / "start"
    open_team(mode, "--spend-max", "1.2USD/day")
    with Reasoning() as provider:
        provider.release(holds_more=True)
        script = OPEN_ENDED_CALL.format(start=str(start))
        terms = {"environ": provider.environ, "funds": "1kJ", "account": "team"}
        runs = [mode.start(ScriptJob(script=script, services=(), **terms)) for _ in range(3)]
        await_true("the jobs are running", lambda: len(list(tmp_path.glob("start.*"))) == 3)
        start.touch()
        await_true("their calls are in flight", lambda: provider.waiting == 3)
        provider.release(holds_more=False)
        assert [mode.wait(run).record["outcome"] for run in runs] == ["finished"] * 3
    assert len(provider.maxima) == 3
    assert int(team(mode)["spent_today_microusd"]) == sum(map(math.ceil, provider.invoice))


@only("node")
def test_grant_shares_the_limit_and_cannot_change_it(private_mode):
    mode = private_mode()
    open_team(mode, "--spend-max", "0.03USD/day")
    token = mode.home.request("grant", "new", "100kJ", "--account", "team").strip()
    holder = {"MAXWELL_GRANT": token}
    for arguments in (("limit", "team", "none"), ("new", "other")):
        assert cli("account", *arguments, "--node", mode.home.state, environ=holder).code != 0
    result = mode.run(cents(5, account=None, environ=holder))
    verify_refused(result)
    assert int(team(mode)["spent_today_microusd"]) == result.invoice.total_microusd <= 30_000


@only("node")
def test_limit_needs_prices_and_survives_a_backup(private_mode, tmp_path):
    mode = private_mode()
    open_team(mode)
    mode.run(cents(2)).verify("finished")
    assert "0.02 USD/day" in mode.home.request("account", "limit", "team", "0.02USD/day")
    output_of("backup", tmp_path / "copy.db", "--node", mode.home.state)
    mode.home.stop()
    output_of("restore", tmp_path / "copy.db", "--node", mode.home.state)
    mode.home.start()
    mode.home.await_ready()
    verify_refused(mode.run(cents(1)))
    mode.home.request("account", "limit", "team", "5USD/day")
    unpriced = mode.run(Job([chat(prompt(), model="unheard-of")], funds="1kJ", account="team"))
    assert unpriced.invoice.lines == []
    assert "price" in unpriced.run.events("call")[0]["text"]


@only("node")
def test_call_in_flight_at_a_crash_counts(private_mode):
    mode = private_mode(supply=())  # Under a power cap, nothing else makes calls wait for a commit.
    mode.home.request("account", "limit", "default", "1USD/day")
    run = mode.start(Job([one_cent_call(hold=True), PAUSE], funds=None))
    await_true("the provider has billed the call", lambda: run.invoice.lines)
    mode.home.restart(signal.SIGKILL)
    (default,) = json.loads(mode.home.request("account", "ls", "--json"))
    assert int(default["spent_today_microusd"]) >= 10_000


@only("node")
def test_running_job_follows_the_limit_and_restarts_until_it_is_raised(private_mode):
    mode = private_mode()
    open_team(mode)
    first_attempt = [one_cent_call(), PAUSE, one_cent_call()]
    plan = [one_cent_call(), PAUSE]
    run = mode.start(Job(plan, [first_attempt], funds="1kJ", account="team", restart="always"))
    run.await_pause()
    mode.home.request("account", "limit", "team", "0.01USD/day")
    run.resume()
    await_true("the job has restarted", lambda: len(run.events("call")) >= 3)
    assert run.invoice.total_microusd == 10_000
    mode.home.request("account", "limit", "team", "1USD/day")
    await_true("a call is served", lambda: run.invoice.total_microusd > 10_000)


@only("node")
def test_submitted_fleet_sets_the_limit(private_mode, tmp_path):
    mode = private_mode()
    for limit, expected in (("1", 1_000_000), ("", 1_000_000), ("2", 2_000_000)):
        key = limit and f'spend_max = "{limit} USD/day"'
        (tmp_path / "fleet.toml").write_text(
            f'[[account]]\nname = "team"\n{key}\n'
            f'[[process]]\nname = "p{limit}"\naccount = "team"\ncommand = ["true"]\n'
        )
        mode.home.request("submit", tmp_path / "fleet.toml")
        assert int(team(mode)["daily_spend_max_microusd"]) == expected
        assert team(mode)["is_dollar_only"]
    text = (tmp_path / "fleet.toml").read_text().replace("spend_max", 'funds = "9 J"\nspend_max')
    (tmp_path / "fleet.toml").write_text(text.replace("p2", "funded"))
    mode.home.request("submit", tmp_path / "fleet.toml")
    assert not team(mode)["is_dollar_only"]


@only("cluster")
def test_limit_of_the_payer_stops_a_command_on_another_node(private_mode):
    mode = private_mode()
    open_team(mode)
    mode.worker.request("account", "limit", "team", "0.035USD/day")
    mode.worker.request("account", "limit", "default", "0.001USD/day")
    result = mode.run(cents(5))
    verify_refused(result)
    assert 30_000 <= result.invoice.total_microusd <= 35_000
    assert int(team(mode)["spent_today_microusd"]) == result.invoice.total_microusd


@only("node")
def test_running_job_is_warned_that_a_new_limit_misses_unpriced_models(private_mode):
    mode = private_mode(supply=())  # Under a power cap, models need no energy estimate either.
    unpriced = chat(prompt(), model="acme/llama3.2")
    plan = [PAUSE, unpriced, unpriced, one_cent_call()]
    run = mode.start(Job(plan, funds=None))
    run.await_pause()
    mode.home.request("account", "limit", "default", "1USD/day")
    run.resume()
    warnings = mode.wait(run).warnings
    assert warnings.count("daily limit does not count") == 1
    assert "llama3.2 has no price" in warnings


@only("cluster")
def test_limit_and_spending_survive_a_takeover(private_mode):
    mode = private_mode()
    home, worker = (
        NodeMode(mode.root, mode.provider, Deployment(node, node))
        for node in (mode.home, mode.worker)
    )
    open_team(home, "--spend-max", "0.055USD/day")
    home.run(cents(3)).verify("finished")
    mode.home.stop()
    await_true("it has left", lambda: "left" in mode.worker.request("node", "ls").split())
    mode.worker.request("node", "rm", "home")
    await_true("the worker has the account", lambda: "team" in mode.worker.request("account", "ls"))
    worker.run(cents(8)).verify("bankrupt", "spend_max")
    assert 50_000 <= int(team(worker)["spent_today_microusd"]) <= 55_000


@only("node")
def test_output_names_the_dollar_limit_that_applies(private_mode):
    mode = private_mode()
    table = mode.home.request("account", "new", "team", "--spend-max", "5USD/day")
    assert table.splitlines()[1].split()[:3] == ["team", "–", "–"]
    result = mode.run(cents(1, funds=None)).verify("finished")
    assert "of 5.00 USD/day" in result.summary
    token = mode.home.request("grant", "new", "--spend-max", "0.015USD").strip()
    result = mode.run(cents(3, funds=None, account=None, environ={"MAXWELL_GRANT": token}))
    assert "`maxwell grant limit`" in result.summary
