"""Tests `maxwell doctor --hardware`. Every directory in `hardware_traces` is replayed."""

from __future__ import annotations

import json
import os
import random
import signal
import subprocess
import sys
import uuid
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace

import pytest

from maxwell.cli.doctor_checks import check_gpu, check_rapl
from maxwell.cli.doctor_hardware import record_cpu, record_gpu, report
from maxwell.cli.doctor_hardware.record_vm import record_vm
from maxwell.cli.doctor_hardware.redaction import redact
from maxwell.cli.doctor_hardware.trace import End, Gpu, GpuJob, GpuSample, GpuUnpolled, TraceWriter
from maxwell.energy import HostPaths
from maxwell.engine.core.gpu_locks import is_locked
from maxwell.errors import ConfigError
from maxwell.runtimes.vm.monitors import selection
from support.nvml import SOURCE, nvml
from support.program import HANG_S, await_true, children_of, environment, is_running

__all__ = ["nvml"]

TRACES = Path(__file__).with_name("hardware_traces")


def verdicts(directory):
    return {check.name: check.status for check in report.replay(directory)}


def recorded(path, recorder):
    with path.open("wb") as file:
        trace = TraceWriter(file, lambda text: None)
        recorder(trace)
        trace.write(End())
    return {c.name: c for c in report.replay(path.parent) if c.status != "incomplete"}


def write_files(directory, **values):
    directory.mkdir(parents=True, exist_ok=True)
    for name, value in values.items():
        (directory / name).write_text(f"{value}\n")


def set_temperature(sysfs, t_mc):
    write_files(
        sysfs / "class/hwmon/hwmon0",
        name="coretemp",
        temp1_label="Package id 0",
        temp1_input=t_mc,
        temp1_crit=100_000,
    )


def install_cuda(nvml):
    card = nvml.cards[0]
    identifier = ",".join(map(str, uuid.UUID(card.uuid[4:]).bytes))
    flags = ["-shared", "-fPIC", f'-DCARD="{card.directory}"', f"-DUUID={identifier}"]
    source = SOURCE.with_name("cuda_library.c")
    subprocess.run(["cc", *flags, source, "-o", nvml.directory / "libcuda.so.1"], check=True)
    card.draw(milliwatts=20_000)


@pytest.mark.parametrize("directory", sorted(TRACES.glob("*/")), ids=lambda path: path.name)
def test_traces_replay_to_their_report(directory):
    checks = json.loads((directory / "report.json").read_bytes())["checks"]
    assert verdicts(directory) == {check["name"]: check["status"] for check in checks}


@pytest.mark.parametrize(
    ("kind", "change", "name", "status"),
    [
        ("cpu", {"temperature_mc": 40_000}, "sensor response", "failed"),
        ("cpu", {"limit_mc": 58_000}, "heat control", "warning"),
        ("cpu", {"energy_uj": None}, "RAPL", "failed"),
        ("cpu", {"busy_us": 10**8}, "RAPL all threads", "skipped"),
        ("cpu_model", {"thread_max_mw": 5_000}, "RAPL all threads", "failed"),
        ("cpu_model", {"thread_max_mw": 7_000}, "RAPL one thread", "warning"),
        ("cpu", {"energy_uj": None, "gaps": ["package-0: still"]}, "RAPL", "warning"),
        ("cpu", {"temperature_mc": None}, "sensor", "failed"),
        ("gpu_card", {"limit_mw": 0}, "GPU 0 power", "ok"),
        ("gpu_job", {"budget_uj": 10**10}, "GPU 0 budget", "failed"),
        ("gpu", {"counter_frozen": True}, "GPU 0 counter", "failed"),
        ("gpu", {"total_uj": 5}, "GPU 0 counter", "failed"),
        ("gpu_card", {"limit_mw": 60_000}, "GPU 0 power", "failed"),
        ("gpu_job", {"billed_uj": 1}, "GPU 0 bill at 75 %", "failed"),
        ("gpu_job", {"budget_uj": 1}, "GPU 0 budget", "failed"),
        ("gpu_job", {"visible_cards": 2}, "GPU 0 --confine", "failed"),
        ("vm_boot", {"is_emulated": False, "failure": "hung"}, "KVM boot (qemu)", "failed"),
    ],
)
def test_faults_change_the_verdict(tmp_path, kind, change, name, status):
    file = f"{kind.partition('_')[0]}.jsonl"
    rows = map(json.loads, (TRACES / "synthetic" / file).read_text().splitlines())
    changed = (row | change if row.get("type") == kind else row for row in rows)
    (tmp_path / file).write_text("\r\n".join(map(json.dumps, changed)), "utf-16")
    assert verdicts(tmp_path)[name] == status


def test_one_missed_temperature_is_a_warning(tmp_path):
    text = (TRACES / "synthetic/cpu.jsonl").read_text()
    (tmp_path / "cpu.jsonl").write_text(text.replace(":41000,", ":null,"))
    assert verdicts(tmp_path)["sensor"] == "warning"


@pytest.mark.parametrize(("first_w", "tail_s"), [(20, 4), (100, 0)])
@pytest.mark.parametrize(
    ("billed_j", "status"), [(1_300, "ok"), (1_600, "failed"), (500, "failed")]
)
def test_a_card_that_is_slow_to_power_down(tmp_path, first_w, tail_s, billed_j, status):
    def recorder(trace):
        trace.write(Gpu(card=0, name="", driver_version="", limit_mw=350_000))
        trace.write(
            GpuJob(card=0, phase="light", visible_cards=1, is_assigned_card=True,
                   billed_uj=billed_j * 10**6)
        )  # fmt: skip
        at_ms = total_uj = 0
        for phase, seconds, watts, processes in (
            ("idle", 2, first_w, 0), ("context", 2, 100, 1), ("load", 2, 300, 1),
            ("frozen", 2, 100, 1), ("light", 3, 20, 0), ("light", 10, 150, 1),
            ("light", tail_s, 100, 0),
        ):  # fmt: skip
            for _ in range(10 * seconds):
                at_ms, total_uj = at_ms + 100, total_uj + watts * 100_000
                trace.write(
                    GpuSample(card=0, phase=phase, at_ms=at_ms, total_uj=total_uj,
                              integrated_uj=total_uj, power_mw=watts * 1_000, processes=processes)
                )  # fmt: skip

    assert recorded(tmp_path / "gpu.jsonl", recorder)["GPU 0 bill at 25 %"].status == status


@pytest.mark.parametrize(
    ("unpolled_w", "source", "status"),
    [
        (190, "counter", "ok"),
        (327, "counter", "failed"),
        (100, "counter", "warning"),
        (0, "counter", "warning"),
        (327, "instant_power", "skipped"),
    ],
)
def test_the_counter_is_compared_with_and_without_polling(tmp_path, unpolled_w, source, status):
    def recorder(trace):
        trace.write(Gpu(card=0, name="", driver_version="", limit_mw=350_000))
        trace.write(GpuUnpolled(card=1, elapsed_ms=1, counted_uj=1))
        trace.write(GpuUnpolled(card=0, elapsed_ms=10_000, counted_uj=unpolled_w * 10**7))
        for second, phase in enumerate(["idle", "context", "load", "frozen"] * 2):
            total_uj = 187 * 10**6 * second
            trace.write(
                GpuSample(card=0, phase=phase, at_ms=1_000 * second, total_uj=total_uj,
                          integrated_uj=total_uj, power_mw=187_000, processes=0, source=source)
            )  # fmt: skip

    assert recorded(tmp_path / "gpu.jsonl", recorder)["GPU 0 polling"].status == status


def test_advancing_counters_are_recorded_across_a_wrap(tmp_path, monkeypatch):
    now_s = busy_s = used_j = threads = 0

    def sleep(_):
        nonlocal now_s, busy_s, used_j
        now_s, busy_s, used_j = now_s + 1, busy_s + threads, used_j + 10 + 3 * threads
        write_files(tmp_path, stat=f"cpu {busy_s * os.sysconf('SC_CLK_TCK')} 0 0 0 0 0 0 0")
        for index, start_j in enumerate((5_000, 99_970)):
            write_files(
                tmp_path / f"class/powercap/intel-rapl:{index}",
                name=f"package-{index}",
                energy_uj=(start_j + used_j) * 10**6 % 10**11,
                max_energy_range_uj=10**11,
            )

    def start_phase(text):
        nonlocal threads
        threads = {"idle": 0, "one thread": 1, "all threads": 4}[text.partition(": ")[2]]

    def recorder(trace):
        trace.progress = start_phase
        record_cpu.record_cpu(trace, HostPaths(sysfs=tmp_path, procfs=tmp_path))

    clock = SimpleNamespace(
        sleep=sleep, monotonic=lambda: now_s, monotonic_ns=lambda: now_s * 10**9
    )
    monkeypatch.setattr(record_cpu, "time", clock)
    monkeypatch.setattr(record_cpu, "PHASE_S", 4)
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: {0, 1, 2, 3})
    sleep(0)
    checks = recorded(tmp_path / "cpu.jsonl", recorder)
    assert checks["RAPL"].detail == "package-0, package-1: 12 of 12 readings valid"
    for check in (checks["RAPL one thread"], checks["RAPL all threads"]):
        assert (check.status, float(check.detail.split()[0])) == ("ok", 6)


@pytest.mark.parametrize("name", [".", "report.json", "report.json/new"])
def test_an_earlier_report_is_not_overwritten(tmp_path, name):
    (tmp_path / "report.json").write_text("earlier")
    with pytest.raises(ConfigError):
        report.create_directory(tmp_path / name)
    assert (tmp_path / "report.json").read_text() == "earlier"


@pytest.mark.parametrize("name", ["cpu.jsonl", "gpu.jsonl"])
def test_damaged_traces(tmp_path, name):
    rng, data = random.Random(1), (TRACES / "synthetic" / name).read_bytes()
    for _ in range(30):
        at, share = rng.randrange(len(data) - 2), rng.random()
        (tmp_path / name).write_bytes(data[:at])
        assert verdicts(tmp_path)[name] == "incomplete"
        thinned = b"".join(
            x for x in data.splitlines(True) if b"phase" not in x or rng.random() < share**4
        )
        for damaged in (thinned, data[:at] + rng.randbytes(1) + data[at + 1 :]):
            (tmp_path / name).write_bytes(damaged)
            with suppress(ConfigError):
                verdicts(tmp_path)
    (tmp_path / name).write_bytes(data.replace(b"trace/1", b"trace/2"))
    with pytest.raises(ConfigError, match="trace/2"):
        verdicts(tmp_path)


def test_absent_hardware_is_skipped(tmp_path, monkeypatch):
    monkeypatch.delenv("MAXWELL_VM_MONITOR")
    monkeypatch.setattr(selection, "_KVM", str(tmp_path / "kvm"))
    recorded(tmp_path / "cpu.jsonl", lambda t: record_cpu.record_cpu(t, HostPaths(sysfs=tmp_path)))
    checks = recorded(tmp_path / "vm.jsonl", record_vm)
    assert [check.status for check in checks.values()] == ["skipped"] * 3


def test_load_stops_near_the_limit_and_a_bad_socket_is_named(tmp_path, monkeypatch):
    set_temperature(tmp_path, 40_000)
    for index, value in enumerate((5, "")):
        zone = tmp_path / f"class/powercap/intel-rapl:{index}"
        write_files(zone, name=f"package-{index}", energy_uj=value, max_energy_range_uj=10**11)
    monkeypatch.setattr(record_cpu, "PHASE_S", 0)
    host = HostPaths(sysfs=tmp_path)

    def recorder(trace):
        trace.progress = lambda text: "all threads" in text and set_temperature(tmp_path, 96_000)
        record_cpu.record_cpu(trace, host)

    checks = recorded(tmp_path / "cpu.jsonl", recorder)
    assert "96 °C is near the limit of 100 °C" in checks["CPU load"].detail
    assert (tmp_path / "cpu.jsonl").read_text().count("all threads") == 1
    for check, status in ((checks["RAPL"], "failed"), (check_rapl(host), "warning")):
        assert (check.status, "package-1 is unreadable" in check.detail) == (status, True)


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
def test_an_interrupted_run_leaves_no_load(tmp_path, number):
    set_temperature(tmp_path, 40_000)
    code = (
        "import os, pathlib, signal, sys; from maxwell.cli import main; "
        "signal.signal(signal.SIGINT, signal.default_int_handler); "
        "os.sched_setaffinity(0, sorted(os.sched_getaffinity(0))[:2]); "
        "from maxwell.cli.doctor_hardware import record_cpu as r; "
        "host = r.HostPaths(sysfs=pathlib.Path.cwd()); r.HostPaths = lambda: host; "
        "r.PHASE_S = 0; sys.exit(main(['doctor', '--hardware', '--json']))"
    )
    with subprocess.Popen([sys.executable, "-c", code], cwd=tmp_path, env=environment()) as child:
        try:
            await_true("loaded", lambda: children_of(child.pid, b"cpu_load"), while_runs=child)
            (load,) = children_of(child.pid, b"cpu_load")
            await_true("busy", lambda: len(os.listdir(f"/proc/{load}/task")) > 1)
        finally:
            child.send_signal(number)
        assert child.wait(HANG_S) == (130 if number == signal.SIGINT else -number)
    await_true("stopped", lambda: not is_running(load))
    directory = tmp_path / "maxwell-hardware-1"
    assert verdicts(directory)["cpu.jsonl"] == "incomplete"
    assert "incomplete" in (directory / "report.json").read_text()
    assert '"idle"' in (directory / "cpu.jsonl").read_text()


def test_broken_cuda_fails_and_a_busy_card_is_skipped(tmp_path, nvml, monkeypatch):
    install_cuda(nvml)
    nvml.cards[0].set(no_cuda=True)
    nvml.cards[1].set(pids=[os.getpid()])
    monkeypatch.setattr(record_gpu, "PHASE_S", 0)
    checks = recorded(tmp_path / "gpu.jsonl", record_gpu.record_gpu)
    assert [check.status for check in checks.values()] == ["failed", "skipped"]
    assert "cuInit failed: CUDA_ERROR_OPERATING_SYSTEM (304)" in checks["GPU 0"].detail
    assert check_gpu().detail.startswith("2 × Test GPU; driver 570.00")


@pytest.mark.slow
def test_a_counter_that_reads_low_while_polled_fails(tmp_path, nvml, monkeypatch):
    install_cuda(nvml)
    nvml.set(count=1)
    nvml.cards[0].draw(milliwatts=20_000_000)  # Hides the stand-in kernel's unsteady power.
    nvml.cards[0].set(poll_loss_ms=200)
    monkeypatch.setattr(record_gpu, "PHASE_S", 1.5)
    monkeypatch.setattr(record_gpu._CardTest, "run_job", lambda *_: None)
    check = recorded(tmp_path / "gpu.jsonl", record_gpu.record_gpu)["GPU 0 polling"]
    assert (check.status, check.detail.endswith("bills are too low")) == ("failed", True)


@pytest.mark.slow
def test_gpu_jobs_are_billed(tmp_path, nvml):
    install_cuda(nvml)
    nvml.set(count=1)
    checks = recorded(tmp_path / "gpu.jsonl", record_gpu.record_gpu)
    for name in ("power", "bill at 75 %", "bill at 25 %", "budget", "--confine"):
        assert checks[f"GPU 0 {name}"].status in {"ok", "warning"}, checks
    assert checks["GPU 0 counter"].status == "failed"  # The stand-in's power ignores the load.
    assert nvml.cards[0].uuid[4:] not in (tmp_path / "gpu.jsonl").read_text()


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
@pytest.mark.parametrize("phase", ["frozen", "heavy"])
def test_an_interrupted_run_frees_the_card(tmp_path, nvml, phase, number):
    def descendants(pid):
        return [each for child in children_of(pid) for each in (child, *descendants(child))]

    install_cuda(nvml)
    code = f"""
import pathlib, signal, sys
from maxwell.cli import main
from maxwell.cli.doctor_hardware import record_gpu, report
signal.signal(signal.SIGINT, signal.default_int_handler)
report._PARTS, record_gpu.PHASE_S, sample = report._PARTS[1:2], 0, record_gpu._CardTest._sample
def hold(self, phase, duration_s, *rest, **options):
    sample(self, phase, duration_s, *rest, **options)
    if (phase, duration_s) == ({phase!r}, 0):
        pathlib.Path("reached").touch()
        sample(self, phase, 3_600, *rest)
record_gpu._CardTest._sample = hold
sys.exit(main(["doctor", "--hardware"]))
"""
    variables = environment() | nvml.environment
    with subprocess.Popen([sys.executable, "-c", code], cwd=tmp_path, env=variables) as child:
        try:
            await_true("loaded", (tmp_path / "reached").exists, while_runs=child)
            started = descendants(child.pid)
            assert is_locked(nvml.cards[0].uuid)
        finally:
            child.send_signal(number)
        assert child.wait(HANG_S) == (130 if number == signal.SIGINT else -number)
    await_true("stopped", lambda: not any(map(is_running, started)))
    await_true("free", lambda: not is_locked(nvml.cards[0].uuid))
    assert verdicts(tmp_path / "maxwell-hardware-1")["gpu.jsonl"] == "incomplete"


@pytest.mark.parametrize(
    ("message", "expected"),
    [
        ("https://mirror.example?key=abc", "<url>"),
        ("connect to apt.corp.example:80 (2001:db8::17)", "connect to <address>:80 (<address>)"),
        ("Could not resolve 'proxy'", "Could not resolve '<address>'"),
        ("rejected hunter22", "rejected <value>"),
        ("libnvidia-ml.so.1 570.86.15 at 10:11:12 in maxwell.energy.gpu, intel-rapl:0:1", None),
    ],
)
def test_download_errors_are_redacted(monkeypatch, message, expected):
    monkeypatch.setenv("MIRROR", "https://mirror.example")
    monkeypatch.setenv("MIRROR_PASSWORD", "hunter22")
    monkeypatch.setattr(os, "uname", lambda: SimpleNamespace(nodename="box"))
    assert redact(message) == (expected or message)


def test_messages_are_redacted(monkeypatch):
    monkeypatch.setenv("SUDO_USER", "alice")
    monkeypatch.setenv("API_KEY", "sk-0123456789abc")
    message = f"alice /home/bob/x GPU-{uuid.uuid4()} http://u:p@proxy sk-0123456789abc /dev/kvm"
    assert redact(message) == "<name> <path> <uuid> <url> <value> /dev/kvm"


def test_a_kvm_failure_does_not_fall_back_to_emulation(tmp_path, monkeypatch):
    qemu = tmp_path / "qemu-system-x86_64"
    qemu.write_text("#!/bin/sh\necho QEMU emulator version 7.2.22\n")
    qemu.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("MAXWELL_VM_MONITOR", "qemu")
    monkeypatch.setattr(selection, "_KVM", str(qemu))
    monkeypatch.setattr(selection, "_probe", lambda each, _: "" if each.is_emulated else "hung")
    for name in ("boot_files", "checked_bubblewrap"):
        monkeypatch.setattr(f"{record_vm.__module__}.{name}", lambda *_: None)
    (check,) = recorded(tmp_path / "vm.jsonl", record_vm).values()
    assert (check.status, check.detail) == ("failed", "qemu 7.2.22: hung")
