"""The bootable node image."""
