"""A harness that repeatedly kills a daemon under load and verifies its ledger."""

from __future__ import annotations

import json
import os
import random
import signal
import sqlite3
import sys
import time
from contextlib import closing
from pathlib import Path
from typing import Any

import numpy as np

from maxwell.audit.run import audit_folder
from maxwell.client.submission import Terms
from maxwell.client.sync import connect_sync
from maxwell.market.grants.token import Terms as GrantTerms
from maxwell.market.grants.token import narrow
from maxwell.node.storage.shared_memory_counters import MeterFiles
from maxwell.proofs import Model
from maxwell.proofs.model_store import ModelStore
from maxwell.records.api.models import NewGrant
from maxwell.records.segments import list_segments
from support.engine.inference.fleet_helpers import MACS, guest, inputs, network
from support.guests import program, wasm, write
from support.node_process import NodeProcess
from support.program import await_true, events_so_far
from support.scripted.constant_usage import ConstantUsage

PRIME_REWARD = 1_000
INFERENCE_REWARD = 20_000_000
"""Reward in credits per million multiplications."""
ORDERS = 1_000
"""Number of inference orders; more than a test run can complete."""
PRICE = 1_000
"""Price of an outbound request, in credits."""
WIDTH = 8
PART = GrantTerms(energy_uj=400_000_000, cost_microusd=90_000_000)
PRIMES = [n for n in range(1_000_000, 1_040_000) if all(n % d for d in range(2, 1_020))]
THINK = """
(loop $on
  (drop (call $infer (i32.const 0) (i32.const 6) (i32.const 0) (i32.const -1)
                     (i32.const 4096) (i32.const 128) (i32.const 65536) (i32.const 4096)))
  (br $on))
"""
"""Guest code that runs the `digits` model in an infinite loop."""
AGENT = """
import json, os, time, urllib.request
while True:
    request = urllib.request.Request(
        os.environ["OPENAI_BASE_URL"] + "/chat/completions",
        data=json.dumps({"model": "gpt-4o-mini", "max_completion_tokens": 50,
                         "messages": [{"role": "user", "content": "2+2?"}]}).encode(),
        headers={"Authorization": "Bearer " + os.environ["OPENAI_API_KEY"]},
    )
    try:
        urllib.request.urlopen(request).read()
    except OSError:
        time.sleep(0.05)
"""


def worker(receiver: int) -> bytes:
    """Builds a guest that reports primes and transfers some earnings to `receiver`."""
    lines = "".join(f"{n:<{WIDTH}}" for n in PRIMES)
    return program(
        f"""(loop $on
              (drop (call $report (i32.add (i32.const 64)
                                           (i32.mul (local.get $i) (i32.const {WIDTH})))
                                  (i32.const {WIDTH})))
              (drop (call $transfer (i32.const {receiver}) (i64.const 10)))
              (drop (call $sleep (i64.const 1000000)))
              (local.set $i (i32.rem_u (i32.add (local.get $i) (i32.const 1))
                                       (i32.const {len(PRIMES)})))
              (br $on))""",
        data=f'(data (i32.const 64) "{lines}")',
        locals_="(local $i i32)",
    )


def request_guest(url: str) -> bytes:
    """Builds a guest that makes outbound requests in an infinite loop."""
    request = f"GET {url}"
    return wasm(
        f"""(module
        (import "maxwell" "request" (func $ask (param i32 i32 i32 i32) (result i32)))
        (memory (export "memory") 2)
        (data (i32.const 0) "{request}")
        (func (export "_start")
          (loop $on
            (drop (call $ask (i32.const 0) (i32.const {len(request)})
                             (i32.const 65536) (i32.const 60000)))
            (br $on))))"""
    )


def read_lines(path: Path) -> list[str]:
    """Returns a file's lines. A short-lived daemon may not have created the file."""
    return path.read_text("utf-8").splitlines() if path.exists() else []


def assert_is_correction(before: dict[str, Any], after: dict[str, Any]) -> None:
    """Checks that an exit record has changed only by the late usage of an interrupted call."""
    bills = [*before["models"], *(before["prior"] or {}).get("models", ())]
    assert any(bill["reserve_charged"] for bill in bills), (before, after)
    refund_credits = before["request_credits"] - after["request_credits"]
    assert refund_credits >= 0, (before, after)
    corrected = {name: after[name] for name in ("models", "prior", "request_credits")}
    corrected["paid_credits"] = before["paid_credits"] - refund_credits
    assert after == before | corrected, (before, after)


class CrashHarness(NodeProcess):
    """Starts, loads and kills a daemon, then checks its persisted state."""

    def __init__(self, folder: Path, provider: ConstantUsage, seed: int) -> None:
        self._folder = folder
        self._provider = provider
        self._ended: dict[int, dict[str, Any]] = {}
        """Exit records by process number, collected here because the daemon evicts old ones."""
        self._boots = 0
        # Register the model in advance, so that every boot can use it immediately.
        model = Model(network())
        model.save(ModelStore(folder / "data/models"))
        file = folder / "node.toml"
        file.write_text(
            '[node]\nbudget = "100 MJ"\n[[request]]\nname = "search"\nlocal = true\n'
            f'url = "{self._url}"\nprice = "{PRICE} uJ"\n'
            f'[[model]]\nname = "digits"\ndigest = "{model.digest}"\n'
            '[[sponsor]]\nname = "school"\nescrow = "1 kJ"\n'
            '[[reward]]\nname = "digits"\nsponsor = "school"\nresolver = "proof"\n'
            f'model = "digits"\ninputs = "x.npy"\npays = "{INFERENCE_REWARD} uJ"\n'
        )
        np.save(folder / "x.npy", inputs(ORDERS))
        environ = {
            **os.environ,
            **provider.environ,
            "MAXWELL_DATA_DIR": str(folder / "data"),
        }
        self._random = random.Random(seed)
        options = (file, "--no-web-ui", "--cells", "1")
        super().__init__(folder / "node", *options, log=folder / "log", environ=environ)

    @property
    def _url(self) -> str:
        return f"http://127.0.0.1:{self._provider.server_address[1]}/v1/models"

    def start(self) -> None:
        self._boots += 1
        super().start()

    @property
    def log(self) -> str:
        return self._log.read_text()

    def load(self) -> None:
        """Submits jobs that run forever and restart after a crash."""
        module = write(self._folder, "worker", worker(receiver=2))
        fleet = self._folder / "load.toml"
        processes = "".join(
            f'[[process]]\nname = "worker-{n}"\naccount = "lab"\nmodule = "{module}"\n'
            'funds = "2 J"\nrewards = ["primes"]\nrestart = "lost"\n'
            for n in range(3)
        )
        module = write(self._folder, "asker", request_guest(self._url))
        processes += (
            f'[[process]]\nname = "asker"\nmodule = "{module}"\n'
            'funds = "1 kJ"\nrequests = ["search"]\nrestart = "lost"\n'
        )
        module = write(self._folder, "thinker", guest(THINK))
        processes += (
            f'[[process]]\nname = "thinker"\nmodule = "{module}"\n'
            'funds = "1 kJ"\nmodels = ["digits"]\nrestart = "lost"\n'
            '[[process]]\nname = "pupil"\nmodule = "samples:thinker.wasm"\n'
            'args = ["digits"]\nfunds = "1 kJ"\nrewards = ["digits"]\nrestart = "lost"\n'
        )
        fleet.write_text(
            '[[account]]\nname = "lab"\nfunds = "1 kJ"\n'
            '[[sponsor]]\nname = "science"\nescrow = "100 J"\n'
            '[[reward]]\nname = "primes"\nsponsor = "science"\nresolver = "prime"\n'
            f'pays = "{PRIME_REWARD} uJ"\n{processes}'
        )
        with connect_sync(self.state) as node:
            node.submit_fleet(fleet)
            terms: Terms = {"funds": "1 kJ", "restart": "lost"}
            agent = [sys.executable, "-c", AGENT]
            node.submit(agent, name="agent", env=self._environ, **terms)
            node.submit(["sh", "-c", "while :; do :; done"], **terms)
            made = node.make_grant(NewGrant(energy="500 J", spend_max="100 USD"))
        for name, token in (("whole", made.token), ("part", narrow(made.token, PART))):
            with connect_sync(self.state, grant=token) as holder:
                again: Terms = {"funds": "3 J", "restart": "always"}
                holder.submit(agent, name=name, env=self._environ, **again)
                holder.submit("samples:spin.wasm", name=f"{name}-spin", **again)

    def await_activity(self) -> None:
        """Waits for each kind of payment that `verify` expects; later boots may be too short."""

        def has_all() -> bool:
            events = [e for path in self.state.glob("records/*") for e in events_so_far(path)]
            callers = {event["process"] for event in events if event["event"] == "inference"}
            paths = {seen.path for seen in self._provider.seen}
            return (
                {event["event"] for event in events} >= {"result", "inference_paid"}
                and callers >= {"thinker", "pupil"}
                and paths >= {"/v1/models", "/v1/chat/completions"}
            )

        await_true("every kind of job has been billed", has_all, while_runs=self.process)

    def kill(self, *, in_recovery: bool) -> None:
        """Sends SIGKILL at a random time during startup or normal operation."""
        if not in_recovery:
            self.await_ready()
        # Sometimes run long enough for a model call to complete.
        time.sleep(self._random.uniform(0, self._random.choice([0.3, 0.7, 2])))
        super().stop(signal.SIGKILL)
        self._collect_exits()

    def cut_power(self) -> None:
        """Simulates a power failure by discarding shared memory and unsynced audit data."""
        MeterFiles(self.state).close()
        with closing(sqlite3.connect(self.state / "node.db")) as database, database:
            waiting = database.execute("SELECT value FROM outbox ORDER BY key").fetchall()
        database.close()
        for value in reversed([json.loads(value) for (value,) in waiting]):
            for name in ("events", "receipts"):
                kind = "jsonl" if name == "events" else "cbor"
                path = self.state / f"records/{value['segment']:06}/{name}.{kind}"
                if path.exists():
                    os.truncate(path, min(path.stat().st_size, value[f"{name}_at"]))

    def stop(self) -> None:
        assert super().stop() == 0, self.log
        self._collect_exits()

    def _collect_exits(self) -> None:
        with closing(sqlite3.connect(self.state / "node.db")) as database, database:
            for number, value in database.execute("SELECT key, value FROM ended").fetchall():
                record = json.loads(value)["record"]
                if (before := self._ended.get(number, record)) != record:
                    assert_is_correction(before, record)
                self._ended[number] = record
        database.close()

    def _sum(self, name: str, field: str) -> int:
        """Sums a field over all attempts of a process."""
        records = [record for record in self._ended.values() if record["name"] == name]
        return sum(int(record[field]) for record in records)

    def close(self) -> None:
        if self._boots:
            super().stop(signal.SIGKILL)

    def verify(self) -> int:
        """Checks ledger invariants from the files on disk; returns the paid result count."""
        with closing(sqlite3.connect(self.state / "node.db")) as database, database:

            def rows(table: str) -> dict[str, object]:
                found = database.execute(f"SELECT key, value FROM {table}")
                return {key: json.loads(value) for key, value in found}

            sums, balances = rows("sums")["node"], rows("balances")
            leases, results = rows("leases"), rows("results")
            allowances = rows("allowances")
        database.close()
        held = sum(balances.values()) + sum(lease[2] for lease in leases.values())
        assert held == sums["minted"] == 100_000_000_000_000
        assert min(balances.values()) >= 0
        orders = [key for key in results if key.startswith("node:digits")]
        paid = 1_000_000_000 - balances["sponsor:node:school"]
        assert paid == -(-INFERENCE_REWARD * MACS // 1_000_000) * len(orders), (
            "each order is paid once"
        )
        results = results.keys() - set(orders)
        root = next(name for name, row in allowances.items() if not row.get("parent"))
        for name, row in allowances.items():
            assert 0 < row["drawn_uj"] <= row["energy_uj"]
            assert 0 <= row["spent_microusd"] <= row["cost_microusd"]
            assert row["drawn_uj"] <= allowances[root]["drawn_uj"], name
        assert balances[f"account:{root}"] == 500_000_000 - allowances[root]["drawn_uj"]
        paid = 100_000_000 - balances["sponsor:science"]
        assert paid == PRIME_REWARD * len(results), "each result is paid once"
        events = [
            json.loads(line)
            for segment in list_segments(self.state / "records")
            for line in read_lines(self.state / f"records/{segment:06}/events.jsonl")
        ]
        nullifiers = [event["nullifier"] for event in events if event["event"] == "inference_paid"]
        assert 0 < len(set(nullifiers)) == len(nullifiers) == len(orders)
        reported = [event["line"] for event in events if event["event"] == "result"]
        assert sorted(reported) == sorted(set(reported))
        assert len(reported) == len(results)
        request_count = sum(seen.path == "/v1/models" for seen in self._provider.seen)
        # The charge is committed before the request is sent, so each boot may overcharge by one.
        paid = self._sum("asker", "request_credits")
        assert PRICE * request_count <= paid <= PRICE * (request_count + self._boots)
        assert request_count > 0
        # Inferences in flight at a crash are charged but produce no event.
        for name in ("thinker", "pupil"):
            calls = [e for e in events if (e["event"], e.get("process")) == ("inference", name)]
            charged = sum(int(call["charged_credits"]) for call in calls)
            assert 0 < charged <= self._sum(name, "paid_credits")
        audit = audit_folder(self.state)
        assert audit.holds, audit.violation
        assert "conflict with the ledger" not in self.log
        assert "BUG" not in self.log
        return len(results)
