"""Builds and updates the bootable disk image."""
