"""The services that run inside the node image: boot setup, daemon launcher and console."""
