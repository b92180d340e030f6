"""An operator reaches a node over SSH, and finds the evidence after a lock-up.

The tests share one machine and run in order, because each of its three boots is expensive.
"""

from __future__ import annotations

import subprocess

import pytest

from support.node_image.machine import TOKEN, WAIT_S, Machine, node_config

pytestmark = [pytest.mark.slow, pytest.mark.timeout(3_600), pytest.mark.tier("28")]

ADDRESS = "10.0.2.77"
"""In QEMU's private network, but not an address that its DHCP server assigns."""
CONFIG = f"""
[node]
power = "1000W"
heat = "log"
[access]
token = "{TOKEN}"
ssh_keys = ["KEY"]
listen = "{ADDRESS}"
console = "ttyS1"
[network]
address = "{ADDRESS}/24"
gateway = "10.0.2.2"
dns = "127.0.0.7"
ntp = "127.0.0.8"
"""
SECOND_MAC = "52:54:00:00:00:02"
NETWORK_FILES = {
    "bond.netdev": "[NetDev]\nName=bond1\nKind=bond\n[Bond]\nMode=active-backup\n",
    "port.network": f"[Match]\nPermanentMACAddress={SECOND_MAC}\n[Network]\nBond=bond1\n",
    "bond.network": "[Match]\nName=bond1\n[Network]\nVLAN=vlan7\n",
    "vlan.netdev": "[NetDev]\nName=vlan7\nKind=vlan\n[VLAN]\nId=7\n",
    "vlan 7.network": "[Match]\nName=vlan7\n[Network]\nAddress=192.0.2.17/24\n",
}
FILL_JOURNAL = """
cd /var/log/journal/*; journalctl --sync
for n in {1..12}; do
    old=$(printf 'system@%016x-%016x.journal~' $n $n)
    cp system.journal $old; fallocate -l 8M $old
done
du -sm; journalctl --rotate; du -sm"""
"""Adds old files, because logging this much takes too long under emulation."""


def start(machine: Machine, address: str = ADDRESS) -> None:
    options = ["-device", "i6300esb", "-serial", f"file:{machine.directory / 'ttyS1.log'}"]
    options += ["-netdev", "user,id=second,restrict=on,net=10.0.3.0/24"]
    options += ["-device", f"virtio-net-pci,netdev=second,mac={SECOND_MAC},romfile="]
    machine.start(address=address, qemu_options=options)


def ssh(machine: Machine, script: str, key: str = "key", user: str = "root"):
    """Runs the real client, which fails if the host key differs from the first one that it saw."""
    argv = ["ssh", "-F", "none", "-i", key, "-p", str(machine.ssh_port)]
    argv += ["-oBatchMode=yes", "-oIdentityAgent=none", "-oStrictHostKeyChecking=accept-new"]
    argv += ["-oUserKnownHostsFile=known_hosts", "-oHostKeyAlias=node", "-oConnectTimeout=120"]
    return subprocess.run(
        [*argv, "-tt", f"{user}@127.0.0.1", f"set -eo pipefail; {{ {script}; }} | cat"],
        cwd=machine.directory,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=WAIT_S,
        check=False,
    )


def as_root(machine: Machine, script: str) -> str:
    done = ssh(machine, script)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def await_ssh(machine: Machine) -> None:
    machine.await_true("SSH works", lambda: ssh(machine, "true").returncode == 0, poll_s=3)


class TestOperation:
    @pytest.fixture(scope="class")
    @staticmethod
    def machine(new_class_machine) -> Machine:
        """A machine whose files were saved on Windows."""
        machine = new_class_machine()
        for name in ("key", "other"):
            argv = ["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", machine.directory / name]
            subprocess.run(argv, check=True)
        config = CONFIG.replace("KEY", (machine.directory / "key.pub").read_text().strip())
        for name, text in {"maxwell.toml": config, **NETWORK_FILES}.items():
            machine.write_config(text.replace("\n", "\r\n").encode("utf-16"), name)
        start(machine)
        machine.await_node()
        await_ssh(machine)
        return machine

    def test_both_consoles_show_the_host_key(self, machine: Machine) -> None:
        argv = ["ssh-keygen", "-lf", machine.directory / "known_hosts"]
        line = f"SSH:         {subprocess.check_output(argv, text=True).split()[1]}"
        assert line in machine.console()
        assert line.encode() in (machine.directory / "ttyS1.log").read_bytes()
        assert "Maxwell is starting" in machine.console()

    def test_only_root_with_a_listed_key_logs_in(self, machine: Machine) -> None:
        for done in (ssh(machine, "true", key="other"), ssh(machine, "true", user="maxwell")):
            assert "Permission denied (publickey)." in done.stderr
        assert "ssh_host" not in as_root(machine, "ls /etc/ssh")

    def test_jobs_cannot_read_the_host_key_or_the_journal(self, machine: Machine) -> None:
        patterns = "/run/maxwell-ssh/* /var/lib/maxwell-setup/ssh* /var/log/journal/*/*"
        paths = " ".join(as_root(machine, f"ls {patterns}").split())
        assert machine.shell(f"for p in {paths}; do [ ! -r $p -a ! -w $p ] || echo $p; done") == ""

    def test_network_is_as_configured(self, machine: Machine) -> None:
        output = as_root(machine, "ip -brief address; ip route; resolvectl dns; ss -ltn")
        for text in ("default via 10.0.2.2", "Global: 127.0.0.7", f"{ADDRESS}:7654", "vlan7@bond1"):
            assert text in output
        assert "192.0.2.17/24" in output
        assert "10.0.2.15" not in output
        # The kernel command line of an isolated machine masks this service.
        unit = "/usr/lib/systemd/system/systemd-timesyncd.service"
        script = f"cp {unit} /run/systemd/system/time.service; systemctl start time"
        assert "ServerName=127.0.0.8" in as_root(machine, f"{script}; timedatectl show-timesync")

    def test_services_and_tools_work(self, machine: Machine) -> None:
        assert as_root(machine, "systemctl --failed --no-legend") == ""
        assert "ordering cycle" not in as_root(machine, "journalctl -b")
        assert {"intel_rapl_msr", "k10temp"} < set(as_root(machine, "lsmod").split())
        as_root(machine, "lspci; ethtool bond1; dmesg; touch ~/file; maxwell status")

    def test_journal_is_capped(self, machine: Machine) -> None:
        before_mib, after_mib = map(int, as_root(machine, FILL_JOURNAL).split()[::2])
        assert 32 < after_mib <= 64 + 8 < before_mib

    def test_watchdog_resets_a_hung_machine(self, machine: Machine) -> None:
        state = as_root(machine, "cd /sys/class/watchdog/watchdog0; cat state timeout")
        assert state.split() == ["active", "120"]
        as_root(machine, "echo last words | systemd-cat -t test; journalctl --sync")
        hang = "echo 0 >/proc/sys/kernel/panic; sleep 10; echo c >/proc/sysrq-trigger"
        as_root(machine, f"systemd-run sh -c '{hang}'")
        machine.await_reset()
        assert "Kernel panic" in machine.console()
        assert "Rebooting in" not in machine.console()

    def test_damaged_key_is_reported_and_the_last_settings_apply(self, machine: Machine) -> None:
        machine.cut_power()
        machine.write_config(CONFIG.replace("KEY", "ssh-ed25519 AAAAC3Nz"))
        start(machine)
        machine.await_console(r"^MX2220: /boot/maxwell\.toml:7: .*truncated(?s:.*)last valid")
        await_ssh(machine)

    def test_journal_survives_the_reset(self, machine: Machine) -> None:
        assert "last words" in as_root(machine, "journalctl -b -1 -t test")
        assert len(as_root(machine, "ls /var/log/journal").split()) == 1

    def test_removing_the_keys_over_ssh_stops_the_server(self, machine: Machine) -> None:
        text = node_config(tables='[network]\ninterface = "52-54-00-12-34-56"')
        as_root(machine, f"mount -o remount,rw /boot; printf '{text}' >/boot/maxwell.toml")
        as_root(machine, "rm /boot/*.net*")
        ssh(machine, "reboot")
        machine.await_reset()
        start(machine, address="")
        machine.await_node()
        machine.await_console(r"^Address: +https://10\.0\.2\.15:7654\n(?s:.*)^SSH: +off")
        output = machine.shell("ss -ltn; cat /sys/class/net/e*/operstate")
        assert ":22 " not in output
        assert sorted(output.split()[-2:]) == ["down", "up"]
