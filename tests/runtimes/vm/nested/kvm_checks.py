"""Runs inside the outer guest, and tests `maxwell run --vm` with the monitor that uses KVM."""

import os
import random
import subprocess
import sys
import urllib.request

from maxwell import local_node
from support.program import CODE, HANG_S, await_true, environment, maxwell
from support.runtimes.vm.nested.monitor_plugin import MEMORY_MAX_BYTES

MEMORY_MAX = f"{MEMORY_MAX_BYTES >> 20}MiB"
RUN = ("run", "--vm", "--memory-max", MEMORY_MAX)


def test_probe_selects_kvm_and_streams_and_files_make_a_round_trip(tmp_path):
    name = "Firecracker" if os.environ["MAXWELL_VM_MONITOR"] == "firecracker" else "QEMU"
    data = random.Random(31).randbytes(1 << 20)
    (tmp_path / "input").write_text("from the host\n")
    script = "tee output; cat input >&2; grep -m1 ^flags /proc/cpuinfo >flags; exit 7"
    result = subprocess.run(
        [sys.executable, "-c", CODE, *RUN, "--budget", "1kJ", "--", "sh", "-c", script],
        cwd=tmp_path,
        env=environment({"MAXWELL_VM_MONITOR": "auto"}),
        input=data,
        capture_output=True,
        timeout=HANG_S,
        check=False,
    )
    messages = result.stderr.decode()
    assert result.returncode == 7, messages
    assert f"on {name}" in messages
    assert "not using" not in messages
    assert "with emulation" not in messages
    assert "from the host\n" in messages
    assert result.stdout == (tmp_path / "output").read_bytes() == data
    assert {"sse2", "svm", "vmx"} & set((tmp_path / "flags").read_text().split()) == {"sse2"}


def test_each_start_from_the_template_has_fresh_randomness_and_the_current_time(tmp_path):
    script = "date +%s; od -An -N16 -tx8 /dev/urandom"
    outputs = []
    for _ in range(2):
        before_s = int(subprocess.check_output(["date", "+%s"]))
        result = maxwell(*RUN, "--budget", "1kJ", "--", "sh", "-c", script, cwd=tmp_path)
        assert result.code == 0, result.err
        now_s, *words = result.out.split()
        assert int(now_s) >= before_s - 1
        outputs.append(words)
    assert outputs[0] != outputs[1]


def test_bankrupt_command_is_warned_and_its_files_are_saved(tmp_path):
    script = "trap 'echo warned >note; exit' TERM; while :; do :; done"
    result = maxwell(*RUN, "--budget", "30J", "--", "sh", "-c", script, cwd=tmp_path)
    assert result.code == 120, result.err
    assert (tmp_path / "note").read_text() == "warned\n"


def test_kernel_panic_is_reported(tmp_path):
    script = "echo c >/proc/sysrq-trigger"
    result = maxwell(*RUN, "--budget", "1kJ", "--", "sh", "-c", script, cwd=tmp_path)
    assert result.code == 125, result.err
    assert "Kernel panic" in result.err


def test_exec_files_and_published_port_work_across_a_pause(tmp_path):
    server = ["python", "-u", "-m", "http.server", "8000", "--bind", "127.0.0.1"]
    data = random.Random(45).randbytes(1 << 20)
    with local_node(budget="10 kJ") as node:
        job = node.submit(
            server, vm=True, cwd=tmp_path, funds="5 kJ", memory_max=MEMORY_MAX, publish=[8000]
        )
        next(job.logs())
        job.write_file("/tmp/input", data)
        job.pause()
        await_true("the VM is on disk", lambda: job.info().vm_state == "suspended")
        job.resume()
        job.exec(["cp", "/tmp/input", "output"], check=True)
        url = f"http://127.0.0.1:{job.ports()[8000]}/output"
        with urllib.request.urlopen(url, timeout=HANG_S) as response:
            assert response.read() == job.read_file("output") == data
        job.kill()
        assert job.wait().cause == "kill_requested"
    assert (tmp_path / "output").read_bytes() == data
