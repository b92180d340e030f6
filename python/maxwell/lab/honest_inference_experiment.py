"""Tests that only verified inference earns rewards (the thinker-vs-miner experiment).

A sponsor pays for verified inferences of a convolutional network. Five equally funded guests
compete: an honest guest (the thinker), a guest that replays its first answer, a guest that
substitutes a smaller network, a busy loop and a hash miner. The experiment uses real worker
processes, proofs and verification.
"""

from __future__ import annotations

import tempfile
from collections import Counter
from importlib.resources import as_file, files
from pathlib import Path
from typing import TYPE_CHECKING, Final, cast

import msgspec

from maxwell.errors import ConfigError
from maxwell.records.events import read_events
from maxwell.records.json_integers import JsonValue, to_json
from maxwell.units import NS_PER_S
from maxwell.version import __version__

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from maxwell.records.run_metrics import ProcessRecord
    from maxwell.views.report import Report

SCHEMA: Final = "maxwell.lab.thinker-vs-miner/1"
KINDS: Final = ("thinker", "replayer", "substituter", "looper", "miner")
TIERS: Final = ("T0", "T3")
FUNDS_UJ: Final = 500_000
"""Initial funds of each guest."""
PAYS_OVER_COST: Final = 5
"""Reward per claim, as a multiple of its cost to an honest guest running alone."""
SECONDS_DEFAULT: Final = 60
BATCH: Final = 4
_REQUIRED_MODEL: Final = "digits_cnn"
_SMALLER: Final = "digits_mlp"
_ROUNDS: Final = 100
_MODULES: Final = {"looper": "spin", "miner": "leech"}


class InferenceGuestResult(msgspec.Struct, frozen=True, kw_only=True):
    """One guest's results in a run of the honest-inference experiment."""

    name: str
    kind: str
    outcome: str
    """The guest's exit outcome, or `survived` if it was still running at the end."""
    lived_ns: int
    energy_uj: int
    inference_uj: int
    proof_uj: int
    funds_credits: int
    earned_credits: int
    returned_credits: int
    inferences: int
    claims_paid: int
    claims_refused: int
    refusals: dict[str, int]
    """Number of rejected claims by error code."""
    purse: tuple[tuple[int, int], ...]
    """The guest's balance as (nanoseconds, credits), sampled twice per second."""


class ThinkingRun(msgspec.Struct, frozen=True, kw_only=True):
    """The results of the honest-inference experiment for one seed."""

    seed: int
    wall_ns: int
    conservation_ok: bool
    metered_uj: int
    guests: tuple[InferenceGuestResult, ...]


class ThinkerVsMiner(msgspec.Struct, frozen=True, kw_only=True):
    """The parameters and results of the honest-inference (thinker-vs-miner) experiment."""

    version: str
    tier: str
    seconds: int
    cells: int
    provenance: str
    relative_interval_ppm: int
    pays_credits_per_million_macs: int
    runs: tuple[ThinkingRun, ...]

    def to_json(self) -> dict[str, JsonValue]:
        """Returns the `--json` output."""
        plain = cast("dict[str, object]", msgspec.to_builtins(self))
        encoded = to_json({"schema": SCHEMA, **plain})
        assert isinstance(encoded, dict)
        return encoded

    def of(self, kind: str) -> list[InferenceGuestResult]:
        """Returns the results of all guests of one kind, across all seeds."""
        return [guest for run in self.runs for guest in run.guests if guest.kind == kind]


def thinker_vs_miner(
    *,
    seeds: Sequence[int],
    tier: str = "T3",
    seconds: int = SECONDS_DEFAULT,
    cells: int = 1,
    deterministic: bool = False,
    on_run: Callable[[int], None] | None = None,
) -> ThinkerVsMiner:
    """Runs an honest inference guest against cheating and wasteful guests, once per seed.

    Args:
        tier: the sponsor's verification tier. `T0` trusts the node, and `T3` requires a proof.
        seconds: maximum duration of each run.
        cells: cores for guests; the prover uses the rest.
        deterministic: use virtual time and modelled energy, for tests.
        on_run: called with each seed before its run.

    Raises:
        ConfigError: MX1006 for an invalid tier or duration, or no seeds.
        MaxwellError: a run failed.
    """
    if tier not in TIERS or not seeds or not 1 <= seconds <= 600:
        raise ConfigError(
            f"invalid thinker-vs-miner parameters: tier {tier!r}, {len(seeds)} seeds, {seconds} s",
            code="MX1006",
            hint="use tier T0 or T3, at least one seed and a duration of 1 to 600 s",
        )
    runs: list[ThinkingRun] = []
    report: Report | None = None
    pays_credits = 0
    for seed in seeds:
        if on_run is not None:
            on_run(seed)
        run, report, pays_credits = _run(seed, tier, seconds, cells, deterministic=deterministic)
        runs.append(run)
    assert report is not None
    model = report.record.model
    return ThinkerVsMiner(
        version=__version__,
        tier=tier,
        seconds=seconds,
        cells=cells,
        provenance=report.record.provenance,
        relative_interval_ppm=model.relative_interval_ppm,
        pays_credits_per_million_macs=pays_credits,
        runs=tuple(runs),
    )


def _run(
    seed: int, tier: str, seconds: int, cells: int, *, deterministic: bool
) -> tuple[ThinkingRun, Report, int]:
    from maxwell.config import parse_fleet
    from maxwell.engine.runner.fleet import priced_fleet, run_fleet

    with (
        as_file(files("maxwell.lab") / "digits") as data,
        tempfile.TemporaryDirectory(prefix="maxwell-lab-") as directory,
    ):
        fleet = parse_fleet(
            _fleet(data, seed, tier, seconds, cells, deterministic=deterministic), Path(directory)
        )
        fleet = priced_fleet(fleet)
        out = Path(directory) / "run"
        out.mkdir()
        report = run_fleet(fleet, out=out)
        purses: dict[str, list[tuple[int, int]]] = {kind: [] for kind in KINDS}
        refusals: dict[str, Counter[str]] = {kind: Counter() for kind in KINDS}
        for event in read_events(out / "events.jsonl"):
            if event.name == "sample":
                _sample_balances(purses, event.t_ns, event.fields.get("processes"))
            elif event.name == "refused_claim":
                refusals[event.text("process")][event.text("code")] += event.integer("count")
    guests = tuple(
        _guest_result(report.processes[kind], dict(refusals[kind]), tuple(purses[kind]))
        for kind in KINDS
    )
    record = report.record
    return (
        ThinkingRun(
            seed=seed,
            wall_ns=record.wall_ns,
            conservation_ok=record.conservation_ok,
            metered_uj=record.energy.metered,
            guests=guests,
        ),
        report,
        fleet.rewards[0].pays_credits,
    )


def _sample_balances(purses: dict[str, list[tuple[int, int]]], t_ns: int, rows: object) -> None:
    """Records each guest's balance at most twice per second."""
    for row in cast("list[list[str]]", rows):
        known = purses[row[0]]
        if not known or t_ns - known[-1][0] >= NS_PER_S // 2:
            known.append((t_ns, int(row[4])))  # A row starts: name, state, bid, price, balance.


def _guest_result(
    record: ProcessRecord, refusals: dict[str, int], purse: tuple[tuple[int, int], ...]
) -> InferenceGuestResult:
    return InferenceGuestResult(
        name=record.name,
        kind=record.name,
        outcome="survived" if record.outcome == "deadline" else record.outcome,
        lived_ns=record.died_ns - record.born_ns,
        energy_uj=record.energy_uj,
        inference_uj=record.inference_uj,
        proof_uj=record.proof_uj,
        funds_credits=FUNDS_UJ,
        earned_credits=record.earned_credits,
        returned_credits=record.returned_credits,
        inferences=record.inferences,
        claims_paid=record.claims_paid,
        claims_refused=record.claims_refused,
        refusals=refusals,
        purse=purse,
    )


def _fleet(
    data: Path, seed: int, tier: str, seconds: int, cells: int, *, deterministic: bool
) -> dict[str, object]:
    def guest(kind: str) -> dict[str, object]:
        table: dict[str, object] = {
            "name": kind,
            "module": f"samples:{_MODULES.get(kind, kind)}.wasm",
            "funds": f"{FUNDS_UJ} uJ",
            # A long horizon keeps all bids at the floor: this tests payment, not priority.
            "horizon": "100 J",
            "memory_max": "4 MiB",
        }
        if kind in _MODULES:
            return table
        name = _SMALLER if kind == "substituter" else _REQUIRED_MODEL
        return table | {"args": [name], "rewards": ["digits"], "models": [name]}

    return {
        "node": {
            "seed": seed,
            "cells": cells,
            "duration": f"{seconds} s",
            "deterministic": deterministic,
        },
        "model": [
            {"name": name, "onnx": str(data / f"{name}.onnx")}
            for name in (_REQUIRED_MODEL, _SMALLER)
        ],
        "sponsor": [{"name": "school", "escrow": "2 kJ"}],
        "reward": [
            {
                "sponsor": "school",
                "name": "digits",
                "resolver": "proof",
                "model": _REQUIRED_MODEL,
                "inputs": str(data / "digits_test.npz"),
                "array": "images",
                "tier": tier,
                "batch": BATCH,
                "rounds": _ROUNDS,
                "pays": f"{PAYS_OVER_COST}x",
            }
        ],
        "process": [guest(kind) for kind in KINDS],
    }
