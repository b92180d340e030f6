"""Serves the web UI with a strict Content Security Policy."""

from __future__ import annotations

import html
from typing import Final

from starlette.responses import Response

from maxwell.batch.views.shares import OVERRIDE_HINT, RESOURCE_WORDS, UNNAMED_LEADER
from maxwell.node.http.routes import HTML_TYPE
from maxwell.views.pages.assembly import assembled_page, content_policy, script_json
from maxwell.views.status_text import LABELS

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
    text = assembled_page("maxwell.node.http", "page.html")
    text = text.replace("__LABELS__", script_json(LABELS))
    words = {"resources": RESOURCE_WORDS, "unnamed": UNNAMED_LEADER, "override": OVERRIDE_HINT}
    text = text.replace("__SHARE_WORDS__", script_json(words))
    return _html_response(text, "no-cache")


def _html_response(text: str, cache_control: str) -> Response:
    """Returns a page with a policy that allows only its own scripts and styles, by hash."""
    policy = f"{content_policy(text)}; connect-src 'self'; frame-ancestors 'none'"
    return Response(
        text,
        headers={
            "content-type": HTML_TYPE,
            "content-security-policy": policy,
            "referrer-policy": "no-referrer",
            "cache-control": cache_control,
        },
    )
