"""The VM driver, which runs Linux commands in microVMs on top of the process driver."""
