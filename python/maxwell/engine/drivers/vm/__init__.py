"""The VM driver, which runs Linux commands in microVMs on top of the process driver.

A VM's *runner* is the host process that boots it, copies its directory in, and copies the changes
back before it exits. It can also write the VM to disk, as a *checkpoint*, which is how a VM moves.
Live migration would keep a hot node busy for longer, and Firecracker lacks it.
"""
