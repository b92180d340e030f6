"""Drives the BPF scheduler's auction code (replay.c), natively or as BPF."""

import json
import os
import struct
from pathlib import Path

import pytest

from maxwell._native import BPF_JOB_SLOTS, SchedulerMaps
from maxwell.util.syscalls import memfd_create
from support.guests import REPOSITORY
from support.siphash import cell_key

SOURCE = Path(__file__).with_name("replay.c")
SCENARIOS = json.loads((REPOSITORY / "vectors" / "auction.json").read_text())["scenarios"]
DRAW, WAKE, SLEEP, PEEK, COMMIT, INSPECT = range(6)
_TABLES = slice(39 * 8, (39 + 3 + 2 * 64 + 3 * 256) * 8)
_NO_BIDDER = 2**64 - 1


class CAuction:
    """`memory` is the program's zeroed `state`, and calling `step` runs the program."""

    def __init__(self, memory, step, *, temperature_log2, seed=bytes(16), cell=0):
        self._memory, self._step = memory, step
        # Tables and quotes come from the production code, on files in place of BPF maps.
        self._files = tuple(memfd_create("map") for _ in range(4))
        for file in self._files:
            os.ftruncate(file, BPF_JOB_SLOTS * 128)
        self._maps = SchedulerMaps(self._files, 1, 1 << 16, 0)
        self._maps.configure(seed, temperature_log2, 0)
        setup = os.pread(self._files[0], _TABLES.stop, 0)[_TABLES] + cell_key(seed, cell)
        memory[56 : 56 + len(setup)] = setup
        self.reserve_ppm, self.rho_ppm = 1_000_000, 0
        self.bids, self.qualities, self.awake, self.effective = {}, {}, set(), {}

    def __del__(self):
        for file in self._files:
            os.close(file)

    def call(self, operation, *arguments):
        struct.pack_into("4Q", self._memory, 0, operation, *(*arguments, 0, 0, 0)[:3])
        self._step()
        return struct.unpack_from("3Q", self._memory, 32)

    def floor_ppm(self, account):
        return max(self.reserve_ppm, -(-self.rho_ppm * 10**6 // self.qualities[account]))

    def enter(self, account):
        if account not in self.bids:
            self.call(DRAW, account, 0)
        self.bids[account], self.qualities[account] = 0, 1_000_000

    def refresh(self, account):
        """Submits an account's current terms and returns its effective bid."""
        bid, floor = self.bids[account], self.floor_ppm(account)
        on_grid = self._maps.set_bid(1, bid, self.reserve_ppm, self.qualities[account])
        level, log_rate = struct.unpack("2Q", os.pread(self._files[1], 16, (16 + 6) * 8))
        self.effective[account] = max(on_grid, floor) if bid >= floor else 0
        if self.effective[account] and account in self.awake:
            self.call(WAKE, account, log_rate, level)
        else:
            self.call(SLEEP, account)
        return self.effective[account]

    def _row(self, winner, runner_up, critical_ppm):
        bid, floor = self.effective[winner], self.floor_ppm(winner)
        price = max(min(critical_ppm, bid), floor)
        return [winner, price, bid, floor, None if runner_up == _NO_BIDDER else runner_up]

    def decide(self, slots=1):
        """Returns one row per winner, in the format of the vectors."""
        slots = min(slots, sum(1 for account in self.awake if self.effective[account]))
        # The scheduler sells one slice at a time. To sell several, set the first winners aside, and
        # price each of them alone against the losers.
        winners, rows = [], []
        for _ in range(slots):
            winners.append(self.call(PEEK)[0])
            if slots > 1:
                self.call(SLEEP, winners[-1])
        for winner in winners:
            self.refresh(winner)
            rows.append(self._row(*self.call(PEEK)))
            self.call(COMMIT if winner == winners[-1] else SLEEP, winner)
        for winner in winners[:-1]:
            self.call(DRAW, winner, self.call(INSPECT, winner)[0] + 1)
            self.refresh(winner)
        return rows


def check_scenario(memory, step, scenario):
    """Asserts that every draw, bid, winner, runner-up and price equals the vector's."""
    auction = CAuction(
        memory,
        step,
        temperature_log2=scenario["temperature_log2"],
        seed=bytes.fromhex(scenario["seed"]),
        cell=scenario["cell"],
    )
    auction.reserve_ppm = scenario["reserve_ppm"]
    for account, draws in enumerate(scenario["draws"]):
        assert [str(auction.call(DRAW, account, wins)[0]) for wins in range(len(draws))] == draws
    for name, subject, *rest in scenario["events"]:
        changed = [subject]
        match name:
            case "decide":
                assert auction.decide(subject) == rest[0]
                continue
            case "enter":
                auction.enter(subject)
            case "bid":
                auction.bids[subject] = rest[0]
            case "quality":
                auction.qualities[subject] = rest[0]
            case "wake":
                auction.awake.add(subject)
            case "sleep" | "leave":
                auction.awake.discard(subject)
            case "reserve" | "rho":
                setattr(auction, f"{name}_ppm", subject)
                changed = list(auction.bids)
            case _:
                pytest.fail(f"unknown event {name}")
        effective = [auction.refresh(account) for account in changed]
        if name == "bid":
            assert effective == rest[1:]
        elif name == "leave":
            wins, residual, _ = auction.call(INSPECT, subject)
            assert (wins, residual) == (rest[1], pytest.approx(int(rest[0]), rel=1e-9))
