"""`submit --tasks` and `retry` work for commands, sandboxes, VMs and modules on a node."""

import asyncio
import json
import signal
import subprocess
import sys
import venv
from concurrent.futures import ThreadPoolExecutor

import pytest
from msgspec.structs import replace

import maxwell
from maxwell.client import requests
from maxwell.client.retry import retry_submission
from maxwell.errors import ConfigError, MaxwellError
from maxwell.records.api.models import NewGrant, Submission
from support import guests
from support.conformance.deployment import clean_environment, cli, deploy
from support.conformance.job import toml_table
from support.conformance.probe_module import PROBE_MODULE
from support.conformance.steps import one_cent_call
from support.conformance.task_lists import AGENT, isolation, on
from support.conformance.tenant import ALLOW, HTTPS, Tenant

__all__ = ["isolation"]

TRAP_MODULE = """(module (memory (export "memory") 1) (func (export "_start") unreachable))"""


@pytest.fixture(scope="module")
def daemon(tmp_path_factory):
    with deploy("node", tmp_path_factory.mktemp("tasks"), (*HTTPS, ALLOW)) as deployment:
        yield deployment.home


@pytest.fixture
def work(tmp_path):
    (tmp_path / "work").mkdir()
    (tmp_path / "work/tasks.csv").write_text("id,text\na,$(x) y\nb,{id}\nc,é\n")
    return tmp_path / "work"


def results(daemon, name, field="outcome"):
    with maxwell.connect_sync(daemon.state) as node:
        return [getattr(task.result, field) for task in node.process(name).tasks()]


def agent(**behavior):
    body = json.dumps(one_cent_call(**behavior)[-1])
    flags = ("--wait", "--tasks=tasks.csv", "--parallel=1", "--env=TAG=<{id}>")
    return (*flags, "--workdir=runs/{id}", "--", "python3", "-IS", "-c", AGENT, body, "{text}")


def test_total_stops_a_batch_and_a_retry_finishes_it(daemon, provider, work, isolation):
    name, keys = f"total{''.join(isolation)}", provider.environ("openai")
    flags = (*isolation, "--name", name, "--total-spend-max=0.019USD")
    done = on(daemon, "submit", *flags, *agent(), cwd=work, environ=keys)
    assert done.code != 0
    assert results(daemon, name) == ["succeeded", "cancelled", "cancelled"], done.err
    if not isolation:
        daemon.restart(signal.SIGKILL)

    retry = ("retry", name, "--wait", "--total-spend-max=1USD")
    done = on(daemon, *retry, environ={"OPENAI_API_KEY": keys["OPENAI_API_KEY"]})
    assert done.code == 2
    assert "was submitted with OPENAI_BASE_URL" in done.err
    done = on(daemon, *retry, cwd=work.parent, environ=keys)
    assert done.code == 0, done.err
    assert [path.read_text() for path in sorted(work.glob("runs/*/done"))] == [
        "$(x) y <a> $(x) y\n", "{id} <b> {id}\n", "é <c> é\n",
    ]  # fmt: skip
    assert len(provider.invoice.lines) == 3
    assert sum(results(daemon, name, "cost_microusd")) == provider.invoice.total_microusd
    with maxwell.connect_sync(daemon.state) as node:
        assert node.process(f"{name}-3").info().spend_max_microusd == 1_000_000
    done = on(daemon, *retry)
    assert (done.code, "is solved" in done.err) == (0, True)


def test_rejected_key_cancels_the_queue(daemon, provider, work, isolation):
    name, keys = f"key{''.join(isolation)}", provider.environ("openai")
    flags = (*isolation, "--name", name, "--total-spend-max=1USD")
    assert on(daemon, "submit", *flags, *agent(status=401), cwd=work, environ=keys).code != 0
    assert results(daemon, name) == ["failed", "cancelled", "cancelled"]
    assert results(daemon, name, "cause") == ["provider_key"] * 3


def test_standard_input_is_the_list_and_only_assignments_have_placeholders(daemon, work):
    script = 'echo "$0|$OWN|$INHERITED|$COPIED|$(cat)" >> out'
    flags = ("--wait", "--tasks=-", "--parallel=1", "--env=OWN={task}", "--env=COPIED")
    command = ["submit", "--node", daemon.state, *flags, "--", "sh", "-c", script, "{task}"]
    environ = clean_environment({"INHERITED": "{task}", "COPIED": "{task}"})
    argv = [sys.executable, "-m", "maxwell", *command]
    subprocess.run(argv, input=b"a b\r\n\r\nc\r\n", cwd=work, env=environ, check=True, timeout=60)
    assert (work / "out").read_text() == "a b|a b|{task}|{task}|\nc|c|{task}|{task}|\n"


def test_tenant_retries_a_module_that_it_has_fixed(daemon, work):
    tenant, stranger = Tenant.issue(daemon), Tenant.issue(daemon)
    guests.write(work, "probe", guests.wasm(TRAP_MODULE))
    flags = ("--wait", "--name=probes", "--tasks=tasks.csv", "--parallel=1", "--failures-max=1")
    flags += ("--env=API_TOKEN=first", "--env=MY_KEY={id}", "--memory-max=256MiB", "--funds=100J")
    assert tenant.cli("submit", *flags, "probe.wasm", cwd=work).code != 0
    assert "MX2002" in stranger.cli("retry", "probes", cwd=work).err
    with stranger.connect() as node, pytest.raises(MaxwellError, match="probes"):
        node.ask(requests.retry_submission("probes"))
    assert on(daemon, "retry", "probes", "--env=API_TOKEN=x").code != 0
    assert "submitted with API_TOKEN," in tenant.cli("retry", "probes", cwd=work).err

    retry = ("retry", "probes", "--wait", "--env=API_TOKEN=second")
    assert tenant.cli(*retry, cwd=work.parent).code != 0
    guests.write(work, "probe", guests.wasm(PROBE_MODULE))
    done = tenant.cli(*retry, cwd=work.parent)
    assert done.code == 0, done.err
    with tenant.connect() as node:
        output = "".join(node.process("probes-3").logs())
    assert all(text in output for text in ("API_TOKEN=second", "MY_KEY=c", "MAXWELL_TASK_ID=c"))


def test_remote_retry_sends_no_keys_or_files_that_a_node_asks_for(daemon, work, monkeypatch):
    monkeypatch.setenv("OPENAI_API_KEY", "local")
    module = guests.write(work, "trap", guests.wasm(TRAP_MODULE))
    with Tenant.issue(daemon).connect() as node:
        batch = node.submit(module, count=2)
        batch.wait()
        kept = node.ask(requests.retry_submission(batch.name))
        other = str(work / "tasks.csv")
        asking = replace(kept, withheld_env=["OPENAI_API_KEY"])
        work_without_key = retry_submission(asking, {}, node.address, inherits=True)
        assert "env" not in work_without_key.process
        with pytest.raises(ConfigError, match="submitted with OPENAI_API_KEY"):
            node.send(work_without_key)
        for changed, message in [
            (replace(kept, process=kept.process | {"stdin": other}), "no record"),
            (
                replace(kept, process={"vm": True, "command": ["x"], "folder": str(work)}),
                "no record",
            ),
        ]:
            with pytest.raises(ConfigError, match=message):
                retry_submission(changed, {}, node.address, inherits=True)


@pytest.mark.usefixtures("vm_environment")
def test_retry_uploads_a_vms_directory_again(daemon, work):
    tenant = Tenant.issue(daemon)
    flags = ("--vm", "--wait", "--name=copies", "--tasks=one.txt", "--funds=1kJ")
    (work / "one.txt").write_text("out\n")
    assert tenant.cli("submit", *flags, "--", "cp", "fix", "{task}", cwd=work).code == 1
    (work / "fix").write_text("fixed")
    done = tenant.cli("retry", "copies", "--wait", cwd=work.parent)
    assert done.code == 0, done.err
    assert (work / "out").read_text() == "fixed"


def test_retry_stays_within_its_grant(daemon, provider, work):
    with maxwell.connect_sync(daemon.state) as node:
        token = node.make_grant(NewGrant(energy="100kJ", spend_max="0.025USD")).token
    keys = provider.environ("openai") | {"MAXWELL_GRANT": token}
    flags = ("--name=granted", "--total-spend-max=0.019USD")
    assert on(daemon, "submit", *flags, *agent(), cwd=work, environ=keys).code != 0
    done = on(daemon, "retry", "granted", "--wait", "--total-spend-max=1USD", environ=keys)
    assert 15_000 < provider.invoice.total_microusd <= 25_000, done.err


def test_tenant_grows_its_batch_but_cannot_give_it_a_judge(daemon, work):
    module = guests.write(work, "probe", guests.wasm(PROBE_MODULE))
    with Tenant.issue(daemon).connect() as node:
        batch = node.submit(module, tasks=["a"], memory_max="256MiB", funds="100J")
        batch.wait()
        with pytest.raises(ConfigError, match=r"not permitted.*judge"):
            batch.resume(judge="true")
        batch.resume(tasks=["a", "b"])
        assert batch.wait().batch.succeeded == 2
        assert batch.compare("task").compared_tasks == 2


def test_tenant_cannot_read_the_environment_of_the_owners_batch(daemon, work):
    tenant = Tenant.issue(daemon)
    with maxwell.connect_sync(daemon.state, grant=tenant.grant) as node:
        node.submit(["false"], name="owners", count=1, cwd=work, env={"NOTE": "private"}).wait()
    with tenant.connect() as node, pytest.raises(ConfigError, match="not permitted"):
        node.ask(requests.retry_submission("owners"))


def test_tenant_cannot_take_over_the_directories_of_the_owners_batch(daemon, work):
    tenant = Tenant.issue(daemon)
    with maxwell.connect_sync(daemon.state, grant=tenant.grant) as node:
        node.submit(["false"], name="folders", tasks=["a"], cwd=work / "{task}").wait()
    process = {"name": "folders", "command": ["true"], "vm": True, "count": 1, "parallel": 1}
    with tenant.connect() as node, pytest.raises(ConfigError, match="cannot have placeholders"):
        node.ask(requests.submit(Submission(process=process, folder=str(work), is_retry=True)))


def test_concurrent_retries_run_each_task_once(daemon, work):
    script = "[ -e fixed ] && echo $MAXWELL_INDEX >> ran"
    flags = ("--wait", "--name=twice", "--count=4", "--carry", f"--workdir={work}")
    assert on(daemon, "submit", *flags, "--", "sh", "-c", script).code == 1
    (work / "fixed").touch()
    with maxwell.connect_sync(daemon.state) as node, ThreadPoolExecutor(4) as pool:
        kept = node.ask(requests.retry_submission("twice"))
        sent = [pool.submit(node.send, kept) for _ in range(4)]
        assert sum(future.exception() is None for future in sent) == 1
        assert node.process("twice").wait().exit_code == 0
    assert sorted((work / "ran").read_text().split()) == ["1", "2", "3", "4"]


def test_python_clients_submit_and_retry(daemon, work):
    command = ["sh", "-c", 'echo "$0" >> ran; [ -e "$0" ]', "{task}"]
    terms = {"cwd": work, "parallel": 1, "env": {"PATH": "/usr/bin:/bin"}}

    async def use_asyncio():
        async with maxwell.connect(daemon.state) as node:
            batch = await node.submit(command, tasks=[{"task": 1}], **terms)
            assert (await batch.wait()).batch.failed == 1
            (work / "1").touch()
            return await (await batch.retry(deadline="1 min")).wait()

    assert asyncio.run(use_asyncio()).exit_code == 0
    with maxwell.connect_sync(daemon.state) as node:
        batch = node.submit(command, tasks=["1", "2"], **terms)
        assert batch.wait().batch.failed == 1
        (work / "2").touch()
        assert [batch.retry().wait().exit_code for _ in range(2)] == [0, 0]
        with pytest.raises(ConfigError, match="is not a batch"):
            node.process(f"{batch.name}-2").retry()
    assert (work / "ran").read_text().split() == ["1", "1", "1", "2", "2"]


@pytest.mark.parametrize("subcommand", ["run", "submit"])
def test_confined_job_finds_the_active_virtual_environment(daemon, work, tmp_path, subcommand):
    root = tmp_path / "venv"
    venv.create(root, symlinks=True)
    (next(root.glob("lib/*/site-packages")) / "installed.py").write_text("print('found')")
    (root / "bin/my-agent").write_text(f"#!{root}/bin/python\nimport installed")
    (root / "bin/my-agent").chmod(0o755)
    active = {"VIRTUAL_ENV": str(root), "PATH": f"{root}/bin:/usr/bin:/bin"}
    flags = ("--node", daemon.state, "--wait") if subcommand == "submit" else ()
    for command in (["my-agent"], ["sh", "-c", "my-agent"]):
        done = cli(subcommand, *flags, "--confine", "--", *command, cwd=work, environ=active)
        assert done.out == b"found\n", done.err


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("run --total-spend-max 1USD -- true", "--total-spend-max requires --tasks"),
        ("run --failures-max 1 -- true", "--failures-max requires --tasks"),
        ("run --soft-limit 5USD -- true", "--spend-max 5USD --soft-limit"),
        ("run --tasks t --soft-limit=5USD -- true", "--spend-max 5USD --soft-limit"),
        ("submit --soft-limit 0.5 -- true", "--spend-max 0.5USD --soft-limit"),
        ("race --tasks t -- true", "--tasks"),
        ("race --total-spend-max 1USD -- true", "--total-spend-max"),
        ("run fleet.toml", "total_spend_max: requires a batch on a node"),
        ("submit --tasks t fleet.toml", "--tasks cannot be used with a fleet file"),
        ("submit --total-spend-max 1USD -- true", "requires --count or --tasks"),
        ("submit --tasks t --count 2 -- true", "mutually exclusive"),
    ],
)
def test_misplaced_options_are_rejected_by_name(work, line, message):
    keys = {"name": "a", "command": ["true"], "count": 2, "parallel": 1, "total_spend_max": "1USD"}
    (work / "fleet.toml").write_text(toml_table("[[process]]", keys))
    done = cli(*line.split(), cwd=work)
    assert (done.code, message in done.err) == (2, True), done.err
