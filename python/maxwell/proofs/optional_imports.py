"""Lazily imports the optional dependencies in the `proofs` extra."""

from __future__ import annotations

from importlib import import_module
from typing import Any

from maxwell.errors import ProofError


def import_optional(name: str) -> Any:  # noqa: ANN401 - dynamically imported module
    """Imports a module from the `proofs` extra.

    Raises:
        ProofError: MX1710 if the package is not installed.
    """
    try:
        return import_module(name)
    except ImportError as error:
        from maxwell.util.install_hints import extra_command

        raise ProofError(
            f"the package {name.partition('.')[0]} is not installed",
            code="MX1710",
            hint=f"run `{extra_command('proofs')}`",
        ) from error
