"""`--gpus` gives a job whole cards in every mode, and two jobs never hold the same one."""

import asyncio
import json
import os
import signal
import subprocess
import sys
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

import maxwell
from maxwell.client.sync import connect_sync
from maxwell.config import parse_fleet
from maxwell.engine.core.gpu_locks import CardLocks, is_locked
from maxwell.errors import ConfigError, MaxwellError
from maxwell.runtimes.command.process_tree import parent_pid
from support.conformance.deployment import cli, deploy, output_of, spawn, terminate
from support.conformance.job import toml_table
from support.nvml import nvml
from support.program import await_true
from support.runtimes.command.sandbox import skip_without_sandbox

__all__ = ["nvml"]

SHOW = "echo $CUDA_VISIBLE_DEVICES"
FUNDS = "1MJ"


def exclusive(directory, then="sleep 0.1"):
    """Returns a command that logs its cards, and fails if another job has one of them."""
    cards = "$(echo $CUDA_VISIBLE_DEVICES | tr , ' ')"
    script = f"cd {directory} && mkdir {cards} && {SHOW} >> log && {then} && rmdir {cards}"
    return ["sh", "-c", script]


def log_of(directory):
    path = directory / "log"
    return [line.split(",") for line in path.read_text().split()] if path.exists() else []


@pytest.fixture
def one_card_taken(nvml):
    with closing(CardLocks()) as locks:
        assert locks.acquire([nvml.cards[0].uuid], [nvml.cards[0].uuid], 1, 0)
        yield


@pytest.mark.tier("test")
def test_command_gets_an_unshared_card_whatever_its_environment(nvml):
    nvml.cards[0].set(pids=[1])
    env = {**os.environ, "CUDA_VISIBLE_DEVICES": "0,1"}
    done = maxwell.run(["sh", "-c", SHOW], gpus=1, budget=FUNDS, env=env, capture_output=True)
    assert done.stdout.decode().strip() == nvml.cards[1].uuid
    assert not is_locked(nvml.cards[1].uuid)


def test_request_for_too_many_cards_is_refused_with_the_cause(nvml):
    nvml.cards[0].set(mig=True)
    with pytest.raises(ConfigError, match=r"requests 2 GPUs.* only 1: GPU 0 .* MIG"):
        maxwell.run(["true"], gpus=2, budget=FUNDS)


def test_nested_run_does_not_wait_for_its_parents_card(nvml):
    run = ("run", "--gpus=1", "--budget", FUNDS, "--")
    done = cli(*run, sys.executable, "-m", "maxwell", *run, "true", environ=nvml.environment)
    assert done.code != 0
    assert "belongs to the job that started this run" in done.err


def test_enclosing_jobs_card_is_not_assigned_again(nvml, monkeypatch):
    monkeypatch.setenv("MAXWELL_GPUS", nvml.cards[0].uuid)
    with pytest.raises(ConfigError, match=r"only 1: GPU 0 .* belongs to the job"):
        maxwell.run(["true"], gpus=2, budget=FUNDS)


@pytest.mark.parametrize(
    "keys",
    [
        {"module": "x.wasm"},
        {"command": ["true"], "vm": True},
        {"image": "other"},
        *({"command": ["true"], "gpus": value} for value in (-1, 65, 0.5, "all", True)),
    ],
)
def test_invalid_requests_name_the_option(keys, tmp_path):
    with pytest.raises(ConfigError, match="gpus"):
        parse_fleet({"process": [{"name": "a", "gpus": 1, **keys}]}, tmp_path)


def test_sandbox_gets_what_cuda_needs_only_with_cards(nvml, tmp_path):
    skip_without_sandbox()
    script = (
        f"{SHOW}; test -d /sys/bus/pci && echo sys; echo x > /proc/self/comm && echo comm; "
        "find /proc/[a-z]* /sys -type f -writable; "
        "find /sys -path /sys/devices/system/cpu -prune -o -type f -readable ! -perm -004 -print"
    )
    options = {"confine": True, "budget": FUNDS, "cwd": tmp_path, "capture_output": True}
    seen = [maxwell.run(["sh", "-c", script], gpus=count, **options).stdout for count in (0, 1)]
    assert seen[0] == b"\n"
    assert seen[1].decode() in {f"{card.uuid}\nsys\ncomm\n" for card in nvml.cards}


def test_sandbox_has_only_the_assigned_devices(nvml, one_card_taken, tmp_path):
    skip_without_sandbox()
    nvml.cards[1].set(minor=5)
    expected = ["/dev/nvidia-uvm", "/dev/nvidia-uvm-tools", "/dev/nvidia5", "/dev/nvidiactl"]
    host = ["bwrap", "--bind", "/", "/", "--dev", "/dev"]
    for path in (*expected, "/dev/nvidia0", "/dev/nvidia1"):
        host += ["--dev-bind", "/dev/zero", path]
    run = [sys.executable, "-m", "maxwell", "run", "--gpus=1", "--confine", "--budget", FUNDS]
    script = "for d in /dev/nvidia*; do echo > $d && echo $d; done"
    seen = subprocess.check_output([*host, *run, "--", "sh", "-c", script], cwd=tmp_path)
    assert sorted(seen.decode().split()) == expected


def test_sandbox_of_root_cannot_read_pci_memory(nvml, tmp_path):
    skip_without_sandbox()
    host = (
        "(mount -t tmpfs x /sys/devices; mount -t tmpfs x /sys/bus/pci/devices; "
        "d=/sys/devices/pci0/bridge/card; mkdir -p $d; cd $d; ln -s $d /sys/bus/pci/devices; "
        'echo public > vendor; chmod 644 vendor; echo x > resource0; chmod 600 resource0); "$@"'
    )
    job = "cd /sys/bus/pci/devices/card; cat resource0; cat vendor"
    run = [sys.executable, "-m", "maxwell", "run", "--gpus=1", "--confine", "--", "sh", "-c", job]
    seen = subprocess.check_output(["unshare", "-Urm", "sh", "-ec", host, "-", *run], cwd=tmp_path)
    assert seen == b"public\n"


def test_sandbox_does_not_receive_later_mounts_in_proc(nvml, tmp_path):
    skip_without_sandbox()
    if not os.path.isdir(late := "/proc/sys/fs/binfmt_misc"):
        pytest.skip("the kernel lacks binfmt_misc")
    wait = "until [ -e {} ]; do sleep 0.05; done".format
    job = f"touch started; {wait('mounted')}; test -w {late} || echo read-only"
    host = (
        f"mount --make-rshared /; ({wait('started')}; mount -t tmpfs x {late} || echo failed; "
        'touch mounted) & "$@"; touch started'
    )
    run = [sys.executable, "-m", "maxwell", "run", "--gpus=1", "--confine", "--", "sh", "-c", job]
    seen = subprocess.check_output(["unshare", "-Urm", "sh", "-c", host, "-", *run], cwd=tmp_path)
    assert seen == b"read-only\n"


def test_wait_can_be_cancelled(one_card_taken):
    with pytest.raises(TimeoutError):
        asyncio.run(asyncio.wait_for(maxwell.run_async(["true"], gpus=2, budget=FUNDS), 1))


def test_fleet_assigns_cards_in_order(nvml, tmp_path):
    job = {"command": exclusive(tmp_path, "until [ -e go ]; do sleep 0.05; done"), "funds": FUNDS}
    tables = [{"name": f"job{n}", "gpus": count, **job} for n, count in enumerate((1, 2, 1))]
    tables.append({"name": "plain", "command": ["touch", "go"]})
    (tmp_path / "f.toml").write_text("".join(toml_table("[[process]]", t) for t in tables))
    done = cli("run", "f.toml", "--cells", "1", cwd=tmp_path, environ=nvml.environment)
    assert [*map(len, log_of(tmp_path))] == [1, 2, 1], done.err
    assert "job1: waiting for 2 GPUs: other jobs hold 1 of 2" in done.err


def test_separate_runs_share_no_card(nvml, tmp_path):
    with ExitStack() as stack:
        runs = []
        for count in (1, 2) * 4:
            flags = ("--gpus", count, "--budget", FUNDS)
            runs.append(spawn("run", *flags, "--", *exclusive(tmp_path), environ=nvml.environment))
            stack.callback(terminate, runs[-1])
        await_true("all have exited", lambda: None not in [run.poll() for run in runs])
    assert [run.returncode for run in runs] == [0] * 8


@pytest.mark.parametrize(
    "kind",
    [
        "node",
        "cluster",
    ],
)
def test_daemon_queues_jobs_and_shows_cards(kind, nvml, tmp_path, tmp_path_factory):
    # Each carried job has its own copy of `cwd`, so the log and the locks are elsewhere.
    terms = {"funds": FUNDS, "cwd": tmp_path_factory.mktemp("work"), "carry": kind == "cluster"}
    with (
        deploy(kind, tmp_path_factory.mktemp(kind), environ=nvml.environment) as daemons,
        connect_sync(daemons.home.state) as node,
    ):
        home = daemons.home
        if kind == "cluster":
            home.environ = {}  # The home node has no cards.
            home.restart(signal.SIGTERM)
            home.await_members("home", "worker")
        await_true("cards are listed", lambda: home.request("node", "ls").count("2/2") == 1)
        with pytest.raises(MaxwellError, match="requests 3 GPUs"):
            node.submit(["true"], gpus=3, **terms)
        later = {"name": "later", "command": ["true"], "gpus": 2, "start_after": "3600 s"}
        (tmp_path / "f.toml").write_text(toml_table("[[process]]", later))
        daemons.worker.request("submit", tmp_path / "f.toml")  # It reserves no card yet.
        assert "waiting for GPUs" not in daemons.worker.request("ps")
        holder = node.submit(["sleep", "600"], name="holder", gpus=1, **terms)
        await_true("it has a card", lambda: holder.info().gpus)
        (uuid,) = holder.info().gpus
        home.request("pause", "holder")
        node.submit(["true"], gpus=2, **terms).kill()
        pair = node.submit(exclusive(tmp_path), name="pair", gpus=2, **terms)
        batch = node.submit(exclusive(tmp_path), count=3, gpus=1, **terms)
        assert node.submit(["true"], **terms).wait().exit_code == 0
        assert "waiting for GPUs" in home.request("ps")
        assert "GPUs" in home.request("why", "pair")
        assert uuid in home.request("why", "holder")
        assert f"{uuid}: assigned" in daemons.worker.request("status")
        holder.kill()
        assert len(pair.wait().gpus) == 2
        batch.wait()
        assert [*map(len, log_of(tmp_path))] == [2, 1, 1, 1]


def test_every_kind_of_ending_releases_the_cards(nvml, tmp_path):
    (tmp_path / "broken").write_text("#!/nonexistent\n")
    (tmp_path / "broken").chmod(0o755)
    terms = {"gpus": 2, "cwd": tmp_path}
    with (
        deploy("node", tmp_path, environ=nvml.environment) as daemons,
        connect_sync(daemons.home.state) as node,
    ):
        node.submit(["./broken"], **terms)
        node.submit(["sleep", "600"], funds="1uJ", **terms)
        node.submit(["sh", "-c", f"{SHOW} >> log; false"], restart="on-failure", retries=1, **terms)
        node.submit(["sh", "-c", "setsid sleep 600 & echo $! > pid; kill -9 $PPID"], **terms)
        last = node.submit(["sh", "-c", "! grep -s sleep /proc/$(cat pid)/cmdline"], **terms)
        assert last.wait().exit_code == 0
        await_true("the job was retried", lambda: len(log_of(tmp_path)) == 2)
        await_true("the cards are free", lambda: not any(is_locked(c.uuid) for c in nvml.cards))


def test_node_skips_a_lost_card_until_it_returns(nvml, tmp_path):
    with (
        deploy("node", tmp_path, environ=nvml.environment) as daemons,
        connect_sync(daemons.home.state) as node,
    ):
        await_true("cards are listed", lambda: node.info().gpus)
        nvml.cards[0].set(lost=True)
        pair = node.submit(["true"], gpus=2, funds=FUNDS)
        assert node.submit(["true"], gpus=1, funds=FUNDS).wait().gpus == (nvml.cards[1].uuid,)
        assert "is lost" in pair.info().reason
        nvml.cards[0].set(lost=None)
        assert pair.wait().exit_code == 0


@pytest.mark.parametrize("kind", ["command", "node"])
def test_cards_stay_locked_while_a_killed_engines_job_lives(kind, nvml, tmp_path):
    flags = ("--gpus", "2", "--funds" if kind == "node" else "--budget", FUNDS)
    command = ("--", "sh", "-c", "echo $$ >> log; exec sleep 600")
    options = {"cwd": tmp_path, "environ": nvml.environment}
    with ExitStack() as stack:
        if kind == "node":
            daemon = stack.enter_context(deploy(kind, tmp_path, environ=nvml.environment)).home
            output_of(
                "submit", "--node", daemon.state, "--restart=lost", *flags, *command, **options
            )
            engine = daemon.process
        else:
            engine = spawn("run", *flags, *command, **options)
            stack.callback(terminate, engine)
        await_true("the job runs", lambda: log_of(tmp_path))
        job = int(log_of(tmp_path)[0][0])
        rival = stack.enter_context(
            spawn(
                "run",
                *("--gpus", "2", "--budget", FUNDS),
                "--",
                "test",
                "!",
                "-e",
                f"/proc/{job}",
                stderr=subprocess.PIPE,
                **options,
            )
        )
        stack.callback(terminate, rival)
        assert b"waiting for 2 GPUs: other jobs hold 2 of 2" in rival.stderr.readline()
        rows = [line.split() for line in Path("/proc/net/unix").read_text().splitlines()]
        locks = {f"socket:[{row[6]}]" for row in rows if "gpu-lock" in row[-1]}
        supervisor = parent_pid(job)
        # The supervisor's parent kills the job if the supervisor is killed too.
        for pid, count in ((job, 0), (supervisor, 2), (parent_pid(supervisor), 2)):
            held = {path.resolve().name for path in Path(f"/proc/{pid}/fd").iterdir()}
            assert len(held & locks) == count
        terminate(engine, signal.SIGKILL)
        assert rival.wait() == 0
        if kind == "node":
            daemon.restart(signal.SIGKILL)
            await_true("the job has restarted", lambda: len(log_of(tmp_path)) == 2)
            assert all(is_locked(card.uuid) for card in nvml.cards)


@pytest.mark.parametrize("judge", [(), ("--judge", "echo loss=1")])
def test_race_finishes_with_fewer_cards_than_it_expects(judge, nvml, one_card_taken, tmp_path):
    for name in "123":
        (tmp_path / name).mkdir()
    script = f"{SHOW} >> ../log; for i in 9 8 7 6 5 4 3; do echo loss=$i.{{n}}; sleep 0.2; done"
    flags = (
        "--gpus=1",
        "--parallel=1",
        "--vary=n=1,2,3",
        "--workdir={n}",
        r"--minimize=loss=(\S+)",
    )
    result = output_of(
        "race", "--json", "--budget", FUNDS, *flags, *judge, "--", "sh", "-c", script,
        cwd=tmp_path, environ=nvml.environment | {"MAXWELL_NODE": ""},
    )  # fmt: skip
    assert json.loads(result)["ending"] == "finished"
    assert log_of(tmp_path) == [[nvml.cards[1].uuid]] * 3
