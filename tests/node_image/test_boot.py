"""A machine that boots the image is a node: it runs jobs from outside and joins a cluster."""

import json
import re
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

import maxwell
from maxwell.cluster.transport.local_nats_server import LocalServer
from maxwell.node_image.build.partitions import STATE_LABEL
from support.conformance.deployment import AMPLE_SUPPLY, Daemon, output_of
from support.guests import SAMPLES
from support.node_image.machine import STATE_DIR, WORK_DIR, node_config
from support.runtimes.vm.nested import interrupt_workaround
from support.runtimes.vm.nested.root_disk import find_program

pytestmark = [pytest.mark.slow, pytest.mark.timeout(3_600)]

MIB = 1 << 20
NATS_IN_GUEST = "10.0.2.100:4222"


def read_keys(machine):
    return {
        "TLS certificate": machine.fingerprint,
        "signing key": machine.shell("maxwell key"),
    }


@pytest.fixture(scope="module")
def keys_by_machine():
    """The keys of the machines that this module has booted, so that comparing them is free."""
    return {}


class TestClusterMember:
    @pytest.fixture(scope="class")
    @staticmethod
    def nats(tmp_path_factory):
        with LocalServer(tmp_path_factory.mktemp("nats")) as server:
            yield server

    @pytest.fixture(scope="class")
    @staticmethod
    def machine(new_class_machine, nats, keys_by_machine):
        """A machine whose disk is larger than the image."""
        cluster = f'[cluster]\njoin = "nats://{NATS_IN_GUEST}"\n'
        config = node_config(node='name = "image"', tables=cluster)
        machine = new_class_machine(config, extra_disk_bytes=4_096 * MIB)
        # Unlike `tcp:`, `cmd:` opens a new connection for each one that the guest makes.
        relay = f"{find_program('busybox')} nc 127.0.0.1 {nats.url.rpartition(':')[2]}"
        machine.start(
            root_access=True, netdev_options=[f"guestfwd=tcp:{NATS_IN_GUEST}-cmd:{relay}"]
        )
        machine.await_node()
        machine.await_console("^Cluster: +joined")
        keys_by_machine[machine] = read_keys(machine)
        return machine

    def test_runs_a_command(self, machine):
        options = ("--wait", "--funds", "100J", "--workdir", WORK_DIR)
        done = machine.maxwell("submit", *options, "--", "sh", "-c", "uname -n; id -un; exit 7")
        assert (done.code, done.out) == (7, b"image\nmaxwell\n"), done.err
        assert "conservation ok" in done.err

    def test_runs_an_uploaded_module(self, machine):
        done = machine.maxwell("submit", "--wait", str(SAMPLES / "hello.wasm"))
        assert (done.code, done.out) == (0, b"hello, world\n"), done.err

    def test_jobs_get_the_builders_python_and_debians_programs(self, machine):
        version = f"{sys.version_info.major}.{sys.version_info.minor}"
        assert machine.shell("python3 -V").startswith(f"Python {version}.")
        assert machine.shell("pip -V").endswith(f"(python {version})\n")
        assert machine.shell("command -v openssl") == "/usr/bin/openssl\n"
        assert machine.shell("find /opt ! -readable") == ""

    @pytest.mark.parametrize("confine", [(), ("--confine",)], ids=["plain", "confined"])
    def test_python_trusts_debians_authorities_and_jobs_have_the_guest_api(self, machine, confine):
        code = "import ssl; print(len(ssl.create_default_context().get_ca_certs()))"
        script = f"python3 -c '{code}'; maxwell guest status --json"
        options = (*confine, "--wait", "--funds", "2kJ", "--workdir", WORK_DIR)
        done = machine.maxwell("submit", *options, "--", "sh", "-ec", script)
        assert done.code == 0, done.err
        authorities, status = done.out.decode().split("\n", 1)
        expected = machine.shell("grep -c BEGIN /etc/ssl/certs/ca-certificates.crt")
        assert int(authorities) == int(expected)
        assert json.loads(status)

    def test_kernel_scheduler_prices_competing_commands(self, machine):
        spin = ["sh", "-c", "while :; do :; done & while :; do :; done"]
        with machine.connect() as node:
            low, high = (
                node.submit(spin, cwd=WORK_DIR, cores="all", funds="5kJ", bid=bid) for bid in (2, 3)
            )

            def both_pay_a_premium():
                return all(
                    job.paid_credits > 1.2 * job.energy_uj > 1_000_000
                    for job in (low.info(), high.info())
                )

            machine.await_true("both jobs have won contested time", both_pay_a_premium)
            for job in (low, high):
                job.kill()
                assert job.wait().outcome == "killed"
            assert (node.info().scheduler, node.info().scheduler_ejection) == ("kernel", None)
        state = machine.shell("cd /sys/kernel/sched_ext; cat state enable_seq root/ops").split()
        assert state[:2] == ["enabled", "1"]
        assert state[2].startswith("maxwell")

    def test_root_is_read_only(self, machine):
        for directory in ("/", "/etc", "/usr", "/opt/maxwell", "/boot"):
            done = machine.run_as_root("touch", f"{directory}/file")
            assert "Read-only file system" in done.output

    def test_state_fills_the_disk(self, machine):
        state = machine.partitions()[STATE_LABEL]
        assert machine.disk.stat().st_size - (state.offset_bytes + state.size_bytes) <= MIB
        blocks, block_bytes = map(int, machine.shell(f"stat -fc '%b %S' {STATE_DIR}").split())
        assert blocks * block_bytes >= 0.95 * state.size_bytes

    def test_nobody_can_log_in(self, machine):
        shadow = machine.run_as_root("cut", "-d:", "-f2", "/etc/shadow").output.splitlines()
        assert shadow
        assert [password for password in shadow if not re.fullmatch(r"[!*]+", password)] == []
        programs = machine.run_as_root("sh", "-c", "cat /proc/[0-9]*/comm").output.split()
        assert "systemd" in programs
        assert not {"agetty", "login", "sulogin", "sshd"} & set(programs)
        listeners = machine.run_as_root("ss", "--no-header", "-ltn").output.splitlines()
        addresses = {line.split()[3] for line in listeners}
        ports = {one.rpartition(":")[2] for one in addresses if not one.startswith("127.")}
        assert ports == {"7654"}

    def test_runs_a_job_of_another_member(self, machine, nats, tmp_path):
        (work := tmp_path / "work").mkdir()
        (work / "input").write_text("carried by ")
        peer = Daemon(tmp_path / "peer", *AMPLE_SUPPLY, "--join", nats.url, "--name", "peer")
        with ExitStack() as stack:
            peer.start()
            stack.callback(peer.stop)
            peer.await_ready()
            peer.await_members("image", "peer")
            peer.request("node", "drain", "peer")
            with maxwell.connect_sync(peer.state) as node:
                command = ["sh", "-c", "{ cat input; uname -n; } >output"]
                record = node.submit(command, cwd=work, carry=True, funds="100J").wait()
            assert (record.outcome, record.exit_code) == ("finished", 0)
            assert (work / "output").read_text() == "carried by image\n"
            members = json.loads(machine.maxwell("node", "ls", "--json").out)
            assert {member["name"] for member in members} == {"image", "peer"}
        output_of("audit", peer.state)
        machine.shell(f"maxwell audit {STATE_DIR}")


class TestMachineWithKvm:
    @pytest.fixture(scope="class")
    @staticmethod
    def machine(new_class_machine, keys_by_machine):
        """QEMU emulates AMD's virtualization extensions, as in tests/runtimes/vm/nested."""
        machine = new_class_machine()
        machine.start(icount=True, cpu="EPYC,+svm,+npt", root_access=True)
        machine.await_node()
        keys_by_machine[machine] = read_keys(machine)
        return machine

    def test_runs_a_microvm(self, machine, tmp_path):
        workaround = Path(interrupt_workaround.__file__).read_bytes()
        script = "umount /sys/kernel/tracing; exec python3 -IS -"  # It mounts tracefs itself.
        assert machine.run_as_root("sh", "-c", script, stdin=workaround).status == 0
        (tmp_path / "input").write_text("text\n")
        options = ("--vm", "--wait", "--name", "vm", "--funds", "2kJ", "--memory-max", "64MiB")
        script = "tr a-z A-Z <input >output; uname -r; exit 7"
        done = machine.maxwell("submit", *options, "--", "sh", "-c", script, cwd=tmp_path)
        assert done.code == 7, done.err
        assert (tmp_path / "output").read_text() == "TEXT\n"
        assert done.out.decode() != machine.shell("uname -r")
        with machine.connect() as node:
            assert "kvm" in node.process("vm").info().vm_backend.lower()
            assert node.info().scheduler == "kernel"

    def test_machines_from_one_image_have_different_keys(
        self, machine, keys_by_machine, new_machine
    ):
        if len(keys_by_machine) < 2:
            other = new_machine()
            other.start()
            other.await_node()
            keys_by_machine[other] = read_keys(other)
        first, second = keys_by_machine.values()
        assert [name for name in first if first[name] == second[name]] == []
