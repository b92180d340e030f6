"""Assembles the verifier page: one HTML file that contains the module and the catalogue.

Usage: `python tools/build_verifier_page.py MODULE OUTPUT`
"""

from __future__ import annotations

import base64
import hashlib
import json
import sys
from functools import cache
from itertools import groupby
from pathlib import Path
from string import Template
from typing import Final

from maxwell.cli.ui.proved_text import escape_invisible
from maxwell.util.user_file_io import write_file

REPOSITORY: Final = Path(__file__).resolve().parents[1]
SOURCES: Final = REPOSITORY / "crates/verifier/page"
CATALOG: Final = REPOSITORY / "python/maxwell/proofs/transformers/catalog.json"


def build_page(module: bytes, models: list[dict[str, str]]) -> str:
    """Returns the page's HTML. Its policy allows only its own script, style and worker."""
    template, style, script, worker = (
        (SOURCES / name).read_text(encoding="utf-8")
        for name in ("index.html", "page.css", "page.js", "worker.js")
    )
    resources = {
        "models": models,
        "invisible": _invisible_characters(),
        "worker": worker,
        "module": base64.b64encode(module).decode(),
    }
    return Template(template).substitute(
        policy=f"default-src 'none'; script-src {_hash_source(script)} 'wasm-unsafe-eval'; "
        f"style-src {_hash_source(style)}; worker-src blob:; base-uri 'none'; form-action 'none'",
        style=style,
        script=script,
        resources=json.dumps(resources, indent=1).replace("<", r"\u003c"),
    )


@cache
def _invisible_characters() -> str:
    """Returns a JavaScript character class of what the CLI always escapes.

    Unicode properties would make the result depend on the browser's version of Unicode.
    """

    def is_escaped(code: int) -> bool:
        return escape_invisible(f"{chr(code)}.")[0] != chr(code)

    groups = groupby(range(sys.maxunicode + 1), is_escaped)
    ranges = (list(codes) for escaped, codes in groups if escaped)
    return "[" + "".join(rf"\u{{{codes[0]:x}}}-\u{{{codes[-1]:x}}}" for codes in ranges) + "]"


def _hash_source(text: str) -> str:
    return f"'sha256-{base64.b64encode(hashlib.sha256(text.encode()).digest()).decode()}'"


def main() -> None:
    """Writes the page."""
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    module, output = map(Path, sys.argv[1:])
    page = build_page(module.read_bytes(), json.loads(CATALOG.read_bytes())["models"])
    output.parent.mkdir(parents=True, exist_ok=True)
    write_file(output, page.encode())


if __name__ == "__main__":
    main()
