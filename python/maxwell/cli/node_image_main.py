"""Entry point of the daemon in the node image: `python -m maxwell.cli.node_image_main`."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

from maxwell.cli.app import program
from maxwell.cli.options.output_flags import Settings
from maxwell.errors import MaxwellError
from maxwell.node_image.runtime.launcher import launch
from maxwell.node_image.runtime.layout import Layout
from maxwell.util.reset_signals import reset_inherited_signals

if TYPE_CHECKING:
    from collections.abc import Sequence


def up(options: Sequence[str]) -> None:
    """Runs `maxwell up` and raises its errors."""
    settings = Settings.from_environment()
    program.main(["up", *options], prog_name="maxwell", standalone_mode=False, obj=settings)


def main() -> int:
    reset_inherited_signals()
    try:
        launch(Layout(), up)
    except MaxwellError as error:
        sys.stderr.write(f"{error.code}: {error.message}\n")
        return error.exit_code
    return 0


if __name__ == "__main__":
    sys.exit(main())
