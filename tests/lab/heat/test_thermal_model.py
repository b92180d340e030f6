"""Tests the simulator's physical model of servers."""

from __future__ import annotations

from math import exp

import numpy as np
import pytest

from maxwell.lab.heat.thermal_model import Plant, PlantModel, cooling_cop


def test_the_plant_reaches_the_analytical_steady_state() -> None:
    model = PlantModel(aisle_k=0.0)
    plant = Plant(1, model, np.random.Generator(np.random.PCG64(1)))
    plant.load_w[:] = 100
    plant.settle(4_000)
    heat = float(plant.power_w[0] - plant.fan_w[0])
    sink_r = model.sink_r_k_per_w * (float(plant.fan[0]) / model.fan_nominal) ** -0.8
    expected = model.supply_c + heat * (sink_r + model.die_r_k_per_w)
    assert float(plant.t_die_c[0]) == pytest.approx(expected, abs=0.05)


def test_cooling_gets_better_with_warmer_supply() -> None:
    assert cooling_cop(27) > cooling_cop(18) > 1
    assert exp(0) == 1
