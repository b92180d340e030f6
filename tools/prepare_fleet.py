"""Prepares the example fleet like `maxwell examples --inputs`.

Usage: `python tools/prepare_fleet.py [--force]`

See `maxwell.config.prepare` for the output files.
"""

from __future__ import annotations

import argparse
import os
import sys

from maxwell.config.prepare.build_example_inputs import prepare
from maxwell.errors import MaxwellError
from maxwell.util.cache_dir import cache_dir


def main(arguments: list[str] | None = None) -> int:
    """Runs every stale step; returns the exit code."""
    parser = argparse.ArgumentParser(description="Prepares the inputs of the example fleet.")
    parser.add_argument("--force", action="store_true", help="Rerun steps that are up to date.")
    options = parser.parse_args(arguments)
    try:
        prepare(cache_dir(os.environ), force=options.force)
    except (MaxwellError, OSError) as error:
        sys.stderr.write(f"error: {error}\n")
        hint = getattr(error, "hint", None)
        if hint:
            sys.stderr.write(f"\nhint: {hint}\n")
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
