"""The VM driver, which runs Linux commands in microVMs on top of the process driver.

A VM moves as a checkpoint. Live migration would keep a hot node busy for longer, and Firecracker
lacks it.
"""
