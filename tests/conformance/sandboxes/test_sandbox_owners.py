"""A sandbox shares the bill, the limits and the lifetime of the job that creates it."""

import csv
import io
import json
import signal
import sys

import httpx
import pytest
from e2b import Sandbox

from maxwell.records.api.daily_usage import read_daily_usage
from maxwell.records.model_bill import total
from support.conformance.deployment import AMPLE_SUPPLY, CORE_POWER_MW, cli, deploy
from support.conformance.key_calls import remote_url
from support.conformance.sandbox_calls import CALL_MODEL
from support.conformance.sandbox_clients import E2B, operator_of, tenant_of
from support.conformance.sandbox_owners import PRELUDE, info, python, remaining, submit
from support.program import HANG_S, await_true
from support.provider import serving
from support.runtimes.vm.images.fake_registry import registry

__all__ = ["registry"]
pytestmark = pytest.mark.usefixtures("vm_environment")
WITHOUT_SDK = """
ask() { curl -s -H "x-api-key: $E2B_API_KEY" "$E2B_API_URL$@"; echo; }
ask /sandboxes -d '{"timeout": 3600}' >/dev/null
id=$(ask /sandboxes | grep -o '"sandboxID":"[a-z0-9]*' | cut -d'"' -f4)
ask /sandboxes/$id; ask /sandboxes/$0; ask /v3/templates -d '{"name": "base"}'
"""


@pytest.fixture(scope="module")
def provider():
    with serving() as server:
        yield server


@pytest.fixture(scope="module")
def node(tmp_path_factory, provider):
    options = (*E2B, *AMPLE_SUPPLY, "--tenant-host", "a.test", "--tenant-host", "b.test")
    options += ("--http", "127.0.0.1:0")
    root = tmp_path_factory.mktemp("owners")
    with deploy("node", root, options, environ=provider.environ("openai")) as nodes:
        yield nodes.home


def test_calls_share_the_jobs_limit_and_the_sandbox_ends_with_it(node, tmp_path, provider):
    source = """
box = Sandbox.create(**PATIENT)
os.system(CALL)
print(*call(box, 12), box.sandbox_id, os.environ["E2B_API_KEY"])
"""
    sent = len(provider.requests)
    done = submit(node, tmp_path, "agent", "--wait", "--spend-max", "0.0002USD", *python(source))
    *codes, name, key = done.out.decode().split()
    job, box = info(node, "agent"), info(node, name)
    assert set(codes) == {"200", "402"}, done.err
    assert total(job.models).calls == codes.count("200") == len(provider.requests) - sent
    assert 0 < total(box.models).cost_microusd < total(job.models).cost_microusd <= 200
    assert (box.reason, job.used_uj > box.used_uj) == ("its job agent has ended", True)
    url = operator_of(node)["api_url"] + "/sandboxes"
    assert httpx.get(url, headers={"x-api-key": key}, trust_env=False).status_code == 401


def test_job_that_retries_is_not_stopped_while_its_sandbox_scores(node, tmp_path):
    # The scoring outlasts the 30 seconds that an idle job has after a refusal.
    source = """
import time
box = Sandbox.create(**PATIENT)
while os.popen(CALL).read() == "200 ":
    print("answered")
box.commands.run("timeout 50 yes >/dev/null; touch score", background=True, **PATIENT)
while not box.files.exists("score", request_timeout=PATIENT["request_timeout"]):
    os.system(CALL)
    time.sleep(2)
print("scored")
"""
    done = submit(node, tmp_path, "scorer", "--wait", "--spend-max", "0.0002USD", *python(source))
    assert done.out.startswith(b"answered"), done.err
    assert done.out.endswith(b"402 scored\n"), done.err
    assert done.code == 0, done.err


def test_wait_for_a_rate_limit_is_a_warning_and_ends_with_the_job(node, tmp_path, registry):
    registry.refusals["a"] = ["7200"]
    template = f"Template().from_image({registry.publish('a')!r})"
    submit(node, tmp_path, "limited", *python(f"Template.build({template}, 'limited')"))
    await_true("it is warned", lambda: "rate limit" in str(info(node, "limited").warnings))
    assert cli("kill", "--node", node.state, "limited").code == 0
    # Builds of one name take turns, so this one starts only when the first has ended.
    source = "Template.build(Template().from_base_image(), 'limited'); Template.delete('limited')"
    done = submit(node, tmp_path, "unlimited", "--wait", *python(source))
    assert (done.code, registry.requests["a"]) == (0, 1), done.err


def test_energy_limit_stops_the_job_and_its_sandbox(node, tmp_path):
    source = """
print((box := Sandbox.create(**PATIENT)).sandbox_id)
box.commands.run("echo paid >work; sync; yes >/dev/null", **PATIENT)
"""
    done = submit(node, tmp_path, "busy", "--wait", "--energy-max", "60J", *python(source))
    job = info(node, "busy")
    assert (job.cause, remaining(node)) == ("energy_max", []), done.err
    assert 50e6 < job.used_uj <= 60e6
    _, _, advice = info(node, done.out.decode().strip()).reason.partition("`maxwell recover ")
    assert cli("recover", advice.split()[0], "--to", tmp_path / "got").code == 0
    assert [path.read_text() for path in tmp_path.glob("got/**/work")] == ["paid\n"]


def test_sandbox_stops_at_the_funds_of_a_pausable_job(node, tmp_path):
    source = f"""
box = Sandbox.create(**PATIENT)
try:
    box.commands.run("echo kept > work; sync; yes >/dev/null", **PATIENT)
except Exception as error:
    assert "maxwell fund pausable" in str(error), error
os.system("{sys.executable} -m maxwell fund pausable 1kJ --node {node.state} >&2")
print(Sandbox.connect(box.sandbox_id, **PATIENT).files.read("work"), end="")
"""
    options = ("--wait", "--funds", f"{15 * CORE_POWER_MW}mJ", "--on-exhausted", "pause")
    done = submit(node, tmp_path, "pausable", *options, *python(source))
    assert done.out == b"kept\n", done.err


def test_paused_sandbox_passes_to_a_later_job_after_a_restart(node, tmp_path):
    source = "box = Sandbox.create(**PATIENT); call(box); box.pause(); print(box.sandbox_id)"
    name = submit(node, tmp_path, "first", "--wait", *python(source)).out.decode().strip()
    node.restart(signal.SIGTERM)
    source = f"print(*call(Sandbox.connect({name!r}, **PATIENT), 2))"
    done = submit(node, tmp_path, "later", "--wait", "--spend-max", "1USD", *python(source))
    assert done.out == b"200 200\n", done.err
    assert [total(info(node, job).models).calls for job in ("first", "later", name)] == [1, 2, 3]
    with Sandbox.connect(name, **operator_of(node)) as box:
        unpaid = box.commands.run(CALL_MODEL.replace("-sf", "-s"), timeout=HANG_S)
        assert "job has ended" in unpaid.stdout


def test_sandbox_that_asks_to_stay_outlives_its_job(node, tmp_path):
    source = "print(Sandbox.create(metadata={'maxwell.stay': 'true'}, **PATIENT).sandbox_id)"
    name = submit(node, tmp_path, "leaves", "--wait", *python(source)).out.decode().strip()
    assert (remaining(node), info(node, name).paused) == ([name], False)
    assert Sandbox.kill(name, **operator_of(node))


def test_crash_keeps_the_sandboxs_calls_on_the_jobs_bill(node, tmp_path):
    source = "box = Sandbox.create(**PATIENT); call(box); box.pause(); open('done', 'w')"
    submit(node, tmp_path, "lost", "--spend-max", "1USD", *python(source + "; signal.pause()"))
    await_true("the job has paused its sandbox", (tmp_path / "done").exists)
    (name,) = remaining(node)
    other = f"assert not Sandbox.list().next_items(); Sandbox.kill({name!r})"
    assert "belongs to job lost" in submit(node, tmp_path, "other", "--wait", *python(other)).err
    node.restart(signal.SIGKILL)
    assert total(info(node, "lost").models).calls == 1
    await_true("the sandbox has no owner", lambda: not info(node, name).sandbox.owner)
    assert Sandbox.kill(name, **operator_of(node))


@pytest.mark.parametrize("kind", ["confine", "vm", "tenant"])
def test_isolated_job_reaches_only_its_own_sandboxes_and_hosts(node, tmp_path, kind):
    token, options = tenant_of(node) if kind == "tenant" else ("", operator_of(node))
    with Sandbox.create(timeout=3_600, **options) as foreign:
        command = ("sh", "-c", WITHOUT_SDK, foreign.sandbox_id)
        if token:
            arguments = ("--node", remote_url(node), "--wait", "--vm", "--allow-host", "a.test")
            done = cli(
                "submit", *arguments, "--", *command, cwd=tmp_path, environ={"MAXWELL_GRANT": token}
            )
        else:
            arguments = ("--wait", f"--{kind}", "--allow-host", "a.test")
            done = submit(node, tmp_path, kind, *arguments, "--", *command)
        assert "its sandboxes used" in done.err, done.out
        own, other, build = map(json.loads, filter(None, done.out.splitlines()))
        assert (own["network"]["allowOut"], other["code"], build["code"]) == (["a.test"], 404, 403)
        assert len(Sandbox.list(**options).next_items()) == 1


def test_template_build_is_on_the_jobs_bill(node, tmp_path):
    source = f"Template.build(Template().from_base_image().run_cmd('false {tmp_path}'), 'unbuilt')"
    done = submit(node, tmp_path, "builder", "--wait", *python(source))
    assert "BuildException" in done.err
    assert "its sandboxes used" in done.err


@pytest.mark.parametrize("kind", ["node", "cluster"])
def test_judged_task_and_its_account_count_the_sandbox_once(tmp_path, provider, kind):
    (work := tmp_path / "work").mkdir()
    (work / "tasks.csv").write_text("id\none\n")
    (work / "agent.py").write_text(PRELUDE + "os.system(CALL); call(Sandbox.create(**PATIENT))")
    check = "codes = call(Sandbox.connect(Sandbox.list().next_items()[0].sandbox_id), 12)"
    (work / "judge.py").write_text(f"{PRELUDE}{check}; assert set(codes) == {{'200', '402'}}")
    options = ["--wait", "--tasks", "tasks.csv", "--total-spend-max", "0.0002USD"]
    options += ["--judge", f"{sys.executable} judge.py", *["--carry"] * (kind == "cluster")]
    sent = len(provider.requests)
    with deploy(kind, tmp_path, E2B, environ=provider.environ("openai")) as nodes:
        done = submit(nodes.home, work, "batch", *options, "--", sys.executable, "agent.py")
        assert done.code == 0, done.err
        (row,) = csv.DictReader(io.StringIO(nodes.home.request("report", "batch", "--csv")))
        assert (int(row["calls"]), remaining(nodes.worker)) == (len(provider.requests) - sent, [])
        batch = info(nodes.home, "batch")
        expected = total(batch.models).cost_microusd, batch.energy_uj
        assert expected[0] <= 200

        def charged():
            rows = read_daily_usage(nodes.home.state / "node.db")
            return tuple(
                sum(getattr(r, key) for r in rows) for key in ("model_cost_microusd", "energy_uj")
            )

        await_true("the account has paid for the batch", lambda: charged() == expected)
