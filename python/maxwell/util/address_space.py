"""The address-space limit (`RLIMIT_AS`), which counts reserved as well as used memory."""

from __future__ import annotations

import resource


def limit_bytes() -> int | None:
    """Returns this process's address-space limit, or None if there is none."""
    soft, _ = resource.getrlimit(resource.RLIMIT_AS)
    return None if soft == resource.RLIM_INFINITY else soft


def limit_hint() -> str | None:
    """Returns the advice to raise the limit, worded as a cell words it, or None without a limit."""
    limit = limit_bytes()
    if limit is None:
        return None
    return f"raise the address-space limit of {limit >> 20} MiB (`ulimit -v` or `LimitAS=`)"


def with_limit_hint(hint: str | None) -> str | None:
    """Puts `limit_hint` before the hint of an error that a lack of address space can cause."""
    return ", or ".join(filter(None, (limit_hint(), hint))) or None
