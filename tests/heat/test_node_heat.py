"""Tests how a node's reserve price and power cap respond to heat and sensor failure."""

from __future__ import annotations

import math
import os
import shutil
from collections.abc import Callable, Iterator
from itertools import pairwise
from pathlib import Path
from typing import Any, cast

import pytest
from hypothesis import given
from hypothesis import strategies as st

from maxwell.cli import main
from maxwell.config import HeatConfig
from maxwell.engine.subsystems.thermal import BLIND_CAP_PPM, PPM, NodeHeat
from maxwell.errors import ConfigError, EnergyError
from maxwell.heat.host_sensors import sensor_reader
from maxwell.market.ledger import Ledger
from maxwell.market.mint import PowerMint
from maxwell.records.status_snapshot import NodeView
from support.fleets import process, run

CONFIG = HeatConfig(sensor="auto")


class Sensor:
    """A fake sensor with a settable temperature."""

    def __init__(self) -> None:
        self.t_c = 50.0

    def __call__(self) -> float:
        return self.t_c


def node_heat() -> tuple[NodeHeat, Sensor, Iterator[int]]:
    sensor = Sensor()
    heat = NodeHeat(CONFIG, base_ppm=PPM, cap_mw=10_000, read=sensor)
    return heat, sensor, iter(range(0, 10_000_000, 100))


def test_heat_raises_reserve_and_lowers_cap_until_cool() -> None:
    heat, sensor, clock = node_heat()
    after: list[tuple[int, int]] = []
    for t_c, epochs in ((50.0, 50), (92.0, 50), (50.0, 600)):
        sensor.t_c = t_c
        for _ in range(epochs):
            heat.epoch(next(clock), 8_000)
        after.append((heat.reserve_ppm, heat.cap_ppm))
    assert after[0] == after[2] == (PPM, PPM)
    assert after[1][0] > 3 * PPM
    assert after[1][1] < PPM // 10


@pytest.mark.parametrize("reading", [math.nan, math.inf, -300.0, 900.0])
def test_invalid_readings_trigger_fail_safe_and_warning(reading: float) -> None:
    heat, sensor, clock = node_heat()
    warnings: list[str] = []
    caps: list[int] = []

    def epochs(count: int) -> None:
        for _ in range(count):
            change = heat.epoch(next(clock), 8_000)
            warnings.extend([change.warning] if change.warning else [])
            caps.append(change.cap_ppm)

    epochs(20)
    sensor.t_c = reading
    epochs(10)
    assert not warnings, "a one-second gap must not cause a warning"
    epochs(100)
    assert len(warnings) == 1
    assert caps[-1] == BLIND_CAP_PPM
    assert all(b <= a for a, b in pairwise(caps))
    assert heat.reserve_ppm > 2 * PPM
    sensor.t_c = 50.0
    epochs(600)
    assert len(warnings) == 2
    assert (caps[-1], heat.reserve_ppm) == (PPM, PPM)


def test_stuck_sensor_is_detected_under_varying_power() -> None:
    heat, _, clock = node_heat()
    steady = [heat.epoch(next(clock), 8_000).warning for _ in range(1_000)]
    assert not any(steady), "a constant reading is valid under constant load"
    changing = [heat.epoch(next(clock), 4_000 + 500 * (i % 20)).warning for i in range(700)]
    assert [w for w in changing if w]
    assert heat.blind


@given(st.lists(st.tuples(st.floats(), st.integers(0, 10**7)), max_size=60))
def test_cap_and_reserve_are_bounded_for_any_reading(readings: list[tuple[float, int]]) -> None:
    heat, sensor, clock = node_heat()
    for t_c, power_mw in readings:
        sensor.t_c = t_c
        change = heat.epoch(next(clock), power_mw)
        assert 0 <= change.cap_ppm <= PPM
        assert PPM <= heat.reserve_ppm <= 256 * PPM


@given(st.lists(st.tuples(st.integers(0, PPM), st.integers(1, 10**9)), max_size=30))
def test_the_mint_never_exceeds_the_capped_power(steps: list[tuple[int, int]]) -> None:
    ledger = Ledger()
    ledger.open_account("a")
    mint = PowerMint(12_000, 2_000, {"a": PPM})
    now, granted_pj = 0, 0
    for cap, passed_ns in steps:
        mint.set_cap(cap)
        now += passed_ns
        granted_pj += 10_000 * passed_ns * cap // PPM
        mint.epoch(ledger, elapsed_ns=now, system_uj=0)
    assert ledger.balance("a") == granted_pj // 1_000_000


def tree(directory: Path, t_c: float) -> Path:
    """Writes a fake `/sys/class` tree with one sensor at `t_c` and one at 30 °C."""
    for name, value in (("temp1_input", t_c), ("temp2_input", 30.0)):
        file = directory / "hwmon" / "hwmon0" / name
        file.parent.mkdir(parents=True, exist_ok=True)
        draft = file.with_suffix(".new")
        draft.write_text(str(int(value * 1_000)))
        draft.replace(file)
    return directory


def test_missing_sensor_is_an_error(tmp_path: Path) -> None:
    read = sensor_reader(str(tree(tmp_path, 61.5)))
    assert read() == 61.5
    shutil.rmtree(tmp_path / "hwmon")
    assert math.isnan(read())
    with pytest.raises(EnergyError) as caught:
        sensor_reader(str(tmp_path))
    assert caught.value.code == "MX1402"


def put_digits(path: Path) -> None:
    path.write_text("9" * 400)


def put_words(path: Path) -> None:
    path.write_bytes(b"\xff\xfe 1e400")


def put_zeros(path: Path) -> None:
    path.symlink_to("/dev/zero")


@pytest.mark.parametrize("put", [put_digits, put_words, put_zeros, os.mkfifo, Path.mkdir])
@pytest.mark.parametrize("alone", [True, False])
def test_invalid_sensor_file_reads_nan_without_blocking(
    tmp_path: Path, put: Callable[[Path], object], *, alone: bool
) -> None:
    """Replaces the sensor file with garbage, a device, a FIFO or a directory."""
    file = tree(tmp_path, 61.5) / "hwmon/hwmon0/temp1_input"
    file.with_name("temp2_input").unlink()
    read = sensor_reader(str(file if alone else tmp_path))
    assert read() == 61.5
    file.unlink()
    put(file)
    assert math.isnan(read())
    if not file.is_dir():
        with pytest.raises(EnergyError) as caught:
            sensor_reader(str(file if alone else tmp_path))
        assert caught.value.code == "MX1402"


@pytest.mark.native
@pytest.mark.slow
def test_hot_fleet_raises_price_and_pauses_low_bidders(tmp_path: Path) -> None:
    # Real cells run while a fake sensor reads cool, hot, broken and cool again. Heat must raise the
    # price, pause the low bidder and reduce minting, and all must then recover. Each phase is
    # checked near its end.
    directory = tree(tmp_path / "class", 50.0)
    phases = [(3.0, 50.0), (9.0, 88.5), (11.5, None), (40.0, 50.0)]

    def follow(view: NodeView) -> None:
        at_s = view.elapsed_ns / 1e9
        t_c = next(t for end, t in phases if at_s < end or end == phases[-1][0])
        if t_c is None:
            shutil.rmtree(directory / "hwmon", ignore_errors=True)
        else:
            tree(directory, t_c)

    result = run(
        [
            process("rich", "samples:spin.wasm", account="a", funds="200 J", bid_ppm=20_000_000),
            process("poor", "samples:spin.wasm", account="b", funds="200 J", bid_ppm=1_050_000),
        ],
        accounts=[{"name": "a", "income_share": 1.0}, {"name": "b"}],
        heat={"sensor": str(directory), "trip": 90},
        on_view=follow,
        out=tmp_path / "run",
        deterministic=False,
        cells=2,
        power="20 W",
        duration="35 s",
    )
    samples = result.events("sample")

    def energy(name: str, start_s: float, end_s: float) -> float:
        """Returns a process's mean power over an interval, in µW."""
        at: list[tuple[float, int]] = []
        for event in samples:
            rows = cast("list[list[Any]]", event.fields["processes"])
            at += [(event.t_ns / 1e9, int(r[5])) for r in rows if r[0] == name]
        at = [pair for pair in at if start_s <= pair[0] <= end_s]
        return (at[-1][1] - at[0][1]) / (at[-1][0] - at[0][0])

    heats = [
        (e.t_ns / 1e9, e.integer("reserve_ppm"), e.integer("cap_ppm"))
        for e in result.events("heat")
    ]
    hot = [h for h in heats if 7 <= h[0] < 9]
    assert max(reserve for _, reserve, _ in hot) > 2_000_000
    assert min(cap for _, _, cap in hot) < 500_000
    assert energy("poor", 1, 3) > 0
    assert energy("poor", 7.5, 9) < energy("poor", 1, 3) / 10
    assert energy("rich", 7.5, 9) > energy("rich", 1, 3) / 2
    assert any("fail-safe" in text for text in result.report.warnings)
    assert any("usable again" in text for text in result.report.warnings)
    assert heats[-1][1] == 1_000_000
    assert energy("poor", 33, 35) > energy("poor", 1, 3) / 10


def test_deterministic_run_rejects_real_sensor(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="deterministic"):
        run([process("a", "samples:hello.wasm")], heat={"sensor": str(tmp_path)})
    fleet = tmp_path / "fleet.toml"
    fleet.write_text('[heat]\nsensr = "auto"\n[[process]]\nname = "a"\nmodule = "x.wasm"\n')
    assert main(["run", str(fleet)]) == 2
