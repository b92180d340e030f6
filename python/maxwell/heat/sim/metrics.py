"""Re-exports the heat simulator's report under its released import path."""

from maxwell.lab.heat.sim.metrics import HeatReport

__all__ = ["HeatReport"]
