"""Builds and updates the bootable disk image.

`maxwell-boot` (256 MiB) has systemd-boot, the backports kernel and `maxwell.toml`. `maxwell-root`
(EROFS, twice its contents, rounded up to GiB) has Debian 13, QEMU, the default VM image, Maxwell
in `/opt/maxwell`, and the builder's minor version of Python in `/opt/python`, which trusts Debian's
certificate authorities. `maxwell-state` takes the rest of the disk.

Downloads are cached in `MAXWELL_VM_DIR/node-cache`, so later builds need no network.
"""
