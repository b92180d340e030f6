"""Serves the web UI with a strict Content Security Policy."""

from __future__ import annotations

import base64
import hashlib
import html
import json
import re
from importlib.resources import files
from typing import Final

from starlette.responses import Response

from maxwell.daemon.http.routes import HTML_TYPE
from maxwell.observe.batch_explanation import CAUSE_WORDS
from maxwell.observe.status_text import LABELS

_SCRIPT: Final = re.compile(r'<script src="([\w.]+)"></script>')
_LOGIN_PAGE: Final = (
    '<!doctype html><script>localStorage.setItem("maxwell-key", "{key}")</script>'
    '<meta http-equiv="refresh" content="0;url={view}"><link rel="icon" href="data:,">'
    "<title>Maxwell</title>"
)


def login_response(key: str, view: str) -> Response:
    """Returns a page that stores a hexadecimal key, and then replaces itself with `view`."""
    return _html_response(_LOGIN_PAGE.format(key=key, view=html.escape(view)), "no-store")


def page_response() -> Response:
    """Returns the web UI. It must contain no data, because browsers get it without a login."""
    text = _SCRIPT.sub(lambda match: f"<script>\n{_read(match[1])}</script>", _read("page.html"))
    # Insert the labels before hashing the script. Escaping `<` keeps them from closing the element.
    text = text.replace("__CAUSE_WORDS__", json.dumps(CAUSE_WORDS))
    text = text.replace("__LABELS__", json.dumps(LABELS).replace("<", r"\u003c"))
    return _html_response(text, "no-cache")


def _html_response(text: str, cache_control: str) -> Response:
    """Returns a page with a policy that allows only its own scripts and styles, by hash."""
    policy = "; ".join(
        (
            "default-src 'none'",
            "connect-src 'self'",
            "img-src data:",
            f"script-src {_hashes(text, 'script')}",
            f"style-src {_hashes(text, 'style')}",
            "base-uri 'none'",
            "form-action 'none'",
            "frame-ancestors 'none'",
        )
    )
    return Response(
        text,
        headers={
            "content-type": HTML_TYPE,
            "content-security-policy": policy,
            "referrer-policy": "no-referrer",
            "cache-control": cache_control,
        },
    )


def _read(name: str) -> str:
    return files("maxwell.daemon.http").joinpath(name).read_text("utf-8")


def _hashes(text: str, element: str) -> str:
    blocks = re.findall(rf"<{element}>(.*?)</{element}>", text, re.DOTALL)
    digests = (hashlib.sha256(block.encode()).digest() for block in blocks)
    return " ".join(f"'sha256-{base64.b64encode(digest).decode()}'" for digest in digests)
