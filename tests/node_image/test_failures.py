"""A node image reports a full disk or a broken configuration on its console, and loses nothing.

The tests share one machine and run in order, because each boot is expensive.
"""

from __future__ import annotations

import os
import shlex
from typing import NamedTuple

import pytest

from maxwell.client.sync import connect_sync
from maxwell.errors import NodeError
from support.node_image.machine import STATE_DIR, TOKEN, WORK_DIR, Machine, node_config

pytestmark = [pytest.mark.slow, pytest.mark.timeout(3_600), pytest.mark.tier("27")]

CONFIG = node_config(node='name = "box-1"')
FILL = """
import os
file, size, step = os.open("filler", os.O_WRONLY | os.O_CREAT), 0, 1 << 28
while step >= 4096:
    try:
        os.posix_fallocate(file, size, step)
        size += step
    except OSError:
        step //= 2
"""
"""Allocates every block that a job can use, without writing data to the host's disk."""


class Node(NamedTuple):
    machine: Machine
    fingerprint: str


def await_new_output(machine: Machine, text: str, since: int) -> None:
    machine.await_true(f"the console shows {text!r}", lambda: text in machine.console()[since:])


def fill_state_partition(machine: Machine) -> None:
    since = len(machine.console())
    machine.shell(f"python3 -IS -c {shlex.quote(FILL)}")
    await_new_output(machine, "MX2222: the state partition is full", since)


def assert_nothing_lost(node: Node) -> None:
    assert node.machine.fingerprint == node.fingerprint
    with node.machine.connect() as client:
        assert client.info().power_cap_mw == 1_000_000
        balances = {account.name: account.balance_credits for account in client.accounts()}
    assert (balances["before"], balances["while-full"]) == (10_000_000, 20_000_000)


class TestFailures:
    @pytest.fixture(scope="class")
    @classmethod
    def node(cls, new_class_machine) -> Node:
        """A node that opened one account before a job filled its disk, and one afterwards."""
        machine = new_class_machine(CONFIG)
        machine.start()
        machine.await_node()
        with machine.connect() as client:
            client.open_account("before", funds="10 J")
        fill_state_partition(machine)
        with machine.connect() as client:
            client.open_account("while-full", funds="20 J")
        return Node(machine, machine.fingerprint)

    def test_command_has_limits_and_no_privileges(self, node: Node) -> None:
        output = node.machine.shell(
            "cat /sys/fs/cgroup$(cut -d: -f3 /proc/self/cgroup)/pids.max; id -un; "
            "grep CapPrm /proc/self/status; for path in /boot /usr /sys/fs/cgroup/cgroup.procs; "
            'do test -w "$path" && echo "$path"; done; test ! -r /boot/maxwell.toml'
        )
        assert output.split() == ["4096", "maxwell", "CapPrm:", "0" * 16]
        assert TOKEN not in node.machine.console()

    def test_confined_command_cannot_see_keys_or_cgroups(self, node: Node) -> None:
        script = f"test ! -e {STATE_DIR} -a ! -e /run/maxwell-setup -a ! -e /sys/fs/cgroup"
        options = ("--wait", "--confine", "--funds", "2kJ", "--workdir", WORK_DIR)
        done = node.machine.maxwell("submit", *options, "--", "sh", "-c", script)
        assert done.code == 0, done.err

    def test_batch_is_rejected(self, node: Node) -> None:
        with node.machine.connect() as client, pytest.raises(NodeError, match="the disk is full"):
            client.submit(["true"], count=2, parallel=1, cwd=WORK_DIR)

    def test_broken_configuration_stops_the_node(self, node: Node) -> None:
        machine = node.machine
        machine.cut_power()
        broken = CONFIG.replace('"1000W"', "“1000W”").replace("\n", "\r\n")
        machine.write_config(broken.encode("utf-16"))
        machine.start()
        machine.await_console(
            r"^Status: +failed\n(?s:.*?)^MX2220: /boot/maxwell\.toml:2: invalid TOML: "
            r"unexpected typographic quote “: power = “1000W”\n  hint: use straight quotes"
        )
        url = f"https://127.0.0.1:{machine._port}/?token={TOKEN}#sha256={node.fingerprint}"
        with pytest.raises(NodeError), connect_sync(url) as client:
            client.info()

    def test_node_boots_with_a_full_disk_and_a_job_frees_it(self, node: Node) -> None:
        machine = node.machine
        machine.cut_power()
        machine.write_config(CONFIG)
        machine.start()
        machine.await_node()
        machine.await_console(r"^Status: +ready\n(?s:.*?)^Storage: +full\nMX2222: ")
        assert_nothing_lost(node)
        since = len(machine.console())
        machine.shell(f"rm filler; maxwell audit {STATE_DIR}")
        await_new_output(machine, "Storage:     ok", since)

    def test_larger_disk_freezer_fallback_and_unreachable_cluster(self, node: Node) -> None:
        machine = node.machine
        fill_state_partition(machine)
        machine.cut_power()
        os.truncate(machine.disk, machine.disk.stat().st_size + (1 << 30))
        # The kernel scheduler rejects this meter, and nothing listens on the guest's port 4222.
        machine.write_config(
            f'[node]\npower = "1000W"\n[access]\ntoken = "{TOKEN}"\n'
            '[cluster]\njoin = "nats://box-1:hunter2@127.0.0.1:4222"\n'
            '[env]\nMAXWELL_METER = "process-group"\n'
        )
        machine.start()
        machine.await_node()
        machine.await_console(
            r"^Maxwell node box-1\nStatus: +ready\n(?s:.*?)^Scheduler: +freezer\n.*\n"
            r"Storage: +ok\nMX2204: .*\n.*\nMX2223: not connected to the cluster at nats://127"
        )
        machine.await_console(r"^log: .*127\.0\.0\.1:4222.*retrying")
        assert "hunter2" not in machine.console()
        assert_nothing_lost(node)
