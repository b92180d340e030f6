"""`maxwell run --sandboxes` serves E2B's API to its jobs, and leaves no sandbox behind."""

import json
import os
import signal

import pytest

from maxwell import local_node
from maxwell.batch.runs.node_state import RunNodeState
from maxwell.cli import main
from maxwell.errors import ConfigError
from maxwell.records.batch_run import read_batch_run
from maxwell.runtimes.vm.kept_disks import kept_disks
from support.conformance.sandbox_calls import CALL_MODEL
from support.conformance.sandbox_scripts import python
from support.program import HANG_S, assert_refused, await_true, maxwell, started
from support.provider import serving

KEY = "sk-fake-0123456789abcdef"


@pytest.fixture
def env(tmp_path_factory, vm_environment):
    """A shell with keys for E2B's own service and for a provider, neither of which is called."""
    return {
        "XDG_STATE_HOME": str(tmp_path_factory.mktemp("s")),
        "E2B_API_KEY": "e2b_0123",
        "E2B_API_URL": "unused://e2b",
        "OPENAI_API_KEY": KEY,
    }


def kept(names):
    return {disk.owner.job for disk in kept_disks()} & set(names)


def assert_recovers(name, directory):
    done = maxwell("recover", name, "--to", name, cwd=directory)
    assert [path.read_text() for path in directory.glob(f"{name}/**/work")] == ["paid"], done.err


def assert_state_is_clean(run):
    assert not list(run.glob("node/checkpoints/*"))
    for path in run.rglob("*"):
        assert not (path.is_file() and KEY.encode() in path.read_bytes()), path


@pytest.mark.parametrize(
    ("line", "advice"),
    [
        ("run --e2b 7655 -- true", "--sandboxes serves"),
        ("run --tasks t.csv --e2b=0 -- true", "--sandboxes serves"),
        ("run --sandboxes --tenant-host a.test -- true", "--allow-host opens"),
        ("submit --sandboxes -- true", "maxwell up --e2b"),
        ("up --sandboxes", "--e2b PORT"),
        ("resume a --sandboxes", "a run keeps"),
        ("resume a --image-cache-max 1GiB", "requires --run"),
        ("retry a --image-cache-max 1GiB", "requires --run"),
        ("run --image-cache-max much -- true", "--image-cache-max"),
        ("run --sandboxes fleet.toml", "--sandboxes cannot be used with a fleet file"),
        ("run --sandboxes samples:hello.wasm", "--sandboxes cannot be used with a Wasm module"),
        ("run --sandboxes --wasm a.py", "--wasm cannot be used with --sandboxes"),
        ("run --sandboxes --vm -it", "cannot be used with --sandboxes"),
        ("run --sandboxes --total-spend-max 1USD -- true", "requires --tasks"),
        ("run --sandboxes --budget much -- true", "--budget"),
        ("run --sandboxes --budget 1J --power 1W -- true", "mutually exclusive"),
        ("run --sandboxes --tasks t.csv --budget 1J -- true", "cannot be used with --tasks"),
        ("run --sandboxes --allow-host a/b -- true", "invalid host"),
        ("run --sandboxes --allow-host api.openai.com -- true", "is a model provider"),
    ],
)
def test_mistake_is_named_before_anything_starts(line, advice, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    assert main(line.split()) != 0
    assert advice in " ".join(capsys.readouterr().err.split())
    assert not list(tmp_path.iterdir())


def test_single_command_is_billed_for_its_sandboxes_and_keeps_their_work(tmp_path, env):
    source = """
boxes = plain, paused, staying = create(), create(), create(metadata={"maxwell.stay": "true"})
for box in boxes:
    box.commands.run("printf paid >work", timeout=0)
    print(box.sandbox_id)
paused.pause()
sys.exit(3)
"""
    done = maxwell("run", "--sandboxes", "--name=a", *python(source), cwd=tmp_path, env=env)
    assert done.code == 3, done.err
    assert "its sandboxes used" in done.err
    names = done.out.decode().split()
    assert kept(names) == set(names[1:])
    assert_state_is_clean(tmp_path / "runs/a-1")
    assert b"sandboxes used" in maxwell("why", "a", cwd=tmp_path, env=env).out
    for name in names[1:]:
        assert f"maxwell recover {name}" in " ".join(done.err.split())
        assert_recovers(name, tmp_path)
    refused = maxwell("resume", "a", "--run=runs/a-1", cwd=tmp_path, env=env)
    assert_refused(refused, 2, "single job")


def test_script_gets_no_warning_about_the_default_run_directory(tmp_path, env):
    (tmp_path / "a.py").touch()
    done = maxwell("run", "--sandboxes", "a.py", cwd=tmp_path, env=env)
    assert (done.code, "--out" in done.err) == (0, False), done.err


def test_unknown_name_in_a_run_without_tasks_is_not_found(tmp_path, env):
    maxwell("run", "--sandboxes", "--out=out", "--", "true", cwd=tmp_path, env=env)
    assert "MX2002" in maxwell("why", "other", "--run=out", cwd=tmp_path, env=env).err


def test_budget_stops_a_single_command_as_in_a_plain_run(tmp_path, env):
    words = ("--budget=1J", "--energy-max=1MJ", "--", "sh", "-c", "while :; do :; done")
    plain = maxwell("run", *words, cwd=tmp_path, env=env)
    done = maxwell("run", "--sandboxes", "--json", *words, cwd=tmp_path, env=env)
    assert done.code == plain.code, done.err
    assert json.loads(done.out)["cause"] == "energy_max"


def test_task_whose_sandbox_used_up_its_budget_is_not_repeated(tmp_path, env):
    calls = CALL_MODEL + ' "$OPENAI_BASE_URL/chat/completions"' * 100 + " --fail-early || true"
    source = f"""
print(os.environ["MAXWELL_TASK_ATTEMPT"], file=open("attempts", "a"), flush=True)
with create() as box:
    box.commands.run({calls!r}, timeout=0)
sys.exit(75)
"""
    (tmp_path / "tasks.csv").write_text("id\na\n")
    # A task has had a full chance only if it could spend a quarter of its limit.
    options = ("--sandboxes", "--tasks=tasks.csv", "--judge=false", "--spend-max=0.0003USD")
    with serving() as provider:
        env |= provider.environ("openai")
        done = maxwell("run", *options, *python(source), cwd=tmp_path, env=env)
    assert (tmp_path / "attempts").read_text() == "1\n", done.err
    assert "1 unsolved" in done.out.decode() + done.err


def test_two_runs_have_their_own_endpoints_and_endings(tmp_path, env):
    waiting = ("--", "sh", "-c", "echo $E2B_API_URL; exec sleep 3600")
    with started("run", "--sandboxes", *waiting, cwd=tmp_path, env=env) as first:
        await_true("the first run", (tmp_path / "stdout").read_text)
        options = ("--sandboxes", "--json", "--judge=false")
        second = maxwell("run", *options, "--", "printenv", "E2B_API_URL", cwd=tmp_path, env=env)
        first.send_signal(signal.SIGINT)
        assert first.wait(HANG_S) == 130
    assert second.code != 0
    assert json.loads(second.out)["cause"] == "wrong_answer"
    assert "http://127.0.0.1:" in second.err
    assert (tmp_path / "stdout").read_text() not in second.err


@pytest.mark.parametrize("victim", ["command", "node"])
def test_killed_batch_resumes_with_its_settings_and_no_orphans(tmp_path, env, victim, monkeypatch):
    source = """
assert not Sandbox.list().next_items()
plain = create(network=dict(allow_out=["a.test"]))
if not os.path.exists("ids"):
    paused = create()
    paused.commands.run("printf paid >work", timeout=0)
    paused.pause()
    print(plain.sandbox_id, paused.sandbox_id, file=open("draft", "w"), flush=True)
    os.rename("draft", "ids")
    signal.pause()
"""
    (tmp_path / "tasks.csv").write_text("id\na\n")
    options = ("--tasks=tasks.csv", "--name=a", "--out=run", "--image-cache-max=900GiB")
    options += ("--sandboxes", "--allow-host=a.test")
    with started("run", *options, *python(source), cwd=tmp_path, env=env) as run:
        await_true("the sandboxes", lambda: run.poll() or (tmp_path / "ids").exists())
        if victim == "node":
            monkeypatch.setenv("XDG_STATE_HOME", env["XDG_STATE_HOME"])
            file = read_batch_run(tmp_path / "run/batch.json")
            state = RunNodeState(tmp_path / "run", file.node_id)
            os.kill(state.pid, signal.SIGKILL)
        run.kill()
    plain, paused = (tmp_path / "ids").read_text().split()
    raised = ["--image-cache-max=999GiB"] if victim == "node" else []
    done = maxwell("resume", "a", "--run=run", *raised, cwd=tmp_path, env=env)
    assert done.code == 0, done.err
    assert paused in done.err
    assert kept([plain, paused]) == {paused}
    assert_state_is_clean(tmp_path / "run")
    assert_recovers(paused, tmp_path)
    limit = json.loads((tmp_path / "run/batch.json").read_text())["image_cache_max"]
    assert limit == ("999GiB" if raised else "900GiB")


@pytest.mark.usefixtures("vm_environment")
def test_local_node_serves_more_sandboxes_than_it_has_cores():
    source = """
boxes = [create(network=dict(allow_out=["a.test"])) for _ in range(2)]
assert [box.commands.run("printf ok", timeout=0).stdout for box in boxes] == ["ok", "ok"]
"""
    with local_node(cells=1, sandboxes=True, allow_hosts=["a.test"]) as node:
        assert node.submit(list(python(source)[1:])).wait().exit_code == 0


@pytest.mark.parametrize(("sandboxes", "hosts"), [(False, ["a.test"]), (True, "a.test")])
def test_local_node_rejects_hosts_that_would_not_apply(sandboxes, hosts):
    with pytest.raises(ConfigError, match="allow_hosts"):
        local_node(sandboxes=sandboxes, allow_hosts=hosts)
