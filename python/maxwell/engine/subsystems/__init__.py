"""Features that hook into the workload lifecycle by subclassing `Subsystem`."""
