"""The Maxwell version, in its own module so that it is cheap to import."""

from typing import Final

__version__: Final = "0.7.0"
