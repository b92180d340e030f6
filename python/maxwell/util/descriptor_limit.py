"""Raises this process's limit on open descriptors, and remembers the limit that it inherited."""

from __future__ import annotations

import resource
from contextlib import suppress
from typing import Final

INHERITED_DESCRIPTOR_LIMIT: Final = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
"""The soft limit before it was raised. Commands get this one, because some still use `select`."""


def raise_descriptor_limit() -> None:
    """Raises the soft limit to the hard limit."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with suppress(ValueError):  # The hard limit may exceed `fs.nr_open`.
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
