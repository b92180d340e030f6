"""A card's energy above idle is on its job's bill and under its limits, in every mode."""

import csv
import json
import shlex
import signal
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from itertools import count, pairwise

import pytest

import maxwell
from maxwell.energy.gpu.inventory import PROBLEMS
from support.conformance.deployment import AMPLE_SUPPLY, cli, deploy, output_of
from support.conformance.job import toml_table
from support.conformance.marks import only
from support.model_server import MODEL, model_server
from support.nvml import nvml
from support.program import await_true

__all__ = ["nvml"]

KJ = 10**9
STUBBORN = "trap '' TERM; "


class Host:
    """Runs shell scripts on one card, and audits each run."""

    def __init__(self, mode, root, driver, stack):
        driver.set(count=1)
        self.mode, self.root, self.card = mode, root, driver.cards[0]
        self._environ, self._stack, self._numbers = driver.environment, stack, count()
        self.nodes = None
        self.cwd = root / "job"
        self.cwd.mkdir()

    def up(self, supply=AMPLE_SUPPLY):
        nodes = deploy(self.mode, self.root, supply, environ=self._environ)
        self.nodes = self._stack.enter_context(nodes)

    def use(self, kilojoules):
        return self.card.add_energy_command(millijoules=int(kilojoules * 10**6))

    def submit(self, script, **options):
        if self.nodes is None:
            self.up()
        self.name = f"job{next(self._numbers)}"
        carry = ["--carry"] if self.mode == "cluster" else []
        arguments = self._arguments(script, options)
        output_of("submit", "--node", self.nodes.home.state, *carry, *arguments, cwd=self.cwd)

    def _arguments(self, script, options):
        flags = [f"--{key.replace('_', '-')}={value}" for key, value in options.items()]
        return ["--name", self.name, "--gpus=1", *flags, "--", "sh", "-c", script]

    def status(self):
        jobs = json.loads(self.nodes.home.request("ps", "--all", "--json"))
        return next(job for job in reversed(jobs) if job["name"] == self.name)

    def await_billed(self, energy_uj):
        await_true(
            "the bill", lambda: (self.status().get("gpu") or {}).get("energy_uj") == energy_uj
        )

    def wait(self):
        return json.loads(cli("wait", self.name, "--json", "--node", self.nodes.home.state).out)[0]

    def run(self, script, **options):
        if self.mode in {"node", "cluster"}:
            self.submit(script, **options)
            return self.wait()
        self.name = f"job{next(self._numbers)}"
        arguments, out = self._arguments(script, options), self.root / self.name
        arguments = [word.replace("--funds=", "--budget=") for word in arguments]
        if self.mode == "fleet":
            keys = {"name": self.name, "command": ["sh", "-c", script], "gpus": 1, **options}
            (self.cwd / "fleet.toml").write_text(toml_table("[[process]]", keys))
            arguments = ["fleet.toml", "--cells=1", "--no-progress", "--prometheus=metrics"]
        done = cli("run", "--out", out, *arguments, cwd=self.cwd, environ=self._environ)
        assert (out / "report.json").exists(), done.err
        report = json.loads((out / "report.json").read_text())
        assert report["conservation_ok"]
        output_of("audit", out)
        if self.mode == "fleet":
            assert "maxwell_process_gpu_joules_total" in (self.cwd / "metrics").read_text()
        return report["processes"][0]

    def run_during(self, action):
        """Runs a job that uses no CPU time while `action` is called."""
        started, done = self.root / "started", self.root / "done"
        with ThreadPoolExecutor() as pool:
            job = pool.submit(
                self.run, f"touch {started}; until rm {done} 2>&-; do sleep 0.1; done"
            )
            try:
                await_true("the job starts", started.exists)
                started.unlink()
                action()
            finally:
                done.touch()
            return job.result()

    def metrics(self):
        with (
            maxwell.connect_sync(self.nodes.worker.state) as node,
            node.opened("GET", "/metrics") as response,
        ):
            lines = response.read().decode().splitlines()
        samples = [line.rsplit(" ", 1) for line in lines if line.startswith("maxwell_")]
        return {key.split("{")[0].removeprefix("maxwell_"): float(n) for key, n in samples}

    def why(self):
        where = (
            ("--node", self.nodes.home.state) if self.nodes else ("--run", self.root / self.name)
        )
        return " ".join(output_of("why", self.name, *where).split())


@pytest.fixture
def host(mode_name, tmp_path_factory, nvml):
    with ExitStack() as stack:
        yield Host(mode_name, tmp_path_factory.mktemp("gpu"), nvml, stack)


@pytest.mark.tier("ci", cases=["command"])
@only("command", "fleet", "node", "cluster")
def test_energy_is_billed_up_to_the_exit_and_limits_stop_an_idle_job(host):
    job = host.run(f"{host.use(1)}; sleep 0.3; {host.use(2)}")
    assert (job["outcome"], int(job["gpu"]["energy_uj"])) == ("finished", 3 * KJ)
    assert 3 * KJ < int(job["energy_uj"]) <= int(job["paid_credits"])
    assert (job["gpu"]["cards"], job["gpu"]["shared_cards"]) == (host.card.uuid, 0)
    why = host.why()
    assert "unverified on hardware" in why
    assert "GPU not counted" not in why
    if host.nodes:

        def exported_joules():
            rows = csv.DictReader(host.nodes.home.request("report", "--csv").splitlines())
            return [row["gpu_joules"] for row in rows if row["account"] == "default"]

        await_true("the account is billed", lambda: "3000.000000" in exported_joules())

    job = host.run(f"{STUBBORN}{host.use(3)}; sleep 1000", funds="2kJ")
    assert (job["cause"], int(job["paid_credits"])) == ("budget_exhausted", 2 * KJ)
    assert int(job["gpu"]["energy_uj"]) == 3 * KJ
    assert "GPUs used up" in job["reason"]


@only("node")
def test_default_cap_covers_cards_through_every_fault(host, nvml):
    def await_total(kilojoules):
        def totals():
            metrics = host.metrics()
            assert "process_gpu_joules_total" in metrics or not host.status().get("outcome")
            return {metrics.get(f"{of}gpu_joules_total") for of in ("", "account_", "process_")}

        await_true("the metrics agree", lambda: totals() == {kilojoules * 1_000})

    def await_warning(card, fault):
        text = f"{card.uuid} {PROBLEMS[fault]}"
        await_true(text, lambda: any(text in one for one in node.processes()[0].warnings))

    first, second = nvml.cards
    nvml.set(count=2)
    host.up(supply=())
    cap_w = host.metrics()["power_cap_watts"]
    host.submit(f"{host.use(100)}; sleep 1000", gpus=2)
    await_total(100)
    assert host.metrics()["power_cap_watts"] == cap_w + 600
    with maxwell.connect_sync(host.nodes.home.state) as node:
        first.reset_counter()
        await_warning(first, "reset")
        second.set(lost=True)
        await_warning(second, "lost")
        second.add_energy(millijoules=20 * 10**6)
        second.set(lost=False)
        await_total(120)
        first.set(hung=True)
        await_warning(first, "hung")
    host.nodes.home.stop(signal.SIGKILL)
    first.set(hung=False)
    host.nodes.home.restart(signal.SIGKILL)
    job = host.wait()
    assert (job["cause"], job["gpu"]["energy_uj"]) == ("node_lost", 120 * KJ)
    assert job["paid_credits"] > 120 * KJ
    assert any("was not billed" in text for text in job["warnings"])
    assert host.metrics()["power_cap_watts"] == cap_w


@only("node", "cluster")
def test_default_cap_sustains_a_card_at_full_power(host):
    host.up(supply=())
    job = host.run(f"for i in $(seq 60); do {host.use(0.06)}; sleep 0.2; done")
    assert (job["outcome"], job["gpu"]["energy_uj"]) == ("finished", 3.6 * KJ), job
    assert not job.get("warnings")


@only("node")
def test_race_and_batch_are_billed_under_the_default_cap(host):
    host.up(supply=())
    script = f"for i in $(seq 20); do {host.use(0.06)}; sleep 0.2; done; echo loss={{n}}"
    flags = ("--gpus=1", "--budget=1MJ", "--vary=n=1,2", r"--minimize=loss=(\S+)", "--json")
    state = host.nodes.home.state
    output_of("race", "--node", state, *flags, "--", "sh", "-c", script, cwd=host.cwd)
    assert host.metrics()["gpu_joules_total"] == 2_400
    host.submit(host.use(10), count=3)
    host.nodes.home.request("wait", host.name)
    await_true("the batch is billed", lambda: host.metrics()["gpu_joules_total"] == 32_400)


@only("command", "node")
@pytest.mark.parametrize("fault", ["lost", "hung"])
def test_unreadable_card_cannot_pass_a_limit(host, fault):
    job = host.run(f"{STUBBORN}echo 1 > {host.card.directory / fault}; sleep 20", energy_max="1kJ")
    assert job["outcome"] == "bankrupt"
    assert "could not be read" in job["reason"]
    assert int(job["gpu"]["interval_uj"]) > KJ // 2


@only("command")
def test_job_ends_if_its_card_stays_lost(host):
    job = host.run(f"echo 1 > {host.card.directory}/lost; sleep 45")
    assert job["outcome"] == "lost"
    assert f"{host.card.uuid} is lost" in job["reason"]


@only("command", "node")
def test_cards_and_model_calls_draw_on_one_balance(host):
    body = json.dumps({"model": MODEL, "messages": [{"content": "0.1"}]}).encode()
    call = (
        "import os, urllib.request as r; e = os.environ; key = e.get('OPENAI_API_KEY', ''); "
        f"r.urlopen(r.Request(e['OPENAI_BASE_URL'] + '/chat/completions', {body!r}, "
        "{'Content-Type': 'application/json', 'Authorization': 'Bearer ' + key}))"
    )
    step = f"{host.use(1)}; {shlex.join([sys.executable, '-c', call])}"
    with model_server() as server:
        job = host.run(
            f"for i in 1 2 3 4; do {step} || exit; done",
            funds="10kJ",
            model_server=server.address,
            env=f"OPENAI_BASE_URL={server.environ['OPENAI_BASE_URL']}",
        )
    assert (job["exit_code"], int(job["gpu"]["energy_uj"])) == (0, 4 * KJ), job
    assert int(job["paid_credits"]) >= int(job["energy_uj"]) > 4 * KJ


@only("command")
def test_audit_finds_an_altered_gpu_figure(host):
    host.run(host.use(1))
    out = host.root / host.name
    for name, encode in {
        "report.json": lambda n: str(n).encode(),
        "receipts.cbor": lambda n: n.to_bytes(4),
    }.items():
        data = (out / name).read_bytes()
        assert encode(KJ) in data
        (out / name).write_bytes(data.replace(encode(KJ), encode(KJ + 1)))
        assert cli("audit", out).code
        (out / name).write_bytes(data)


@only("command", "fleet", "node", "cluster")
def test_energy_max_leaves_time_for_a_clean_exit(host):
    saved = host.root / "saved"
    script = f"trap 'touch {saved}; exit' TERM; {host.use(9.5)}; sleep 1000 & wait"
    assert host.run(script, energy_max="10kJ")["cause"] == "energy_max"
    assert saved.exists()


@only("command", "fleet", "node", "cluster")
def test_bill_follows_a_power_trace(host):
    steps = []

    def play():
        for watts in (120, 290, 300, 75, 260, 300, 140, 280, 50):
            host.card.draw(milliwatts=watts * 1_000)
            steps.append((watts - 50, time.monotonic()))
            time.sleep(0.5)

    host.card.draw(milliwatts=50_000)
    job = host.run_during(play)
    joules = sum(watts * (end - start) for (watts, start), (_, end) in pairwise(steps))
    assert int(job["gpu"]["energy_uj"]) / 1e6 == pytest.approx(joules, rel=0.05)


@only("command", "node")
@pytest.mark.parametrize("fault", ["reset", "lost", "hung", "shared"])
def test_faults_are_labelled_and_the_audit_passes(host, fault):
    def disturb():
        host.card.draw(milliwatts=200_000)
        time.sleep(1)
        if fault == "reset":
            host.card.reset_counter()
        else:
            host.card.set(**({"pids": [1]} if fault == "shared" else {fault: True}))

    job = host.run_during(disturb)
    assert job["outcome"] == "finished"
    assert job["gpu"]["shared_cards" if fault == "shared" else "gaps"] == 1
    assert any(fault in text and host.card.uuid in text for text in job["warnings"])
    assert 0 < int(job["gpu"]["energy_uj"]) < int(job["paid_credits"])


@only("command", "node")
def test_debt_under_a_power_cap_names_the_cap_to_set(host):
    if host.mode == "node":
        host.up(("--power", "20W"))
    job = host.run(f"{host.use(100)}; sleep 1000", **({} if host.nodes else {"power": "20W"}))
    assert job["outcome"] == "bankrupt"
    assert "--power 320W" in job["reason"]


@only("command")
def test_job_continues_once_income_has_repaid_its_debt(host):
    script = f"{host.use(0.6)}; for i in $(seq 10); do sleep 0.1; done"
    job = host.run(script, power="150W")
    assert (job["outcome"], int(job["uncollected_uj"])) == ("finished", 0)


@only("node")
def test_paused_job_pays_until_its_reserve_is_gone(host):
    host.submit(f"{host.use(9.2)}; sleep 1000", funds="10kJ", on_exhausted="pause")
    await_true("the job pauses", lambda: host.status().get("paused"))
    host.nodes.home.request("fund", host.name, "10kJ")
    await_true("the job resumes", lambda: not host.status().get("paused"))
    host.nodes.home.request("pause", host.name)
    host.card.add_energy(millijoules=800_000)
    host.await_billed(10 * KJ)
    assert "unverified on hardware" in host.why()
    host.card.add_energy(millijoules=11_000_000)
    assert "while it was paused" in host.wait()["reason"]


@only("node")
def test_charges_and_limits_survive_a_daemon_crash(host):
    host.submit(f"{host.use(9.5)}; sleep 1000", funds="10kJ", on_exhausted="pause")
    await_true("the job is in debt", lambda: host.status().get("paused"))
    host.nodes.home.restart(signal.SIGKILL)
    job = host.wait()
    assert (job["outcome"], job["gpu"]["energy_uj"], job["gpu"]["gaps"]) == ("lost", 9.5 * KJ, 1)
    assert job["paid_credits"] > 9.5 * KJ
    assert "was not billed" in host.why()

    host.submit(f"{host.use(6)}; sleep 1000", energy_max="10kJ", restart="lost")
    host.await_billed(6 * KJ)
    host.nodes.home.restart(signal.SIGKILL)
    await_true("the limit is reached", lambda: host.status().get("cause") == "energy_max")
