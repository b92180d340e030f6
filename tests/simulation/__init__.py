"""A deterministic simulation of real nodes; see "Simulation" in CONTRIBUTING.md."""
