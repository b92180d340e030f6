"""Finds the user's own modules that a JavaScript or TypeScript file imports, without running it."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import TYPE_CHECKING, Final

from maxwell.runtimes.command.python_modules import cached_per_file, read_text

if TYPE_CHECKING:
    from collections.abc import Iterator

JAVASCRIPT_SUFFIXES: Final = (".js", ".mjs", ".cjs", ".jsx", ".ts", ".mts", ".cts", ".tsx")
_RELATIVE_IMPORT: Final = re.compile(
    r"""\b(?:from|import|require)\s*+\(?\s*+["'](\.\.?/[^"'\n]{0,255})["']"""
)


def imported_files(file: Path) -> Iterator[Path]:
    """Yields the modules that a file names by relative paths. JSON is data, and is left out."""
    for name in _relative_imports(file):
        path = os.path.normpath(file.parent / name)
        stem, suffix = os.path.splitext(path)
        # TypeScript names a module by the file that it compiles to.
        exact = [path, stem + suffix.replace("j", "t")] if suffix in JAVASCRIPT_SUFFIXES else []
        completed = (one + end for one in (path, f"{path}/index") for end in JAVASCRIPT_SUFFIXES)
        if found := next(filter(os.path.isfile, (*exact, *completed)), None):
            yield Path(found)


@cached_per_file
def _relative_imports(file: Path) -> list[str]:
    return _RELATIVE_IMPORT.findall(read_text(file))
