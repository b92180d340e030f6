"""The three services that run inside the node image, which communicate through files (`layout`).

`boot_setup` runs first, as root. It reads the operator's `maxwell.toml` on the boot partition, and
writes `Settings` or a `Failure`. `launcher` runs the daemon with those settings, and records its
failures. `console` shows the status. What must survive a reboot is on the *state partition*.
"""
