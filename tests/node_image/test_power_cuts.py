"""Power cuts and a root replacement lose nothing that the node has acknowledged.

A power cut kills QEMU, so the guest loses its page cache. The emulated disk keeps every write that
reached it, unlike a real disk with a volatile cache. Set MAXWELL_TEST_SEED to try other moments.
"""

import base64
import json
import os
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from random import Random

import pytest

from maxwell.errors import NodeError
from maxwell.node_image.build.partitions import STATE_LABEL
from support.node_image.client_ledger import ClientLedger, verify_supply
from support.node_image.machine import STATE_DIR, WORK_DIR
from support.program import maxwell
from support.sizes import sized

pytestmark = [pytest.mark.slow, pytest.mark.timeout(4 * 3_600), pytest.mark.tier("13")]

SEED = os.environ.get("MAXWELL_TEST_SEED", "0")
CPUS = 1
"""QEMU emulates all CPUs in one thread, so a second one would only slow the boots."""
CUTS_UNDER_LOAD = sized(small=2, large=6)


class PowerCutScenario:
    def __init__(self, machine, seed):
        self.machine = machine
        self.random = Random(seed)
        self.cuts = 0
        self.settled, *self.busy = self.ledgers = [
            ClientLedger(name, Random(f"{seed}-{name}"), WORK_DIR)
            for name in ("settled", "alice", "bob")
        ]
        """`settled` has no request in flight at a cut, so the client has seen all of its bills."""
        self.fingerprint = self.audit = None

    def cut_power(self, moment, delay_s_max):
        time.sleep(delay_s := self.random.uniform(0, delay_s_max))
        self.machine.cut_power()
        self.cuts += 1
        sys.stdout.write(f"power cut {self.cuts}: {delay_s:.2f} s after {moment}\n")

    def cut_at_first_write(self):
        """On a new disk this interrupts partitioning, and later the replay of the journal."""
        machine = self.machine
        modified_ns = machine.disk.stat().st_mtime_ns
        machine.start(cpus=CPUS)
        machine.await_true(
            "the guest writes", lambda: machine.disk.stat().st_mtime_ns != modified_ns, poll_s=0.01
        )
        self.cut_power("the first write", 0.3)

    def cut_after_partitioning(self):
        self.machine.start(cpus=CPUS)
        self.machine.await_true(
            "the state partition exists", lambda: STATE_LABEL in self.machine.partitions()
        )
        self.cut_power("the state partition appeared", 10)

    def cut_after_key_generation(self):
        self.machine.start(cpus=CPUS)
        self.fingerprint = self.machine.fingerprint
        self.cut_power("the console showed the fingerprint", 1)

    def open_accounts(self):
        with self.machine.connect() as node:
            for ledger in self.ledgers:
                ledger.open(node, self.random.randrange(10**10, 11 * 10**9))

    def cut_under_load(self):
        """Cuts the power while two jobs spin and two clients fund accounts and run short jobs."""

        def keep_busy(ledger):
            with self.machine.connect() as node:
                while True:
                    ledger.fund(node)
                    ledger.run_job(node)

        def count_bills():
            return sum(len(ledger.bills) for ledger in self.busy)

        with self.machine.connect() as node:
            self.settled.fund(node)
            self.settled.run_job(node)
            self.busy[0].submit(node, "samples:spin.wasm", funds="2kJ", bid=1)
            self.busy[1].submit(node, ["sh", "-c", "while :; do :; done"], funds="2kJ", bid=1)
        target = count_bills() + self.random.randint(2, 8)
        with ThreadPoolExecutor() as pool:
            clients = [pool.submit(keep_busy, ledger) for ledger in self.busy]
            try:
                self.machine.await_true(
                    "jobs have finished",
                    lambda: count_bills() >= target or any(client.done() for client in clients),
                    poll_s=0.01,
                )
                stopped_early = [client for client in clients if client.done()]
            finally:
                self.cut_power(f"bill {count_bills()}", self.random.choice([0.01, 0.3, 2]))
        errors = [client.exception() for client in clients]
        assert not stopped_early, errors
        assert all(isinstance(error, NodeError) for error in errors), errors

    def boot_and_verify(self):
        machine = self.machine
        machine.start(cpus=CPUS)
        machine.await_node()
        assert machine.fingerprint == self.fingerprint
        with machine.connect() as node:
            assert node.info().scheduler == "kernel"
            for ledger in self.ledgers:
                if ledger.funded_credits:
                    ledger.verify(node)
            verify_supply(node)
        self._verify_audit()

    def _verify_audit(self):
        """Audits with the key and the checkpoint that the node gave before the last power cut."""
        script = f"maxwell audit {STATE_DIR} --json"
        if self.audit:
            script = f"echo '{self.audit['checkpoint']}' >/tmp/checkpoint; {script}"
            script += f" --key {self.audit['key']} --since /tmp/checkpoint"
        self.audit = json.loads(self.machine.shell(script))
        assert self.audit["ok"]
        assert "gaps" not in [check["name"] for check in self.audit["checks"]], self.audit

    def verify_receipts(self):
        receipts = self._read_receipts()
        for ledger in self.ledgers:
            for name, (outcome, _, paid_credits, energy_uj) in ledger.bills.items():
                assert receipts[name] == [outcome, paid_credits, energy_uj], name

    def _read_receipts(self):
        """Copies the signed records to the host, and returns each job's final bill in them."""
        directory = self.machine.directory
        archive = self.machine.shell(f"cp -r {STATE_DIR}/records .; tar -cz records | base64")
        subprocess.run(["tar", "-xz"], input=base64.b64decode(archive), cwd=directory, check=True)
        bills = {}
        for path in sorted(directory.glob("records/*/receipts.cbor")):
            shown = maxwell("receipt", "show", str(path), "--json", cwd=directory)
            assert shown.code == 0, shown.err
            for receipt in json.loads(shown.out)["last"]:
                paid_credits = int(receipt["credits"]["leased"]) - int(
                    receipt["credits"]["returned"]
                )
                energy_uj = int(receipt["energy"]["energy_uj"])
                bills[receipt["process"]] = [receipt["ending"], paid_credits, energy_uj]
        return bills

    def replace_root(self):
        machine = self.machine
        done = maxwell(
            "image",
            "node",
            "--update",
            "-o",
            machine.disk.name,
            cwd=machine.directory,
            timeout_s=3_600,
        )
        assert done.code == 0, done.err

    def root_id(self):
        return self.machine.shell("grep -o 'root=UUID=[^ ]*' /proc/cmdline")


def test_accounts_are_exact_after_power_cuts_and_a_root_replacement(new_machine):
    scenario = PowerCutScenario(new_machine(), SEED)
    scenario.cut_at_first_write()
    scenario.cut_after_partitioning()
    scenario.cut_after_key_generation()
    scenario.boot_and_verify()
    scenario.open_accounts()
    old_root = scenario.root_id()
    for round_number in range(CUTS_UNDER_LOAD):
        scenario.cut_under_load()
        if round_number == CUTS_UNDER_LOAD // 4:
            scenario.cut_at_first_write()
        if round_number == CUTS_UNDER_LOAD // 2:
            scenario.replace_root()
        scenario.boot_and_verify()
    assert scenario.cuts == 4 + CUTS_UNDER_LOAD
    assert scenario.root_id() != old_root
    scenario.verify_receipts()
    outcomes = [bill[0] for ledger in scenario.busy for bill in ledger.bills.values()]
    assert outcomes.count("lost") >= 2 * CUTS_UNDER_LOAD, "each cut under load interrupts two jobs"
