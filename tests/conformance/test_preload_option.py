"""`--preload` is kept, changed or rejected by name, and its batch pays for the shared processes."""

import json
import signal

import pytest

import maxwell
from maxwell.errors import ConfigError
from maxwell.records.api.daily_usage import read_daily_usage
from maxwell.records.api.models import NewGrant
from support.conformance.costly_library import IMPORT_S, install_costly_library
from support.conformance.deployment import CORE_POWER_MW, cli, deploy
from support.conformance.marks import only
from support.conformance.modes import DAEMON_MODES
from support.program import await_true

IMPORT_UJ = int(IMPORT_S * CORE_POWER_MW * 1_000)


@pytest.fixture(scope="module")
def agent(tmp_path_factory):
    return [install_costly_library(tmp_path_factory.mktemp("venv")), "-c", "import costly"]


@pytest.mark.parametrize(
    ("words", "text"),
    [
        ("-- true", "requires --tasks ["),
        ("--tasks=tasks.txt --vm -- true", "cannot be used with --vm"),
        ("--tasks=tasks.txt --image=alpine -- true", "cannot be used with --image"),
        ("--tasks=tasks.txt agent.py", "cannot be used with SCRIPT.py"),
    ],
)
def test_run_names_the_conflict(words, text, tmp_path):
    (tmp_path / "tasks.txt").write_text("a\n")
    (tmp_path / "agent.py").touch()
    done = cli("run", "--preload", *words.split(), cwd=tmp_path)
    assert done.code == 2
    assert f"--preload {text}" in done.err


@only(*DAEMON_MODES)
def test_grant_rejects_it_also_on_retry(mode, tmp_path):
    with maxwell.connect_sync(mode.home.state) as node:
        token = node.make_grant(NewGrant(holder="preloader", spend_max="1USD")).token
    with maxwell.connect_sync(mode.home.state, grant=token) as holder:
        for carry in (False, True):
            with pytest.raises(ConfigError, match=r"preload.*grant"):
                holder.submit(["false"], count=2, cwd=tmp_path, preload=True, carry=carry)
        batch = holder.submit(["false"], count=2, cwd=tmp_path, preload=False)
        batch.wait()
        with pytest.raises(ConfigError, match=r"preload.*grant"):
            batch.retry(preload=True)


@only("node")
def test_resume_names_the_conflict(mode, tmp_path):
    with maxwell.connect_sync(mode.home.state) as node:
        single = node.submit(["true"], cwd=tmp_path).wait()
    assert (
        "--no-preload: only for a batch" in mode.home.cli("resume", single.name, "--no-preload").err
    )


@pytest.mark.parametrize("way", ["node", "standalone", "cluster"])
def test_resume_turns_it_on_keeps_it_and_turns_it_off(way, agent, shared_deployment, tmp_path):
    (tmp_path / "tasks.txt").write_text("".join(f"{number}\n" for number in range(10)))
    start, where = ("run", "--out=out"), ("--run", "out")
    if way != "standalone":
        where = ("--node", shared_deployment(way).home.state)
        start = ("submit", "--wait", *where)
    if way == "cluster":
        start += ("--carry",)

    def paid_after(*flags):
        done = cli("resume", "switched", "--wait", "--json", *where, *flags, cwd=tmp_path)
        assert done.code == 0, done.err
        assert "of that, shared imports used" in done.err
        (status,) = json.loads(done.out)
        return int(status["preload_bill"]["paid_credits"])

    flags = (
        "--name=switched",
        "--tasks=tasks.txt",
        "--tasks-max=1",
        "--parallel=1",
        "--no-preload",
    )
    pilot = cli(*start, *flags, "--", *agent, cwd=tmp_path)
    assert (pilot.code, pilot.err.count("shared imports")) == (0, 0), pilot.err
    turned_on_credits = paid_after("--preload", "--tasks-max=4")
    kept_credits = paid_after("--tasks-max=7")
    assert 0 < turned_on_credits < kept_credits == paid_after("--no-preload")


@pytest.mark.tier("ci", cases=["node"])
@only(*DAEMON_MODES)
def test_account_pays_for_the_batch_and_no_task_does(mode, mode_name, agent, tmp_path):
    mode.home.request("account", "new", "preloading", "--funds", "1kJ")
    terms = {"account": "preloading", "cwd": tmp_path, "carry": mode_name == "cluster"}
    judge = f"{agent[0]} -c 'import costly'"
    with maxwell.connect_sync(mode.home.state) as node:
        batch = node.submit(
            agent, tasks=list("abcde"), parallel=1, judge=judge, preload=True, **terms
        )
        status = batch.wait()
        jobs = [node.process(f"{batch.name}-{index}").info() for index in range(1, 6)]
        bill = status.preload_bill
        assert status.batch.succeeded == 5
        assert bill.energy_uj > 1.5 * IMPORT_UJ, (
            "the command's and the judge's process each imported"
        )
        assert bill.paid_credits == bill.energy_uj + bill.rent_credits
        assert status.energy_uj == sum(job.energy_uj for job in jobs) + bill.energy_uj
        assert status.paid_credits == sum(job.paid_credits for job in jobs) + bill.paid_credits
        assert status.used_uj == sum(task.result.energy_uj for task in batch.tasks()) + bill.used_uj
        assert "of that, shared imports used" in batch.why()
    await_paid(mode.home, "preloading", status.paid_credits)
    for daemon in {mode.home, mode.worker}:
        assert cli("audit", daemon.state).code == 0


def await_paid(daemon, account, credits):
    """Waits until the usage report, and the balance of an account of 1 kJ, show a payment."""

    def is_paid():
        days = [day for day in read_daily_usage(daemon.state / "node.db") if day.account == account]
        income = sum(day.basic_income_credits for day in days)
        (balance,) = (one.balance_credits for one in node.accounts() if one.name == account)
        return sum(day.paid_credits for day in days) == credits == 10**9 + income - balance

    with maxwell.connect_sync(daemon.state) as node:
        await_true(f"{account} has paid {credits}", is_paid)


def test_payment_survives_a_crash(agent, tmp_path):
    code = "import costly, os, signal\nif os.environ['MAXWELL_INDEX'] == '5': signal.pause()"
    with deploy("node", tmp_path) as deployment:  # It ends with `maxwell audit`.
        daemon = deployment.home
        daemon.request("account", "new", "preloading", "--funds", "1kJ")
        with maxwell.connect_sync(daemon.state) as node:
            terms = {"count": 5, "parallel": 1, "account": "preloading", "cwd": tmp_path}
            batch = node.submit([agent[0], "-c", code], preload=True, **terms)
            await_true("four jobs have ended", lambda: batch.info().batch.succeeded == 4)
            before = batch.pause().preload_bill  # The next boot must not start the fifth.
        daemon.restart(signal.SIGKILL)
        with maxwell.connect_sync(daemon.state) as node:
            status = node.process(batch.name).wait()
            assert status.preload_bill.paid_credits >= before.paid_credits > 0
        await_paid(daemon, "preloading", status.paid_credits)
