"""Joins a page's files into one document, and derives its Content Security Policy."""

from __future__ import annotations

import base64
import hashlib
import re
from importlib.resources import files
from typing import Final

import msgspec

from maxwell.views.status_text import CAUSE_WORDS

_SCRIPT: Final = re.compile(r'<script src="([\w./]+)"></script>')
_STYLESHEET: Final = re.compile(r'<link rel="stylesheet" href="([\w./]+)">')
_SHARED_PREFIX: Final = "shared/"
"""Marks a file of this package."""


def assembled_page(package: str, name: str) -> str:
    """Returns a package's page with its scripts and style sheets inlined."""
    text = _read(package, name)
    text = _SCRIPT.sub(lambda match: f"<script>\n{_read(package, match[1])}</script>", text)
    text = _STYLESHEET.sub(lambda match: f"<style>\n{_read(package, match[1])}</style>", text)
    return text.replace("__CAUSE_WORDS__", script_json(CAUSE_WORDS))


def script_json(value: object) -> str:
    r"""Returns JSON that cannot end a script element, or start a comment in it.

    >>> print(script_json(["</script>"]))
    ["\u003c/script>"]
    """
    return msgspec.json.encode(value).decode().replace("<", r"\u003c")


def content_policy(page: str) -> str:
    """Allows only a page's own scripts and styles, by hash, and no request."""
    return "; ".join(
        (
            "default-src 'none'",
            "img-src data:",
            f"script-src {_hashes(page, 'script')}",
            f"style-src {_hashes(page, 'style')}",
            "base-uri 'none'",
            "form-action 'none'",
        )
    )


def _read(package: str, name: str) -> str:
    if name.startswith(_SHARED_PREFIX):
        package, name = "maxwell.views.pages", name.removeprefix(_SHARED_PREFIX)
    return files(package).joinpath(name).read_text("utf-8")


def _hashes(page: str, element: str) -> str:
    blocks = re.findall(rf"<{element}>(.*?)</{element}>", page, re.DOTALL)
    digests = (hashlib.sha256(block.encode()).digest() for block in blocks)
    return " ".join(f"'sha256-{base64.b64encode(digest).decode()}'" for digest in digests)
