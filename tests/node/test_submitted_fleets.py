"""A submitted fleet file can define every reward type and its own models."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import numpy as np
import pytest

from maxwell.client import requests
from maxwell.client.submission import fleet_submission
from maxwell.client.sync import SyncNode
from maxwell.client.upload_selection import pack
from maxwell.errors import ConfigError, MaxwellError, NodeError
from maxwell.node.services.fleet_resources import LOADED_REWARDS_MAX
from maxwell.records.api.models import NewGrant
from maxwell.records.api.state_dir import read_connection_info
from support.cluster.nodes import tree
from support.guests import REPOSITORY
from support.node.configured_daemon import running_daemon
from support.program import await_true, maxwell

pytestmark = pytest.mark.native
EXAMPLES = REPOSITORY / "examples"
NODE = 'node = { budget = "100 kJ" }'
EARNERS = {
    "erasure": None,
    "first-run": "planner",
    "fleet": "scientist",
    "inferences": "thinker",
    "information": "learner",
    "mixed": "scientist-low",
    "research": "methodical",
    "scientist": "scientist",
    "vms": None,
}
"""A process that earns a reward, by example. `node.toml` configures `maxwell up` instead, and
`replies.toml`, which downloads models, is run by `tests/engine/inference/test_reply_example.py`.
"""
SPONSOR = 'sponsor = [{ name = "s", escrow = "10 J" }]\n'
STREAM = 'resolver = "stream"\nfile = "devil.txt"\nlimit = 3000\npays = "20 uJ"'
PROOF = """resolver = "proof"\nmodel = "digits"\ninputs = "x.npy"\nbatch = 4\npays = "20 J"
[[model]]\nname = "digits"\nonnx = "digits_mlp.onnx"
"""
PYTHON = 'resolver = "python:judge:check"\nstream = "stdout"\npays = "1 mJ"'
JUDGE = """
import os, pathlib, time
with pathlib.Path(__file__).with_name("pids").open("a") as file:
    print(os.getpid(), file=file)

def check(line):
    if line == "exit":
        os._exit(1)
    if line == "hang":
        time.sleep(1000)
    return True if line.isdigit() and int(line) > 10**9 else {"one": True, "two": 2.0}[line]
"""


@pytest.fixture(scope="module")
def directory(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("submitted")


@pytest.fixture(scope="module")
def node(directory: Path) -> Iterator[SyncNode]:
    with running_daemon(directory, NODE) as client:
        yield client
    audit = maxwell("audit", "state", cwd=directory)
    assert audit.code == 0, audit.err


@pytest.fixture
def files(tmp_path: Path) -> Path:
    shutil.copy(EXAMPLES / "information/devil.txt", tmp_path)
    shutil.copy(EXAMPLES / "models/digits_mlp.onnx", tmp_path)
    np.save(tmp_path / "x.npy", np.load(EXAMPLES / "models/digits_test.npz")["images"][:4])
    (tmp_path / "judge.py").write_text(JUDGE)
    return tmp_path


def fleet(files: Path, reward: str, *processes: dict[str, object]) -> Path:
    text = f'{SPONSOR}[[reward]]\nsponsor = "s"\nname = "r"\n{reward}\n'
    for process in processes:
        keys = {"rewards": ["r"], "funds": "5 J", **process}
        text += "[[process]]\n" + "".join(f"{k} = {json.dumps(v)}\n" for k, v in keys.items())
    (path := files / "fleet.toml").write_text(text)
    return path


def shell(name: str, script: str) -> dict[str, object]:
    return {"name": name, "command": ["sh", "-c", script]}


def sample(name: str, *args: str) -> dict[str, object]:
    return {"name": name, "module": f"samples:{name}.wasm", "args": args}


def daemon_pid(directory: Path) -> int:
    connection = read_connection_info(directory / "state")
    assert connection is not None
    return connection.pid


def helpers(directory: Path) -> list[int]:
    """Returns the PIDs of the daemon's provers and verifiers."""
    try:
        lines = {p: Path(f"/proc/{p}/cmdline").read_text() for p in tree(daemon_pid(directory))}
    except OSError:  # A process exited during the scan.
        return helpers(directory)
    return [p for p, line in lines.items() if "prover_main" in line or "verifier_process" in line]


def test_every_example_is_covered() -> None:
    assert {path.stem for path in EXAMPLES.glob("*.toml")} == {*EARNERS, "node", "replies"}


@pytest.mark.slow
@pytest.mark.tier("ci", cases=["first-run"])
@pytest.mark.parametrize("name", EARNERS)
def test_example_runs_on_a_node(
    node: SyncNode, directory: Path, name: str, request: pytest.FixtureRequest
) -> None:
    if name == "vms":
        request.getfixturevalue("vm_environment")
    if name == "fleet" and not (REPOSITORY / ".cache/maxwell/fleet/design").is_dir():
        pytest.skip("`make fleet` has not prepared its inputs")
    jobs = node.submit_fleet(EXAMPLES / f"{name}.toml")
    earner = next(job for job in jobs if EARNERS[name] in {None, job.name})

    def has_progressed() -> bool:
        status = earner.info()
        progress = status.earned_credits if EARNERS[name] else status.energy_uj
        assert progress or status.outcome is None, status.reason
        return progress > 0

    await_true(f"{earner.name} makes progress", has_progressed)
    for job in jobs:
        with suppress(NodeError):  # It has exited.
            job.kill()
    assert {job.wait().outcome for job in jobs} <= {"finished", "bankrupt", "killed"}
    await_true("the escrow is refunded", lambda: node.supply().escrowed_credits == 0)
    await_true("the helpers have exited", lambda: not helpers(directory))


def test_python_resolver_runs_outside_the_daemon(
    node: SyncNode, directory: Path, files: Path
) -> None:
    script = "echo one; echo one; echo three; echo; echo two; exec sleep 1000"
    (job,) = node.submit_fleet(fleet(files, PYTHON, shell("judged", script)))
    await_true("two results are paid", lambda: job.info().results == 2)
    assert job.info().bits_q32 == 2 << 32
    assert [int((files / "pids").read_text())] == helpers(directory)
    job.kill()
    await_true("the verifier has exited", lambda: not helpers(directory))


@pytest.mark.slow
def test_pricing_trial_does_not_import_the_resolver(
    node: SyncNode, directory: Path, files: Path
) -> None:
    reward = 'resolver = "python:judge:check"\npays = "2x"'
    search = sample("scientist", "2000000000000", "2000000000300")
    (job,) = node.submit_fleet(fleet(files, reward, search))
    assert job.wait().earned_credits > 0
    importers = [int(pid) for pid in (files / "pids").read_text().split()]
    assert len(importers) == 2
    await_true("both have exited", lambda: not any(Path(f"/proc/{p}").exists() for p in importers))
    assert daemon_pid(directory) not in importers


@pytest.mark.slow
@pytest.mark.parametrize("line", ["exit", "hang"])
def test_failed_verifier_does_not_stop_the_node(node: SyncNode, files: Path, line: str) -> None:
    (job,) = node.submit_fleet(fleet(files, PYTHON, shell("judged", f"echo {line}; echo one")))
    ended = job.wait()
    assert (ended.outcome, ended.results) == ("finished", 0)


@pytest.mark.parametrize(
    ("reward", "text"),
    [
        (STREAM.replace("devil", "missing"), "not found"),
        (PYTHON.replace(":check", ":missing"), "has no function"),
        pytest.param(PROOF.replace("x.npy", "y.npy"), "y.npy", marks=pytest.mark.slow),
    ],
    ids=["stream", "python", "proof"],
)
def test_rejected_fleet_leaves_nothing(
    node: SyncNode, directory: Path, files: Path, reward: str, text: str
) -> None:
    with pytest.raises(MaxwellError, match=text):
        node.submit_fleet(fleet(files, reward, shell("rejected", "true")))
    assert (node.supply().escrowed_credits, helpers(directory)) == (0, [])


def test_number_of_verifiers_is_limited(node: SyncNode, files: Path) -> None:
    more = "".join(
        f'\n[[reward]]\nsponsor = "s"\nname = "r{n}"\n{PYTHON}' for n in range(LOADED_REWARDS_MAX)
    )
    with pytest.raises(ConfigError, match="too many submitted stream and python: rewards"):
        node.submit_fleet(fleet(files, PYTHON + more, shell("rejected", "true")))


def test_grant_cannot_submit_a_resolver(node: SyncNode, directory: Path, files: Path) -> None:
    token = node.make_grant(NewGrant(energy="50 J", holder="tenant")).token
    path = fleet(files, PYTHON, sample("hello"))
    done = maxwell(
        "submit", "--node", "state", str(path), cwd=directory, env={"MAXWELL_GRANT": token}
    )
    assert "cannot submit a fleet file with a grant" in done.err
    assert not (files / "pids").exists()


def test_decimal_options_are_accepted(node: SyncNode, files: Path) -> None:
    reward = """resolver = "regex"\npattern = '(.+)'\ndirection = "down"\npays = "1 mJ"
        score = "ratio"\nbaseline = 0.5\nmin_step = 0.01"""
    (job,) = node.submit_fleet(fleet(files, reward, shell("decimal", "echo 0.25")))
    assert job.wait().earned_credits == 1_000


@pytest.mark.slow
def test_deadline_counts_from_the_submission(node: SyncNode, files: Path) -> None:
    learner = sample("learner")
    (late,) = node.submit_fleet(
        fleet(files, f'{STREAM}\ndeadline = "1 ms"', {**learner, "start_after": "50 ms"})
    )
    assert late.wait().earned_credits == 0
    await_true("the node is older than the deadline", lambda: node.info().uptime_ms > 5_000)
    deadline = f'{STREAM}\ndeadline = "{node.info().uptime_ms} ms"'
    (job,) = node.submit_fleet(fleet(files, deadline, learner))
    assert job.wait().earned_credits > 0


@pytest.mark.slow
def test_remote_submission_uploads_models_and_inputs(node: SyncNode, files: Path) -> None:
    path = fleet(files, PROOF, sample("thinker", "digits"))
    bundle = pack(fleet_submission(path), is_away=True)
    assert bundle.work.files.keys() == {"fleet.toml", "x.npy", "digits_mlp.onnx"}
    for digest, content in bundle.files.items():
        node._upload(digest, content)
    shutil.rmtree(files)
    (name,) = node.ask(requests.submit(bundle.work)).processes
    assert node.process(name).wait().results == 1


@pytest.mark.slow
def test_rewards_and_models_survive_a_restart(files: Path) -> None:
    """Each second process starts after the restart, and finds the work already paid."""
    cases = {"learner": STREAM, "thinker": PROOF, "judged": PYTHON}
    first = [sample("learner"), sample("thinker", "digits"), shell("judged", "echo one")]
    with running_daemon(files, NODE) as node:
        pairs = [
            node.submit_fleet(fleet(files, cases[name], p, {**p, "name": f"{name}-2", **later}))
            for name, p in zip(cases, first, strict=True)
            for later in [{"start_after": "25 s"}]
        ]
        assert all(job.wait().earned_credits > 0 for job, _ in pairs)
        shutil.copy(files / "devil.txt", files / "gone.txt")
        lost = {**sample("copier"), "start_after": "25 s"}
        node.submit_fleet(fleet(files, STREAM.replace("devil", "gone"), lost))
    (files / "gone.txt").unlink()
    with running_daemon(files, NODE) as node:
        ended = {name: node.process(f"{name}-2").wait() for name in cases}
        assert {(p.outcome, p.exit_code) for p in ended.values()} == {("finished", 0)}
        assert {p.earned_credits for p in ended.values()} == {0}
        assert ended["learner"].bits_q32 > 0
        assert "copier" not in {p.name for p in node.processes()}
        await_true("the escrows are refunded", lambda: node.supply().escrowed_credits == 0)
    assert maxwell("audit", "state", cwd=files).code == 0


@pytest.mark.slow
@pytest.mark.parametrize("source", ["stored", "configured"])
def test_relative_price_uses_the_core_power_of_the_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, source: str
) -> None:
    """At 1 kW per core, a price based on the processor table would cover 1 % of the cost."""
    monkeypatch.delenv("MAXWELL_CORE_POWER")
    config = 'node = { budget = "100 kJ", core_power = "1 kW" }'
    if source == "stored":
        config = NODE
        (tmp_path / "state").mkdir(mode=0o700)
        stored = {"power_mw": 1_000_000, "interval_ppm": 400_000, "origin": "test"}
        (tmp_path / "state/core-power.json").write_text(json.dumps(stored))
    search = {**sample("scientist", "2000000000000", "2000000000300"), "funds": "10 kJ"}
    path = fleet(tmp_path, 'resolver = "prime"\npays = "2x"', search)
    path.write_text(path.read_text().replace('escrow = "10 J"', 'escrow = "10 kJ"'))
    with running_daemon(tmp_path, config) as node:
        if node.info().provenance == "silicon":
            pytest.skip("this machine has energy counters")
        (job,) = node.submit_fleet(path)
        ended = job.wait()
    assert ended.earned_credits > ended.energy_uj // 10


def test_warning_about_the_fleet_file_is_marked_as_such(node: SyncNode, tmp_path: Path) -> None:
    path = tmp_path / "fleet.toml"
    path.write_text(f'{NODE}\n[[process]]\nname = "warned"\nmodule = "samples:hello.wasm"\n')
    (job,) = node.submit_fleet(path)
    status = job.wait()
    assert "[node] settings are ignored" in "".join(status.fleet_warnings)
    assert status.fleet_warnings == status.warnings
