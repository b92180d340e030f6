"""Keeps the checks from loading a scheduler into a real machine."""

import pytest

from support.runtimes.vm.nested.identity import in_outer_guest


def require_outer_guest() -> None:
    """Fails unless it is called in the emulated guest. Each checks module calls it on import."""
    if not in_outer_guest():
        pytest.fail(
            "these checks replace the kernel's scheduler, so they run only in an emulated guest: "
            "run `pytest -m slow tests/kernel_scheduler`",
            pytrace=False,
        )
