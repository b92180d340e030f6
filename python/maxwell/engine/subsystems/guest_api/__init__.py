"""The HTTP API through which a Linux command acts on itself; see docs/reference/guest-api.md."""
