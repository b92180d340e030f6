"""Tests the Arm64 wheel in an emulated system, with 4 KiB and 16 KiB pages: `make test-arm64`."""

import json
import re
import shutil
import subprocess
import zipfile

import pytest

from support.arm64.guest import CHECKOUT, HOME, boot, build_disk
from support.arm64.prepare import KERNELS
from support.cli.shell import README, README_SETUP, parse_steps, saved_files
from support.conformance.deployment import output_of
from support.guests import REPOSITORY, program, write

pytestmark = pytest.mark.slow

EXECUTABLES = (
    "maxwell/runtimes/vm/bin/maxwell-vm-agent",
    "maxwell/runtimes/command/bin/maxwell-supervisor",
)
RELEASED = REPOSITORY / "tests/released"
ASK = "python examples/agents/ask.py gpt-4.1 'Add 2 and 3.'"


def wheel_of(architecture):
    (wheel,) = (REPOSITORY / "dist").glob(f"*-cp314-abi3-manylinux_2_28_{architecture}.whl")
    return wheel


@pytest.fixture(scope="module")
def disk(tmp_path_factory):
    path = tmp_path_factory.mktemp("arm64") / "root.ext4"
    build_disk(path, wheel_of("aarch64"))
    yield path
    path.unlink()


@pytest.fixture(
    scope="module",
    params=[pytest.param(name, marks=pytest.mark.xdist_group(name)) for name in KERNELS],
)
def machine(request, disk):
    with boot(disk, request.param, disk.with_name(f"{request.param}.log")) as machine:
        script = "uname -m; python -c 'import mmap; print(f\"{mmap.PAGESIZE >> 10}k\")'"
        assert machine.output(script).split() == ["aarch64", request.param]
        machine.output("maxwell examples examples")
        yield machine


def test_wheels_have_the_same_files():
    x86_64, aarch64 = (zipfile.ZipFile(wheel_of(name)) for name in ("x86_64", "aarch64"))
    with x86_64, aarch64:
        assert set(aarch64.namelist()) == set(x86_64.namelist())


@pytest.mark.parametrize("name", ["maxwell/_native.abi3.so", *EXECUTABLES])
def test_binary_loads_with_64_kib_pages_and_glibc_2_28(name, tmp_path):
    with zipfile.ZipFile(wheel_of("aarch64")) as wheel:
        path = wheel.extract(name, tmp_path)
    listing = subprocess.check_output(["readelf", "-W", "-h", "-l", "--dyn-syms", path], text=True)
    assert "AArch64" in listing
    assert "INTERP" not in listing
    assert set(re.findall(r"^ +LOAD .* (\S+)$", listing, re.MULTILINE)) == {"0x10000"}
    required = re.findall(r"GLOBAL +DEFAULT +UND (?!_?Py)(\S+)", listing)
    assert [symbol for symbol in required if "@" not in symbol] == []
    assert max(map(int, re.findall(r"@GLIBC_2\.(\d+)", listing)), default=0) <= 28


def test_readme_example(machine):
    for name, text in saved_files(README).items():
        machine.output(f"cat > {name}", stdin=text.encode())
    for step in parse_steps(README):
        if step.command not in README_SETUP:
            status, output = machine.run(step.command)
            assert status == step.expected_code, (step.command, output)
            assert step._replace(output=output).missing_lines == []
    machine.output("test -s runs/sums-1/solved.svg")


def test_doctor_passes_and_does_not_advise_installing_qemu(machine):
    output = machine.output("maxwell doctor --json")
    checks = {check["name"]: check for check in json.loads(output[output.index("{") :])["checks"]}
    assert checks["--confine"]["status"] == "ok"
    assert "aarch64" in checks["--vm"]["detail"]
    assert "qemu" not in output


def test_confined_command_reaches_only_the_gateway(machine):
    keyctl = "import ctypes; c = ctypes.CDLL(None, use_errno=True); c.syscall(219, 0, -4, 0)"
    probe = f'python -c "{keyctl}; print(ctypes.get_errno())"; cat {HOME}/secret || echo hidden'
    machine.output("mkdir project; cp -r examples project; echo exposed > secret")
    machine.output("cat > project/job.sh", stdin=f"{ASK}\n{probe}".encode())
    run = "python examples/agents/scripted_provider.py maxwell run --confine --spend-max 1USD"
    output = machine.output(f"cd project; {run} -- sh job.sh 2>errors || cat errors")
    assert output.split() == ["5", "38", "hidden"]  # 38 is ENOSYS.


@pytest.mark.parametrize(
    ("command", "feature"),
    [
        ("run --vm --budget 1kJ -- true", "a VM"),
        ("image build", "a VM"),
        ("image node", "the node image"),
        ("up --e2b 7655", "--e2b"),
    ],
)
def test_feature_is_refused_by_name(machine, command, feature):
    status, output = machine.run(f"maxwell {command}")
    assert status == 125
    assert re.search(f"{feature}.* needs an x86-64 host.*MX2101", " ".join(output.split()))


def test_discarding_a_page_keeps_its_neighbours_and_costs_the_same(machine, tmp_path):
    """Without `--deterministic`, the cell reads the host's page table."""
    code = """
        (drop (memory.grow (i32.const 3)))
        (memory.fill (i32.const 65536) (i32.const 7) (i32.const 131072))
        (drop (call $discard (i32.const 65536) (i32.const 4096)))
        (drop (call $discard (i32.const 77824) (i32.const 102400)))
        (if (i32.load8_u (i32.const 65536)) (then unreachable))
        (if (i32.load8_u (i32.const 131072)) (then unreachable))
        (call $exit (i32.add (i32.load8_u (i32.const 69632)) (i32.load8_u (i32.const 180224))))
    """
    (tmp_path / "pages").mkdir()
    write(tmp_path / "pages", "discard", program(code))
    machine.upload(tmp_path / "pages")
    assert machine.run("maxwell run --out pages/run pages/discard.wasm").status == 14
    (record,) = json.loads(machine.output("cat pages/run/report.json"))["processes"]
    pages = [int(record[name]) // 8 // 4_096 for name in ("discarded_bits", "erased_bits")]
    assert pages == [26, 32]


def test_deterministic_runs_and_released_proofs_are_the_same(machine):
    tests = "tests/engine/test_golden.py tests/released/test_22a1712c.py"
    tests += " tests/released/test_aac8372.py::test_checkpoint_keeps_its_digest"
    output = machine.output(f"cd {CHECKOUT}; python -m pytest -q -m '' --timeout 0 {tests}")
    assert "skipped" not in output


def test_receipts_verify_on_the_other_architecture(machine, tmp_path):
    output_of("run", "--out", tmp_path / "from-x86-64", "samples:hello.wasm")
    machine.upload(tmp_path / "from-x86-64")
    machine.output(f"maxwell audit from-x86-64 --key {output_of('key')}")

    machine.output("maxwell run --out from-arm64 samples:hello.wasm")
    key = machine.output("maxwell key").strip()
    output_of("audit", machine.download("from-arm64", tmp_path), "--key", key)


@pytest.mark.parametrize("options", ["", "--zk"])
@pytest.mark.parametrize("family", ["onnx", "llama"])
def test_proofs_verify_on_the_other_architecture(machine, family, options, tmp_path, monkeypatch):
    directory = tmp_path / f"{family}{options}"
    shutil.copytree(RELEASED / "aac8372/checkpoints/llama", directory / "llama")
    for name in ("tiny.onnx", "input.npy"):
        shutil.copy(RELEASED / "22a1712c" / name, directory)
    model, question, claim = "llama", "--prompt Hi --max-tokens 3", "--prompt Hi --max-tokens 3"
    if family == "onnx":
        model, question, claim = "tiny.onnx --calibration input.npy", "input.npy", ""
    monkeypatch.setenv("MAXWELL_DATA_DIR", str(tmp_path / "data"))

    def on_host(words):
        return output_of(*words.split(), cwd=directory)

    def on_guest(words):
        return machine.output(f"cd {directory.name}; maxwell {words} 2>errors || ! cat errors")

    digest = on_host(f"model register {model} {options}").strip()
    on_host(f"prove {digest} {question} {options} -o x86-64.proof")
    machine.upload(directory)
    on_guest(f"verify x86-64.proof --model {digest} {claim}")

    other_digest = on_guest(f"model register {model} {options}").strip()
    assert (other_digest == digest) == (not options)  # Hidden weights have a random commitment.
    on_guest(f"prove {other_digest} {question} {options} -o arm64.proof")
    machine.download(directory.name, tmp_path)
    on_host(f"verify arm64.proof --model {other_digest} {claim}")


CLUSTER = f"""
    exec </dev/null
    trap 'kill $(jobs -p); wait' EXIT
    mkdir cluster; cp -r examples cluster; cd cluster
    nats-server --jetstream --addr 127.0.0.1 --store_dir ../nats &>../nats.log &
    for name in a b; do
        maxwell up --join nats://127.0.0.1:4222 --name $name --state ../$name --cells 1 \\
            --port 0 --budget 1MJ &>../$name.log &
    done
    export MAXWELL_NODE=$HOME/a
    until [ "$(maxwell node ls 2>/dev/null | grep -c ' up ')" = 2 ]; do
        ! grep error ../[ab].log || exit
    done
    maxwell submit --name local --confine -- sleep 1000
    while maxwell ps | grep -Eq '^local +(pending|starting)'; do :; done
    maxwell exec local -- uname -m
    maxwell kill local
    maxwell submit --vm -- true || true
    maxwell node drain a
    maxwell submit --name module --restart lost samples:hello.wasm -- Ada
    maxwell wait module
    maxwell logs module
    maxwell submit --name agent --carry --spend-max 1USD --wait -- sh -c "{ASK} > answer"
    echo "answer: $(cat answer)"
    maxwell ps --all
"""


def test_cluster_runs_modules_and_agents_and_refuses_vms(machine):
    machine.output("cat > cluster.sh", stdin=CLUSTER.encode())
    server = "maxwell.cluster.transport.local_nats_server"
    machine.output(f"python -c 'import {server} as s; s.find_server()'")  # Checks its digest.
    output = machine.output("python examples/agents/scripted_provider.py bash -e cluster.sh")
    assert re.search(r"^aarch64$", output, re.MULTILINE)
    assert "x86-64" in output
    assert "Ada" in output
    assert "answer: 5" in output
    for name in ("module", "agent"):
        assert re.search(rf"^{name} .* b ", output, re.MULTILINE)
