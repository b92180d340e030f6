"""Commands are billed at measured power in every mode, and nodes keep their assumed power."""

import re
import shutil
import sys
import time
from pathlib import Path

import msgspec
import pytest

from maxwell.energy import EnergyModel, HostPaths
from maxwell.energy.calibrate import Calibration
from maxwell.energy.core_power import processor_core_power
from maxwell.units import format_power
from maxwell.util.measurement_cache import store_measurement
from support.conformance.deployment import AMPLE_SUPPLY, Daemon, cli, deploy, output_of
from support.conformance.job import toml_table
from support.conformance.marks import only
from support.energy.fakes import FakeMachine
from support.guests import REPOSITORY

SPIN = (sys.executable, "-IS", "-c", "import time\nwhile time.process_time() < 3: pass")
NAP = ("sleep", "0.2")
MEASURED_W, CALIBRATED_W = 20, 5


@pytest.fixture
def machine(tmp_path):
    return FakeMachine(tmp_path)


@pytest.fixture
def rapl(machine, tmp_path, monkeypatch):
    """Returns the environment of a machine that draws more than its cached calibration says."""
    machine.zone("intel-rapl:0", "package-0", 0, range_uj=2**60)
    fitted = EnergyModel.modelled(CALIBRATED_W * 1_000, 10_000)
    calibration = Calibration(
        switch_ns=1_000,
        picoseconds_per_fuel=20,
        fitted=msgspec.structs.replace(fitted, provenance="silicon"),
        measured_s=int(time.time()),
    )
    with monkeypatch.context() as patch:
        patch.setenv("MAXWELL_CACHE_DIR", str(tmp_path / "cache"))
        store_measurement("calibration", "counters package-0", calibration)
    return {
        "FAKE_RAPL": str(machine.host.powercap),
        "MAXWELL_CACHE_DIR": str(tmp_path / "cache"),
        "PYTHONPATH": f"{REPOSITORY / 'python'}:{Path(__file__).with_name('fake_rapl')}",
    }


def verify_measured(why):
    """Checks that the energy, split as its label says, corresponds to the CPU time."""
    text = " ".join(why.split())
    joules = float(re.search(r"used ([\d.]+) J in", text)[1])
    label = re.search(r"Energy: (?:(\d+) % )?RAPL energy above idle", text)
    share = int(label[1] or 100) / 100
    cpu_s = joules * (share / MEASURED_W + (1 - share) / CALIBRATED_W)
    assert cpu_s == pytest.approx(3, rel=0.2)


@pytest.mark.tier("ci", cases=["command"])
@only("command", "fleet")
def test_run_is_billed_from_rapl(mode_name, rapl, tmp_path):
    process = toml_table("[[process]]", {"name": "job", "command": SPIN, "funds": "1 kJ"})
    (tmp_path / "fleet.toml").write_text(process)
    command = ("--budget", "1kJ", "--name", "job", "--", *SPIN)
    target = command if mode_name == "command" else ("fleet.toml", "--cells", "1")
    output_of("run", "--out", "out", *target, cwd=tmp_path, environ=rapl)
    verify_measured(output_of("why", "job", "--run", tmp_path / "out"))
    output_of("audit", tmp_path / "out")


@only("node", "cluster")
def test_submitted_job_is_billed_from_rapl(mode_name, rapl, tmp_path, tmp_path_factory):
    root, work = tmp_path_factory.mktemp(mode_name), tmp_path / "work"
    work.mkdir()
    (work / "empty").touch()
    with deploy(mode_name, root, node={"core_power": None}, environ=rapl) as nodes:
        flags = ("--node", nodes.home.state, "--name", "job", "--funds", "1kJ", "--input", "empty")
        carry = ["--carry"] * (mode_name == "cluster")
        output_of("submit", *flags, *carry, "--wait", "--", *SPIN, cwd=work)
        verify_measured(nodes.home.request("why", "job"))
    output_of("audit", nodes.worker.state)


@pytest.fixture
def faulty_rapl(rapl, machine):
    """Adds an unreadable and a frozen socket, and leaves the core power to the estimate."""
    machine.zone("intel-rapl:a", "package-10", 0)
    machine.set("intel-rapl:a", "")
    machine.zone("intel-rapl:b", "package-11", 0)
    return rapl | {"MAXWELL_CORE_POWER": ""}


def verify_faults_are_named(output):
    text = " ".join(output.split())
    assert "package-10 is unreadable" in text
    assert "package-11 is not advancing" in text
    assert "silicon" not in text


@only("command", "fleet")
def test_run_names_faulty_sockets(mode_name, faulty_rapl, tmp_path):
    process = toml_table("[[process]]", {"name": "job", "command": NAP, "funds": "1 kJ"})
    (tmp_path / "fleet.toml").write_text(process)
    target = ("--", *NAP) if mode_name == "command" else ("fleet.toml", "--cells", "1")
    done = cli("run", "--out", "out", *target, cwd=tmp_path, environ=faulty_rapl)
    verify_faults_are_named(done.out.decode() + done.err)
    verify_faults_are_named((tmp_path / "out" / "report.json").read_text())
    output_of("audit", tmp_path / "out")


def test_node_and_doctor_name_faulty_sockets(faulty_rapl, tmp_path):
    node = {"core_power": None}
    daemon = Daemon(tmp_path / "node", *AMPLE_SUPPLY, node=node, environ=faulty_rapl)
    daemon.start()
    try:
        daemon.await_ready()
        bill = cli("submit", "--node", daemon.state, "--wait", "--", *NAP).err
    finally:
        daemon.stop()
    assert "modelled, within a factor of" in bill
    verify_faults_are_named(daemon.log.read_text())
    output_of("audit", daemon.state)
    verify_faults_are_named(cli("doctor", environ=faulty_rapl).out.decode())


def test_existing_node_keeps_five_watts_until_calibrate(tmp_path):
    environ = {"MAXWELL_CORE_POWER": "", "MAXWELL_CACHE_DIR": str(tmp_path / "cache")}
    daemon = Daemon(tmp_path / "node", *AMPLE_SUPPLY, node={"core_power": None}, environ=environ)

    def bill():
        shutil.rmtree(tmp_path / "cache", ignore_errors=True)  # As if the calibration had expired.
        daemon.start()
        try:
            daemon.await_ready()
            return cli("submit", "--node", daemon.state, "--wait", "--", "true").err
        finally:
            daemon.stop()

    estimate = f"at {format_power(processor_core_power(HostPaths()).power_mw)} per core"
    first = bill()
    if "RAPL" in first:
        pytest.skip("this machine has energy counters")
    assert estimate in first
    (daemon.state / "core-power.json").unlink()  # Earlier releases did not write this file.
    assert "at 5 W per core (earlier default" in bill()
    output_of("calibrate", "--state", daemon.state, environ=environ)
    assert estimate in bill()


def test_calibrate_rejects_a_directory_without_a_node(tmp_path):
    done = cli("calibrate", "--state", tmp_path)
    assert done.code != 0
    assert "--state: no node in" in done.err
